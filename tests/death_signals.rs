//! A child with PR_SET_PDEATHSIG gets its signal when its parent ends, and never because either of them moves.

use crate::file_root::{Apart, does};
use crate::orphans::slow_lab;
use crate::support::agent::Agent;
use crate::support::{Workshop, until};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveMode, MoveRequest};
use dunlin_proto::ids::Pid;

#[test]
fn a_death_signal_comes_once_and_for_no_move() {
    let it = Apart::new("death-signal");
    let mut parent = it.agent("parent");
    let mut child = parent.fork("child");
    does(
        &mut child,
        &[
            "signal.pthread_sigmask(signal.SIG_BLOCK, [40]), ctypes.CDLL(None).prctl(1, 40, 0, 0, 0)",
            "heard = lambda: len(list(iter(lambda: signal.sigtimedwait([40], 0), None)))",
        ],
    );
    for (pid, node) in [
        (child.pid, "n2"),
        (parent.pid, "n2"),
        (parent.pid, "n3"),
        (parent.pid, "n1"),
    ] {
        it.lab.move_process(pid, node);
        assert_eq!(child.ask("heard()"), "0", "{pid} to {node}");
    }
    parent.send("os._exit(0)");
    until("it is an orphan", || child.ask("os.getppid()") == "1");
    assert_eq!(child.ask("heard()"), "1");
}

#[test]
fn no_move_of_their_parent_kills_workers_with_a_death_signal() {
    const DIE_ALONG: &str = "ctypes.CDLL(None).prctl(1, 9, 0, 0, 0)";
    let in_thread = |call: &str| {
        format!("got = []; threading.Thread(target=lambda: (got.append({call}), time.sleep(999))).start()")
    };
    let returned = "while not got: time.sleep(0.01)";
    let it = Apart::new("death-of-workers");
    let mut top = it.agent("top");
    // It leads no group, so it leaves no surrogate on n2.
    let mut pool = top.fork("pool");
    let [mut plain, mut threaded] = ["plain", "threaded"].map(|name| pool.fork(name));
    does(&mut plain, &[DIE_ALONG]);
    does(&mut threaded, &[&in_thread(DIE_ALONG), returned]);
    does(&mut pool, &[&in_thread("fork_agent('of-thread')"), returned]);
    let mut of_thread = Agent::attach(&it.workshop, "of-thread", Pid(pool.ask("got[0]").parse().unwrap()));
    it.lab.until_children_are_old(pool.pid);
    assert_eq!(it.lab.can_move(pool.pid, None), []);
    let in_later_thread = [
        "ctypes.CDLL(None).prctl(1, 0, 0, 0, 0)",
        &in_thread(DIE_ALONG),
        returned,
    ];
    for calls in [&[DIE_ALONG][..], &in_later_thread] {
        does(&mut of_thread, calls);
        let obstacles = it.lab.can_move(pool.pid, None);
        assert!(
            matches!(&obstacles[..], [one] if one.why.contains("signal 9")),
            "{obstacles:?}"
        );
    }

    let mut workers = [plain, threaded, of_thread];
    for worker in &mut workers {
        does(worker, &["data = b'w' * 2_000_000"]);
    }
    for node in ["n2", "n3"] {
        it.lab.move_tree(top.pid, node);
        for worker in &mut workers {
            assert_eq!(worker.ask("data.count(b'w')"), "2000000", "{node}");
        }
    }
    pool.send("os._exit(0)");
    it.lab.until("the real end kills them", |rows| {
        workers
            .iter()
            .all(|worker| rows.iter().all(|row| row.pid != worker.pid))
    });
}

#[test]
fn a_death_signal_that_is_set_during_a_move_does_not_come() {
    let (lab, workshop) = slow_lab("late-death");
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    let forks = "import threading; got = []; threading.Thread(target=lambda: (got.append(fork_agent('child')), time.sleep(999))).start()";
    does(
        &mut parent,
        &[forks, "while not got: time.sleep(0.01)", "data = os.urandom(24 << 20)"],
    );
    let mut child = Agent::attach(&workshop, "child", Pid(parent.ask("got[0]").parse().unwrap()));
    lab.until_children_are_old(parent.pid);
    let asked = MoveRequest {
        mode: MoveMode::Precopy,
        ..request(parent.pid, "n2")
    };
    let before = lab.received_bytes("n2");
    let outcome = std::thread::scope(|scope| {
        let moving = scope.spawn(|| lab.move_as(asked));
        lab.until_received("n2", before + (2 << 20));
        does(&mut child, &["ctypes.CDLL(None).prctl(1, 9, 0, 0, 0)"]);
        moving.join().unwrap()
    });
    // On a saturated machine, the move can be over before the call.
    assert!(
        outcome.is_ok() || format!("{outcome:?}").contains("signal 9"),
        "{outcome:?}"
    );
    assert_eq!(child.ask("os.getppid()"), parent.pid.to_string());
}

