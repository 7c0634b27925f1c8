//! Tells obstacles that last from those that pass.
//!
//! Many obstacles usually pass at once, such as a connection that waits to be accepted. One that every attempt has found
//! for `LASTING` does not. But a program needs a CPU to end it. So for such an obstacle, the time in which tasks of this
//! machine have waited for a CPU or a disk does not count.

use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const LASTING: Duration = Duration::from_millis(700);
// Otherwise a move would be refused while it still waits for a new child.
const _: () = assert!(dunlin_process::surroundings::CLOSES_WITHIN.as_millis() < LASTING.as_millis());

/// A moment, and the machine's load until then.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    at: Instant,
    /// For how long some task has waited for a CPU or a disk since boot. `None` if the kernel does not tell.
    stalled: Option<Duration>,
}

impl Moment {
    /// The present one.
    pub fn now() -> Moment {
        Moment {
            at: Instant::now(),
            stalled: stalled("cpu").zip(stalled("io")).map(|(cpu, io)| cpu + io),
        }
    }

    /// The time since an earlier moment in which no task has waited.
    fn calm_since(self, earlier: Moment) -> Duration {
        let stalled = self.stalled.zip(earlier.stalled);
        stalled.map_or(Duration::ZERO, |(now, then)| {
            (self.at - earlier.at).saturating_sub(now.saturating_sub(then))
        })
    }
}

/// The first total of a file in /proc/pressure. See Documentation/accounting/psi.rst in the kernel.
fn stalled(resource: &str) -> Option<Duration> {
    let text = std::fs::read_to_string(format!("/proc/pressure/{resource}")).ok()?;
    let total = text
        .split_ascii_whitespace()
        .find_map(|word| word.strip_prefix("total="))?;
    total.parse().ok().map(Duration::from_micros)
}

/// The obstacles of the last attempt: since when each was found without a break, and by how many attempts.
#[derive(Debug, Default)]
pub struct Found(BTreeMap<(Pid, String, String), (Moment, u32)>);

impl Found {
    /// How many attempts in a row have found the oldest of the obstacles.
    pub fn longest_run(&self) -> u32 {
        self.0.values().map(|(_, times)| *times).max().unwrap_or(0)
    }

    /// Records the obstacles of an attempt. Returns whether one of them lasts. That takes at least `attempts`.
    pub fn lasts(&mut self, obstacles: &[Obstacle], now: Moment, attempts: u32) -> bool {
        let before = std::mem::take(&mut self.0);
        let mut lasts = false;
        // Nodes that get to know each other follow their own timers, whatever the load.
        for obstacle in obstacles.iter().filter(|obstacle| obstacle.kind != "node") {
            let key = (obstacle.pid, obstacle.object.clone(), obstacle.why.clone());
            let (since, times) = before.get(&key).map_or((now, 1), |(since, times)| (*since, times + 1));
            let age = match obstacle.is_passing {
                true => now.calm_since(since),
                false => now.at - since.at,
            };
            lasts |= times >= attempts && age >= LASTING;
            self.0.insert(key, (since, times));
        }
        lasts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_process::obstacle::{obstacle, passing};

    /// After how many attempts, 100 ms apart, an obstacle lasts. Tasks wait for this share of the time.
    fn attempts_until_it_lasts(stalled_percent: u32, found: impl Fn(u32) -> Vec<Obstacle>) -> Option<u32> {
        let (start, mut all) = (Instant::now(), Found::default());
        (0..100).find(|n| {
            let now = Moment {
                at: start + Duration::from_millis(100) * *n,
                stalled: Some(Duration::from_millis(1) * stalled_percent * *n),
            };
            all.lasts(&found(*n), now, 2)
        })
    }

    fn socket(inode: u32) -> Obstacle {
        obstacle(Pid(129), "descriptor", format_args!("socket:[{inode}]"), "why", "hint")
    }

    #[test]
    fn a_passing_obstacle_lasts_when_the_program_had_time_to_end_it() {
        let same = |_| vec![passing(socket(0))];
        assert_eq!(attempts_until_it_lasts(0, same), Some(7));
        assert_eq!(attempts_until_it_lasts(50, same), Some(14));
        assert_eq!(attempts_until_it_lasts(100, same), None);
    }

    #[test]
    fn obstacles_that_come_and_go_do_not_last() {
        assert_eq!(attempts_until_it_lasts(0, |n| vec![passing(socket(n / 5 % 2))]), None);
    }

    #[test]
    fn passing_obstacles_do_not_hide_one_that_stays() {
        let both = |n| vec![socket(0), passing(socket(1 + n))];
        assert_eq!(attempts_until_it_lasts(100, both), Some(7));
    }
}
