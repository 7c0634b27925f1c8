//! Measures this node once a second, at little cost as long as nobody waits.
//!
//! The kernel counts how long any thread of the nest's control group waited for a CPU (`cpu.pressure`, see psi.rst in the
//! kernel's documentation). Only if somebody did, the threads are looked at one by one.

use super::Balance;
use dunlin_nest::cgroup;
use dunlin_proto::load::NodeLoad;
use dunlin_sys::mutex::lock;
use dunlin_tasks::processes::capacity::{self, Memory};
use dunlin_tasks::processes::load::busy_time;
use std::io;
use std::path::PathBuf;
use std::time::Instant;

/// The share of the time, in thousandths, for which somebody may wait before the threads are looked at.
const WAITS: u64 = 30;

/// For how long the memory is expected to grow as it did in the last second. A move takes time, and the kernel kills
/// as soon as nothing is left.
const GROWS_FOR: u64 = 4;

/// The counters of the last second.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    before: Option<Counters>,
    /// The nest's control group in the unified hierarchy.
    group: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy)]
struct Counters {
    at: Instant,
    /// For how long somebody waited for a CPU, in microseconds. `None` if the kernel does not tell.
    waited_us: Option<u64>,
    /// The CPU time that was used, in microseconds.
    used_us: u64,
    /// The memory in use, in bytes.
    memory_used: u64,
}

impl Balance {
    /// The load of this node since the last call, and whether a program has waited for a CPU. The memory is what will be
    /// in use in a few seconds, if it goes on to grow.
    pub(super) fn sample(&self) -> io::Result<(NodeLoad, bool)> {
        let memory = Memory::of(&self.tasks.config)?;
        let now = self.counters(memory)?;
        let before = lock(&self.sampler).before.replace(now);
        let elapsed = before.map_or(0, |before| now.at.duration_since(before.at).as_micros() as u64);
        let waited = before.and_then(|before| Some(now.waited_us?.saturating_sub(before.waited_us?)));
        let has_waited = elapsed == 0 || waited.is_none_or(|waited| waited * 1000 > elapsed * WAITS);
        let grown = before.map_or(0, |before| now.memory_used.saturating_sub(before.memory_used));
        let used = before.map_or(0, |before| now.used_us.saturating_sub(before.used_us));
        // A program that has to borrow is better off on a node where all of it fits.
        let lent: u64 = dunlin_tasks::lent::lacking(&self.tasks).values().sum();
        let load = NodeLoad {
            capacity: capacity::cpus(&self.tasks.config),
            wanted: match has_waited {
                true => self.cpu()?.0.wanted,
                false => (used * 1000 / elapsed) as u32,
            },
            memory_bytes: memory.total,
            used_bytes: now.memory_used + lent + grown * 1_000_000 / elapsed.max(1) * GROWS_FOR,
        };
        Ok((load, has_waited))
    }

    fn counters(&self, memory: Memory) -> io::Result<Counters> {
        let known = lock(&self.sampler).group.clone();
        let group = known.map_or_else(|| self.group(), Ok)?;
        lock(&self.sampler).group.get_or_insert_with(|| group.clone());
        let waited_us = std::fs::read_to_string(group.join("cpu.pressure")).ok();
        let used_us = match self.tasks.config.limits.cpu_percent {
            // What runs beside the nest does not share its limit.
            Some(_) => number_after(&std::fs::read_to_string(group.join("cpu.stat"))?, "usage_usec "),
            None => busy_time(&std::fs::read_to_string("/proc/stat")?).map(|ns| ns / 1000),
        };
        Ok(Counters {
            at: Instant::now(),
            waited_us: waited_us.and_then(|text| number_after(&text, "total=")),
            used_us: used_us.unwrap_or(0),
            memory_used: memory.total.saturating_sub(memory.available),
        })
    }

    /// Finds the control group.
    fn group(&self) -> io::Result<PathBuf> {
        let mountinfo = std::fs::read_to_string("/proc/self/mountinfo")?;
        cgroup::path(&mountinfo, &self.tasks.config.cluster, &self.tasks.config.name).map_err(io::Error::other)
    }
}

/// The first number in `text` that follows `name`.
fn number_after(text: &str, name: &str) -> Option<u64> {
    let (_, rest) = text.split_once(name)?;
    let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_counters_are_read() {
        let pressure = "some avg10=15.35 avg60=59.58 avg300=53.70 total=9171\nfull avg10=0.00 total=7\n";
        assert_eq!(number_after(pressure, "total="), Some(9171));
        assert_eq!(number_after("usage_usec 12\nuser_usec 3\n", "usage_usec "), Some(12));
        assert_eq!(number_after("", "total="), None);
    }
}
