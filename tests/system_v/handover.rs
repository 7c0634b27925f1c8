//! The objects of a drained node go on elsewhere, and come back when it opens.

use super::{SIGKILL, becomes, is};
use crate::support::agent::Agent;
use crate::support::chance::kill_steps;
use crate::support::commands::{events, must, rows, shut_down};
use crate::support::fuse::while_fused;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

/// All that a program can read without a change: ids, rights, values, whether a set was used, and the numbers of messages.
const STATE: &str = "semget(1, 0, 0), msgget(1, 0), fetch('3H', semctl, s, 0, GETALL), fetch('6I', semctl, s, 0, STAT), \
    [fetch('48xq', semctl, id, 0, STAT) > (0,) for id in (s, fresh)], fetch('6I48x3Q', msgctl, q, STAT), \
    attributes(p), attributes(unlinked), listed('-s', 0, 1), listed('-q', 0, 1)";

/// A program on n1 that has made objects of each kind.
fn maker(name: &str) -> (Lab, Workshop, Agent) {
    let (lab, workshop) = (Lab::up(name, &Options::with_shared_files()), Workshop::new(name));
    let mut agent = Agent::start_detached(&lab, &workshop, "maker");
    for command in [
        "sys.dont_write_bytecode = True; from system_v import *; from posix_queues import *",
        "s, q = as_user(7, lambda: (semget(1, 3, CREAT | 0o640), msgget(1, CREAT | 0o600)))",
        "fresh = semget(0, 1, 0o600); semop(s, 1); semop(s, 5, number=2)",
        "p, unlinked = as_user(7, lambda: [mq_open(it, O_RDWR | O_CREAT, 0o600) + 0 for it in (b'/p', b'/u')])",
        "unlink(b'/u'); put(unlinked, 'a'); put(unlinked, 'b'); put(unlinked, 'urgent', 3)",
    ] {
        is(&mut agent, command, "done");
    }
    (lab, workshop, agent)
}

fn takes_old_messages(agent: &mut Agent) {
    is(
        agent,
        "[get(unlinked) for _ in 'abc']",
        "[('urgent', 3), ('a', 0), ('b', 0)]",
    );
}

fn until_open(lab: &Lab, node: &str) {
    until("the node takes programs", || {
        let nodes = rows(lab, &["nodes"]);
        nodes.iter().any(|it| it["name"] == node && it["drained"] == false) && lab.dunlin(&["status"]).status.success()
    });
}

#[test]
fn objects_waiters_and_adjustments_outlive_a_reboot_of_their_node() {
    let (lab, _workshop, mut agent) = maker("ipc-reboot");
    let [mut holder, mut waiter, mut poller] = ["holder", "waiter", "poller"].map(|name| agent.fork(name));
    lab.move_process(waiter.pid, "n2");
    is(
        &mut holder,
        "semop(s, -3, UNDO, 2), send(q, 'one', 4), send(q, 'two', 2)",
        "(0, 0, 0)",
    );
    waiter.send("semop(s, -4, number=2)");
    poller.send("select.select([p], [], [])[0] == [p], get(p), receive(q, 9)");
    becomes(&lab, &mut agent, "semctl(s, 2, GETNCNT)", "1");
    let state = agent.ask(STATE);

    must(&lab, &["drain", "n1"]);
    must(&lab, &["lab", "off", "n1"]);
    until("n1 is dead", || {
        must(&lab, &["--node", "n2", "events"]).contains("n1 is dead")
    });
    is(&mut agent, STATE, &state);
    is(
        &mut holder,
        "as_user(8, lambda: (semop(s, 1), mq_open(b'/p')))",
        "('EACCES', 'EACCES')",
    );
    is(
        &mut holder,
        "as_user(7, lambda: put(mq_open(b'/p'), 'new')), send(q, 'nine', 9)",
        "(0, 0)",
    );
    assert_eq!(poller.answer(), "(True, ('new', 0), 'nine')");

    must(&lab, &["lab", "on", "n1"]);
    until("n1 is back", || lab.dunlin(&["status"]).status.success());
    // The custodian is drained too.
    must(&lab, &["drain", "n2"]);
    is(&mut agent, STATE, &state);
    must(&lab, &["drain", "n1", "--undo"]);
    lab.move_process(agent.pid, "n1");
    is(&mut agent, STATE, &state);
    is(
        &mut agent,
        "receive(q), receive(q, 2), mq_open(b'/u')",
        "('one', 'two', 'ENOENT')",
    );
    takes_old_messages(&mut agent);
    assert_eq!(waiter.answered(), None);
    lab.kill(holder.pid, SIGKILL);
    assert_eq!(waiter.answer(), "0");
    is(&mut agent, "semctl(s, 2, GETVAL)", "1");
}

