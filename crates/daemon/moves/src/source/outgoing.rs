//! One attempt at a move away from this node. It does what the state machine asks for, in the stage that the move is in.

use crate::asker::Asker;
use crate::outcome::{MoveOutcome, Reporter};
use crate::payload::{self, Proposal};
use crate::preflight::Purpose;
use crate::records::Left;
use crate::source::Mover;
use crate::source::departed::DepartedMove;
use crate::source::driver::{Driver, State, Work};
use crate::source::frozen::FrozenMove;
use crate::source::pause::outlasted;
use crate::source::prepared::{Context, PreparedMove};
use crate::source::process_set::ProcessSet;
use crate::source::progress::{MoveHistory, Progress, failed};
use crate::threads::span_of;
use dunlin_cluster::relocation::Limits;
use dunlin_cluster::relocation::source::{Plan, SourceAction, SourceEvent, SourceMove, SourceReport};
use dunlin_peers::failure::failure;
use dunlin_peers::patience::Patience;
use dunlin_process::error::CaptureError;
use dunlin_process::steps;
use dunlin_proto::control::{FailureKind, MoveMode, MovePhase, MoveRequest, Side, WaitFor};
use dunlin_proto::ids::{MoveId, Pid, SegmentId};
use dunlin_proto::relocation::{Claim, Reason};
use dunlin_sys::random;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A search that is so young serves the first attempt too. It takes a few calls for each process of the node.
const FOUND_JUST_NOW: Duration = Duration::from_millis(10);

/// The age below which a process of a tree gets no plan. Each second attempt plans all processes: only a plan shows which replaced
/// code has to travel, and gives a process rights that its parent lacks.
const YOUNG: [Duration; 2] = [Duration::from_millis(500), Duration::ZERO];

/// A move away from this node.
pub(crate) struct Outgoing<'a> {
    context: Context,
    stage: Stage,
    members: Vec<Pid>,
    /// The segments that they use.
    segments: Vec<SegmentId>,
    progress: Progress<'a>,
    /// Why nothing was moved.
    failed: Option<MoveOutcome>,
}

enum Stage {
    Prepared(Box<PreparedMove>),
    Frozen(Box<FrozenMove>),
    Departed(Box<DepartedMove>),
    /// The move has failed, and the processes run here.
    Over,
}

impl<'a> Outgoing<'a> {
    /// Makes one attempt to move processes. After an error, they run here. With `stop_first`, a tree is stopped before
    /// it is examined.
    pub(crate) fn run(
        mover: Arc<Mover>,
        request: MoveRequest,
        history: &'a mut MoveHistory,
        stop_first: bool,
        asker: Asker,
        reporter: &'a Reporter,
    ) -> Result<(), MoveOutcome> {
        let pid = request.pid;
        dunlin_sys::inspect::be_prompt();
        let failed = |kind, message: String| MoveOutcome::Failed(failure(kind, message, None));
        let to = mover
            .tasks
            .peers
            .slot_of(&request.to)
            .ok_or_else(|| failed(FailureKind::NoNode, format!("there is no node {}", request.to)))?;
        let home = mover
            .tasks
            .home
            .table(|table| table.keeper(pid))
            .ok_or_else(|| failed(FailureKind::Invalid, format!("process {pid} belongs to its node")))?;
        if to == mover.here {
            let message = format!("process {pid} is on {} already", request.to);
            return Err(failed(FailureKind::Invalid, message));
        }
        if dunlin_sys::critical::is_ending() {
            let message = format!("the daemon of {} is ending", mover.tasks.config.name);
            return Err(failure(FailureKind::Unreachable, message, Some("ask again when it is back")).into());
        }
        let members = match history.found.take().filter(|(at, _)| at.elapsed() < FOUND_JUST_NOW) {
            Some((_, members)) => members,
            None => mover.preflight.process_set(pid, request.tree, asker)?,
        };
        mover.preflight.has_room_for(&members)?;
        let id = MoveId {
            source: mover.here,
            nonce: random(),
        };
        let _in_span = span_of(id).entered();
        mover.preflight.reserve_party(&members, id)?;
        let plan = Plan {
            move_id: id,
            home,
            destination: to,
        };
        let mut process_set = ProcessSet::new(mover.clone(), id, members, request.tree, asker, &history.replaced);
        process_set.is_keeperless = history.is_keeperless && request.mode == MoveMode::Precopy;
        process_set.avoids_children = history.was_hindered && !request.tree;
        process_set.empties_queues = history.was_hindered && request.tree;
        let mut this = Outgoing {
            context: Context {
                mover: mover.clone(),
                plan,
                request,
            },
            stage: Stage::Prepared(Box::new(PreparedMove::new(process_set, mover.parts.at_source(&plan)))),
            members: Vec::new(),
            segments: Vec::new(),
            progress: Progress::new(history, reporter),
            failed: None,
        };
        let outcome = this.go(stop_first);
        if let (Ok(()), Stage::Departed(departed)) = (&outcome, &mut this.stage) {
            mover
                .arrivals
                .hand_over(std::mem::take(&mut departed.held.withdrawn), Some(to));
        }
        mover.end(id);
        outcome
    }

