//! Repeats a move that has failed for a reason that may pass.
//!
//! A program continues while it is examined: it closes the file that was just being looked for on the other node, or a
//! process of a tree ends or forks. So a failed move is attempted again, as often as [`Attempts`] allows.
//!
//! - If `--mode auto` cannot send memory ahead, the move is made on demand.
//! - If a process cannot make a keeper, the move is made in `precopy` mode, whatever was asked for.

use crate::asker::Asker;
use crate::attempts::Attempts;
use crate::outcome::{MoveOutcome, Report, Reporter};
use crate::source::Mover;
use crate::source::outgoing::Outgoing;
use crate::source::pause::is_too_long;
use crate::source::progress::MoveHistory;
use dunlin_peers::failure::failure;
use dunlin_peers::patience::Patience;
use dunlin_process::hint;
use dunlin_proto::control::{FailureKind, MoveMode, MoveRequest};
use dunlin_sys::ptrace::as_tracer;
use dunlin_sys::stall::{Subject, Task};
use dunlin_tasks::processes::program;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// The number of attempts in which `--mode auto` sends memory ahead. Each may send all of it. A tree gets one more.
const PRE_COPIES: u32 = 2;
/// A move touches all files, memory and pipes of its processes. A drain must not wait for one that stalls.
const MOVE: Task = Task::per_call("move attempts", Duration::from_secs(20));

impl Mover {
    /// Starts to move a process that is here. The receiver gets reports of the progress, and the outcome as the last
    /// one.
    pub fn move_out(self: &Arc<Self>, request: MoveRequest, asker: Asker) -> std::io::Result<Receiver<Report>> {
        self.begin_attempts(request, asker, false)
    }

    /// The same for a move that is aborted in place of its commit. If it comes that far, it counts as a move of no process.
    pub fn try_move(self: &Arc<Self>, request: MoveRequest, asker: Asker) -> std::io::Result<Receiver<Report>> {
        self.begin_attempts(request, asker, true)
    }

    fn begin_attempts(
        self: &Arc<Self>,
        request: MoveRequest,
        asker: Asker,
        is_trial: bool,
    ) -> std::io::Result<Receiver<Report>> {
        let (sender, receiver) = channel();
        let (mover, pid) = (self.clone(), request.pid);
        dunlin_sys::threads::spawn(&format!("moves-{pid}"), move || {
            let (host, reporter) = (mover.tasks.nest.host_pid(pid).ok().flatten(), sender.clone());
            let attempts = move || mover.make_attempts(request, asker, is_trial, &reporter);
            if let Err(error) = MOVE.run(host.map_or(Subject::Object(0), Subject::Process), attempts) {
                let message = format!("the move of process {pid} is stalled: {error}");
                let hint = "see whether its FUSE and NFS servers answer; a move that has begun goes on when they do";
                let _ = sender.send(Report::Outcome(failure(FailureKind::Other, message, Some(hint)).into()));
            }
        })?;
        Ok(receiver)
    }

    /// Widens a user's request. The balancer and a drain have chosen their groups already.
    fn add_hard_ties(&self, request: &mut MoveRequest, asker: Asker, history: &mut MoveHistory) {
        if asker.may_split()
            && let Some((root, shared)) = self.preflight.partners.hard_tie(request.pid, request.tree)
        {
            (request.pid, request.tree, history.tie) = (root, true, Some(shared));
        }
    }