#[test]
fn no_call_is_lost_or_made_twice_and_no_key_is_missed() {
    let (lab, workshop, mut agent) = maker("ipc-busy");
    let [mut echo, mut seeker] = ["echo", "seeker"].map(|name| agent.fork(name));
    for (pid, node) in [(echo.pid, "n2"), (seeker.pid, "n3"), (agent.pid, "n3")] {
        lab.move_process(pid, node);
    }
    agent.send("count(s, q)");
    echo.send("echo(p)");
    seeker.send("{semget(1, 1, CREAT) for _ in iter(lambda: os.path.exists('stop'), True)} == {s}");
    for _ in 0..6 {
        for words in [&["drain", "n1"][..], &["drain", "n1", "--undo"]] {
            until("a round", || std::fs::remove_file(workshop.path("round")).is_ok());
            must(&lab, words);
        }
    }
    workshop.file("stop", "");
    assert_eq!(
        [agent, echo, seeker].map(|it| it.answer()),
        ["'exact'", "'exact'", "True"]
    );
}

#[test]
fn a_node_fetches_its_objects_after_a_shutdown_and_opens_without_those_of_a_dead_custodian() {
    let (lab, _workshop, mut agent) = maker("ipc-shutdown");
    let state = agent.ask(STATE);
    lab.move_process(agent.pid, "n3");
    shut_down(&lab, "n1");
    is(&mut agent, STATE, &state);
    must(&lab, &["lab", "on", "n1"]);
    until_open(&lab, "n1");
    lab.move_process(agent.pid, "n1");
    is(&mut agent, STATE, &state);

    lab.move_process(agent.pid, "n3");
    must(&lab, &["drain", "n1"]);
    must(&lab, &["lab", "off", "n2"]);
    until("n2 is dead", || !events(&lab, "dead").is_empty());
    must(&lab, &["drain", "n1", "--undo"]);
    is(
        &mut agent,
        "semop(s, 1), msgget(1, 0), put(p, 'x')",
        "('EINVAL', 'ENOENT', 'EBADF')",
    );
}

/// Both daemons send once and receive once in each round.
fn survive_kills(name: &str, node: &str) {
    let (lab, _workshop, mut agent) = maker(name);
    let mut holder = agent.fork("holder");
    for pid in [holder.pid, agent.pid] {
        lab.move_process(pid, "n3");
    }
    is(&mut holder, "semop(s, -3, UNDO, 2), send(q, 'kept')", "(0, 0)");
    let (state, (first, stride)) = (agent.ask(STATE), kill_steps(7));
    let drain = |flags: &[&str]| {
        lab.dunlin(&[&["--node", "n3", "drain", "n1"], flags].concat())
            .status
            .success()
    };
    for steps in (first..).step_by(stride as usize) {
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon_with_fuse(node, steps);
        let has_started = lab.daemon(node).is_some_and(|it| !it.is_ending());
        let (is_done, survived) = while_fused(&lab, node, None, || has_started && drain(&[]) && drain(&["--undo"]));
        println!("{node} was killed at step {steps}: started {has_started}, done {is_done}");
        is(&mut agent, STATE, &state);
        until("n1 opens", || drain(&["--undo"]));
        if is_done && survived {
            break;
        }
    }
    takes_old_messages(&mut agent);
    lab.kill(holder.pid, SIGKILL);
    becomes(&lab, &mut agent, "semctl(s, 2, GETVAL)", "5");
}

#[test]
fn objects_survive_the_death_of_the_makers_daemon() {
    survive_kills("ipc-kill-m", "n1");
}

#[test]
fn objects_survive_the_death_of_the_custodians_daemon() {
    survive_kills("ipc-kill-c", "n2");
}
