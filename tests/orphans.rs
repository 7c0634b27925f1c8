//! Subreapers and surrogates in a family that is on several nodes.

use crate::file_root::{Apart, does};
use crate::support::agent::{Agent, STICK};
use crate::support::{Workshop, until};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveMode, MoveRequest, WaitFor};
use std::path::Path;

const REAP: &str = "ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)";
/// Adds a seccomp filter whose one instruction returns SECCOMP_RET_ALLOW.
const FILTER: &str = "ctypes.CDLL(None).prctl(22, 2, (ctypes.c_long * 2)(1, ctypes.addressof(allow := ctypes.c_long(0x7fff << 48 | 6))))";

/// A subreaper on n1, and its child on n2.
fn reaper_and_child(it: &Apart) -> (Agent, Agent) {
    let mut reaper = it.agent("reaper");
    does(&mut reaper, &[REAP]);
    let child = reaper.fork("child");
    it.lab.move_process(child.pid, "n2");
    (reaper, child)
}

#[test]
fn a_subreaper_gets_the_orphans_of_other_nodes() {
    let it = Apart::new("subreaper");
    let mut reaper = it.agent("reaper");
    does(&mut reaper, &[REAP]);
    for (round, moves_itself) in [false, true].into_iter().enumerate() {
        let mut child = reaper.fork(&format!("child{round}"));
        it.lab
            .move_process(if moves_itself { reaper.pid } else { child.pid }, "n2");
        let mut orphans = ["plain", "daemon", "far"].map(|name| child.fork(&format!("{name}{round}")));
        does(&mut orphans[1], &["os.setsid()"]);
        it.lab.move_process(orphans[2].pid, "n3");

        // This one ends before anything else does.
        does(&mut child, &["os.system('(sleep 0.1; exit 9) &')"]);
        assert_eq!(reaper.ask("os.wait()[1] >> 8"), "9");

        child.send("os._exit(0)");
        assert_eq!(
            reaper.ask("os.wait(), os.waitpid(-1, os.WNOHANG)"),
            format!("(({}, 0), (0, 0))", child.pid)
        );
        for (code, orphan) in (1..).zip(&mut orphans) {
            until("it has its new parent", || {
                orphan.ask("os.getppid()") == reaper.pid.to_string()
            });
            orphan.send(&format!("os._exit({code})"));
            assert_eq!(reaper.ask("os.wait()"), format!("({}, {})", orphan.pid, code << 8));
        }
        assert!(reaper.ask("os.wait()").starts_with("ChildProcessError"));
    }
}

#[test]
fn a_subreaper_gets_the_status_of_each_of_many_orphans() {
    let it = Apart::new("many-orphans");
    let mut reaper = it.agent("reaper");
    does(&mut reaper, &[REAP]);
    let [mut child, stopped] = ["child", "stopped"].map(|name| reaper.fork(name));
    for pid in [child.pid, stopped.pid] {
        it.lab.move_process(pid, "n2");
    }
    // Each stop makes n1 look for unneeded surrogates, and a large family prolongs that.
    let stops = format!(
        "while :; do for s in STOP CONT; do kill -$s {}; sleep 0.04; done; done",
        stopped.pid
    );
    does(
        &mut reaper,
        &[
            &format!("os.spawnlp(os.P_NOWAIT, 'sh', 'sh', '-c', '{stops}')"),
            "[os.spawnlp(os.P_NOWAIT, 'sleep', 'sleep', '600') for _ in range(60)]",
        ],
    );
    let leave = "for n in $(seq 20); do (while [ -e /proc/$$ ]; do sleep 0.01; done; exit $n) & done";
    for round in 0..8 {
        does(&mut child, &[&format!("os.system('{leave}')")]);
        assert_eq!(
            reaper.ask("sorted(os.waitstatus_to_exitcode(os.wait()[1]) for _ in range(20))"),
            format!("{:?}", Vec::from_iter(1..=20)),
            "round {round}"
        );
    }
    assert_eq!(reaper.ask("os.waitpid(-1, os.WNOHANG)"), "(0, 0)");
}

