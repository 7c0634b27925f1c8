//! Repeats a move that has failed for a reason that may pass.
//!
//! A program continues while it is examined: it closes the file that was just being looked for on the other node, or a
//! process of a tree ends or forks. So a failed move is attempted again.
//!
//! - The same outcome is final after [`SAME`] attempts. If it passes by its nature, the attempts go on for
//!   [`LONGEST_PASSING`], or until an obstacle [lasts](super::lasting).
//! - If a node does not answer a question either, there is no further attempt.
//! - A tree that changes faster than it can be examined is stopped first, after [`RUNNING`] attempts.
//! - If `--mode auto` cannot send memory ahead, the move is made on demand.
//! - If a process cannot make a keeper, the move is made in `precopy` mode, whatever was asked for.

use crate::failure::failure;
use crate::moves::asker::Asker;
use crate::moves::mover::Mover;
use crate::moves::outcome::{MoveOutcome, Report};
use crate::moves::source::hints;
use crate::moves::source::lasting::{Found, Moment};
use crate::moves::source::outgoing::Outgoing;
use crate::moves::source::progress::Errand;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{FailureKind, MoveMode, MoveRequest};
use std::sync::mpsc::{Receiver, channel};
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
/// The number of attempts in which `--mode auto` sends memory ahead. Each may send all of it.
const AHEAD: u32 = 2;
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

impl Mover {
    /// Starts to move a process that is here. The receiver gets reports of the progress, and the outcome as the last
    /// one.
    pub fn move_out(&self, mut request: MoveRequest, asker: Asker) -> std::io::Result<Receiver<Report>> {
        let (sender, receiver) = channel();
        let mover = self.arc();
        let name = format!("moves-{}", request.pid);
        std::thread::Builder::new().name(name).spawn(move || {
            let mut errand = Errand::new();
            if let Some(choice) = request.is_auto.then(|| mover.choose_mode(&request, asker)).flatten() {
                (request.mode, errand.mode_reason) = (choice.mode, Some(choice.reason));
            }
            let mut attempts = Attempts::new(request.tree);
            loop {
                let (sent_before, was_keeperless) = (errand.sent_ahead, errand.is_keeperless);
                // Each attempt has a thread. When it ends, the kernel releases everything that it still traces.
                let attempt = std::thread::scope(|scope| {
                    let (mover, request) = (mover.clone(), request.clone());
                    let name = format!("move-{}", request.pid);
                    let thread = std::thread::Builder::new().name(name);
                    let (still, sender) = (attempts.hold_still(&request), &sender);
                    let errand = &mut errand;
                    let run = move || Outgoing::run(mover, request, errand, still, asker, sender);
                    let attempt = thread.spawn_scoped(scope, run);
                    attempt.map(|attempt| attempt.join())
                });
                let outcome = match attempt {
                    Ok(Ok(Ok(()))) => return,
                    Ok(Ok(Err(outcome))) => outcome,
                    Ok(Err(_)) | Err(_) => {
                        let message = format!(
                            "the move of process {} did not end well: see the daemon's log",
                            request.pid
                        );
                        MoveOutcome::Failed(failure(FailureKind::Other, message, None))
                    }
                };
                if errand.is_keeperless && !was_keeperless {
                    tracing::info!(pid = %request.pid, why = ?errand.mode_reason, "all memory goes before the commit");
                    (request.mode, request.is_auto) = (MoveMode::Precopy, false);
                    attempts = Attempts::new(request.tree);
                    continue;
                }
                let next = attempts.next(&outcome);
                let has_sent = errand.sent_ahead > sent_before;
                if (has_sent || next.is_none()) && may_succeed_on_demand(&request, &outcome, has_sent) {
                    if !has_sent || errand.sent_ahead >= AHEAD {
                        tracing::info!(pid = %request.pid, ?outcome, "memory cannot be sent ahead");
                        request.mode = MoveMode::Demand;
                        errand.mode_reason = Some("its memory could not be sent ahead".into());
                    }
                    // The time for sending does not count.
                    attempts = Attempts::new(request.tree);
                    continue;
                }
                let is_restless = next.is_none() && is_restless(&request, &outcome, has_sent);
                if is_restless && !errand.is_keeperless {
                    tracing::info!(pid = %request.pid, "a tree that changes all the time is held still: its pages follow it");
                    request.mode = MoveMode::Demand;
                    errand.mode_reason = Some("its tree changes all the time".into());
                    attempts = Attempts::held(&request);
                    continue;
                }
                let Some(pause) = next else {
                    let outcome = match outcome {
                        MoveOutcome::Refused(obstacles) => MoveOutcome::Refused(hints::fit(obstacles, request.tree)),
                        MoveOutcome::Failed(failure) if is_restless && failure.is_passing => {
                            refuse_restless(&request, &errand)
                        }
                        MoveOutcome::Moved(_) | MoveOutcome::Failed(_) => outcome,
                    };
                    let _ = sender.send(Report::Outcome(outcome));
                    return;
                };
                tracing::debug!(pid = %request.pid, ?outcome, "a move is attempted again");
                std::thread::sleep(pause);
            }
        })?;
        Ok(receiver)
    }
}

