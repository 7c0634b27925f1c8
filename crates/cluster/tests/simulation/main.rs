//! Simulates whole clusters of the pure state machines under random faults. One seed determines a whole run.
//!
//! Messages are lost, late, doubled and reordered, nodes are cut off, suspended or lose their power, and daemons are killed between
//! any two actions. The promises:
//! - Of each process, exactly one copy may run (`oracle`). One that was on a dead node, or needed its memory, may be lost.
//! - An id that is given out belongs to one process.
//! - A node that is called dead has stopped its programs (`membership`).
//! - A port is granted to one node at a time, as far as the arbiter hears the nodes (`ports`).
//! - The packets of a connection find its sockets (`steering`, with clusters of its own).
//! - When the faults have ended, all moves end, and all tables tell the truth (`checks`).
//!
//! `world` is the cluster, `shared` its network and clock, and `chaos` decides what happens and what breaks. `node` is one machine:
//! the state that survives its daemon, the `programs`, the part in votes and leases (`voter`), and the daemon that drives the state
//! machines (`driver`). Heirs take over from the dead (`deaths`).
//!
//! A failure prints its seed. `DUNLIN_SEED=n cargo test -p dunlin-cluster --test simulation one_seed -- --nocapture`
//! shows every step of that run. `DUNLIN_DEATHS=n` does the same for a run in which nodes die, `DUNLIN_CALM=n` for one without faults.
//!
//! The tests with a `Mutation` break one rule of the protocol in the driver and expect that some seed notices.

mod chaos;
mod checks;
mod deaths;
mod driver;
mod membership;
mod node;
mod oracle;
mod ports;
mod programs;
mod rng;
mod shared;
mod steering;
mod voter;
mod world;

use oracle::Mutation;
use std::ops::Range;
use world::{Census, World};

/// How many clusters each run simulates, unless `DUNLIN_SEEDS` in the environment says otherwise. `DUNLIN_FIRST` is the first
/// seed.
const SEEDS: u64 = 1500;

/// The number of seeds within which each mutation must be caught.
const MUTATION_SEEDS: u64 = 2000;

#[test]
fn never_two_never_none() {
    let mut sum = Census::default();
    let seeds = seeds();
    for seed in seeds.clone() {
        match World::new(seed, Mutation::None).run() {
            Ok(census) => sum.add(&census),
            Err(violation) => panic!("DUNLIN_SEED={seed}: {violation}"),
        }
    }
    println!("{} clusters: {sum:?}", seeds.count());
    // A simulation in which little happens proves nothing.
    assert!(sum.is_rich(), "too little happened: {sum:?}");
}

#[test]
fn without_faults_every_move_takes_place() {
    let mut sum = Census::default();
    for seed in 0..300 {
        match World::without_faults(seed).run() {
            Ok(census) => sum.add(&census),
            Err(violation) => panic!("DUNLIN_CALM={seed}: {violation}"),
        }
    }
    assert!(sum.committed > 1000, "too little happened: {sum:?}");
    assert_eq!((sum.lost, sum.failed_moves), (0, 0), "{sum:?}");
}

#[test]
fn heirs_keep_what_outlives_its_home() {
    let mut sum = Census::default();
    let seeds = seeds();
    for seed in seeds.clone() {
        match World::with_deaths(seed).run() {
            Ok(census) => sum.add(&census),
            Err(violation) => panic!("DUNLIN_DEATHS={seed}: {violation}"),
        }
    }
    println!("{} clusters: {sum:?}", seeds.count());
    let enough = [sum.deaths, sum.inherited, sum.orphans_moved].iter().all(|n| *n > 300);
    // Few homes die in the moment between their decision and its news.
    assert!(enough && sum.undecided > 20, "too little happened: {sum:?}");
}

#[test]
fn one_seed() {
    let Some(seed) = number("DUNLIN_SEED") else {
        // No seed is requested, so check that the same seed gives the same run twice.
        let story = || World::new(7, Mutation::None).run().map_err(|v| v.to_string());
        assert_eq!(story(), story());
        if let Some(seed) = number("DUNLIN_DEATHS") {
            let result = World::with_deaths(seed).verbose().run();
            println!("{result:?}");
            assert!(result.is_ok());
        }
        if let Some(seed) = number("DUNLIN_CALM") {
            let result = World::without_faults(seed).verbose().run();
            println!("{result:?}");
            assert!(result.is_ok());
        }
        return;
    };
    let result = World::new(seed, Mutation::None).verbose().run();
    println!("{result:?}");
    assert!(result.is_ok());
}

fn seeds() -> Range<u64> {
    let first = number("DUNLIN_FIRST").unwrap_or(0);
    first..first + number("DUNLIN_SEEDS").unwrap_or(SEEDS)
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().and_then(|s| s.parse().ok())
}

/// Checks that some seed catches the mutation, with a violation whose text contains `expected`.
fn is_caught(mutation: Mutation, expected: &str) {
    for seed in 0..MUTATION_SEEDS {
        if let Err(violation) = World::new(seed, mutation).run() {
            println!("{mutation:?} is caught by seed {seed}: {violation}");
            assert!(violation.to_string().contains(expected), "seed {seed}: {violation}");
            return;
        }
    }
    panic!("{mutation:?} is not caught by {MUTATION_SEEDS} seeds");
}

#[test]
fn a_source_that_thaws_before_the_home_has_recorded_the_abort_is_caught() {
    is_caught(Mutation::ThawOnAsking, "thawed");
}

#[test]
fn a_destination_that_resumes_before_the_grant_is_caught() {
    is_caught(Mutation::ResumeOnAsking, "resumed");
}

#[test]
fn a_destination_that_destroys_while_it_asks_is_caught() {
    is_caught(Mutation::DestroyWhileAsking, "may run");
}

#[test]
fn a_source_that_makes_an_image_of_an_undecided_copy_is_caught() {
    is_caught(Mutation::ImageOnAsking, "may run");
}

#[test]
fn a_home_that_forgets_its_decisions_is_caught() {
    is_caught(Mutation::HomeForgetsDecisions, "");
}

#[test]
fn a_source_that_does_not_record_the_freeze_is_caught() {
    is_caught(Mutation::SourceKeepsNoRecord, "");
}

#[test]
fn a_destination_that_does_not_record_its_question_is_caught() {
    is_caught(Mutation::DestinationKeepsNoRecord, "");
}

#[test]
fn a_restarted_destination_that_takes_what_waits_for_running_is_caught() {
    is_caught(Mutation::WaitingIsTakenForRunning, "");
}

#[test]
fn a_restarted_destination_that_ends_what_waits_is_caught() {
    is_caught(Mutation::WaitingIsDestroyed, "may run");
}

#[test]
fn an_image_forgotten_at_the_resume_is_caught() {
    is_caught(Mutation::ForgetImageOnResume, "needs pages");
}

#[test]
fn ids_that_are_not_reserved_are_caught() {
    is_caught(Mutation::NothingReserved, "");
}
