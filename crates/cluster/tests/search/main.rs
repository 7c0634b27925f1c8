//! Simulates programs on several nodes that open and create the same names at once. One seed determines a whole run.
//!
//! Requests and answers are lost and late, daemons are killed, and nodes die. The promises:
//! - A name has at most one living owner, and at most one call with O_EXCL wins it.
//! - A call finds each name that a living node had when the call began.
//! - The only exception to both is a living node that stays silent for longer than the rules allow.
//! - Each call ends. It does not time out unless messages are lost or daemons are killed.

#[path = "../simulation/rng.rs"]
mod rng;
mod world;

use world::{Faults, Tally, World};

/// How many clusters each test simulates. `DUNLIN_SEEDS` overrides it.
const SEEDS: u64 = 1000;

fn simulate(faults: Faults) -> Tally {
    let seeds = std::env::var("DUNLIN_SEEDS").map_or(SEEDS, |seeds| seeds.parse().expect("a number"));
    let first = std::env::var("DUNLIN_FIRST").map_or(0, |first| first.parse().expect("a number"));
    let mut tally = Tally::default();
    for seed in first..first + seeds {
        if let Err(violation) = World::new(seed, faults, &mut tally).run() {
            panic!("DUNLIN_FIRST={seed}: {violation}");
        }
    }
    println!("{seeds} clusters: {tally:?}");
    assert!(
        tally.created >= seeds && tally.contested >= seeds,
        "the calls hardly race"
    );
    tally
}

#[test]
fn one_of_the_racing_creators_wins() {
    let tally = simulate(Faults::default());
    assert_eq!((tally.excused, tally.timed_out), (0, 0));
}

#[test]
fn a_dead_node_keeps_nobody_from_a_name() {
    let tally = simulate(Faults {
        has_death: true,
        ..Faults::default()
    });
    assert_eq!((tally.excused, tally.timed_out), (0, 0));
}

#[test]
fn messages_may_be_lost_and_daemons_killed() {
    simulate(Faults {
        loss: 50,
        kills: 3,
        has_death: true,
    });
}
