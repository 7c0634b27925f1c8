//! System V semaphores and message queues are found and used from every node.

mod handover;
mod listing;
mod posix_queues;

use crate::support::Workshop;
use crate::support::agent::{Agent, agent_spec};
use crate::support::fuse::kill_in_moves;
use dunlin_lab::{Lab, Options};

const SIGKILL: i32 = 9;
const SIGUSR1: i32 = 10;

/// A lab with a program on each node. The first has made the set `s`, the queue `q` and the segment `m`.
fn cluster(name: &str) -> (Lab, Workshop, [Agent; 3]) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let agents = ["n1", "n2", "n3"].map(|node| {
        let pid = lab.node(node).run_detached_as(agent_spec(&workshop, node));
        let mut agent = Agent::attach(&workshop, node, pid);
        is(
            &mut agent,
            "sys.dont_write_bytecode = True; from system_v import *",
            "done",
        );
        is(&mut agent, GET_OBJECTS, "done");
        agent
    });
    (lab, workshop, agents)
}

const GET_OBJECTS: &str =
    "s, q, m = semget(1, 3, CREAT | 0o600), msgget(1, CREAT | 0o600), shmget(1, 99, CREAT | 0o600)";

#[track_caller]
fn is(agent: &mut Agent, command: &str, answer: &str) {
    assert_eq!(agent.ask(command), answer, "{command}");
}

#[track_caller]
fn becomes(lab: &Lab, agent: &mut Agent, command: &str, answer: &str) {
    lab.until(command, |_| agent.ask(command) == answer);
}

/// Waits until a thread of this lab's deputy on n1 sleeps in msgrcv(2) on the queue.
#[track_caller]
fn until_receiving(lab: &Lab, owner: &mut Agent) {
    let call = format!("70 {:#x} ", owner.ask("q").parse::<i32>().unwrap());
    lab.until("a receiver", |_| deputy_calls(&call).next().is_some());
}

