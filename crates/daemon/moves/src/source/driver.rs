//! Runs the state machine of a move at its source.
//!
//! The [`Driver`] passes events to the machine and carries out the actions that are the same in every stage: it sends
//! messages and keeps the record of the move with init. Everything that is done to a process is in an implementation of
//! [`Work`].

use crate::outcome::MoveOutcome;
use crate::records::{Left, OutgoingRecord};
use crate::source::Mover;
use crate::threads::MoveEvent;
use dunlin_cluster::relocation::home::HomeEvent;
use dunlin_cluster::relocation::source::{
    Plan, SourceAction, SourceEvent, SourceMove, SourceRecord, SourceReport, SourceStage, WhyNot,
};
use dunlin_peers::failure::{failure, log};
use dunlin_process::error::CaptureError;
use dunlin_process::steps;
use dunlin_proto::control::FailureKind;
use dunlin_proto::relocation::{
    Claim, DestinationToSource, Ending, LeaseRefusal, MoveMsg, Notice, Reason, SourceToDestination,
};
use dunlin_sys::mutex::lock;
use dunlin_tasks::home::Effects;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// The state of processes that follows a message, on a connection of its own.
#[derive(Clone, Copy)]
pub(crate) enum State {
    /// The plans, from which the destination prepares.
    Plans,
    /// What was captured in the freeze.
    Essences,
}