/// Forks an agent in a thread that lives on.
fn fork_in_thread(parent: &mut Agent, workshop: &Workshop, name: &str) -> Agent {
    let forks = format!(
        "got = []; threading.Thread(target=lambda: (got.append(fork_agent('{name}')), time.sleep(999))).start()"
    );
    does(parent, &["import threading", &forks, "while not got: time.sleep(0.01)"]);
    Agent::attach(workshop, name, Pid(parent.ask("got[0]").parse().unwrap()))
}

#[test]
fn a_death_signal_that_is_set_during_a_freeze_does_not_come() {
    let (lab, workshop) = slow_lab("frozen-death");
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    let mut child = fork_in_thread(&mut parent, &workshop, "child");
    // Pages of a private file mapping that change after the plan travel in the freeze.
    let dirty = "threading.Thread(target=lambda: [m.__setitem__(slice(None), os.urandom(len(m))) for _ in iter(int, 1)]).start()";
    let maps = "import mmap; f = open(sys.executable, 'rb'); m = mmap.mmap(f.fileno(), 4 << 20, mmap.MAP_PRIVATE)";
    does(&mut parent, &["import sys", maps, dirty]);
    lab.until_children_are_old(parent.pid);
    let is_stopped = format!(
        "is_stopped = lambda: 'State:\\tt' in open('/proc/{}/status').read()",
        parent.pid
    );
    let has_left = format!("has_left = lambda: len(os.listdir('/proc/{}/task')) == 1", parent.pid);
    does(&mut child, &[&is_stopped, &has_left]);
    child.send("while not has_left() and not all(time.sleep(0.01) or is_stopped() for _ in range(15)): pass");
    child.send("ctypes.CDLL(None).prctl(1, 9, 0, 0, 0)");
    let outcome = lab.move_as(request(parent.pid, "n2"));
    // On a saturated machine, the call can come before the freeze has looked.
    assert!(
        outcome.is_ok() || format!("{outcome:?}").contains("signal 9"),
        "{outcome:?}"
    );
    assert_eq!(child.ask("os.getppid()"), parent.pid.to_string());
}

#[test]
fn a_death_signal_of_another_node_keeps_a_child_with_its_parent() {
    let it = Apart::new("foreign-death");
    let mut parent = it.agent("parent");
    let mut child = fork_in_thread(&mut parent, &it.workshop, "child");
    it.lab.move_process(child.pid, "n2");
    let sets = "got = []; threading.Thread(target=lambda: (got.append(ctypes.CDLL(None).prctl(1, 9, 0, 0, 0)), time.sleep(999))).start()";
    does(&mut child, &[sets, "while not got: time.sleep(0.01)"]);
    it.lab.move_process(child.pid, "n1");
    until("its parent is refused", || {
        it.lab
            .can_move(parent.pid, None)
            .iter()
            .any(|it| it.why.contains("signal 9"))
    });
}

#[test]
fn a_child_that_arrives_during_the_freeze_of_its_parent_gets_no_death_signal() {
    let options = Options {
        rate_bits: Some(100_000_000),
        ..Options::default()
    };
    let (lab, workshop) = (Lab::up("arriving-death", &options), Workshop::new("arriving-death"));
    let mut top = Agent::start_detached(&lab, &workshop, "top");
    let mut parent = top.fork("parent");
    let mut child = fork_in_thread(&mut parent, &workshop, "child");
    lab.move_process(child.pid, "n2");
    does(
        &mut child,
        &["signal.pthread_sigmask(signal.SIG_BLOCK, [40]), ctypes.CDLL(None).prctl(1, 40, 0, 0, 0)"],
    );
    // Pages of a private file mapping that change after the plan travel in the freeze.
    does(
        &mut parent,
        &[
            "f = open('large', 'w+b'); f.truncate(40 << 20); m = mmap.mmap(f.fileno(), 0, mmap.MAP_PRIVATE)",
            "threading.Thread(target=lambda: [m.__setitem__(slice(None), os.urandom(len(m))) for _ in iter(int, 1)]).start()",
        ],
    );
    let is_stopped = format!("'State:\\tt' in open('/proc/{}/status').read()", parent.pid);
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| lab.move_as(request(parent.pid, "n3")));
        until("the parent is frozen", || {
            moving.is_finished()
                || top.ask(&format!("all(time.sleep(0.01) or {is_stopped} for _ in range(50))")) == "True"
        });
        let arrived = lab.move_as(request(child.pid, "n1"));
        for outcome in [arrived, moving.join().unwrap()] {
            assert!(
                outcome.is_ok() || format!("{outcome:?}").contains("PR_SET_PDEATHSIG"),
                "{outcome:?}"
            );
        }
    });
    assert_eq!(child.ask("signal.sigpending()"), "set()");
}