#[test]
fn a_subreaper_inherits_nothing_from_the_visit_of_a_descendant() {
    let it = Apart::new("visited-reaper");
    let (mut reaper, mut child) = reaper_and_child(&it);
    let mut second = child.fork("second");
    let mut parent = second.fork("third").fork("parent");
    let leaf = parent.fork("leaf");
    for (visitor, is_tree) in [(leaf.pid, false), (parent.pid, false), (second.pid, true)] {
        // The second visit meets what the first has left.
        for node in ["n1", "n3", "n1", "n2"] {
            match is_tree {
                true => drop(it.lab.move_tree(visitor, node)),
                false => drop(it.lab.move_process(visitor, node)),
            }
        }
        until("the surrogates of the visit are gone", || {
            reaper.ask(&format!("os.path.exists('/proc/{}')", second.pid)) == "False"
        });
        assert_eq!(
            reaper.ask("open('/proc/thread-self/children').read().split()"),
            format!("['{}']", child.pid)
        );
    }
}

#[test]
fn a_subreaper_gets_an_orphan_whose_group_is_on_another_node() {
    let it = Apart::new("orphan-group");
    let (mut reaper, mut child) = reaper_and_child(&it);
    let mut leader = child.fork("leader");
    does(&mut leader, &["os.setpgid(0, 0)"]);
    let mut orphan = leader.fork("orphan");
    leader.send("os._exit(0)");
    does(&mut child, &["os.wait()"]);
    child.send("os._exit(0)");
    assert_eq!(reaper.ask("os.wait()"), format!("({}, 0)", child.pid));
    // It is not in the subreaper's group.
    assert!(reaper.ask("os.waitpid(0, os.WNOHANG)").starts_with("ChildProcessError"));
    orphan.send("os._exit(3)");
    assert_eq!(reaper.ask("os.wait()"), format!("({}, {})", orphan.pid, 3 << 8));

    let child = reaper.fork("kept");
    assert_eq!(reaper.ask(FILTER), "0");
    for pid in [child.pid, reaper.pid] {
        until("it is refused", || {
            it.lab
                .can_move(pid, None)
                .iter()
                .any(|it| it.why.contains("could not adopt"))
        });
    }
    it.lab.move_tree(reaper.pid, "n3");

    let mut late = it.agent("late");
    it.lab.move_process(late.fork("away").pid, "n2");
    assert_eq!(late.ask(FILTER), "0");
    assert_eq!(late.ask("ctypes.CDLL(None).prctl(36, 1)"), "-1");
}

#[test]
fn a_late_subreaper_gets_an_orphan_and_no_keeper() {
    let (lab, workshop) = slow_lab("late-reaper");
    let mut reaper = Agent::start_detached(&lab, &workshop, "reaper");
    let [mut child, mut large] = ["child", "large"].map(|name| reaper.fork(name));
    lab.move_process(child.pid, "n2");
    does(&mut reaper, &[REAP]);
    does(
        &mut child,
        &["os.system('(while [ -e /proc/$$ ]; do sleep 0.01; done; exit 9) &')"],
    );
    assert_eq!(reaper.ask("os.wait()[1] >> 8"), "9");

    does(&mut large, &["data = os.urandom(1 << 20) * 64"]);
    let early = MoveRequest {
        wait: WaitFor::Resumed,
        mode: MoveMode::Demand,
        ..request(large.pid, "n2")
    };
    lab.move_as(early).unwrap();
    large.send("os._exit(0)");
    assert_eq!(
        reaper.ask("os.wait(), open('/proc/thread-self/children').read().split()"),
        format!("(({}, 0), ['{}'])", large.pid, child.pid)
    );
}

/// Two nodes whose link is so slow that a test can act during a move.
pub fn slow_lab(name: &str) -> (Lab, Workshop) {
    let options = Options {
        nodes: 2,
        rate_bits: Some(100_000_000),
        ..Options::default()
    };
    (Lab::up(name, &options), Workshop::new(name))
}

#[test]
fn a_subreaper_gets_an_orphan_although_no_end_is_reported() {
    let it = Apart::new("quiet-orphan");
    let (mut reaper, mut child) = reaper_and_child(&it);
    let mut parent = child.fork("parent");
    let orphan = parent.fork("orphan").pid;
    parent.send("os._exit(0)");
    until("it is a child", || {
        reaper.ask(&format!("os.waitpid({orphan}, os.WNOHANG)")) == "(0, 0)"
    });
}

