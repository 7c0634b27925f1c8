//! The choices that a test leaves to a seed or a stride. They are the same in each run; `scripts/soak` sets others.

#[path = "../../crates/cluster/tests/simulation/rng.rs"]
#[allow(dead_code, reason = "the simulation uses all of it")]
pub mod rng;

/// The number in an environment variable, if that is set.
pub fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable}={text} is no number")),
    )
}

/// The seed of a test's random numbers: `DUNLIN_SEED`, or 1.
pub fn seed() -> u64 {
    let seed = number("DUNLIN_SEED").unwrap_or(1);
    println!("DUNLIN_SEED={seed}");
    seed
}

/// The first step at which a sweep kills a daemon, and the distance to the next. `DUNLIN_KILL_FIRST` and
/// `DUNLIN_KILL_STRIDE` set them; a stride of 1 tries every step.
pub fn kill_steps(stride: u64) -> (u64, u64) {
    let stride = number("DUNLIN_KILL_STRIDE").unwrap_or(stride);
    (number("DUNLIN_KILL_FIRST").unwrap_or(stride / 2 + 1), stride)
}