    fn go(&mut self, stop_first: bool) -> Result<(), MoveOutcome> {
        self.progress.tell_phase(&self.context, MovePhase::Propose);
        let Stage::Prepared(prepared) = &mut self.stage else {
            return Ok(());
        };
        let (mover, plan) = (self.context.mover.clone(), self.context.plan);
        let messages = mover.router.add_source(plan.move_id, plan.home);
        mover.router.warm(plan.destination);
        let is_ahead = self.context.request.mode != MoveMode::Demand;
        if is_ahead {
            let alternative = if prepared.process_set.is_keeperless {
                ""
            } else {
                ", or use --mode demand"
            };
            // Writes cannot be tracked while pages are missing.
            for member in &prepared.process_set.members {
                let why = "its pages are still coming from elsewhere";
                mover.preflight.await_pages(*member, why, alternative)?;
            }
        }
        let process_set = &mut prepared.process_set;
        let may_split = process_set.asker.may_split();
        self.segments = mover
            .preflight
            .share_memory(&process_set.members, self.context.request.tree, may_split)?;
        process_set.is_stopped_first = stop_first;
        process_set.leave_out_young(YOUNG[self.progress.history.attempts as usize % YOUNG.len()])?;
        let purpose = match is_ahead {
            true => Purpose::PreCopyMove(process_set.asker),
            false => Purpose::Move(process_set.asker),
        };
        let suspects = &mut self.progress.history.suspects;
        let looked = process_set.look(purpose, suspects.clone());
        if process_set.is_tree {
            *suspects = suspects.for_next_look();
        }
        looked?;
        let is_for_speed = self.context.request.is_auto && !self.progress.history.is_for_forks;
        if is_ahead && is_for_speed && process_set.examined().any(|source| source.reads_directly()) {
            self.context.request.mode = MoveMode::Demand;
            self.progress.history.mode_reason = Some(super::choice::READS_DIRECTLY.into());
        }
        let stopped = if stop_first {
            process_set.stop_first(&mut prepared.parts)
        } else {
            Ok(())
        };
        let kept = stopped.and_then(|()| expect_keepers(process_set, self.progress.history));
        let terms = (process_set.asker, process_set.is_tree);
        let examined = kept.and_then(|()| {
            mover.preflight.examine_move(
                process_set.examined_mut().collect(),
                terms,
                plan.destination,
                &mut self.progress.history.replaced,
            )
        });
        match examined {
            Ok(machine) => prepared.machine = Some(machine),
            Err(outcome) => {
                prepared.abandon(&self.context);
                return Err(outcome);
            }
        }
        self.members = process_set.members.iter().map(|(pid, _)| *pid).collect();
        let claims: Vec<Claim> = mover.tasks.home.table(|table| {
            let claim = |pid: &Pid| Claim {
                pid: *pid,
                incarnation: table.incarnation(*pid),
            };
            self.members.iter().map(claim).collect()
        });
        let proposal = payload::encode(&Proposal {
            pids: self.members.clone(),
            resident_bytes: process_set.plans().map(|plan| plan.resident_bytes).sum(),
            cpu_features: payload::cpu_flags(process_set.plans()),
            is_trial: self.progress.history.is_trial,
        });
        let mut machine = SourceMove::start(mover.router.now(), plan, self.limits(), claims, proposal);
        Driver::new(mover, plan, &messages).drive(&mut machine, self)?;
        self.failed.take().map_or(Ok(()), Err)
    }