    fn make_attempts(self: &Arc<Self>, mut request: MoveRequest, asker: Asker, is_trial: bool, sender: &Reporter) {
        let _patience = Patience::lasting();
        request.tree |= self.preflight.needs_tree(request.pid);
        if let Some(to) = self.tasks.peers.slot_of(&request.to) {
            self.preflight.send_image(request.pid, to, asker);
        }
        let mut history = MoveHistory::new(program(&self.tasks.nest, request.pid), is_trial);
        self.add_hard_ties(&mut request, asker, &mut history);
        // The copies serve all attempts.
        let _departures = match self.copy_volumes(&request, asker, sender) {
            Ok(departures) => departures,
            Err(outcome) => return drop(sender.send(Report::Outcome(outcome))),
        };
        if request.is_auto
            && let Ok(members) = self.preflight.process_set(request.pid, request.tree, asker)
        {
            let found_at = Instant::now();
            if let Some(choice) = self.choose_mode(&request, &members) {
                (request.mode, history.mode_reason) = (choice.mode, Some(choice.reason));
                history.is_for_forks = choice.is_for_forks;
            }
            history.found = Some((found_at, members));
        }
        let mut attempts = Attempts::new(request.tree);
        loop {
            let (sent_before, was_keeperless) = (history.pre_copies, history.is_keeperless);
            let carried = history.replaced.len();
            // Each attempt has a thread. When it ends, the kernel releases everything that it still traces.
            let still = attempts.hold_still(&request);
            let attempt = as_tracer(&format!("move-{}", request.pid), || {
                let _patience = (!still).then(Patience::lasting);
                self.admit(&request, asker, still)?;
                Outgoing::run(self.clone(), request.clone(), &mut history, still, asker, sender)
            });
            let outcome = match attempt {
                Ok(Ok(())) => return,
                Ok(Err(outcome)) if is_too_long(&outcome) => return drop(sender.send(Report::Outcome(outcome))),
                Ok(Err(outcome)) => outcome,
                Err(_) => {
                    let message = format!(
                        "the move of process {} did not end well: see the daemon's log",
                        request.pid
                    );
                    MoveOutcome::Failed(failure(FailureKind::Other, message, None))
                }
            };
            if attempts.carries(history.replaced.len() > carried) {
                continue;
            }
            if history.is_keeperless && !was_keeperless {
                tracing::info!(pid = %request.pid, why = ?history.mode_reason, "all memory goes before the commit");
                (request.mode, request.is_auto) = (MoveMode::Precopy, false);
                attempts = Attempts::new(request.tree);
                continue;
            }
            history.was_hindered |= matches!(&outcome, MoveOutcome::Refused(all) if all.iter().all(|it| it.is_passing));
            let next = attempts.next(&outcome);
            let has_sent = history.pre_copies > sent_before;
            if (has_sent || next.is_none()) && may_succeed_on_demand(&request, &outcome, has_sent) {
                tracing::info!(pid = %request.pid, ?outcome, "a pre-copy has failed");
                if !has_sent || history.pre_copies >= PRE_COPIES + u32::from(request.tree) {
                    tracing::info!(pid = %request.pid, ?outcome, "memory cannot be sent ahead");
                    request.mode = MoveMode::Demand;
                    history.mode_reason = Some("its memory could not be sent ahead".into());
                }
                // The time for sending does not count.
                attempts = Attempts::new(request.tree);
                continue;
            }
            let is_restless = next.is_none() && is_restless(&request, &outcome, has_sent || attempts.found_no_gap());
            if is_restless && !attempts.hold_still(&request) {
                tracing::info!(pid = %request.pid, "a tree that changes all the time is held still");
                if !history.is_keeperless {
                    request.mode = MoveMode::Demand;
                    history.mode_reason = Some("its tree changes all the time".into());
                }
                attempts = Attempts::held(&request);
                continue;
            }
            // A young child may have kept what it has inherited, or may always have a successor.
            let is_tied = matches!(&outcome, MoveOutcome::Refused(all) if all.iter().all(|it| it.tree_hint.is_some()));
            if next.is_none() && is_tied && !request.tree && asker.may_split() {
                self.add_hard_ties(&mut request, asker, &mut history);
                if !request.tree && attempts.found_no_gap() {
                    (request.tree, history.tie) = (true, Some("descriptors with ever new children"));
                }
                if request.tree {
                    attempts = Attempts::new(true);
                    continue;
                }
            }
            let Some(pause) = next else {
                let outcome = match outcome {
                    MoveOutcome::Refused(obstacles) => MoveOutcome::Refused(hint::fit(obstacles, request.tree)),
                    MoveOutcome::Moved(_) | MoveOutcome::Failed(_) => outcome,
                };
                let _ = sender.send(Report::Outcome(outcome));
                return;
            };
            tracing::debug!(pid = %request.pid, ?outcome, "a move is attempted again");
            std::thread::sleep(pause);
        }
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
fn is_restless(request: &MoveRequest, outcome: &MoveOutcome, is_obstacle_new: bool) -> bool {
    let has_changed = match outcome {
        MoveOutcome::Moved(_) => false,
        MoveOutcome::Refused(_) => is_obstacle_new,
        MoveOutcome::Failed(failure) => failure.kind == FailureKind::MoveFailed,
    };
    request.tree && request.mode != MoveMode::Demand && has_changed
}
