//! POSIX message queues are found and used from every node.

use super::{SIGKILL, SIGUSR1, becomes, deputy_calls, is};
use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::Lab;
use std::path::PathBuf;

const SIGUSR2: i32 = 12;

/// A lab with a program on each node. All have the queue `/p` open as `p`. The first has made it.
fn cluster(name: &str) -> (Lab, Workshop, [Agent; 3]) {
    let (lab, workshop, mut agents) = super::cluster(name);
    for agent in &mut agents {
        is(
            agent,
            "from posix_queues import *; os.umask(0); p = mq_open(b'/p', O_RDWR | O_CREAT) + 0",
            "done",
        );
    }
    (lab, workshop, agents)
}

/// Waits until a thread of the owner's deputy sleeps in mq_timedreceive(2), and returns it. `old` does not count.
#[track_caller]
fn receiver(lab: &Lab, owner: &mut Agent, old: Option<&PathBuf>) -> PathBuf {
    let namespace = PathBuf::from(owner.ask("os.readlink('/proc/self/ns/ipc')").trim_matches('\''));
    let is_new = |task: &PathBuf| Some(task) != old && task.join("ns/ipc").read_link().is_ok_and(|is| is == namespace);
    let mut found = None;
    lab.until("a receiver", |_| {
        found = deputy_calls("243 ").find(is_new);
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn calls_from_another_node_return_what_native_calls_return() {
    let (_lab, _workshop, [mut owner, _, mut other]) = cluster("mq-calls");
    let remote = other.ask("exercise(b'/p')");
    assert!(remote.starts_with("[0, 'rw', 0, 0, 'r', ('high', 9)"), "{remote}");
    is(&mut owner, "exercise(b'/p')", &remote);
    // A program with an IPC namespace of its own finds no names, but keeps its descriptors.
    is(&mut owner, "mq_open(b'/new', O_CREAT) > 0", "True");
    is(
        &mut other,
        "libc.unshare(0x8000000), mq_open(b'/new'), put(p, 'apart')",
        "(0, 'ENOENT', 0)",
    );
    is(&mut owner, "get(p)", "('apart', 0)");
}

#[test]
fn a_name_is_made_once() {
    let (_lab, _workshop, mut agents) = cluster("mq-names");
    for agent in &mut agents {
        agent.send("sum(mq_open(b'/%d' % n, O_CREAT | O_EXCL) != 'EEXIST' for n in range(40))");
    }
    let made = agents.iter().map(|agent| agent.answer().parse::<u32>().unwrap());
    assert_eq!(made.sum::<u32>(), 40);
}

#[test]
fn a_blocked_call_follows_sa_restart_and_a_killed_caller_takes_nothing() {
    let (lab, _workshop, [mut owner, mut waiter, _]) = cluster("mq-blocked");
    waiter.send("get(p), get(p)");
    let first = receiver(&lab, &mut owner, None);
    lab.kill(waiter.pid, SIGUSR2);
    let second = receiver(&lab, &mut owner, Some(&first));
    lab.kill(waiter.pid, SIGUSR1);
    receiver(&lab, &mut owner, Some(&second));
    is(&mut owner, "put(p, 'late')", "0");
    assert_eq!(waiter.answer(), "('EINTR', ('late', 0))");

    is(&mut waiter, "own = mq_open(b'/own', O_RDWR | O_CREAT)", "done");
    let mut child = waiter.fork("child");
    child.send("get(p)");
    receiver(&lab, &mut owner, None);
    lab.signal_daemon("n2", SIGKILL);
    is(&mut waiter, &format!("os.kill({}, 9) or os.wait()[1]", child.pid), "9");
    is(&mut owner, "put(p, 'kept', 4)", "0");
    // A local queue needs no daemon.
    is(&mut waiter, "put(own, 'local'), get(own)", "(0, ('local', 0))");
    lab.start_daemon("n2");
    is(&mut owner, "get(p)", "('kept', 4)");
}

#[test]
fn a_process_that_polls_gets_every_message_while_it_moves() {
    let (lab, _workshop, [mut mover, mut sender, _]) = cluster("mq-poll");
    is(&mut sender, "numbers = iter(range(200))", "done");
    mover.send("collect(p, 200)");
    for to in ["n2", "n3", "n1", "n3"] {
        sender.send("any(put(p, str(next(numbers))) for _ in range(40))");
        lab.move_process(mover.pid, to);
        assert_eq!(sender.answer(), "False");
    }
    is(&mut sender, "any(put(p, str(number)) for number in numbers)", "False");
    assert_eq!(mover.answer(), "True");
}

#[test]
fn a_nameless_queue_lives_until_its_last_descriptor_is_closed() {
    let (lab, _workshop, [mut owner, ..]) = cluster("mq-life");
    is(
        &mut owner,
        "n = mq_open(b'/n', O_RDWR | O_CREAT); unlink(b'/n')",
        "done",
    );
    let mut child = owner.fork("child");
    child.send("get(n)");
    lab.move_process(child.pid, "n2");
    receiver(&lab, &mut owner, None);
    lab.move_process(child.pid, "n3");
    is(
        &mut owner,
        "put(n, 'one'), put(n, 'two'), os.close(n), fits_another()",
        "(0, 0, None, False)",
    );
    assert_eq!(child.answer(), "('one', 0)");
    is(&mut child, "get(n), os.close(n)", "(('two', 0), None)");
    becomes(&lab, &mut owner, "fits_another()", "True");
}

#[test]
fn a_notification_works_on_every_node() {
    let (lab, _workshop, [mut owner, _, mut other]) = cluster("mq-notify");
    is(&mut owner, "notify(p)", "0");
    let obstacles = lab.can_move(owner.pid, Some("n2"));
    assert!(
        obstacles.iter().any(|obstacle| obstacle.why.contains("mq_notify")),
        "{obstacles:?}"
    );
    is(&mut other, "notify(p), as_user(7, lambda: put(p, 'x'))", "('EBUSY', 0)");
    is(&mut owner, "signal.sigwaitinfo([signal.SIGRTMIN]).si_uid", "4294967294");
    lab.move_process(owner.pid, "n2");
    for _ in 0..3 {
        is(
            &mut owner,
            "notify(p), get(p), signal.sigpending()",
            "(0, ('x', 0), set())",
        );
        is(&mut other, "notify(p), put(p, 'x')", "('EBUSY', 0)");
        is(&mut owner, "signal.sigwaitinfo([signal.SIGRTMIN]).si_uid", "4294967294");
    }
}

#[test]
fn no_call_is_lost_or_made_twice_by_moves_and_killed_daemons() {
    let (lab, workshop, [mut owner, mut counter, _]) = cluster("mq-kills");
    counter.send("echo(p)");
    let mut await_round = || {
        lab.until("a round", |_| {
            owner.ask("os.remove('round')") == "None" || counter.answered().is_some()
        });
    };
    for node in ["n1", "n2"].repeat(4) {
        await_round();
        await_round();
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon(node);
    }
    for to in ["n1", "n3", "n2", "n1", "n2"] {
        await_round();
        lab.move_process(counter.pid, to);
    }
    workshop.file("stop", "");
    assert_eq!(counter.answer(), "'exact'");
}

#[test]
fn the_death_of_the_origin_wakes_receivers_and_pollers() {
    let (lab, _workshop, [mut poller, mut waiter, mut doomed]) = cluster("mq-death");
    for agent in [&mut doomed, &mut poller, &mut waiter] {
        is(agent, "d = mq_open(b'/d', O_RDWR | O_CREAT)", "done");
    }
    poller.send("select.select([d], [], []) and get(d)");
    waiter.send("get(d)");
    receiver(&lab, &mut doomed, None);
    assert!(lab.dunlin(&["lab", "off", "n3"]).status.success());
    assert_eq!([poller.answer(), waiter.answer()], ["'EBADF'"; 2]);
    is(
        &mut waiter,
        "put(mq_open(b'/d', O_RDWR | O_CREAT | O_EXCL), 'new')",
        "0",
    );
}
