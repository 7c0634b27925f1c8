//! A signal to a process group reaches each member once, on whichever node it was made.

use crate::file_root::does;
use crate::support::agent::{Agent, agent_spec};
use crate::support::{Workshop, until};
use dunlin_lab::harness::Run;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{RunSpec, WindowSize};
use std::process::Command;
use std::time::Duration;

const SIGCONT: i32 = 18;
const SIGSTOP: i32 = 19;
/// Real-time signals queue up, so a second one would show.
const BLOCKS: &str = "signal.pthread_sigmask(signal.SIG_BLOCK, [40]); senders = []";
const SENDERS: &str = "senders.extend(it.si_pid for it in iter(lambda: signal.sigtimedwait([40], 0), None)) or senders";

/// A leader on n1, its child and grandchild on n2, and another child on n3.
fn spread_group(lab: &Lab, workshop: &Workshop) -> [Agent; 4] {
    let mut leader = Agent::start_detached(lab, workshop, "leader");
    does(&mut leader, &[BLOCKS]);
    let [mut child, sibling] = ["n2", "n3"].map(|node| {
        let child = leader.fork(node);
        lab.move_process(child.pid, node);
        child
    });
    let grandchild = child.fork("grandchild");
    [leader, child, grandchild, sibling]
}

#[test]
fn each_member_gets_each_signal_once_and_a_stranger_only_that_to_all() {
    let (lab, workshop) = (Lab::up("group-once", &Options::default()), Workshop::new("group-once"));
    let (mut all, mut senders) = (spread_group(&lab, &workshop), Vec::new());
    let mut stranger = all[2].fork("stranger");
    does(&mut stranger, &["os.setsid()"]);
    for index in 0..all.len() {
        does(&mut all[index], &["os.kill(0, 40)"]);
        senders.push(all[index].pid.0);
        for member in &mut all {
            until("the signal has come", || member.ask(SENDERS) == format!("{senders:?}"));
        }
    }
    assert_eq!(stranger.ask(SENDERS), "[]");
    does(&mut all[3], &["os.kill(-1, 40)"]);
    assert_eq!(stranger.ask(SENDERS), format!("[{}]", all[3].pid));
    assert_eq!(all[3].ask(SENDERS), format!("{senders:?}"));
}

#[test]
fn only_its_user_ends_a_group_that_has_no_member_left_on_its_node() {
    let (lab, workshop) = (Lab::up("group-end", &Options::default()), Workshop::new("group-end"));
    let [leader, child, mut grandchild, sibling] = spread_group(&lab, &workshop);
    for member in [&sibling, &child, &leader] {
        lab.kill(member.pid, 9);
    }
    lab.until("one member is left", |rows| rows.len() == 1);
    let kills = |user| {
        let script = format!("import os; os.setuid({user}); os.killpg({}, 9)", leader.pid);
        lab.node("n1").run(&["/usr/bin/python3", "-c", &script]).wait().stderr
    };
    assert!(kills(65534).contains("PermissionError"));
    assert_eq!(grandchild.ask("1 + 1"), "2");
    assert_eq!(kills(0), "");
    lab.until("the group has ended", <[_]>::is_empty);
    until("its number is unknown", || kills(0).contains("ProcessLookupError"));
}

#[test]
fn a_group_that_has_never_left_its_node_needs_no_daemon() {
    let (lab, workshop) = (
        Lab::up("group-local", &Options::default()),
        Workshop::new("group-local"),
    );
    let mut alone = Agent::start_detached(&lab, &workshop, "alone");
    lab.signal_daemon("n1", 9);
    does(&mut alone, &[BLOCKS, "os.kill(0, 40), os.killpg(os.getpid(), 40)"]);
    assert_eq!(alone.ask(SENDERS), format!("{:?}", [alone.pid.0; 2]));
    let child = alone.fork("child").pid;
    does(
        &mut alone,
        &[&format!(
            "os.setpgid({child}, 0), ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)"
        )],
    );
}