#[test]
fn a_subreaper_inherits_nothing_from_a_failed_arrival() {
    let (lab, workshop) = slow_lab("failed-visit");
    let mut reaper = Agent::start_detached(&lab, &workshop, "reaper");
    does(&mut reaper, &[REAP]);
    let mut child = reaper.fork("child");
    lab.move_process(child.pid, "n2");
    let mut top = child.fork("top");
    let mut leaf = top.fork("leaf");
    does(&mut leaf, &["data = os.urandom(24 << 20)"]);
    lab.until_children_are_old(top.pid);
    let asked = MoveRequest {
        mode: MoveMode::Precopy,
        tree: true,
        ..request(top.pid, "n1")
    };
    let before = lab.received_bytes("n1");
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| lab.move_as(asked));
        lab.until_received("n1", before + (4 << 20));
        does(&mut leaf, &[STICK]);
        // On a saturated machine, the move can be over before the call.
        drop(moving.join().unwrap());
    });
    until("it has one child", || {
        reaper.ask("open('/proc/thread-self/children').read().split()") == format!("['{}']", child.pid)
    });
    assert_eq!(reaper.ask("os.waitpid(-1, os.WNOHANG)"), "(0, 0)");
}

#[test]
fn a_subreaper_inherits_no_keeper_whose_pages_an_orphan_needs() {
    let (lab, workshop) = slow_lab("inherited-keeper");
    let mut reaper = Agent::start_detached(&lab, &workshop, "reaper");
    does(&mut reaper, &[REAP]);
    let mut large = reaper.fork("large");
    does(&mut large, &["data = os.urandom(1 << 20) * 128"]);
    let early = MoveRequest {
        wait: WaitFor::Resumed,
        mode: MoveMode::Demand,
        ..request(large.pid, "n2")
    };
    lab.move_as(early).unwrap();
    let mut heir = large.fork("heir");
    large.send("os._exit(0)");
    assert_eq!(reaper.ask("os.wait()"), format!("({}, 0)", large.pid));
    assert_eq!(
        reaper.ask("open('/proc/thread-self/children').read().split()"),
        format!("['{}']", heir.pid)
    );
    heir.send("data.count(0), os._exit(3)");
    assert_eq!(reaper.ask("os.wait()"), format!("({}, {})", heir.pid, 3 << 8));
    let last = reaper.ask("os.wait()");
    assert!(last.starts_with("ChildProcessError"), "{last}");
}

#[test]
fn a_child_inherits_nothing_that_its_parent_has_chosen_since_the_fork() {
    let it = Apart::new("late-heritage");
    let mut parent = it.agent("parent");
    it.lab.move_process(parent.pid, "n2");
    let [mut first, mut second] = ["first", "second"].map(|name| parent.fork(name));
    it.lab.move_process(parent.pid, "n1");
    // Only the groups of version 1 lie outside the nest's.
    let group = Path::new("/sys/fs/cgroup/pids").join(format!("late-heritage-{}", std::process::id()));
    if group.with_file_name("tasks").exists() {
        std::fs::create_dir(&group).unwrap();
        let enter = |group: &Path| format!("open({:?}, 'wb', 0).write(b'0') and None", group.join("cgroup.procs"));
        // The third gets its surrogate only when it arrives.
        let mut third = first.fork("third");
        does(&mut parent, &[&enter(&group)]);
        it.lab.move_process(parent.pid, "n3");
        it.lab.move_process(parent.pid, "n1");
        let groups = [&mut first, &mut third].map(|child| {
            it.lab.move_process(child.pid, "n1");
            child.ask("open('/proc/self/cgroup').read()")
        });
        remove_group(&group);
        assert!(groups.iter().all(|it| !it.contains("/late-heritage-")), "{groups:?}");
    }

    let control = "ctypes.CDLL(None).prctl(52, 0, 0, 0, 0)";
    if second.ask(control) != "3" {
        return println!("NOT RUN, PR_SPEC_FORCE_DISABLE: threads do not control speculation here");
    }
    assert_eq!(parent.ask("ctypes.CDLL(None).prctl(53, 0, 8, 0, 0)"), "0");
    it.lab.move_process(parent.pid, "n3");
    it.lab.move_process(parent.pid, "n1");
    let outcome = it.lab.move_as(request(second.pid, "n1"));
    assert!(format!("{outcome:?}").contains("PR_SPEC_FORCE_DISABLE"), "{outcome:?}");
    assert_eq!(second.ask(control), "3");
}

