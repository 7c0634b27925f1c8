//! Simulates clusters that balance themselves, and compares the rule with no moves at all.
//!
//! `world` has nodes of 8 CPUs, programs of very different lengths, users who work on some nodes more than on others, and
//! news that is up to seconds old. Each run depends on its seed alone.
//!
//! The slowdown of a program is the time that it took, divided by the time that it would have taken alone. A move is
//! *worse* if the program came to a node that was more loaded than the one that it left.

#[path = "../simulation/rng.rs"]
#[allow(dead_code, reason = "the simulation of moves uses more of it")]
mod rng;
mod world;

use dunlin_cluster::balance::{Action, Balancer, LoadOffer, OfferReply, Program, Reason};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::load::NodeLoad;
use std::time::Duration;
use world::{Start, World};

/// A quarter of an hour, of which the first five minutes do not count.
const SECONDS: u32 = 900;

#[test]
fn moves_end_the_waiting_and_hardly_ever_make_things_worse() {
    for nodes in [3, 30] {
        let still = World::new(nodes, 1, Start::WhereTheUserIs).without_moves().run(SECONDS);
        let moving = World::new(nodes, 1, Start::WhereTheUserIs).run(SECONDS);
        println!("{nodes} nodes, no moves: {still}\n{nodes} nodes, moves: {moving}");
        assert!(moving.moves > 50, "too little happened");
        assert!(moving.worse * 100 < moving.moves, "{moving}");
        // What is above 1 is waiting.
        assert!(
            (moving.slowdown() - 1.0) * 3.0 < still.slowdown() - 1.0,
            "{moving}, and {still} without moves"
        );
    }
}

#[test]
fn a_good_start_needs_few_moves() {
    let started = World::new(30, 2, Start::BetterOfTwo).run(SECONDS);
    let moved = World::new(30, 2, Start::WhereTheUserIs).run(SECONDS);
    println!("better of two: {started}\nwhere the user is: {moved}");
    assert!(started.moves * 3 < moved.moves);
    assert!(started.slowdown() < moved.slowdown());
    assert!(started.worse * 100 <= started.moves, "{started}");
}

fn do_not_run_to_the_same_idle_one(nodes: usize) {
    let moving = World::new(nodes, 3, Start::WhereTheUserIs).run(360);
    println!("{moving}");
    assert!(moving.moves > 1000, "too little happened");
    assert!(moving.worse * 100 < moving.moves, "{moving}");
}

#[test]
fn three_hundred_nodes_do_not_run_to_the_same_idle_one() {
    do_not_run_to_the_same_idle_one(300);
}

mod soak {
    #[test]
    fn a_thousand_nodes_do_not_run_to_the_same_idle_one() {
        super::do_not_run_to_the_same_idle_one(1000);
    }
}

#[test]
fn with_unchanged_programs_the_moves_end() {
    // 276 endless programs on 240 CPUs, all begun on ten of thirty nodes.
    let mut world = World::new(30, 4, Start::WhereTheUserIs).without_arrivals();
    for program in 0..276 {
        world.start(program % 10, f64::INFINITY);
    }
    let first = world.run(300);
    let second = world.run(1500);
    println!("first 5 minutes: {first}\nafter that: {second}");
    assert!(first.moves >= 100, "too little happened: {first}");
    assert_eq!(second.moves, 0, "{second}");
    assert!(
        world.highest_load() <= 10,
        "{} programs on one node",
        world.highest_load()
    );
}

#[test]
fn a_crowd_on_one_node_spreads() {
    let mut world = World::new(30, 5, Start::WhereTheUserIs).without_arrivals();
    for _ in 0..80 {
        world.start(0, 600.0);
    }
    world.run(400);
    assert!(
        world.highest_load() <= 10,
        "{} programs on one node",
        world.highest_load()
    );
}

#[test]
fn memory_never_runs_out_while_others_have_room() {
    let mut world = World::new(3, 6, Start::WhereTheUserIs).without_arrivals();
    for _ in 0..6 {
        world.start_growing(0, world::MEMORY / 10, world::MEMORY / 600, world::MEMORY / 4);
    }
    let run = world.run(120);
    println!("{run}");
    assert_eq!(run.out_of_memory, 0, "{run}");
    assert!(run.moves >= 2, "{run}");
}

/// Otherwise nodes that ask each other at the same time would swap programs for ever.
#[test]
fn a_program_that_is_only_offered_still_counts() {
    let load = |programs: u32| NodeLoad {
        capacity: 1000,
        wanted: programs * 1000,
        memory_bytes: 1 << 30,
        used_bytes: 0,
    };
    let program = |pid| Program {
        pid: Pid(pid),
        wanted: 1000,
        waiting: 500,
        threads: 1,
        used: Duration::from_secs(100),
        age: Duration::from_secs(200),
        memory_bytes: 0,
        moves: vec![],
    };
    let mut balancer = Balancer::new(Slot(1), 1);
    let mut asks = Vec::new();
    for second in 1..=3 {
        let now = Duration::from_secs(second);
        balancer.learn(Slot(2), now, load(2));
        asks = balancer.sample(now, load(2), &[program(129), program(193)]);
    }
    assert!(matches!(asks[..], [Action::Ask(Slot(2), _)]), "{asks:?}");
    let offer = LoadOffer {
        pid: Pid(130),
        wanted: 1000,
        memory_bytes: 0,
        reason: Reason::Cpu { pressure: 3000 },
    };
    let answer = balancer.asked(Duration::from_secs(3), &offer);
    assert_eq!(answer, Some(OfferReply::Worse { pressure: 3000 }));
}