/// Whether `--mode auto` chose to send memory ahead, and that may be why the attempt has failed: writes could not be
/// tracked, or the program has changed meanwhile.
fn may_succeed_on_demand(request: &MoveRequest, outcome: &MoveOutcome, has_sent: bool) -> bool {
    let may_differ = match outcome {
        MoveOutcome::Moved(_) => false,
        MoveOutcome::Refused(_) => has_sent,
        MoveOutcome::Failed(failure) => failure.is_passing || failure.kind == FailureKind::MoveFailed,
    };
    request.is_auto && request.mode != MoveMode::Demand && may_differ
}

/// Whether the memory of a tree could not be sent ahead because its processes change all the time. To send memory
/// ahead, the tree must run.
fn is_restless(request: &MoveRequest, outcome: &MoveOutcome, has_sent: bool) -> bool {
    let has_changed = match outcome {
        MoveOutcome::Moved(_) => false,
        // The obstacle was not there when the attempt began.
        MoveOutcome::Refused(_) => has_sent,
        MoveOutcome::Failed(failure) => failure.kind == FailureKind::MoveFailed,
    };
    request.tree && request.mode != MoveMode::Demand && has_changed
}

/// The refusal of a tree that would have to move on demand, and cannot make keepers for that.
fn refuse_restless(request: &MoveRequest, errand: &Errand) -> MoveOutcome {
    let (pid, no_keeper) = (request.pid, errand.mode_reason.as_deref().unwrap_or_default());
    let why = format!("it changes too often for its memory to be sent ahead, and {no_keeper}");
    let hint = "try again when the tree is quiet, or move that process alone first";
    MoveOutcome::Refused(vec![obstacle(
        pid,
        "family",
        format_args!("tree of process {pid}"),
        why,
        hint,
    )])
}

/// The attempts at one move so far.
pub(crate) struct Attempts {
    started: Instant,
    pause: Duration,
    last: Option<MoveOutcome>,
    same: u32,
    found: Found,
    made: u32,
    /// The least number of attempts, however long they take.
    least: u32,
    /// After this time, there are no more attempts for a reason that passes by its nature.
    longest_passing: Duration,
}

impl Attempts {
    pub(crate) fn new(tree: bool) -> Attempts {
        Attempts {
            started: Instant::now(),
            pause: FIRST_PAUSE,
            last: None,
            same: 0,
            found: Found::default(),
            longest_passing: LONGEST_PASSING,
            made: 0,
            least: if tree { RUNNING + 2 } else { 1 },
        }
    }

    /// Attempts to examine a process without moving it. Another node may wait for the answer, but only for seconds.
    pub(crate) fn to_examine(tree: bool) -> Attempts {
        Attempts {
            longest_passing: LONGEST,
            ..Attempts::new(tree)
        }
    }

    /// Attempts that all stop the processes before they examine them.
    fn held(request: &MoveRequest) -> Attempts {
        Attempts {
            made: RUNNING,
            ..Attempts::new(request.tree)
        }
    }

    /// Whether the next attempt must stop the processes before it examines them.
    pub(crate) fn hold_still(&self, request: &MoveRequest) -> bool {
        request.tree && request.mode == MoveMode::Demand && self.made >= RUNNING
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
        // With a large tree, a single attempt may take longer than that. A tree that changes is still stopped first
        // before the move is given up. An obstacle that is found twice is final.
        let is_obstacle = matches!(outcome, MoveOutcome::Refused(_)) && self.same > 1;
        let longest = if is_passing { self.longest_passing } else { LONGEST };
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
        attempts.started -= LONGEST_PASSING;
        assert_eq!(attempts.next(&passing), None);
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
