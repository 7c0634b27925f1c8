//! Daemons are killed in the middle of moves. Each time there is exactly one copy of the program, and it continues.
//!
//! A daemon dies at a certain step of the move, counted by its fuse, or at a certain time. One run tries every n-th
//! step; `DUNLIN_KILL_STRIDE=1` tries all. That there are never two copies is shown by the answers: each order gets
//! one. A sweep ends after at most [`LONGEST`] steps in each direction. A move is repeated only while an earlier
//! one is open, for at most [`PATIENCE`].

mod orderly;
mod relatives;
mod traveller;

use crate::support::Workshop;
use crate::support::chance::kill_steps;
use crate::support::fuse::{await_keepers, kill_in_moves};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveRequest, WaitFor};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use traveller::{Outlived, Traveller};

/// More steps than any move has.
const LONGEST: u64 = 5_000;
/// How long the end of an earlier, interrupted move may take.
const PATIENCE: Duration = Duration::from_secs(20);

/// Which daemon is killed.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Source,
    Destination,
    /// The daemon at home of a process that moves between two other nodes.
    Home,
    /// The destination's daemon, and immediately after it the source's.
    Both,
}

/// A move is asked for again only while an earlier one is still being aborted or completed. `why` is its error.
#[track_caller]
fn assert_earlier_move_is_open(why: &str, deadline: Instant) {
    assert!(why.contains("is already being moved"), "the move has failed: {why}");
    assert!(Instant::now() < deadline, "the earlier move does not end: {why}");
}

/// Makes a move as soon as the earlier one has ended.
#[track_caller]
fn move_when_free(lab: &Lab, asked: &MoveRequest) {
    let deadline = Instant::now() + PATIENCE;
    while let Err(why) = lab.move_as(asked.clone()) {
        assert_earlier_move_is_open(&format!("to {}: {why:?}", asked.to), deadline);
    }
}

/// Kills a daemon at every `stride`-th step of its part in a move, in both directions.
fn killed_at_every_step(name: &str, role: Role, children: usize, stride: u64) {
    sweep(Traveller::start(name, 4, children), role, stride);
}

fn sweep(mut traveller: Traveller, role: Role, stride: u64) {
    let (first, stride) = kill_steps(stride);
    if role == Role::Home {
        traveller.moves_on_to("n2");
        (traveller.between, traveller.asked) = (["n2", "n3"], "n2");
    }
    // For each node that the program leaves, the next step to try and whether the sweep is complete.
    let ways = traveller.between.map(|at| (at.to_owned(), (first, false)));
    let mut ways: BTreeMap<String, (u64, bool)> = ways.into();
    let (mut moved, mut stayed) = (0, 0);
    let mut deadline = Instant::now() + PATIENCE;
    while ways.values().any(|(_, done)| !done) {
        let (from, to) = (traveller.at.clone(), traveller.other());
        let (steps, done) = ways[&from];
        if done {
            traveller.moves_on_to(to);
            continue;
        }
        assert!(steps < LONGEST, "a move from {from} to {to} does not end");
        let killed = match role {
            Role::Source => from.as_str(),
            Role::Destination | Role::Both => to,
            Role::Home => "n1",
        };
        let with_it = (role == Role::Both).then_some(from.as_str());
        let when = format!("{killed} was killed at step {steps} of a move from {from} to {to}");
        println!("{when}");
        let outlived = traveller.move_with_fuse(to, killed, steps, with_it);
        traveller.check(&when);
        await_keepers(&traveller.lab, stride);
        if let Outlived::Refused(why) = outlived {
            assert_earlier_move_is_open(&format!("{why}: {when}"), deadline);
            continue;
        }
        deadline = Instant::now() + PATIENCE;
        if traveller.at == from {
            stayed += 1;
        } else {
            moved += 1;
        }
        ways.insert(from, (steps + stride, outlived == Outlived::Moved));
    }
    println!("moved {moved} times, stayed {stayed} times: {ways:?}");
    assert!(moved > 0, "these are not the steps of a move");
    traveller.goes_round();
}

#[test]
fn a_source_killed_at_any_step_leaves_one_program() {
    killed_at_every_step("source-steps", Role::Source, 0, 61);
}

