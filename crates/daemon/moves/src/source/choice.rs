//! Chooses the mode of a move for `--mode auto`.
//!
//! Demand paging has the shortest freeze and sends each page once. But after the resume, each page that the program uses
//! costs a round trip, and waits in the link's queue behind the pages of post-copy. If that adds up to a stall, the memory
//! is sent ahead. So is forked memory, which only then stays shared.

use crate::source::Mover;
use dunlin_cluster::balance::FULL;
use dunlin_peers::speed::Speed;
use dunlin_process::memory::forked;
use dunlin_process::memory::working_set::{self, LEAST_PAGES, WATCHED_FOR};
use dunlin_proto::control::{MoveMode, MoveRequest};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::capacity::Memory;
use std::time::Duration;

/// The longest wait for pages that is no stall.
const TOLERATED: Duration = Duration::from_millis(20);
/// So little memory follows on demand, and nothing is measured.
const SMALL_BYTES: u64 = 1 << 20;
/// What post-copy has in the link's queue ahead of a page that a program waits for: one request of 64 pages.
const QUEUED_BYTES: u64 = 256 << 10;
/// How long a program with much memory may be watched before it counts as idle.
const LONGEST_WATCH: Duration = Duration::from_secs(1);
/// How long to wait for the last pages of an earlier move. Until they have come, writes cannot be tracked.
const ARRIVED_WITHIN: Duration = Duration::from_secs(1);

/// A mode, and why it was chosen.
#[derive(Debug, PartialEq)]
pub(super) struct Choice {
    pub(super) mode: MoveMode,
    pub(super) reason: String,
    /// Whether that reason is forked memory.
    pub(super) is_for_forks: bool,
    /// How long the program would wait for pages on demand, if the choice has measured that.
    pub(super) stall: Option<Duration>,
}

fn demand(reason: impl Into<String>) -> Choice {
    Choice {
        mode: MoveMode::Demand,
        reason: reason.into(),
        is_for_forks: false,
        stall: None,
    }
}

fn idle() -> Choice {
    Choice {
        stall: Some(Duration::ZERO),
        ..demand("it is idle")
    }
}

/// Why memory does not go ahead.
pub(super) const READS_DIRECTLY: &str = "it reads files with O_DIRECT or Linux AIO";

/// Whether the kernel may write to the memory of these processes where the tracking of writes does not see it.
pub(super) fn reads_directly(members: &[(Pid, i32)]) -> bool {
    members
        .iter()
        .any(|(_, host)| dunlin_process::memory::dirty::may_be_filled(*host))
}

impl Mover {
    /// Measures the link and the processes, as far as the choice depends on them. `None` if the destination cannot be
    /// found; the move itself then tells why.
    pub(super) fn choose_mode(&self, request: &MoveRequest, members: &[(Pid, i32)]) -> Option<Choice> {
        let to = self.tasks.peers.slot_of(&request.to).filter(|to| *to != self.here)?;
        self.choose_mode_to(to, members)
    }