    /// The time limits of the protocol. They are longer if all pages must come before the processes run.
    fn limits(&self) -> Limits {
        let mut limits = Limits::of(self.members.len());
        if self.context.request.verify || self.context.request.mode == MoveMode::Precopy {
            limits.parked += Duration::from_secs(290);
        }
        limits
    }

    /// Stops the processes and captures their state. After an error, they continue here.
    fn freeze(&mut self) -> SourceEvent {
        let Stage::Prepared(prepared) = std::mem::replace(&mut self.stage, Stage::Over) else {
            return SourceEvent::Failed("it is not prepared".into());
        };
        // A frozen program must not wait for a slow node. The next attempt does that while the program runs.
        Patience::end();
        let mut frozen = FrozenMove::new(*prepared, &self.context);
        let captured = frozen.freeze(&self.context);
        self.progress.frozen = frozen.prepared.process_set.stopped_at();
        let captured = match self.pause_limit() {
            Some((deadline, error)) if Instant::now() > deadline => Err(error),
            Some(_) | None => captured,
        };
        match captured {
            Ok((members, payload)) => {
                self.members = members.iter().map(|member| member.pid).collect();
                self.stage = Stage::Frozen(Box::new(frozen));
                SourceEvent::Frozen(members, payload)
            }
            Err(error) => {
                frozen.thaw();
                SourceEvent::Failed(error.into())
            }
        }
    }

    /// When the freeze that has begun outlasts `--max-pause`, and the error for that.
    fn pause_limit(&self) -> Option<(Instant, CaptureError)> {
        let since = self.progress.frozen?;
        let (limit, obstacle) = outlasted(&self.context.request)?;
        Some((since + limit, CaptureError::Obstacles(vec![obstacle])))
    }

    /// Lets the processes continue here, unless they have left.
    fn release(&mut self) {
        match std::mem::replace(&mut self.stage, Stage::Over) {
            Stage::Prepared(mut prepared) => prepared.abandon(&self.context),
            Stage::Frozen(frozen) => frozen.thaw(),
            departed @ Stage::Departed(_) => self.stage = departed,
            Stage::Over => {}
        }
    }

    /// Clears away the frozen processes, which belong to the destination now.
    fn leave(&mut self, driver: &mut Driver<'_>) {
        let frozen = match std::mem::replace(&mut self.stage, Stage::Over) {
            Stage::Frozen(frozen) => *frozen,
            other => return self.stage = other,
        };
        let members = frozen.prepared.process_set.members.clone();
        self.stage = Stage::Departed(Box::new(DepartedMove::leave(frozen, &self.context, driver)));
        self.progress.count_stops(&members);
        steps::mark("making the image (not waited for)");
    }
}

/// Fails an attempt that counts on keepers which cannot be made. The next attempt does without them.
fn expect_keepers(process_set: &ProcessSet, history: &mut MoveHistory) -> Result<(), MoveOutcome> {
    let Some(why) = (!process_set.is_keeperless).then(|| process_set.no_keeper()).flatten() else {
        return Ok(());
    };
    (history.is_keeperless, history.mode_reason) = (true, Some(why.clone()));
    Err(failure(FailureKind::MoveFailed, why, None).into())
}