#[test]
fn a_destination_killed_at_any_step_leaves_one_program() {
    killed_at_every_step("destination-steps", Role::Destination, 0, 29);
}

#[test]
fn a_home_killed_at_any_step_leaves_one_program() {
    killed_at_every_step("home-steps", Role::Home, 0, 5);
}

#[test]
fn two_daemons_killed_at_any_step_leave_one_program() {
    killed_at_every_step("both-steps", Role::Both, 0, 43);
}

#[test]
fn a_source_killed_at_any_step_leaves_one_family() {
    killed_at_every_step("source-tree", Role::Source, 1, 127);
}

#[test]
fn a_destination_killed_at_any_step_leaves_one_family() {
    killed_at_every_step("destination-tree", Role::Destination, 1, 79);
}

#[test]
fn a_source_killed_at_any_step_spares_a_program_that_reads_the_clock() {
    let (lab, workshop) = (
        Lab::up("clock-reader", &Options::default()),
        Workshop::new("clock-reader"),
    );
    let pid = lab.node("n1").run_detached(&[workshop.compile("clock_reader.c")]);
    kill_in_moves(&lab, pid, true, 29, |when, make_move| {
        make_move();
        lab.until(&format!("it runs: {when}"), |rows| {
            rows.iter().any(|it| it.pid == pid && it.state == 'R')
        });
    });
}

mod soak {
    use super::*;

    /// With so much memory, the parent's blank forks that of its child.
    #[test]
    fn a_destination_killed_at_any_step_leaves_one_family_with_forked_memory() {
        sweep(Traveller::start("destination-forks", 36, 1), Role::Destination, 13);
    }
}

/// Kills a daemon at different times during moves there and back, regardless of its steps.
fn killed_at_any_time(name: &str, role: Role) {
    let mut traveller = Traveller::start(name, 24, 0);
    // The delays cover the time from before the move to after it, however busy this machine is.
    let asked = Instant::now();
    traveller.move_to("n2").expect("a move of which nobody dies");
    let whole = asked.elapsed();
    traveller.check("on its way");
    let (mut moved, mut interrupted) = (0, 0);
    for delay in (0..19).map(|step| whole * step / 14).chain([PATIENCE]) {
        let (from, to) = (traveller.at.clone(), traveller.other());
        let killed = if role == Role::Source { from.as_str() } else { to };
        interrupted += u32::from(traveller.move_and_kill_after(to, killed, delay));
        traveller.check(&format!(
            "{killed} was killed {delay:?} after a move from {from} to {to} was asked for"
        ));
        moved += u32::from(traveller.at != from);
    }
    assert!(
        moved > 0 && interrupted > 1,
        "the kills have missed the moves: {moved} took place, {interrupted} were interrupted"
    );
    traveller.goes_round();
}

#[test]
fn a_source_killed_at_any_time_leaves_one_program() {
    killed_at_any_time("source-dies", Role::Source);
}

#[test]
fn a_destination_killed_at_any_time_leaves_one_program() {
    killed_at_any_time("destination-dies", Role::Destination);
}

/// The daemon that holds pages dies while they are fetched, and the program moves on meanwhile.
#[test]
fn a_daemon_killed_while_its_pages_are_fetched_loses_none_of_them() {
    let mut traveller = Traveller::start("drain-dies", 128, 0);
    for (killed, to) in [
        ("n1", "n2"),
        ("n2", "n3"),
        ("n2", "n1"),
        ("n3", "n2"),
        ("n2", "n3"),
        ("n3", "n1"),
    ] {
        let from = traveller.at.clone();
        let asked = MoveRequest {
            wait: WaitFor::Resumed,
            ..request(traveller.pid(), to)
        };
        move_when_free(&traveller.lab, &asked);
        traveller.lab.signal_daemon(killed, 9);
        traveller.lab.start_daemon(killed);
        traveller.at = to.to_owned();
        // Do not check the memory here. That would fetch all pages, but some should still be missing in the next move.
        traveller
            .program()
            .ask(&format!("'{killed} was killed after a move from {from} to {to}'"));
    }
    traveller.check("after its journey");
    traveller.goes_round();
}