    /// The same for the slot of another node.
    pub(super) fn choose_mode_to(&self, to: Slot, members: &[(Pid, i32)]) -> Option<Choice> {
        // No page is lent during a move, so it must be short.
        if members.iter().any(|it| self.preflight.may_borrow(it.1)) {
            return Some(demand("it may borrow memory"));
        }
        if !members
            .iter()
            .all(|(pid, _)| self.preflight.has_pages_within(*pid, ARRIVED_WITHIN))
        {
            return Some(demand("pages of its last move are still coming"));
        }
        let processes: Vec<ProcDir> = members.iter().map(|(_, host)| ProcDir::process(*host)).collect();
        let shared = working_set::shared_bytes(&processes);
        let bytes = working_set::private_bytes(&processes).saturating_add(shared);
        if bytes <= SMALL_BYTES {
            return Some(demand("it has little private memory"));
        }
        // While its memory is sent ahead, a program would go on growing here.
        let is_short = |memory: Memory| memory.available < memory.total / 1000 * u64::from(1000 - FULL);
        if Memory::of(&self.tasks.config).is_ok_and(is_short) {
            return Some(demand(format!("{} is short of memory", self.tasks.config.name)));
        }
        if let Some(saved) = forked::saved_bytes(&processes) {
            return Some(Choice {
                mode: MoveMode::Hybrid,
                reason: format!(
                    "its processes save {} MiB by pages that they share since a fork, unless they return to a program that may signal them",
                    saved >> 20
                ),
                is_for_forks: true,
                stall: None,
            });
        }
        if reads_directly(members) {
            return Some(demand(READS_DIRECTLY));
        }
        let speed = self.speeds.to(&self.tasks.peers, to)?;
        // Counting the pages stalls a large program, and misses shared ones.
        let is_any_use_slow = speed.time_for(shared) > TOLERATED || wait_for(LEAST_PAGES, bytes, speed) > TOLERATED;
        if !is_any_use_slow {
            return Some(choose(bytes, speed, || working_set::pages_used(&processes)));
        }
        // The longer the pages would take, the likelier is a request meanwhile.
        let post_copy = speed.time_for(bytes);
        if !working_set::runs_within(&processes, (post_copy / 16).clamp(WATCHED_FOR, LONGEST_WATCH)) {
            return Some(idle());
        }
        Some(Choice {
            mode: MoveMode::Hybrid,
            reason: format!(
                "it uses its memory, which takes about {} ms at {speed}",
                post_copy.as_millis()
            ),
            is_for_forks: false,
            stall: None,
        })
    }
}

/// Whether `auto` sends so much memory ahead if the program is busy.
pub(super) fn is_large(bytes: u64, speed: Option<Speed>) -> bool {
    bytes > SMALL_BYTES && speed.is_none_or(|speed| speed.time_for(bytes) > TOLERATED)
}

/// How long a program waits for so many pages while `bytes` follow it.
pub(super) fn wait_for(pages: u64, bytes: u64, speed: Speed) -> Duration {
    speed
        .time_for(QUEUED_BYTES)
        .mul_f64(pages as f64)
        .min(speed.time_for(bytes))
}

/// `pages_used` takes time, so it is called only if the memory is large for this link.
fn choose(bytes: u64, speed: Speed, pages_used: impl FnOnce() -> u64) -> Choice {
    let post_copy = speed.time_for(bytes);
    if post_copy <= TOLERATED {
        return demand(format!(
            "all its memory follows within {} ms at {speed}",
            post_copy.as_millis() + 1
        ));
    }
    let pages = pages_used();
    if pages == 0 {
        return idle();
    }
    let wait = wait_for(pages, bytes, speed);
    Choice {
        is_for_forks: false,
        stall: Some(wait),
        mode: match wait > TOLERATED {
            true => MoveMode::Hybrid,
            false => MoveMode::Demand,
        },
        reason: format!(
            "it uses about {pages} pages in {} ms, which take about {} ms on demand at {speed}",
            WATCHED_FOR.as_millis(),
            wait.as_millis()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_goes_ahead_where_the_program_would_stall() {
        use MoveMode::{Demand, Hybrid};
        for (mib, mbit, round_trip_us, pages, mode) in [
            // A busy server, on a slow link and on a fast one.
            (512, 1_000, 100, 800, Hybrid),
            (512, 25_000, 50, 800, Hybrid),
            // A loop over a few pages: the rate and the distance decide.
            (512, 1_000, 100, 16, Hybrid),
            (512, 25_000, 50, 16, Demand),
            (512, 25_000, 5_000, 16, Hybrid),
            // An idle program, and a small one.
            (512, 100, 100, 0, Demand),
            (2, 1_000, 100, 500, Demand),
            (2, 100, 100, 500, Hybrid),
        ] {
            let speed = Speed {
                round_trip: Duration::from_micros(round_trip_us),
                bytes_per_second: f64::from(mbit) * 1e6 / 8.0,
            };
            let choice = choose(mib << 20, speed, || pages);
            assert_eq!(choice.mode, mode, "{mib} MiB, {speed:?}: {choice:?}");
        }
    }
}
