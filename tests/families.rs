//! Parents, children, process groups and sessions keep their relations, wherever each process is.

use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveRequest, WaitFor};

/// The PID, parent, process group and session of a process.
const FAMILY: &str = "(os.getpid(), os.getppid(), os.getpgrp(), os.getsid(0))";

fn lab(name: &str) -> (Lab, Workshop) {
    (Lab::up(name, &Options::default()), Workshop::new(name))
}

/// Starts a background program whose process group and session have lost their leader.
fn left_behind(lab: &Lab, workshop: &Workshop, name: &str) -> Agent {
    let (mut leader, run) = Agent::start(lab, workshop, &format!("{name}-leader"));
    let mut program = leader.fork(name);
    leader.send("os._exit(0)");
    run.wait();
    let number = leader.pid;
    assert_eq!(program.ask(FAMILY), format!("({}, 1, {number}, {number})", program.pid));
    program
}

#[test]
fn a_program_whose_session_leader_has_ended_stays_in_its_session() {
    let (lab, workshop) = lab("families-leader");
    let mut first = left_behind(&lab, &workshop, "first");
    let mut second = first.fork("second");
    let before = [&mut first, &mut second].map(|p| p.ask(FAMILY));
    let leader = first.ask("os.getsid(0)");
    for to in ["n2", "n3", "n1", "n3", "n2", "n1"] {
        lab.move_tree(first.pid, to);
        assert_eq!([&mut first, &mut second].map(|p| p.ask(FAMILY)), before, "on {to}");
        let found = first.ask(&format!("os.kill({leader}, 0)"));
        assert!(found.starts_with("ProcessLookupError"), "on {to}: {found}");
    }
}

#[test]
fn a_signal_to_ones_own_group_reaches_no_stranger() {
    let (lab, workshop) = lab("families-strangers");
    let mut one = left_behind(&lab, &workshop, "one");
    let mut other = left_behind(&lab, &workshop, "other");
    for to in ["n2", "n3"] {
        lab.move_process(one.pid, to);
        lab.move_process(other.pid, to);
        one.ask("signal.signal(signal.SIGTERM, signal.SIG_IGN)");
        assert_eq!(one.ask("os.kill(0, signal.SIGTERM)"), "None");
        assert_eq!(other.ask("'lives'"), "'lives'", "on {to}");
    }
}

#[test]
fn a_child_that_was_made_away_from_home_is_waited_for_wherever_the_tree_has_been() {
    let (lab, workshop) = lab("families-grandchild");
    let (mut root, _run) = Agent::start(&lab, &workshop, "root");
    let mut child = root.fork("child");
    lab.move_tree(root.pid, "n2");
    let mut grandchild = child.fork("grandchild");
    let mut sibling = root.fork("sibling");
    for to in ["n1", "n2", "n3", "n2"] {
        lab.move_tree(root.pid, to);
        for (one, parent) in [(&mut grandchild, &child), (&mut sibling, &root)] {
            assert_eq!(one.ask("os.getppid()"), parent.pid.to_string(), "on {to}");
        }
    }
    grandchild.send("os._exit(5)");
    let waited = child.ask(&format!("os.waitpid({}, 0)", grandchild.pid));
    assert_eq!(waited, format!("({}, 1280)", grandchild.pid));
    sibling.send("os._exit(6)");
    assert_eq!(root.ask("os.wait()"), format!("({}, 1536)", sibling.pid));
}

#[test]
fn a_group_and_a_session_that_were_made_away_from_home_are_kept() {
    let (lab, workshop) = lab("families-made-away");
    let (mut root, _run) = Agent::start(&lab, &workshop, "root");
    let (mut job, mut daemon) = (root.fork("job"), root.fork("daemon"));
    lab.move_tree(root.pid, "n2");
    job.ask("os.setpgid(0, 0)");
    daemon.ask("os.setsid()");
    let mut member = job.fork("member");
    let family = [&mut root, &mut job, &mut daemon, &mut member].map(|p| p.ask(FAMILY));
    for to in ["n1", "n3", "n1", "n2"] {
        lab.move_tree(root.pid, to);
        let now = [&mut root, &mut job, &mut daemon, &mut member].map(|p| p.ask(FAMILY));
        assert_eq!(now, family, "on {to}");
    }
}