impl Work for Outgoing<'_> {
    fn act(&mut self, action: SourceAction, driver: &mut Driver<'_>) -> Result<(), MoveOutcome> {
        match (action, &mut self.stage) {
            (SourceAction::Prepare(_), Stage::Prepared(prepared)) => {
                self.progress.history.pre_copies += u32::from(self.context.request.mode != MoveMode::Demand);
                self.progress.history.attempts += 1;
                let event = match prepared.open(&self.context) {
                    Ok(payload) => SourceEvent::Prepared(payload),
                    Err(error) => SourceEvent::Failed(error.into()),
                };
                driver.push(event);
                self.progress.tell_phase(&self.context, MovePhase::Prepare);
            }
            (SourceAction::ReadyToFreeze(_), Stage::Prepared(prepared)) => {
                driver.push(match self.progress.approach(&self.context, prepared) {
                    Ok(()) => SourceEvent::Freeze,
                    Err(error) => SourceEvent::Failed(error.into()),
                });
            }
            (SourceAction::Freeze, _) => {
                self.progress.tell_phase(&self.context, MovePhase::Freeze);
                let event = self.freeze();
                driver.push(event);
            }
            (SourceAction::Thaw, _) => self.release(),
            (SourceAction::MakeImage, _) => self.leave(driver),
            (SourceAction::ForgetImage(pid), Stage::Departed(departed)) => departed.forget_image(pid),
            (SourceAction::ForgetImage(_), _) => {}
            (other, _) => driver.push(SourceEvent::Failed(format!("{other:?} out of its order").into())),
        }
        Ok(())
    }

    fn report(&mut self, report: SourceReport, driver: &Driver<'_>) {
        match report {
            SourceReport::Failed(why) => {
                self.release();
                self.failed = Some(failed(&self.context, why));
            }
            SourceReport::Committed => {
                self.progress.answered_at = Instant::now();
                self.progress.tell_phase(&self.context, MovePhase::Commit);
            }
            SourceReport::Resumed => {
                if let Stage::Departed(departed) = &mut self.stage {
                    departed.held.resumed();
                }
                self.progress.steps = steps::take(Side::Source);
                self.progress.resumed = Some(driver.resumed_at.unwrap_or_else(Instant::now));
                self.progress.tell_phase(&self.context, MovePhase::Resume);
                if self.context.request.wait == WaitFor::Resumed {
                    self.progress.report_moved(&self.context, &self.members);
                }
            }
            SourceReport::Drained => {
                let has_left = |segment: &SegmentId| self.context.mover.segments.await_evacuation(*segment);
                self.progress.drained =
                    (self.progress.is_reported || self.segments.iter().all(has_left)).then(Instant::now);
                self.progress.report_moved(&self.context, &self.members);
            }
        }
    }

    fn send_state(&mut self, state: State) -> Result<(), CaptureError> {
        match (state, &mut self.stage) {
            (State::Plans, Stage::Prepared(prepared)) => prepared.send_plans(&self.context.mover.tasks.nest),
            (State::Essences, Stage::Frozen(frozen)) => {
                self.progress.essence_bytes += frozen.send_captured(self.context.request.verify)?;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn parked(&self) -> Vec<Left> {
        match &self.stage {
            // A process that is stopped but not parked continues by itself if this daemon dies.
            Stage::Prepared(_) | Stage::Over => Vec::new(),
            Stage::Frozen(frozen) => frozen.parked(),
            Stage::Departed(departed) => departed.remains.clone(),
        }
    }

    fn is_cleared(&self) -> bool {
        match &self.stage {
            Stage::Departed(departed) => departed.remains.is_empty(),
            Stage::Prepared(_) | Stage::Frozen(_) | Stage::Over => true,
        }
    }

    fn is_received(&self) -> bool {
        // The copy of a trial never runs.
        !self.progress.history.is_trial && matches!(&self.stage, Stage::Frozen(frozen) if frozen.prepared.is_received())
    }

    fn limit_of_freeze(&self) -> Option<(Instant, Reason)> {
        let (deadline, error) = self.pause_limit()?;
        matches!(self.stage, Stage::Frozen(_)).then(|| (deadline, error.into()))
    }

    fn is_followed(&self) -> bool {
        self.progress.resumed.is_some() && !self.progress.is_reported
    }

    fn tell_progress(&mut self) {
        if matches!(self.stage, Stage::Departed(_)) && !self.progress.is_reported {
            self.progress.follow(&self.context);
        }
    }
}
