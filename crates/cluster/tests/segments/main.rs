//! Simulates threads on several nodes that read and write the pages of one segment. One seed determines a whole run.
//!
//! Messages are lost, late, doubled and reordered, daemons are killed between any two actions, and nodes die. The promises:
//! - A read returns the last value that any thread has written.
//! - While a node can write a page, no other node has it.
//! - A page is lost only if a dead node had the only copy, or the page was on its way from or to that node.
//! - Once there are no more faults, every thread goes on.
//! - No wake of futex(2) is lost, whether the word has changed or not.

mod progress;
#[path = "../simulation/rng.rs"]
mod rng;
mod world;

use world::{Faults, World};

/// How many segments are simulated. `DUNLIN_SEGMENTS` overrides it.
const SEEDS: u64 = 100;
/// In this seed, a request reaches the heir of a manager before it takes over.
const EARLY_REQUEST: u64 = 1767;

fn simulate(faults: Faults) {
    let seeds = std::env::var("DUNLIN_SEGMENTS").map_or(SEEDS, |seeds| seeds.parse().expect("a number"));
    let first = std::env::var("DUNLIN_FIRST").map_or(0, |first| first.parse().expect("a number"));
    let (mut passed, mut lost, mut wakes, mut runs) = (0, 0, 0, 0);
    for seed in (first..first + seeds).chain([EARLY_REQUEST]) {
        let mut world = World::new(seed, faults, false);
        if let Err(violation) = world.run() {
            let mut again = World::new(seed, faults, true);
            let _ = again.run();
            panic!("DUNLIN_FIRST={seed}: {violation}\n{}", again.log.join("\n"));
        }
        passed += world.pages_passed;
        runs += world.runs_passed;
        lost += world.pages_lost;
        wakes += world.remote_wakes;
    }
    println!("{seeds} segments: {passed} pages passed, {runs} runs, {lost} lost, {wakes} wakes between nodes");
    assert!(runs > seeds * 10, "the pages travel one by one");
    assert!(wakes > seeds, "hardly anybody sleeps");
    assert!(passed > seeds * 10, "the nodes hardly share anything");
    assert_eq!(lost > 0, faults.deaths > 0);
}

#[test]
fn every_read_sees_the_last_write() {
    simulate(Faults {
        loss: 50,
        kills: 0,
        deaths: 0,
    });
}

#[test]
fn daemons_may_die_between_any_two_actions() {
    simulate(Faults {
        loss: 50,
        kills: 10,
        deaths: 0,
    });
}

#[test]
fn a_dead_node_takes_only_its_own_pages_with_it() {
    simulate(Faults {
        loss: 50,
        kills: 5,
        deaths: 500,
    });
}