/// What is done to the processes of a move.
pub(crate) trait Work {
    /// Carries out an action that depends on the stage. An error ends the thread as a crash would: parked processes
    /// wait for the next daemon.
    fn act(&mut self, action: SourceAction, driver: &mut Driver<'_>) -> Result<(), MoveOutcome>;

    /// Handles a report of the machine.
    fn report(&mut self, report: SourceReport, driver: &Driver<'_>);

    /// Sends the state that follows a message.
    fn send_state(&mut self, _state: State) -> Result<(), CaptureError> {
        Ok(())
    }

    /// The records of the processes that are parked here, for a later daemon.
    fn parked(&self) -> Vec<Left>;

    /// Whether nothing is left here that a later daemon would have to clear away.
    fn is_cleared(&self) -> bool;

    /// Whether the destination may have received the whole state of frozen processes.
    fn is_received(&self) -> bool {
        false
    }

    /// When a freeze is to be aborted, and why.
    fn limit_of_freeze(&self) -> Option<(Instant, Reason)> {
        None
    }

    /// Whether the one who asked for the move still waits, and gets reports about the pages.
    fn is_followed(&self) -> bool {
        false
    }

    /// Reports the progress. This is called after each event.
    fn tell_progress(&mut self) {}
}

/// Runs the state machine of one move.
pub(crate) struct Driver<'a> {
    pub(crate) mover: Arc<Mover>,
    pub(crate) plan: Plan,
    messages: &'a Receiver<MoveEvent>,
    /// Events to handle before any new message.
    events: VecDeque<SourceEvent>,
    /// Images that were released before the resume was known here.
    released_early: Vec<SourceEvent>,
    /// Why the state of the processes could not be sent.
    unsent: Option<Reason>,
    /// Whether the machine has been told that the freeze is too long.
    is_overdue: bool,
    /// Whether the destination has closed the connection for our messages.
    is_cut: bool,
    /// The record that init has of this move.
    pub(crate) record: Option<SourceRecord>,
    /// When the message came that the processes run at the destination.
    pub(crate) resumed_at: Option<Instant>,
    has_resumed: bool,
}

impl<'a> Driver<'a> {
    pub(crate) fn new(mover: Arc<Mover>, plan: Plan, messages: &'a Receiver<MoveEvent>) -> Driver<'a> {
        Driver {
            mover,
            plan,
            messages,
            events: VecDeque::new(),
            released_early: Vec::new(),
            unsent: None,
            is_overdue: false,
            is_cut: false,
            record: None,
            resumed_at: None,
            has_resumed: false,
        }
    }

    /// Runs the machine until the move has ended.
    pub(crate) fn drive(&mut self, machine: &mut SourceMove, work: &mut impl Work) -> Result<(), MoveOutcome> {
        loop {
            while let Some(action) = machine.poll_action() {
                self.act(action, work)?;
            }
            if machine.is_ended() {
                return Ok(());
            }
            let event = match self.events.pop_front().or_else(|| self.why_unsent()) {
                Some(event) => event,
                None => {
                    let event = self.wait(work, machine.next_timeout());
                    steps::mark("waiting for a message");
                    event
                }
            };
            // A process with few pages may have all of them before this node knows that it runs.
            if matches!(event, SourceEvent::Drained(..)) && !self.has_resumed {
                self.released_early.push(event);
                continue;
            }
            if matches!(event, SourceEvent::Tick) {
                // If the destination dies before its first message, no connection from it breaks.
                let was_cut = std::mem::replace(&mut self.is_cut, self.mover.router.is_cut(self.plan.destination));
                if self.is_cut && !was_cut {
                    machine.handle(self.mover.router.now(), SourceEvent::PeerLost(self.plan.destination));
                }
            }
            machine.handle(self.mover.router.now(), self.judged(event, work));
            work.tell_progress();
        }
    }

    /// Adds an event that is handled next.
    pub(crate) fn push(&mut self, event: SourceEvent) {
        self.events.push_front(event);
    }

    /// Adds an event that is handled after those that wait.
    pub(crate) fn enqueue(&mut self, event: SourceEvent) {
        self.events.push_back(event);
    }

    /// The event for a failure to send the state of the processes. If the destination has closed the connection because
    /// it gave the move up, its message follows, and that is the event.
    fn why_unsent(&mut self) -> Option<SourceEvent> {
        const PATIENCE: Duration = Duration::from_secs(1);
        let why = self.unsent.take()?;
        let until = Instant::now() + PATIENCE;
        while let Ok(message) = self
            .messages
            .recv_timeout(until.saturating_duration_since(Instant::now()))
        {
            match message {
                MoveEvent::Source(event @ SourceEvent::FromDestination(..), _) => return Some(event),
                MoveEvent::Source(event, _) => self.push(event),
                MoveEvent::Errand(errand) => errand(),
                // This thread has events that it has not handled yet. The question is asked again.
                MoveEvent::Destination(_) | MoveEvent::Reached(_) | MoveEvent::Opened(..) => {}
            }
        }
        Some(SourceEvent::Failed(why))
    }

    /// The next event.
    fn wait(&mut self, work: &impl Work, until: Option<Duration>) -> SourceEvent {
        const LONGEST: Duration = Duration::from_secs(1);
        /// How often the one who asked for the move gets a report about the pages.
        const IN_POST_COPY: Duration = Duration::from_millis(100);
        let longest = if work.is_followed() { IN_POST_COPY } else { LONGEST };
        let left = until.map_or(longest, |at| at.saturating_sub(self.mover.router.now()).min(longest));
        let left = match work.limit_of_freeze().filter(|_| !self.is_overdue) {
            Some((limit, why)) if Instant::now() >= limit => {
                self.is_overdue = true;
                return SourceEvent::Failed(why);
            }
            Some((limit, _)) => left.min(limit.saturating_duration_since(Instant::now())),
            None => left,
        };
        loop {
            match self.messages.recv_timeout(left) {
                Ok(MoveEvent::Source(event, at)) => return self.received(event, at),
                Ok(MoveEvent::Destination(_) | MoveEvent::Opened(..)) => {}
                Ok(MoveEvent::Reached(asked)) => drop(asked.send(())),
                // A stream of errands must not keep the machine from its deadlines.
                Ok(MoveEvent::Errand(errand)) => {
                    errand();
                    return SourceEvent::Tick;
                }
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => return SourceEvent::Tick,
            }
        }
    }

    /// If home and destination are both dead, nobody can say whether the copy there has run. It may have, if the destination
    /// had received all of it, and this node had not heard of an abort before its daemon was restarted. This node then tells the
    /// heirs that the process is lost. A home ignores that if the process has moved on.
    fn judged(&self, event: SourceEvent, work: &impl Work) -> SourceEvent {
        let SourceEvent::HomeDied { was_committed } = event else {
            return event;
        };
        // Before the record says so, nothing was sent.
        let parked = match self.record.as_ref().map(|record| &record.stage) {
            Some(SourceStage::Parked(members)) => &members[..],
            _ => &[],
        };
        let is_undecided = !self.mover.tasks.home.table(|table| table.was_aborted(parked));
        let is_sent = !parked.is_empty() && is_undecided && work.is_received();
        let is_lost = (was_committed || is_sent) && self.mover.tasks.peers.is_dead(self.plan.destination);
        if is_lost {
            tracing::warn!(id = %self.plan.move_id, "a process is lost: its home and its destination died while it moved");
            for member in parked {
                let notice = Notice::Ended {
                    pid: member.pid,
                    incarnation: member.incarnation.after_commit(),
                    ending: Ending::Lost,
                };
                member
                    .homes
                    .iter()
                    .for_each(|home| self.mover.tasks.home.post(*home, notice, &*self.mover.router));
            }
        }
        SourceEvent::HomeDied {
            was_committed: was_committed || is_lost,
        }
    }

    /// Notes when the message about the resume arrived. It may be handled later, after the processes were cleared away
    /// here.
    fn received(&mut self, event: SourceEvent, at: Instant) -> SourceEvent {
        if matches!(event, SourceEvent::FromDestination(_, DestinationToSource::Resumed)) {
            self.resumed_at.get_or_insert(at);
        }
        event
    }

    /// Whether the processes run at the destination by this time. In a lab, both nodes share the CPUs, and the work that
    /// follows here would slow the destination down.
    pub(crate) fn resumes_by(&mut self, until: Instant) -> bool {
        if self.resumed_at.is_none() {
            self.await_resume(until);
            steps::mark("waiting for a message");
        }
        self.resumed_at.is_some()
    }

    /// The same without waiting.
    pub(crate) fn has_heard_of_resume(&mut self) -> bool {
        self.await_resume(Instant::now());
        self.resumed_at.is_some()
    }

    fn await_resume(&mut self, until: Instant) {
        while self.resumed_at.is_none() {
            let left = until.saturating_duration_since(Instant::now());
            let event = match self.messages.recv_timeout(left) {
                Ok(MoveEvent::Source(event, at)) => self.received(event, at),
                Ok(MoveEvent::Destination(_) | MoveEvent::Reached(_) | MoveEvent::Opened(..)) => continue,
                Ok(MoveEvent::Errand(errand)) => {
                    errand();
                    if left.is_zero() { break } else { continue }
                }
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
            };
            self.enqueue(event);
        }
    }

    fn act(&mut self, action: SourceAction, work: &mut impl Work) -> Result<(), MoveOutcome> {
        match action {
            SourceAction::Send { to, msg } => {
                let state = match &msg {
                    MoveMsg::SourceToDestination(_, SourceToDestination::Prepare { .. }) => Some(State::Plans),
                    MoveMsg::SourceToDestination(_, SourceToDestination::Essence { .. }) => Some(State::Essences),
                    _ => None,
                };
                self.mover.router.send(to, msg);
                steps::mark("sending messages");
                if let Some(Err(error)) = state.map(|state| work.send_state(state)) {
                    self.unsent = Some(error.into());
                }
            }
            SourceAction::Persist(record) => {
                let parked = work.parked();
                steps::mark("putting together the record");
                let stored = self.keep(&record, parked);
                self.record = Some(record);
                stored?;
            }
            SourceAction::Forget if work.is_cleared() => {
                self.record = None;
                let dropped = self
                    .mover
                    .tasks
                    .nest
                    .shelf::<OutgoingRecord>()
                    .forget_soon(self.plan.move_id);
                log("dropping a record", dropped);
            }
            // Some processes could not be cleared away. They must not continue, so the next daemon needs the record.
            SourceAction::Forget => {}
            SourceAction::Learn(changes) => self.mover.router.decide(HomeEvent::Learn(changes)),
            SourceAction::Raise(claims) => self.mover.router.decide(HomeEvent::Raise(claims)),
            SourceAction::Report(report) => self.report(report, work),
            SourceAction::MakeImage => {
                work.act(action, self)?;
                // The parked processes are cleared away now. Without a new record, a process that comes back could be
                // mistaken for one of them.
                if let Some(record) = self.record.clone() {
                    self.keep(&record, work.parked())?;
                }
            }
            SourceAction::Prepare(_)
            | SourceAction::ReadyToFreeze(_)
            | SourceAction::Freeze
            | SourceAction::Thaw
            | SourceAction::ForgetImage(_) => work.act(action, self)?,
        }
        Ok(())
    }

    fn report(&mut self, report: SourceReport, work: &mut impl Work) {
        match &report {
            // This node has not heard of an abort. Learn it now, so that the home grants the next attempt.
            SourceReport::Failed(WhyNot::NotLeased(LeaseRefusal::Incarnation { pid, actual })) => {
                let claim = Claim {
                    pid: *pid,
                    incarnation: *actual,
                };
                self.mover.router.decide(HomeEvent::Raise(vec![claim]));
            }
            SourceReport::Committed => {
                self.mover.commits.add(self.plan.move_id);
                // From now on only the images are needed here. The processes themselves may come back.
                let by = self.plan.move_id;
                lock(&self.mover.tasks.busy).retain(|_, other| *other != by);
            }
            SourceReport::Resumed => {
                self.has_resumed = true;
                for event in std::mem::take(&mut self.released_early) {
                    self.push(event);
                }
            }
            SourceReport::Failed(_) | SourceReport::Drained => {}
        }
        work.report(report, self);
    }

    /// Stores the record of the move with init.
    fn keep(&self, record: &SourceRecord, left: Vec<Left>) -> Result<(), MoveOutcome> {
        let (shelf, id) = (self.mover.tasks.nest.shelf(), self.plan.move_id);
        let kept = OutgoingRecord {
            record: record.clone(),
            left,
        };
        // Before the freeze there is time to wait for the answer of init.
        let stored = match record.stage {
            SourceStage::Freezing(_) => shelf.keep(id, &kept, &[]),
            SourceStage::Parked(_) | SourceStage::Image { .. } => shelf.keep_soon(id, &kept, &[]),
        };
        steps::mark("keeping the record");
        stored.map_err(|error| {
            let message = format!(
                "the record of move {id} could not be kept: {error}; its processes wait until this daemon is restarted"
            );
            MoveOutcome::Failed(failure(FailureKind::MoveFailed, message, None))
        })
    }
}