/// If a parent has not waited for a stop or continue of its child, it can still do so after any move.
#[test]
fn a_stop_waits_for_the_parent() {
    let (lab, workshop) = lab("families-stop");
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    let child = parent.fork("child");
    let found = |parent: &mut Agent, what: &str| {
        parent.ask(&format!(
            "(lambda told: told and (told.si_pid, told.si_code))\
             (os.waitid(os.P_PID, {}, os.{what} | os.WNOHANG | os.WNOWAIT))",
            child.pid
        ))
    };
    let (stopped, continued) = (format!("({}, 5)", child.pid), format!("({}, 6)", child.pid));
    parent.ask(&format!("os.kill({}, signal.SIGSTOP)", child.pid));
    parent.ask(&format!(
        "os.waitid(os.P_PID, {}, os.WSTOPPED | os.WNOWAIT) and 0",
        child.pid
    ));
    for to in ["n2", "n3", "n1", "n2", "n1"] {
        lab.move_tree(parent.pid, to);
        assert_eq!(found(&mut parent, "WSTOPPED"), stopped, "both on {to}");
    }
    for to in ["n2", "n1", "n3", "n1"] {
        lab.move_process(parent.pid, to);
        assert_eq!(found(&mut parent, "WSTOPPED"), stopped, "the parent on {to}");
    }
    parent.ask(&format!("os.waitpid({}, os.WUNTRACED)", child.pid));
    for to in ["n2", "n1"] {
        lab.move_tree(parent.pid, to);
        assert_eq!(found(&mut parent, "WSTOPPED"), "None", "on {to}");
    }
    parent.ask(&format!("os.kill({}, signal.SIGCONT)", child.pid));
    parent.ask(&format!(
        "os.waitid(os.P_PID, {}, os.WCONTINUED | os.WNOWAIT) and 0",
        child.pid
    ));
    for to in ["n2", "n3", "n1"] {
        lab.move_tree(parent.pid, to);
        assert_eq!(found(&mut parent, "WCONTINUED"), continued, "on {to}");
    }
}

/// The parent has not waited for a continuation, so the kernel must report it again where the parent arrives.
#[test]
fn a_child_does_not_notice_that_its_parent_arrives() {
    let (lab, workshop) = lab("families-arrives");
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    let mut child = parent.fork("child");
    let wait = |how: &str| format!("os.waitid(os.P_PID, {}, {how} | os.WNOWAIT).si_code", child.pid);
    let (stopped, continued) = (wait("os.WSTOPPED"), wait("os.WCONTINUED | os.WNOHANG"));
    parent.ask(&format!("os.kill({}, signal.SIGSTOP); {stopped}", child.pid));
    parent.ask(&format!("os.kill({}, signal.SIGCONT)", child.pid));
    child
        .ask("import threading; r, w = os.pipe(); told = []; signal.signal(signal.SIGCONT, lambda *a: told.append(a))");
    child.ask("writer = threading.Thread(target=lambda: told.append(os.write(w, bytes(100_000))))");
    child.ask("import select; writer.start(); select.select([r], [], [])");
    lab.move_process(child.pid, "n2");
    for to in ["n2", "n3", "n2"] {
        lab.move_process(parent.pid, to);
        assert_eq!(parent.ask(&continued), "6", "on {to}");
        assert_eq!(child.ask("told"), "[]", "on {to}");
    }
    child.ask("os.read(r, 100_000); writer.join()");
    assert_eq!(child.ask("told"), "[100000]");
}

#[test]
fn a_process_whose_parent_ends_elsewhere_is_left_to_init() {
    let (lab, workshop) = lab("families-orphan");
    let (mut root, _run) = Agent::start(&lab, &workshop, "root");
    let mut parent = root.fork("parent");
    let mut child = parent.fork("child");
    child.ask("ctypes.CDLL(None).prctl(1, signal.SIGUSR1)");
    child.ask("signal.signal(signal.SIGUSR1, lambda *a: globals().update(told=os.getppid()))");
    lab.move_process(child.pid, "n2");
    assert_eq!(child.ask("os.getppid()"), parent.pid.to_string());
    parent.send("os._exit(3)");
    assert_eq!(root.ask("os.wait()[1]"), "768");
    child.ask("while not globals().get('told'): time.sleep(0.01)");
    assert_eq!(child.ask("(told, os.getppid())"), "(1, 1)");
    for to in ["n3", "n1"] {
        lab.move_process(child.pid, to);
        assert_eq!(child.ask("os.getppid()"), "1", "on {to}");
    }
}

/// Random number generators keep their state in such memory, so that a child does not repeat its parent's numbers.
#[test]
fn memory_that_a_fork_wipes_is_empty_in_a_child_while_pages_are_elsewhere() {
    const MADV_WIPEONFORK: i32 = 18;
    let options = Options {
        nodes: 2,
        rate_bits: Some(100_000_000),
        ..Options::default()
    };
    let (lab, workshop) = (Lab::up("wiped", &options), Workshop::new("wiped"));
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    parent.ask("memory = mmap.mmap(-1, 64 << 20, flags=mmap.MAP_PRIVATE); middle = 32 << 20");
    parent.ask("memory.write(b'x' * len(memory))");
    assert_eq!(
        parent.ask(&format!("memory.madvise({MADV_WIPEONFORK}, middle, 4096)")),
        "None"
    );
    let asked = MoveRequest {
        wait: WaitFor::Resumed,
        ..request(parent.pid, "n2")
    };
    lab.move_as(asked).unwrap();
    assert_eq!(
        parent.ask(&format!("memory.madvise({MADV_WIPEONFORK}, 40 << 20, 8192)")),
        "None"
    );
    let mut child = parent.fork("child");
    assert_eq!(
        [&mut child, &mut parent].map(|it| it.ask("memory[(40 << 20) + 4096]")),
        ["0", "120"]
    );
    assert_eq!(child.ask("memory[middle - 1:middle + 1]"), r"b'x\x00'");
    assert_eq!(parent.ask("memory[middle - 1:middle + 1]"), "b'xx'");
}