#[test]
fn no_signal_leaves_a_scope_of_landlock() {
    let (lab, workshop) = (
        Lab::up("group-scope", &Options::default()),
        Workshop::new("group-scope"),
    );
    let [mut leader, _, mut grandchild, _] = spread_group(&lab, &workshop);
    does(&mut leader, &["a, b = socket.socketpair()"]);
    let mut receiver = leader.fork("receiver");
    does(
        &mut leader,
        &["c = ctypes.CDLL(None); rules = c.syscall(444, (ctypes.c_uint64 * 3)(0, 0, 2), 24, 0)"],
    );
    does(&mut leader, &["socket.send_fds(a, [b'x'], [rules])"]);
    assert_eq!(
        receiver.ask("ctypes.CDLL(None).syscall(446, socket.recv_fds(b, 1, 1)[1][0], 0)"),
        "0"
    );
    assert!(
        receiver
            .ask(&format!("os.kill({}, 40)", grandchild.pid))
            .contains("Error")
    );
    let mut confined = leader.fork("confined");
    assert_eq!(confined.ask("c.syscall(446, rules, 0)"), "0");
    let mut inner = confined.fork("inner");
    does(&mut inner, &["os.kill(0, 40), os.kill(-1, 40)"]);
    assert!(inner.ask(&format!("os.kill({}, 40)", grandchild.pid)).contains("Error"));
    assert_eq!(confined.ask(SENDERS), format!("{:?}", [inner.pid.0; 2]));
    does(&mut leader, &["os.kill(0, 40)"]);
    let only_free = format!("[{}]", leader.pid);
    assert_eq!([leader.ask(SENDERS), grandchild.ask(SENDERS)], [&only_free[..]; 2]);
}

#[test]
fn ps_and_pkill_find_a_moved_program_by_its_name_and_arguments() {
    let lab = Lab::up("by-title", &Options::default());
    let run = lab.node("n1").run(&["/usr/bin/sleep", "600", "17"]);
    let look = || {
        lab.node("n1")
            .run(&["sh", "-c", &format!("cd /proc/{}; cat comm cmdline", run.pid)])
            .wait()
            .stdout
    };
    for node in ["n2", "n1", "n3"] {
        lab.move_process(run.pid, node);
        until("it has its title", || {
            look() == ["sleep\n/usr/bin/sleep", "600", "17", ""].join("\0")
        });
    }
    lab.node("n1").run(&["pkill", "-f", "sleep 600 17"]).wait();
    lab.until("it has ended", <[_]>::is_empty);
}

#[test]
fn a_signal_reaches_a_member_that_is_forked_while_it_is_sent() {
    let (lab, workshop) = (Lab::up("group-fork", &Options::default()), Workshop::new("group-fork"));
    let [mut leader, mut child, ..] = spread_group(&lab, &workshop);
    // The signal waits for the list of n3, and that of n2 gets old.
    lab.signal_daemon("n3", SIGSTOP);
    leader.send("os.kill(0, 40)");
    let mut in_time = Vec::new();
    for number in 0..4 {
        let forked = child.fork(&format!("late{number}"));
        in_time.extend((child.ask(SENDERS) == "[]").then_some(forked));
    }
    lab.signal_daemon("n3", SIGCONT);
    assert_eq!(leader.answer(), "None");
    for member in in_time.iter_mut().chain([&mut child]) {
        assert_eq!(member.ask(SENDERS), format!("[{}]", leader.pid));
    }
}

#[test]
fn the_hang_up_of_a_terminal_reaches_a_member_without_a_surrogate() {
    let (lab, workshop) = (Lab::up("group-hup", &Options::default()), Workshop::new("group-hup"));
    let run = lab.node("n1").run_as(RunSpec {
        tty: Some(WindowSize { rows: 24, cols: 80 }),
        ..agent_spec(&workshop, "shell")
    });
    let mut shell = Agent::attach(&workshop, "shell", run.pid);
    let mut job = shell.fork("job");
    does(&mut job, &["os.setpgid(0, 0)"]);
    lab.move_process(job.pid, "n2");
    let far = job.fork("far").pid;
    does(&mut shell, &[&format!("os.tcsetpgrp(0, {})", job.pid)]);
    does(&mut job, &["signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])"]);
    // The signal waits for the list of n3, and that of n2 gets old.
    lab.signal_daemon("n3", SIGSTOP);
    shell.send("os._exit(0)");
    let (has_it, mut in_time) = ("signal.SIGHUP in signal.sigpending()", Vec::new());
    for number in 0..4 {
        let forked = job.fork(&format!("late{number}"));
        in_time.extend((job.ask(has_it) == "False").then_some(forked));
    }
    lab.signal_daemon("n3", SIGCONT);
    assert_eq!(job.ask(&format!("os.waitpid({far}, 0)[1]")), "1");
    for member in &mut in_time {
        until("a new member has the signal", || member.ask(has_it) == "True");
    }
}

