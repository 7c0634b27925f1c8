//! A daemon dies while a program of its node makes the entry of another process.
//!
//! A session whose leader has ended can only be joined by a child of a member. So when a second member arrives at a node,
//! the first one has to make its entry there, by an injected clone(2).

use super::{LONGEST, PATIENCE, assert_earlier_move_is_open, move_when_free};
use crate::support::Workshop;
use crate::support::agent::Agent;
use crate::support::chance::kill_steps;
use crate::support::fuse::while_fused;
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use std::time::Instant;

#[test]
fn a_program_that_makes_an_entry_survives_its_daemon() {
    let name = "makes-entry";
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let (mut leader, run) = Agent::start(&lab, &workshop, "leader");
    let mut maker = leader.fork("maker");
    let mut arriving = leader.fork("arriving");
    leader.send("os._exit(0)");
    run.wait();
    lab.move_process(maker.pid, "n2");

    let (mut steps, stride) = kill_steps(89);
    let mut deadline = Instant::now() + PATIENCE;
    loop {
        let when = format!("n2 was killed at step {steps}");
        println!("{when}");
        lab.signal_daemon("n2", 9);
        lab.start_daemon_with_fuse("n2", steps);
        let (moved, survived) = while_fused(&lab, "n2", None, || lab.move_as(request(arriving.pid, "n2")));
        assert_eq!(maker.ask("os.getpid()"), maker.pid.to_string(), "{when}: {moved:?}");
        assert_eq!(
            arriving.ask("os.getpid()"),
            arriving.pid.to_string(),
            "{when}: {moved:?}"
        );
        // A clone that nobody ended would be another child of PID 1, and would keep a CPU busy.
        let mut rows = Vec::new();
        lab.until(&format!("there are two processes: {when}"), |all| {
            rows = all.to_vec();
            rows.len() == 2
        });
        match (moved, survived) {
            (Ok(_), true) => return,
            (Err(why), true) => {
                assert_earlier_move_is_open(&format!("{why:?}: {when}"), deadline);
                continue;
            }
            (_, false) => {}
        }
        if rows.iter().any(|row| row.pid == arriving.pid && row.node == "n2") {
            move_when_free(&lab, &request(arriving.pid, "n1"));
        }
        steps += stride;
        deadline = Instant::now() + PATIENCE;
    }
}

/// The parent's blank makes an entry for the child. What a killed daemon leaves of that entry is no child that has ended,
/// and no keeper.
#[test]
fn a_parent_that_arrives_keeps_its_child_if_the_daemon_dies() {
    let name = "keeps-child";
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    let mut child = parent.fork("child");
    lab.move_tree(parent.pid, "n3");
    let (first, stride) = kill_steps(97);
    for steps in (first..LONGEST).step_by(stride as usize) {
        let when = format!("n2 was killed at step {steps}");
        println!("{when}");
        lab.signal_daemon("n2", 9);
        lab.start_daemon_with_fuse("n2", steps);
        let (moved, survived) = while_fused(&lab, "n2", None, || lab.move_as(request(parent.pid, "n2")));
        for to in ["n2", "n3"] {
            move_when_free(&lab, &request(child.pid, to));
        }
        assert_eq!(parent.ask("os.waitpid(-1, os.WNOHANG)"), "(0, 0)", "{when}");
        assert_eq!(child.ask("os.getppid()"), parent.pid.to_string(), "{when}");
        if survived && moved.is_ok() {
            return;
        }
        if lab.process(parent.pid).is_some_and(|row| row.node == "n2") {
            move_when_free(&lab, &request(parent.pid, "n3"));
        }
    }
    panic!("the move does not end");
}
