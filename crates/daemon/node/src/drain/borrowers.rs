//! Keeps a drain from ending while a lent page has fewer holders than its run accepts. See docs/design/lending.md.

use super::Drain;
use dunlin_moves::{GetShortfalls, Shortfall};
use dunlin_peers::timers;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, Obstacle};
use dunlin_proto::ids::{Pid, Slot};
use std::time::{Duration, Instant};

/// How long a node may take to answer. It asks all lenders first.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// How long to wait while no page gets another holder.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// The first and the longest pause between two questions.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(250));

impl Drain {
    /// Waits until this node has no memory of others, and their lent pages have enough holders without it. Returns the obstacles
    /// of the programs for which that does not come about.
    pub(super) fn hand_over_memory(&self, is_shutdown: bool) -> Result<Vec<Obstacle>, Failure> {
        // A shutdown goes on in any case, and one holder is better than a wait for a dead one.
        if is_shutdown {
            return self.wait_for_memory().map(|()| Vec::new());
        }
        let short = self.await_holders();
        if !short.is_empty() {
            return Ok(short);
        }
        self.wait_for_memory()?;
        // A program that has just left may have lent pages on its arrival.
        Ok(self.await_holders())
    }

    /// The programs for which a drain would wait in vain.
    pub(super) fn stuck_borrowers(&self) -> Vec<Obstacle> {
        let mut shortfalls = self.shortfalls();
        shortfalls.retain(|(_, shortfall)| shortfall.is_stuck);
        self.obstacles_of_borrowers(shortfalls)
    }

    fn await_holders(&self) -> Vec<Obstacle> {
        let mut pauses = timers::backoff(PAUSES.0, PAUSES.1);
        let mut least_bytes = u64::MAX;
        let mut shrunk_at = Instant::now();
        loop {
            let shortfalls = self.shortfalls();
            let bytes = shortfalls.iter().map(|(_, shortfall)| shortfall.bytes).sum();
            if bytes < least_bytes {
                least_bytes = bytes;
                shrunk_at = Instant::now();
            }
            if shortfalls.iter().all(|(_, shortfall)| shortfall.is_stuck) || shrunk_at.elapsed() > STALLED_AFTER {
                return self.obstacles_of_borrowers(shortfalls);
            }
            std::thread::sleep(pauses.next().unwrap_or_default());
        }
    }

    /// A node that does not answer fails the drain at its end.
    fn shortfalls(&self) -> Vec<(Slot, Shortfall)> {
        let mut all = Vec::new();
        for (node, answer) in self.tasks.peers.ask_others(&GetShortfalls, ANSWER_WITHIN) {
            all.extend(answer.into_iter().flatten().map(|shortfall| (node, shortfall)));
        }
        all
    }

    fn obstacles_of_borrowers(&self, shortfalls: Vec<(Slot, Shortfall)>) -> Vec<Obstacle> {
        let here = &self.tasks.config.name;
        let describe = |(node, shortfall): (Slot, Shortfall)| {
            let (left, remedy) = match shortfall.holders {
                1 => ("no holder", "let it end"),
                _ => ("fewer than two holders", "start it again with --one-holder"),
            };
            let there = self.tasks.peers.name(node);
            obstacle(
                shortfall.pid.unwrap_or(Pid(0)),
                "memory",
                format_args!("{} MiB of lent pages", shortfall.bytes.div_ceil(1 << 20)),
                format!("it runs on {there}, and without {here} they have {left}"),
                format!("add or open a node with memory to lend, and drain again; or {remedy}"),
            )
        };
        shortfalls.into_iter().map(describe).collect()
    }
}
