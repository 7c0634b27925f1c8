//! Simulates programs that borrow memory while they write, fork and move, and while nodes die, return and are drained.
//! One seed determines a whole run. The page maps and the decisions about loans are those of the daemon. The promises:
//! - A read returns the last write.
//! - A program ends only with its node, or when all holders of one of its pages are gone.
//! - After a calm time, each lent page has two holders if two other nodes have room. A drained node holds none if
//!   as many nodes have room as the runs want holders.

mod process;
#[path = "../simulation/rng.rs"]
mod rng;
mod world;

use world::World;

#[test]
fn lent_pages_outlast_forks_moves_drains_and_deaths_in_any_order() {
    let seeds = std::env::var("DUNLIN_SEEDS").map_or(1000, |seeds| seeds.parse().expect("a number")) / 10;
    let first = std::env::var("DUNLIN_FIRST").map_or(0, |first| first.parse().expect("a number"));
    let (mut fetched, mut outlived, mut lost) = (0, 0, 0);
    for seed in first..first + seeds {
        println!("DUNLIN_FIRST={seed}");
        let mut world = World::new(seed);
        world.run();
        (fetched, outlived, lost) = (fetched + world.fetched, outlived + world.outlived, lost + world.lost);
    }
    println!("{fetched} lent pages returned, {outlived} programs outlived a lender, and {lost} did not");
    assert!(fetched > seeds * 500 && outlived > seeds && lost > 0);
}
