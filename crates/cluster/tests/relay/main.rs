//! Simulates processes that move about with a relayed pipe or socket. One seed determines a whole run.
//!
//! Requests and updates are lost, repeated and late, and answers are lost or too late. Between any two effects of a daemon, programs
//! run, other relays make steps, and daemons are killed. The promises:
//! - Each byte is read once, and each reader gets its bytes in order. No stream ends before its last byte.
//! - A proxy that seems to have no output has none on its way.
//! - When the faults stop, all bytes arrive and all relays end, without the help of periodic checks.

mod daemons;
#[path = "../simulation/rng.rs"]
mod rng;
mod world;

use dunlin_cluster::relay::Directions;
use world::{Flaw, Setup, Tally, World};

/// How many runs each test simulates. `DUNLIN_SEEDS` overrides it.
const SEEDS: u64 = 1000;

const fn setup(processes: usize, reads: bool, writes: bool) -> Setup {
    Setup {
        processes,
        directions: Directions { reads, writes },
        is_stream: false,
        flaw: None,
    }
}

const ONLY_READER: Setup = setup(1, true, false);
const READERS: Setup = setup(3, true, false);
const INPUT_OF_A_RUN: Setup = Setup {
    is_stream: true,
    ..READERS
};
const WRITER: Setup = setup(1, false, true);
const SOCKET: Setup = setup(1, true, true);

fn simulate(setup: Setup) -> Tally {
    let seeds = std::env::var("DUNLIN_SEEDS").map_or(SEEDS, |seeds| seeds.parse().expect("a number"));
    let first = std::env::var("DUNLIN_FIRST").map_or(0, |first| first.parse().expect("a number"));
    let mut tally = Tally::default();
    for seed in first..first + seeds {
        if let Err(violation) = World::new(seed, setup, &mut tally).run() {
            panic!("DUNLIN_FIRST={seed}: {violation}");
        }
    }
    println!("{seeds} runs: {tally:?}");
    let counts = [tally.moves, tally.killed_in_a_step, tally.late_requests];
    assert!(
        seeds < SEEDS || counts.iter().all(|count| *count >= seeds),
        "little happens"
    );
    tally
}

#[test]
fn an_only_reader_gets_each_byte_once() {
    assert!(simulate(ONLY_READER).copies > 0);
}

#[test]
fn several_readers_share_the_bytes() {
    assert!(simulate(READERS).demands > 0);
}

#[test]
fn a_child_leaves_the_only_reader_of_a_run_s_input() {
    assert!(simulate(INPUT_OF_A_RUN).withdrawn > 0);
}

#[test]
fn the_bytes_of_a_writer_arrive_in_order() {
    simulate(WRITER);
}

#[test]
fn a_socket_carries_both_directions() {
    let tally = simulate(SOCKET);
    assert!(tally.copies > 0 && tally.updates > 0 && tally.widened > 0);
}

#[test]
fn the_simulation_notices_planted_faults() {
    for (flaw, mut setup) in [
        (Flaw::VoidIsNotStored, WRITER),
        (Flaw::VoidIsNotStored, ONLY_READER),
        (Flaw::LateRequestsSeemNew, READERS),
        (Flaw::ReadersAreOverlooked, READERS),
        (Flaw::NewsIsDropped, SOCKET),
        (Flaw::CopiesAreKept, INPUT_OF_A_RUN),
        (Flaw::LateUpdatesSeemNew, INPUT_OF_A_RUN),
        (Flaw::UpdatesAreDropped, WRITER),
        (Flaw::UpdatesAreDropped, ONLY_READER),
    ] {
        setup.flaw = Some(flaw);
        let found = (0..10 * SEEDS).find_map(|seed| {
            let violation = World::new(seed, setup, &mut Tally::default()).run().err()?;
            Some((seed, violation))
        });
        println!("{flaw:?}: {found:?}");
        assert!(found.is_some(), "{flaw:?} goes unnoticed");
    }
}
