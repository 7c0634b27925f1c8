//! Decides whether a move or an examination is attempted again.
//!
//! - The same outcome is final after [`SAME`] attempts. If it passes by its nature, the attempts go on for
//!   [`LONGEST_PASSING`], or until an obstacle [lasts](dunlin_tasks::processes::lasting).
//! - If a node does not answer a question either, there is no further attempt.
//! - A tree that changes faster than it can be examined is stopped first, after [`RUNNING`] attempts.

use crate::outcome::MoveOutcome;
use dunlin_proto::control::{FailureKind, MoveMode, MoveRequest};
use dunlin_tasks::processes::lasting::{Found, Moment};
use std::time::{Duration, Instant};

/// After this many attempts with the same outcome, the outcome is final.
const SAME: u32 = 6;
/// After this time, there are no more attempts.
const LONGEST: Duration = Duration::from_secs(2);
/// The same for a move, if the reason passes by its nature. A program that reads large files in /proc most of the time is
/// seldom seen between two reads, above all on a busy machine.
const LONGEST_PASSING: Duration = Duration::from_secs(15);
/// The number of attempts that examine a tree while it runs.
const RUNNING: u32 = 2;
/// So many attempts may find further files that the destination has in another version. Usually the first finds all.
const CARRYING: u32 = 3;
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// The attempts at one move so far.
pub(crate) struct Attempts {
    started: Instant,
    /// How long after that an outcome was last one that passes. [`LONGEST`] counts from then.
    passing_until: Duration,
    pause: Duration,
    last: Option<MoveOutcome>,
    same: u32,
    found: Found,
    made: u32,
    carrying: u32,
    /// The tree is held still in any mode.
    is_held: bool,
    /// The least number of attempts, however long they take.
    least: u32,
    /// After this time, there are no more attempts for a reason that passes by its nature.
    longest_passing: Duration,
}

impl Attempts {
    pub(crate) fn new(tree: bool) -> Attempts {
        Attempts {
            started: Instant::now(),
            passing_until: Duration::ZERO,
            pause: FIRST_PAUSE,
            last: None,
            same: 0,
            found: Found::default(),
            longest_passing: LONGEST_PASSING,
            made: 0,
            carrying: 0,
            is_held: false,
            least: if tree { RUNNING + 2 } else { 2 },
        }
    }

    /// Attempts to examine a process without moving it. Another node may wait for the answer, but only for seconds.
    pub(crate) fn to_examine(tree: bool) -> Attempts {
        Attempts {
            longest_passing: LONGEST,
            least: if tree { RUNNING + 2 } else { 1 },
            ..Attempts::new(tree)
        }
    }

    /// Attempts that all stop the processes before they examine them.
    pub(crate) fn held(request: &MoveRequest) -> Attempts {
        Attempts {
            made: RUNNING,
            is_held: true,
            ..Attempts::new(request.tree)
        }
    }

    /// Whether the next attempt must stop the processes before it examines them.
    pub(crate) fn hold_still(&self, request: &MoveRequest) -> bool {
        self.is_held || request.tree && request.mode == MoveMode::Demand && self.made >= RUNNING
    }

    /// Whether another attempt follows at once, because the last one has found `more` files that can travel.
    pub(crate) fn carries(&mut self, more: bool) -> bool {
        self.carrying += u32::from(more);
        more && self.carrying <= CARRYING
    }

    /// Whether the time has run out while obstacles came and went.
    pub(crate) fn found_no_gap(&self) -> bool {
        self.passing_until > self.longest_passing && self.found.longest_run() < self.made
    }