#[test]
fn a_process_stays_while_another_has_its_memory_open() {
    let it = Apart::new("memory-reader");
    let mut reader = it.agent("reader");
    let mut child = reader.fork("child");
    let (pid, tid) = (
        child.pid,
        child.ask("(t := threading.Thread(target=time.sleep, args=[999])).start() or t.native_id"),
    );
    for task in [
        pid.to_string(),
        format!("{pid}/task/{pid}"),
        format!("{pid}/task/{tid}"),
        tid,
    ] {
        does(&mut reader, &[&format!("memory = open('/proc/{task}/mem', 'rb')")]);
        let obstacles = it.lab.can_move(pid, None);
        assert!(
            obstacles.iter().any(|it| it.why.contains("reading the old copy")),
            "{task}: {obstacles:?}"
        );
    }
    does(&mut reader, &["memory = open('/proc/self/mem', 'rb')"]);
    it.lab.move_process(pid, "n2");
}

#[test]
fn a_process_stays_if_another_opens_its_memory_during_the_move() {
    let (lab, workshop) = slow_lab("late-reader");
    let mut reader = Agent::start_detached(&lab, &workshop, "reader");
    let mut child = reader.fork("child");
    does(&mut child, &["data = os.urandom(48 << 20)"]);
    let asked = MoveRequest {
        mode: MoveMode::Precopy,
        ..request(child.pid, "n2")
    };
    let before = lab.received_bytes("n2");
    let (outcome, is_in_time) = std::thread::scope(|scope| {
        let moving = scope.spawn(|| lab.move_as(asked));
        lab.until_received("n2", before + (2 << 20));
        reader.ask(&format!("memory = open('/proc/{}/mem', 'rb')", child.pid));
        let is_in_time = lab.received_bytes("n2") < before + (40 << 20);
        (moving.join().unwrap(), is_in_time)
    });
    assert!(
        !is_in_time || format!("{outcome:?}").contains("reading the old copy"),
        "{outcome:?}"
    );
}

#[test]
fn a_subreaper_gets_each_orphan_in_its_group_and_session_also_with_a_later_filter() {
    let it = Apart::new("orphan-session");
    let (mut reaper, mut child) = reaper_and_child(&it);
    does(&mut child, &["os.setsid()"]);
    let mut staying = reaper.fork("staying");
    let mut deep = staying.fork("deep");
    it.lab.move_process(deep.pid, "n2");
    // Each call is made by a new process. The last forks the orphan, and all end.
    let ways: [&[&str]; 4] = [
        &["0"],
        &["os.setsid()"],
        &["os.setpgid(0, 0)"],
        &["os.setsid()", "os.setpgid(0, 0)"],
    ];
    for (round, first) in ["0", FILTER].into_iter().enumerate() {
        assert_eq!(reaper.ask(first), "0");
        for (side, top) in [&mut child, &mut deep].into_iter().enumerate() {
            for (way, calls) in ways.into_iter().enumerate() {
                let name = format!("{round}-{side}-{way}");
                let mut orphan = orphan_of(top, calls, &name);
                let place = format!("os.getpgid({0}), os.getsid({0})", orphan.pid);
                until("it is a child", || {
                    reaper.ask(&format!("os.waitpid({}, os.WNOHANG)", orphan.pid)) == "(0, 0)"
                });
                assert_eq!(reaper.ask(&place), orphan.ask(&place), "{name}");
                orphan.send("os._exit(3)");
                assert_eq!(
                    reaper.ask("os.wait()"),
                    format!("({}, {})", orphan.pid, 3 << 8),
                    "{name}"
                );
            }
        }
    }
    assert_eq!(reaper.ask("os.waitpid(-1, os.WNOHANG)"), "(0, 0)");
}