#[test]
fn a_parent_has_the_last_signal_of_its_child_when_it_has_waited() {
    let (lab, workshop) = (
        Lab::up("last-signal", &Options::default()),
        Workshop::new("last-signal"),
    );
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    does(&mut parent, &[BLOCKS]);
    let ways = [
        "os.kill(os.getppid(), 40)",
        "os.kill(0, 40)",
        "signal.pidfd_send_signal(os.pidfd_open(os.getppid()), 40)",
    ];
    let mut children = [0, 1, 2, 3, 4, 5].map(|number| parent.fork(&format!("child{number}")));
    for child in &children[3..] {
        lab.move_process(child.pid, "n3");
    }
    lab.move_process(parent.pid, "n2");
    for (child, way) in children.iter_mut().zip(ways.repeat(2)) {
        parent.send(&format!("os.wait() and ({SENDERS}).count({})", child.pid));
        child.send(&format!("[{way} for _ in range(20)], os._exit(0)"));
        assert_eq!(parent.answer(), "20", "{way} of {}", child.pid);
    }
}

#[test]
fn a_process_leaves_its_group_on_all_nodes() {
    let (lab, workshop) = (Lab::up("group-left", &Options::default()), Workshop::new("group-left"));
    let [mut leader, mut job, mut member, mut daemon] = spread_group(&lab, &workshop);
    let mut staying = leader.fork("staying");
    let changes = |leader: &mut Agent, child: &mut Agent, call: &str| {
        does(child, &[call]);
        let place = format!("os.getpgid({0}), os.getsid({0})", child.pid);
        assert_eq!(leader.ask(&place), child.ask(&place), "{call}");
    };
    changes(&mut leader, &mut job, "os.setpgid(0, 0)");
    changes(&mut leader, &mut daemon, "os.setsid()");
    lab.move_process(leader.pid, "n3");
    changes(
        &mut leader,
        &mut staying,
        &format!("os.setpgid(os.getpid(), {})", job.pid),
    );
    does(&mut leader, &["os.kill(0, 40)"]);
    let once = format!("[{}]", leader.pid);
    until("the signal has come", || member.ask(SENDERS) == once);
    for child in [&mut job, &mut daemon, &mut staying] {
        assert_eq!(child.ask(SENDERS), "[]");
    }
    lab.move_process(daemon.pid, "n1");
    assert_eq!(daemon.ask("os.getsid(0)"), daemon.pid.to_string());
}

#[test]
fn the_scope_of_landlock_is_that_of_the_enforced_rules() {
    let (lab, workshop) = (
        Lab::up("scope-probe", &Options::default()),
        Workshop::new("scope-probe"),
    );
    let [mut leader, _, mut grandchild, _] = spread_group(&lab, &workshop);
    let rules = |scopes| format!("rules = c.syscall(444, (ctypes.c_uint64 * 3)(0, 0, {scopes}), 24, 0)");
    does(&mut leader, &["c = ctypes.CDLL(None); a, b = socket.socketpair()"]);
    let [mut maker, mut confined, mut free] = ["maker", "confined", "free"].map(|name| leader.fork(name));
    does(&mut confined, &[&rules(1)]);
    for (receiver, scopes) in [(&mut confined, 2), (&mut free, 1)] {
        does(
            &mut maker,
            &[&rules(scopes), "sent = socket.send_fds(a, [b'x'], [rules])"],
        );
        assert_eq!(receiver.ask("c.syscall(446, socket.recv_fds(b, 1, 1)[1][0], 0)"), "0");
    }

    // Two calls whose argument is a page that never comes keep the readers of init busy.
    does(
        &mut maker,
        &[
            "import fcntl, struct, threading; m = mmap.mmap(-1, 8192, mmap.MAP_PRIVATE)",
            "at = ctypes.addressof(ctypes.c_char.from_buffer(m)); faults = c.syscall(323, 0)",
            "done = fcntl.ioctl(faults, 0xc018aa3f, struct.pack('3Q', 0xaa, 0, 0))",
            "done = fcntl.ioctl(faults, 0xc020aa00, struct.pack('4Q', at, 8192, 1, 0))",
            "stall = lambda page: threading.Thread(target=c.syscall, args=(444, ctypes.c_ulong(page), 24, 0)).start()",
            "done = [stall(page) or os.read(faults, 32) for page in (at, at + 4096)]",
        ],
    );
    let mut unread = leader.fork("unread");
    does(&mut unread, &[&rules(1)]);
    assert_eq!(unread.ask("c.syscall(446, rules, 0)"), "0");
    does(&mut maker, &["os.close(faults)"]);

    let kill = format!("os.kill({}, 40)", grandchild.pid);
    assert!(confined.ask(&kill).contains("Error"));
    does(&mut free, &[&kill]);
    does(&mut unread, &[&kill]);
    assert_eq!(grandchild.ask(SENDERS), format!("[{}, {}]", free.pid, unread.pid));
}