/// The threads of all deputies whose `/proc/TID/syscall` begins so.
fn deputy_calls(call: &str) -> impl Iterator<Item = std::path::PathBuf> {
    let entries = |dir: std::path::PathBuf| {
        std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let text = |path| std::fs::read_to_string(path).unwrap_or_default();
    let deputies = entries("/proc".into()).filter(move |dir| text(dir.join("comm")) == "dunlin-proxy\n");
    deputies
        .flat_map(move |dir| entries(dir.join("task")))
        .filter(move |task| text(task.join("syscall")).starts_with(call))
}

#[test]
fn calls_from_another_node_return_what_native_calls_return() {
    let (_lab, _workshop, [mut owner, _, mut other]) = cluster("sysv-calls");
    let lookups =
        "s, q, m, semget(1, 4, 0), semget(2, 1, 0), msgget(1, CREAT | EXCL), as_user(7, lambda: msgget(1, 0o600))";
    let found = owner.ask(lookups);
    assert!(found.ends_with("'EINVAL', 'ENOENT', 'EEXIST', 'EACCES')"), "{found}");
    is(&mut other, lookups, &found);
    is(&mut other, "semget(2, 40000, CREAT)", "'EINVAL'");
    let remote = other.ask("transcript(s, q, m)");
    assert!(remote.starts_with("[0, 0, (1, 2, 1, 0), 'EAGAIN'"), "{remote}");
    is(&mut owner, GET_OBJECTS, "done");
    // A program with an IPC namespace of its own sees nothing of the cluster.
    let apart = format!("libc.unshare(0x8000000), semget(1, 0, 0), semop({}, 1)", owner.ask("s"));
    is(&mut other, &apart, "(0, 'ENOENT', 'EINVAL')");
    is(&mut owner, "transcript(s, q, m)", &remote);
}

#[test]
fn memory_that_was_found_by_its_key_can_be_attached() {
    let (_lab, _workshop, mut agents) = cluster("sysv-memory");
    for (before, agent) in agents.iter_mut().enumerate() {
        is(agent, "libc.shmat.restype = ctypes.POINTER(ctypes.c_int)", "done");
        is(agent, "word = libc.shmat(m, None, 0); word[0] += 1", "done");
        is(agent, "word[0] - 1", &before.to_string());
    }
}

#[test]
fn a_key_is_made_once() {
    let (_lab, _workshop, mut agents) = cluster("sysv-keys");
    for agent in &mut agents {
        agent.send("sum(msgget(key, CREAT | EXCL) != 'EEXIST' for key in range(100, 140))");
    }
    assert_eq!(
        agents
            .iter()
            .map(|agent| agent.answer().parse::<u32>().unwrap())
            .sum::<u32>(),
        40
    );
    for agent in &mut agents {
        is(agent, "len({msgget(key, 0) for key in range(100, 140)})", "40");
    }
}

#[test]
fn a_blocked_call_ends_by_a_wake_a_signal_or_a_removal() {
    let (lab, _workshop, [mut owner, mut waiter, mut third]) = cluster("sysv-blocked");
    // These are more than the daemon has threads for one user.
    is(
        &mut waiter,
        "crowd = [threading.Thread(target=semop, args=(s, -1)) for _ in range(50)]",
        "done",
    );
    waiter.send("[t.start() for t in crowd] and semop(s, -1)");
    becomes(&lab, &mut third, "semctl(s, 0, GETNCNT)", "51");
    lab.kill(waiter.pid, SIGUSR1);
    assert_eq!(waiter.answer(), "'EINTR'");
    is(
        &mut waiter,
        "semctl(s, 0, GETNCNT), semop(s, 50), any(t.join() for t in crowd), semctl(s, 0, GETVAL)",
        "(50, 0, False, 0)",
    );

    waiter.send("receive(q)");
    until_receiving(&lab, &mut owner);
    lab.kill(waiter.pid, SIGUSR1);
    assert_eq!(waiter.answer(), "'EINTR'");

    // The deputy still waits for the killed process when the message comes.
    let mut child = waiter.fork("child");
    child.send("receive(q)");
    until_receiving(&lab, &mut owner);
    lab.signal_daemon("n2", SIGKILL);
    is(&mut waiter, &format!("os.kill({}, 9) or os.wait()[1]", child.pid), "9");
    is(&mut owner, "send(q, 'kept')", "0");
    lab.start_daemon("n2");
    is(&mut owner, "receive(q)", "'kept'");

    waiter.send("receive(q)");
    until_receiving(&lab, &mut owner);
    is(&mut third, "msgctl(q, RMID, 0)", "0");
    assert_eq!(waiter.answer(), "'EIDRM'");
}

#[test]
fn a_process_moves_while_it_waits() {
    let (lab, _workshop, [mut mover, mut other, _]) = cluster("sysv-moves");
    mover.send("semop(s, -1)");
    for to in ["n2", "n3", "n1", "n3"] {
        becomes(&lab, &mut other, "semctl(s, 0, GETNCNT)", "1");
        lab.move_process(mover.pid, to);
    }
    is(&mut other, "semop(s, 2)", "0");
    assert_eq!(mover.answer(), "0");
    is(&mut other, "semctl(s, 0, GETVAL)", "1");
    mover.send("receive(q)");
    until_receiving(&lab, &mut other);
    for to in ["n2", "n1", "n3"] {
        lab.move_process(mover.pid, to);
    }
    is(&mut other, "send(q, 'hello')", "0");
    assert_eq!(mover.answer(), "'hello'");
}

#[test]
fn an_adjustment_is_applied_when_its_process_ends_and_not_when_it_moves() {
    let (lab, _workshop, [mut holder, mut other, _]) = cluster("sysv-undo");
    let pid = holder.pid;
    is(&mut holder, "semop(s, 1), semop(s, -1, UNDO)", "(0, 0)");
    for node in ["n2", "n3", "n1", "n3"] {
        lab.move_process(pid, node);
        is(&mut other, "semctl(s, 0, GETVAL)", "0");
        is(&mut holder, "semop(s, 1, UNDO), semop(s, -1, UNDO)", "(0, 0)");
    }
    holder.ask("os.chmod('n1.answers', 0o666); os.setegid(7); os.seteuid(7)");
    let refused = lab.dunlin(&["move", &pid.to_string(), "n1"]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("lost the permission"),
        "{refused:?}"
    );
    lab.kill(pid, SIGKILL);
    // This child stays a zombie.
    let mut child = other.fork("child");
    is(&mut child, "semop(s, -1, UNDO)", "0");
    child.send("os._exit(0)");
    is(&mut other, "semop(s, -1), semctl(s, 0, GETVAL)", "(0, 0)");
}

#[test]
fn adjustments_are_neither_lost_nor_doubled_by_daemons_that_die_in_moves() {
    // The old copy of this holder ends on the node of the set, because its home is another one.
    let (lab, _workshop, [_, mut holder, mut other]) = cluster("sysv-undo-kill");
    is(
        &mut holder,
        "[semop(s, 100, 0, n) or semop(s, by, UNDO, n) for n, by in enumerate([-3, 5, -1])]",
        "[0, 0, 0]",
    );
    let values = "fetch('3H', semctl, s, 0, GETALL)";
    for of_source in [true, false] {
        kill_in_moves(&lab, holder.pid, of_source, 61, |when, make_move| {
            make_move();
            assert_eq!(holder.ask(values), "(97, 105, 99)", "{when}");
        });
    }
    lab.kill(holder.pid, SIGKILL);
    becomes(&lab, &mut other, values, "(100, 100, 100)");
}

#[test]
fn a_process_that_locks_all_the_time_moves() {
    let (lab, workshop, [mut locker, mut other, _]) = cluster("sysv-locker");
    is(&mut locker, "semop(s, 1)", "0");
    locker.send("lock_often(s)");
    for to in ["n2", "n1"].repeat(5).into_iter().chain(["n3"]) {
        lab.move_process(locker.pid, to);
    }
    workshop.file("stop", "");
    assert_eq!(locker.answer(), "'exact'");
    is(&mut locker, "semop(s, 1, UNDO, number=1)", "0");
    lab.kill(locker.pid, SIGKILL);
    is(&mut other, "semop(s, 0, number=1), semctl(s, 0, GETVAL)", "(0, 1)");
}

#[test]
fn no_call_is_lost_or_made_twice_when_daemons_are_killed() {
    let (lab, workshop, [mut owner, mut counter, mut waiter]) = cluster("sysv-kills");
    waiter.send("semop(s, -1, number=2)");
    is(&mut counter, "semop(s, 1, UNDO)", "0");
    counter.send("count(s, q)");
    for node in ["n1", "n2"].repeat(6).into_iter().chain(["n3"]) {
        is(&mut owner, "semctl(s, 1, SETVAL, 0)", "0");
        lab.until("a round", |_| {
            owner.ask("semctl(s, 1, GETVAL)") == "1" || counter.answered().is_some()
        });
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon(node);
    }
    workshop.file("stop", "");
    assert_eq!(counter.answer(), "'exact'");
    is(&mut owner, "semop(s, 5, number=2)", "0");
    assert_eq!(waiter.answer(), "0");
    is(&mut owner, "semctl(s, 2, GETVAL)", "4");
}

#[test]
fn a_dead_node_loses_its_objects_and_releases_those_of_others() {
    let (lab, _workshop, [mut owner, mut waiter, mut doomed]) = cluster("sysv-death");
    is(
        &mut doomed,
        "semop(s, 1, UNDO), semop(semget(2, 1, CREAT), 0)",
        "(0, 0)",
    );
    waiter.send("semop(semget(2, 0, 0), -1) in ('EIDRM', 'EINVAL')");
    becomes(&lab, &mut doomed, "semctl(semget(2, 0, 0), 0, GETNCNT)", "1");
    assert!(lab.dunlin(&["lab", "off", "n3"]).status.success());
    assert_eq!(waiter.answer(), "True");
    is(
        &mut owner,
        "semop(s, 0), semop(semget(2, 1, CREAT | EXCL), 0)",
        "(0, 0)",
    );
}