/// The surrogate of the job keeps the PID of its session in use, so the leader could not come back.
#[test]
fn a_surrogate_that_cannot_end_yet_keeps_its_leader() {
    let it = crate::file_root::Apart::new("busy-relative");
    let mut leader = it.agent("leader");
    let mut job = leader.fork("job");
    assert_eq!(job.ask("os.setpgid(0, 0)"), "None");
    // The job cannot reap its own child while it is held.
    let mut parent = job.fork("between").fork("parent");
    let child = parent.fork("child");
    it.lab.move_process(child.pid, "n3");
    let namespace = std::fs::File::open(format!("/proc/{}/ns/pid", it.init("n3"))).unwrap();
    let surrogate = |pid: i32| dunlin_sys::namespace::outer_pid(std::os::fd::AsFd::as_fd(&namespace), pid).ok();
    let traced = dunlin_sys::ptrace::Running::seize(surrogate(job.pid.0).unwrap(), Default::default()).unwrap();
    let (held, _) = traced
        .stop(std::time::Instant::now() + std::time::Duration::from_secs(10))
        .unwrap();
    it.lab.move_process(child.pid, "n1");
    it.lab.until("a sweep", |_| surrogate(parent.pid.0).is_none());
    assert!(surrogate(leader.pid.0).is_some());
    held.detach(0).unwrap();
    it.lab.until("the next sweep", |_| surrogate(leader.pid.0).is_none());
}

#[test]
fn a_parent_sets_the_group_of_a_moved_child_until_that_executes_a_program() {
    let (lab, workshop) = lab("families-setpgid");
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    let [mut first, mut second] = ["first", "second"].map(|name| parent.fork(name));
    let (own, job) = (parent.pid, first.pid);
    for (mover, node) in [(own, "n2"), (second.pid, "n3"), (job, "n2")] {
        lab.move_process(mover, node);
        for group in [own, job] {
            for child in [&mut first, &mut second] {
                let seen = parent.ask(&format!("os.setpgid({0}, {group}) or os.getpgid({0})", child.pid));
                assert_eq!(seen, group.to_string(), "{mover} on {node}");
                assert_eq!(child.ask("os.getpgrp()"), seen, "{mover} on {node}");
            }
        }
    }
    assert!(parent.ask(&format!("os.setpgid({job}, 99999)")).contains("[Errno 1]"));
    second.send("os.execv(sys.executable, [sys.executable, *sys.argv[:2], 'executed'])");
    assert_eq!(
        Agent::attach(&workshop, "executed", second.pid).ask("os.getpgrp()"),
        job.to_string()
    );
    assert!(
        parent
            .ask(&format!("os.setpgid({}, 0)", second.pid))
            .contains("[Errno 13]")
    );
}

#[test]
fn a_parent_sees_the_signal_that_has_ended_its_child_elsewhere() {
    let (lab, workshop) = lab("families-fatal");
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    let mut plain = parent.fork("plain");
    let [mut init, mut filtered] = ["init", "filtered"].map(|name| {
        let unshares = "(c := ctypes.CDLL(None)).setns(own := os.open('/proc/self/ns/pid', 0), 0) or os.close(own) or c.unshare(0x20000000)";
        assert_eq!(parent.ask(unshares), "0");
        let pid = dunlin_proto::ids::Pid(parent.ask(&format!("fork_agent('{name}')")).parse().unwrap());
        let mut init = Agent::attach(&workshop, name, pid);
        assert_eq!(init.ask("os.setsid() or os.getpid()"), "1");
        init
    });
    for (child, end, code) in [
        (&mut plain, "signal.raise_signal(40)", "-40"),
        (&mut init, "ctypes.string_at(0)", "-11"),
        // The filter has one instruction, which returns SECCOMP_RET_KILL_PROCESS.
        (
            &mut filtered,
            "c.prctl(22, 2, (ctypes.c_long * 2)(1, ctypes.addressof(kill := ctypes.c_ulong(1 << 63 | 6))))",
            "-31",
        ),
    ] {
        lab.move_tree(child.pid, "n2");
        child.send(end);
        assert_eq!(parent.ask("os.waitstatus_to_exitcode(os.wait()[1])"), code);
    }
}

#[test]
fn a_process_does_not_get_the_speculation_controls_of_its_entry() {
    let prctl =
        |option, control| format!("[ctypes.CDLL(None).prctl({option}, kind, {control}, 0, 0) for kind in (0, 1)]");
    let (get, disable, enable) = (prctl(52, 0), prctl(53, 4), prctl(53, 2));
    let (lab, workshop) = lab("families-controls");
    let (mut program, _run) = Agent::start(&lab, &workshop, "program");
    program.ask(&disable);
    lab.move_process(program.pid, "n2");
    program.ask(&enable);
    let before = program.ask(&get);
    lab.move_process(program.pid, "n1");
    assert_eq!(program.ask(&get), before);
}