    /// How long to wait before the next attempt. `None` if this outcome is final.
    pub(crate) fn next(&mut self, outcome: &MoveOutcome) -> Option<Duration> {
        self.made += 1;
        let is_passing = match outcome {
            MoveOutcome::Moved(_) => return None,
            MoveOutcome::Failed(failure) if failure.is_passing => true,
            MoveOutcome::Failed(failure) if failure.kind != FailureKind::MoveFailed => return None,
            MoveOutcome::Failed(_) => false,
            MoveOutcome::Refused(obstacles) => obstacles.iter().any(|obstacle| obstacle.is_passing),
        };
        let stays = self.last.as_ref() == Some(outcome) && !is_passing;
        self.same = if stays { self.same + 1 } else { 1 };
        self.last = Some(outcome.clone());
        if is_passing {
            self.passing_until = self.started.elapsed();
        }
        // With a large tree, a single attempt may take longer than that. A tree that changes is still stopped first
        // before the move is given up. An obstacle that is found twice is final.
        let is_obstacle = matches!(outcome, MoveOutcome::Refused(_)) && self.same > 1;
        let longest = self.longest_passing.min(self.passing_until + LONGEST);
        let is_late = self.started.elapsed() > longest && (self.made >= self.least || is_obstacle);
        let obstacles = match outcome {
            MoveOutcome::Refused(obstacles) => &obstacles[..],
            MoveOutcome::Moved(_) | MoveOutcome::Failed(_) => &[],
        };
        if self.found.lasts(obstacles, Moment::now(), SAME) || self.same >= SAME || is_late {
            return None;
        }
        let pause = self.pause;
        self.pause = (pause * 2).min(LONGEST_PAUSE);
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::control::Failure;

    fn failed(kind: FailureKind, message: &str) -> MoveOutcome {
        MoveOutcome::Failed(Failure {
            kind,
            message: message.into(),
            hint: None,
            is_passing: false,
        })
    }

    #[test]
    fn what_stays_in_the_way_is_believed_and_what_changes_is_not() {
        let mut attempts = Attempts::new(false);
        let (one, other) = (
            failed(FailureKind::MoveFailed, "a"),
            failed(FailureKind::MoveFailed, "b"),
        );
        for _ in 1..SAME {
            assert!(attempts.next(&one).is_some());
        }
        assert!(attempts.next(&other).is_some());
        for _ in 1..SAME {
            assert!(attempts.next(&one).is_some());
        }
        assert_eq!(attempts.next(&one), None);
    }

    #[test]
    fn a_tree_that_has_changed_twice_is_held_still() {
        let request = |tree, mode| MoveRequest {
            pid: dunlin_proto::ids::Pid(129),
            to: "n2".into(),
            tree,
            mode,
            is_auto: false,
            wait: dunlin_proto::control::WaitFor::Resumed,
            verify: false,
            leaves_files: false,
            max_pause_ms: None,
        };
        let mut attempts = Attempts::new(true);
        for n in 0..RUNNING {
            assert!(!attempts.hold_still(&request(true, MoveMode::Demand)));
            attempts.next(&failed(FailureKind::MoveFailed, &n.to_string()));
        }
        assert!(attempts.hold_still(&request(true, MoveMode::Demand)));
        assert!(!attempts.hold_still(&request(false, MoveMode::Demand)));
        // What goes ahead can only be sent of a program that runs.
        assert!(!attempts.hold_still(&request(true, MoveMode::Precopy)));
    }

    #[test]
    fn a_large_tree_is_held_still_however_long_the_looks_at_it_take() {
        let mut attempts = Attempts::new(true);
        attempts.started -= LONGEST * 2;
        for n in 0..=RUNNING {
            assert!(
                attempts
                    .next(&failed(FailureKind::MoveFailed, &n.to_string()))
                    .is_some()
            );
        }
        assert_eq!(attempts.next(&failed(FailureKind::MoveFailed, "again")), None);
    }

    #[test]
    fn one_slow_attempt_does_not_end_a_move() {
        let (mut attempts, changed) = (Attempts::new(false), failed(FailureKind::MoveFailed, "it has changed"));
        attempts.started -= LONGEST * 2;
        assert!(attempts.next(&changed).is_some());
        assert_eq!(attempts.next(&changed), None);
    }

    #[test]
    fn what_passes_by_its_nature_is_waited_for() {
        let MoveOutcome::Failed(failure) = failed(FailureKind::MoveFailed, "a") else {
            unreachable!()
        };
        let passing = MoveOutcome::Failed(Failure {
            is_passing: true,
            ..failure
        });
        let mut attempts = Attempts::new(false);
        attempts.started -= LONGEST * 2;
        for _ in 0..2 * SAME {
            assert!(attempts.next(&passing).is_some());
        }
        assert!(attempts.next(&failed(FailureKind::MoveFailed, "once")).is_some());
        attempts.started -= LONGEST_PASSING;
        assert_eq!(attempts.next(&passing), None);
    }

    #[test]
    fn only_obstacles_that_come_and_go_leave_no_gap() {
        use dunlin_process::obstacle::{obstacle, passing};
        let pid = dunlin_proto::ids::Pid(129);
        let refused = |fd| MoveOutcome::Refused(vec![passing(obstacle(pid, "descriptor", fd, "busy", "wait"))]);
        for (last, no_gap) in [("fd 3", false), ("fd 4", true)] {
            let mut attempts = Attempts::new(true);
            assert!(attempts.next(&refused("fd 3")).is_some());
            assert!(!attempts.found_no_gap());
            attempts.started -= LONGEST_PASSING;
            attempts.next(&refused(last));
            assert_eq!(attempts.found_no_gap(), no_gap);
        }
    }

    #[test]
    fn an_answer_and_a_silence_are_final() {
        let mut attempts = Attempts::new(false);
        assert_eq!(attempts.next(&MoveOutcome::Moved(Vec::new())), None);
        for kind in [FailureKind::Unreachable, FailureKind::NoProcess, FailureKind::Invalid] {
            assert_eq!(attempts.next(&failed(kind, "a")), None);
        }
    }
}