/// An agent on n1 that leads a session with a terminal.
pub fn shell_with_terminal(lab: &Lab, workshop: &Workshop) -> (Agent, Run) {
    let run = lab.node("n1").run_as(RunSpec {
        tty: Some(WindowSize { rows: 24, cols: 80 }),
        ..agent_spec(workshop, "shell")
    });
    (Agent::attach(workshop, "shell", run.pid), run)
}

/// A child that leads a process group, and keeps SIGHUP pending.
fn job_that_blocks_hangups(shell: &mut Agent) -> Agent {
    let mut job = shell.fork("job");
    let blocks = "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])";
    does(&mut job, &["os.setpgid(0, 0)", blocks]);
    job
}

#[test]
fn the_end_of_a_moved_shell_hangs_up_its_job_on_a_third_node() {
    let (lab, workshop) = (Lab::up("moved-hup", &Options::default()), Workshop::new("moved-hup"));
    let (mut shell, _run) = shell_with_terminal(&lab, &workshop);
    let mut job = job_that_blocks_hangups(&mut shell);
    lab.move_process(job.pid, "n3");
    lab.move_process(shell.pid, "n2");
    let mut far = job.fork("far");
    does(&mut shell, &[&format!("os.tcsetpgrp(0, {})", job.pid)]);
    let has_it = "signal.SIGHUP in signal.sigpending()";
    assert_eq!(job.ask(has_it), "False");
    shell.send("os._exit(0)");
    for member in [&mut job, &mut far] {
        until("a member has the signal", || member.ask(has_it) == "True");
    }
}

#[test]
fn the_last_signal_to_another_user_comes_before_the_end() {
    let (lab, workshop) = (Lab::up("last-other", &Options::default()), Workshop::new("last-other"));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    does(&mut parent, &[BLOCKS]);
    let mut target = parent.fork("target");
    let mut senders = [0, 1, 2].map(|number| parent.fork(&format!("sender{number}")));
    let answers = workshop.path("target.answers");
    does(
        &mut target,
        &[&format!("os.chmod({answers:?}, 0o666), os.setuid(1234)")],
    );
    lab.move_process(target.pid, "n3");
    lab.move_process(parent.pid, "n2");
    for sender in &mut senders {
        parent.send("os.wait()[0]");
        sender.send(&format!(
            "[os.kill({}, 40) for _ in range(10)], os._exit(0)",
            target.pid
        ));
        assert_eq!(parent.answer(), sender.pid.to_string());
        assert_eq!(target.ask(&format!("({SENDERS}).count({})", sender.pid)), "10");
    }
}

#[test]
fn the_end_of_an_unmoved_shell_hangs_up_a_member_of_another_home() {
    let (lab, workshop) = (Lab::up("home-hup", &Options::default()), Workshop::new("home-hup"));
    let (mut shell, _run) = shell_with_terminal(&lab, &workshop);
    let mut job = job_that_blocks_hangups(&mut shell);
    lab.move_process(job.pid, "n2");
    let mut far = job.fork("far");
    lab.move_process(job.pid, "n1");
    does(&mut shell, &[&format!("os.tcsetpgrp(0, {})", job.pid)]);
    let has_it = "signal.SIGHUP in signal.sigpending()";
    assert_eq!(far.ask(has_it), "False");
    shell.send("os._exit(0)");
    until("the member has the signal", || far.ask(has_it) == "True");
}