#[test]
fn a_subreaper_gets_the_orphans_of_another_user_in_their_group_also_with_a_later_filter() {
    let it = Apart::new("orphan-user");
    let mut reaper = it.agent("reaper");
    does(&mut reaper, &[REAP]);
    let mut child = reaper.fork("child");
    does(
        &mut child,
        &[
            "os.chmod(sys.argv[1], 0o777), os.chmod(sys.argv[1] + '/child.answers', 0o666), os.setsid(), os.setuid(1234)",
        ],
    );
    it.lab.move_process(child.pid, "n2");
    for (round, first) in ["0", FILTER].into_iter().enumerate() {
        assert_eq!(reaper.ask(first), "0");
        let mut orphan = orphan_of(&mut child, &["os.setpgid(0, 0)"], &format!("user{round}"));
        let place = format!("os.getpgid({0}), os.getsid({0})", orphan.pid);
        until("it is a child", || {
            reaper.ask(&format!("os.waitpid({}, os.WNOHANG)", orphan.pid)) == "(0, 0)"
        });
        assert_eq!(reaper.ask(&place), orphan.ask(&place));
        orphan.send("os._exit(3)");
        assert_eq!(reaper.ask("os.wait()"), format!("({}, {})", orphan.pid, 3 << 8));
    }
}

#[test]
fn a_subreaper_gets_the_status_of_an_orphan_that_has_led_another() {
    let it = Apart::new("orphan-leader");
    let (mut reaper, mut child) = reaper_and_child(&it);
    let leads = "setsid sh -c \"(while [ -e /proc/\\$\\$ ]; do sleep 0.01; done; sleep 0.1; exit 2) & exit 1\"";
    for _ in 0..10 {
        does(
            &mut child,
            &[&format!(
                "os.system(r'(while [ -e /proc/$$ ]; do :; done; exec {leads}) &')"
            )],
        );
        assert_eq!(reaper.ask("sorted(os.wait()[1] >> 8 for _ in range(2))"), "[1, 2]");
    }
    assert_eq!(reaper.ask("os.waitpid(-1, os.WNOHANG)"), "(0, 0)");
}

/// Forks a line of processes that each make one call, and ends them from below. Returns the child of the last.
fn orphan_of(top: &mut Agent, calls: &[&str], name: &str) -> Agent {
    let mut next = top.fork(&format!("{name}-{}", calls.len()));
    let Some((call, rest)) = calls.split_first() else {
        return next;
    };
    does(&mut next, &[call]);
    let orphan = orphan_of(&mut next, rest, name);
    next.send("os._exit(0)");
    does(top, &["os.wait()"]);
    orphan
}

#[test]
fn a_new_surrogate_at_home_has_the_control_groups_of_the_old_one() {
    let group = Path::new("/sys/fs/cgroup/pids").join(format!("home-groups-{}", std::process::id()));
    if !group.with_file_name("tasks").exists() {
        return println!("NOT RUN: this machine has no control groups of version 1");
    }
    let it = Apart::new("home-groups");
    let mut parent = it.agent("parent");
    let mut child = parent.fork("child");
    // Its surrogate cannot leave that namespace.
    assert_eq!(child.ask("ctypes.CDLL(None).unshare(0x10000000)"), "0");
    it.lab.move_process(child.pid, "n2");
    std::fs::create_dir(&group).unwrap();
    does(
        &mut parent,
        &[&format!("open({:?}, 'wb', 0).write(b'0')", group.join("cgroup.procs"))],
    );
    let moved = [(parent.pid, "n3"), (child.pid, "n1")].map(|(pid, node)| it.lab.move_as(request(pid, node)));
    let groups = child.ask("open('/proc/self/cgroup').read()");
    remove_group(&group);
    assert!(
        moved.iter().all(Result::is_ok) && !groups.contains("/home-groups-"),
        "{moved:?} {groups}"
    );
}

fn remove_group(group: &Path) {
    for host in std::fs::read_to_string(group.join("cgroup.procs")).unwrap().lines() {
        std::fs::write(group.with_file_name("cgroup.procs"), host).unwrap();
    }
    std::fs::remove_dir(group).unwrap();
}