#[test]
fn a_process_that_blocks_all_signals_leaves_its_group_on_all_nodes() {
    let (lab, workshop) = (
        Lab::up("group-blocked", &Options::default()),
        Workshop::new("group-blocked"),
    );
    let [mut leader, job, _, daemon] = spread_group(&lab, &workshop);
    let blocks_all = "ctypes.CDLL(None).syscall(14, 0, ctypes.byref(ctypes.c_long(-1)), None, 8)";
    for (mut child, call) in [(job, "os.setpgid(0, 0)"), (daemon, "os.setsid()")] {
        assert_eq!(child.ask(blocks_all), "0");
        does(&mut child, &[call]);
        assert_eq!(
            leader.ask(&format!("os.getpgid({})", child.pid)),
            child.pid.to_string(),
            "{call}"
        );
    }
}

#[test]
fn the_end_of_a_sender_waits_for_a_slow_signal_to_another_user() {
    let (lab, workshop) = (Lab::up("last-slow", &Options::default()), Workshop::new("last-slow"));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    does(&mut parent, &[BLOCKS]);
    let [mut target, killer, queuer] = ["target", "killer", "queuer"].map(|name| parent.fork(name));
    let answers = workshop.path("target.answers");
    does(
        &mut target,
        &[&format!("os.chmod({answers:?}, 0o666), os.setuid(1234)")],
    );
    lab.move_process(target.pid, "n3");
    lab.move_process(parent.pid, "n2");
    for (mut sender, call) in [(killer, "kill"), (queuer, "sigqueue")] {
        parent.send("os.wait()[0]");
        lab.signal_daemon("n3", SIGSTOP);
        sender.send(&format!("ctypes.CDLL(None).{call}({}, 40, 0), os._exit(0)", target.pid));
        let early = parent.answer_within(Duration::from_millis(1500));
        lab.signal_daemon("n3", SIGCONT);
        assert_eq!((early, parent.answer()), (None, sender.pid.to_string()), "{call}");
        assert_eq!(target.ask(&format!("({SENDERS}).pop()")), sender.pid.to_string());
    }
}

#[test]
fn rules_from_outside_the_nest_confine_signals_to_other_nodes() {
    let (lab, workshop) = (
        Lab::up("scope-outside", &Options::default()),
        Workshop::new("scope-outside"),
    );
    let [mut leader, _, mut grandchild, _] = spread_group(&lab, &workshop);
    let path = workshop.path("rules.sock");
    let rules = |scopes| format!("ctypes.CDLL(None).syscall(444, (ctypes.c_uint64 * 3)(0, 0, {scopes}), 24, 0)");
    let mut confined = leader.fork("confined");
    does(
        &mut confined,
        &[
            &rules(1),
            &format!("s = socket.socket(socket.AF_UNIX); s.bind({path:?}); s.listen()"),
        ],
    );
    let send = format!(
        "import ctypes, socket; s = socket.socket(socket.AF_UNIX); s.connect({path:?}); socket.send_fds(s, [b'x'], [{}])",
        rules(2)
    );
    assert!(
        Command::new("/usr/bin/python3")
            .args(["-c", &send])
            .status()
            .unwrap()
            .success()
    );
    let enforces = "ctypes.CDLL(None).syscall(446, socket.recv_fds(s.accept()[0], 1, 1)[1][0], 0)";
    assert_eq!(confined.ask(enforces), "0");
    assert!(
        confined
            .ask(&format!("os.kill({}, 40)", grandchild.pid))
            .contains("Error")
    );
    assert_eq!(grandchild.ask(SENDERS), "[]");
}

#[test]
fn a_signal_reaches_a_new_member_whose_parent_has_ended() {
    let (lab, workshop) = (
        Lab::up("group-orphan", &Options::default()),
        Workshop::new("group-orphan"),
    );
    let [mut leader, mut child, mut listed, _] = spread_group(&lab, &workshop);
    // The signal waits for the list of n3, and that of n2 gets old.
    lab.signal_daemon("n3", SIGSTOP);
    leader.send("os.kill(0, 40)");
    let mut between = child.fork("between");
    let orphans = [(&mut between, "deep"), (&mut listed, "near")].map(|(parent, name)| {
        let orphan = parent.fork(name);
        let is_in_time = parent.ask(SENDERS) == "[]" && child.ask(SENDERS) == "[]";
        parent.send("os._exit(0)");
        does(&mut child, &["os.wait()"]);
        is_in_time.then_some(orphan)
    });
    lab.signal_daemon("n3", SIGCONT);
    assert_eq!(leader.answer(), "None");
    for mut orphan in orphans.into_iter().flatten() {
        assert_eq!(orphan.ask(SENDERS), format!("[{}]", leader.pid));
    }
}
