//! Runs the state machine of a move at its destination.

use crate::failure::log;
use crate::home::Effects;
use crate::moves::destination::error::ArrivalError;
use crate::moves::destination::preparation::PreparedArrival;
use crate::moves::destination::rebuild::RebuiltArrival;
use crate::moves::destination::site::Site;
use crate::moves::destination::waiting::WaitingArrival;
use crate::moves::mover::{Mover, span_of};
use crate::moves::records::{KeptDestination, WaitingProcess};
use crate::moves::threads::{MoveEvent, MoveThread};
use dunlin_cluster::relocation::Limits;
use dunlin_cluster::relocation::destination::{DestinationAction, DestinationEvent, DestinationMove};
use dunlin_pager::spaces::Withdrawn;
use dunlin_process::files::Renaming;
use dunlin_process::steps;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_proto::relocation::Member;
use dunlin_sys::mutex::lock;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

impl Mover {
    /// Starts the thread of a move to this node.
    pub(crate) fn accept_proposal(&self, id: MoveId, home: Slot, proposal: Vec<u8>) {
        // Two for the pages of the first process.
        self.peers.make_ready(id.source, 2);
        let (thread, events) = MoveThread::new(home);
        lock(&self.destinations).insert(id, thread);
        let mover = self.arc();
        let thread = std::thread::Builder::new().name("arrival".into()).spawn(move || {
            let _in_span = span_of(id).entered();
            dunlin_sys::inspect::be_prompt();
            let machine = DestinationMove::start(mover.here, Limits::default(), id, home, proposal);
            Incoming::run(Site::new(mover.clone(), id), Stage::Proposed, machine, &events);
            lock(&mover.busy).retain(|_, by| *by != id);
            lock(&mover.destinations).remove(&id);
            mover.transfers.forget(id);
        });
        if let Err(error) = thread {
            // The source gets no answer and gives up.
            tracing::error!(%id, %error, "no thread for an arriving process");
            lock(&self.destinations).remove(&id);
        }
    }

    /// Continues a move to this node that an earlier daemon has begun. `waiting` are the processes that it has rebuilt.
    pub(crate) fn go_on_arriving(
        &self,
        machine: DestinationMove,
        waiting: Vec<(WaitingProcess, Option<Withdrawn>)>,
        renamings: Vec<Renaming>,
        events: &Receiver<MoveEvent>,
    ) {
        let mut site = Site::new(self.arc(), machine.move_id());
        site.common.renamings = (0..).zip(renamings).collect();
        Incoming::run(site, Stage::Waiting(WaitingArrival(waiting)), machine, events);
    }
}

/// A move to this node, of one process or a tree. It is dropped after the last message to the source, which must not
/// wait for that.
struct Incoming {
    stage: Stage,
    site: Site,
    /// The result of the last action.
    event: Option<DestinationEvent>,
}

enum Stage {
    Proposed,
    Prepared(PreparedArrival),
    Rebuilt(RebuiltArrival),
    Waiting(WaitingArrival),
}

impl Incoming {
    fn run(site: Site, stage: Stage, mut machine: DestinationMove, events: &Receiver<MoveEvent>) {
        let event = None;
        let mut this = Incoming { stage, site, event };
        loop {
            while let Some(action) = machine.poll_action() {
                if !this.act(action) {
                    return;
                }
            }
            if machine.is_ended() {
                return;
            }
            let event = this.event.take();
            let event = event.unwrap_or_else(|| this.wait(events, machine.next_timeout()));
            machine.handle(this.site.mover.now(), event);
        }
    }

    /// Waits for the next event.
    fn wait(&self, events: &Receiver<MoveEvent>, until: Option<Duration>) -> DestinationEvent {
        let longest = Duration::from_secs(1);
        let left = until.map_or(longest, |at| at.saturating_sub(self.site.mover.now()).min(longest));
        loop {
            match events.recv_timeout(left) {
                Ok(MoveEvent::Destination(event)) => return event,
                Ok(MoveEvent::Source(..)) => {}
                Ok(MoveEvent::Reached(asked)) => drop(asked.send(())),
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => return DestinationEvent::Tick,
            }
        }
    }

    /// Carries out one action. Returns `false` if it failed and no other action may follow.
    fn act(&mut self, action: DestinationAction) -> bool {
        let (mover, id) = (&*self.site.mover, self.site.id);
        let failed = |error: ArrivalError| DestinationEvent::Failed(error.into());
        match action {
            DestinationAction::Send { to, msg } => mover.send(to, msg),
            DestinationAction::Check(proposal) => self.event = Some(mover.check_proposal(id, &proposal)),
            DestinationAction::Prepare(payload) => self.event = Some(self.prepare(&payload).unwrap_or_else(failed)),
            DestinationAction::Rebuild(members, payload) => {
                self.event = Some(self.rebuild(&members, &payload).unwrap_or_else(failed));
            }
            DestinationAction::Persist(record) => {
                if record.ended.is_some() {
                    lock(&mover.commits).insert(id);
                }
                let waiting = match &self.stage {
                    Stage::Proposed | Stage::Prepared(_) => Vec::new(),
                    Stage::Rebuilt(rebuilt) => rebuilt.processes.iter().map(|one| one.record.clone()).collect(),
                    Stage::Waiting(waiting) => waiting.0.iter().map(|(record, _)| record.clone()).collect(),
                };
                let kept = KeptDestination {
                    record,
                    waiting,
                    renamings: self.site.common.renamings.values().cloned().collect(),
                };
                steps::mark("putting together the record");
                let stored = mover.nest.shelf().keep_soon(id, &kept, &[]);
                steps::mark("keeping the record");
                if let Err(error) = stored {
                    // Stop as if the daemon had crashed: the other nodes give the move up, or wait for the next daemon.
                    tracing::error!(%id, %error, "a move stops: its record could not be kept");
                    return false;
                }
            }
            DestinationAction::Forget => {
                mover.keep_commit(id);
                log(
                    "dropping a record",
                    mover.nest.shelf::<KeptDestination>().forget_soon(id),
                );
            }
            DestinationAction::Resume => {
                lock(&mover.commits).insert(id);
                self.site.name_files();
                match &mut self.stage {
                    // The machine asks for the commit only after the rebuild.
                    Stage::Proposed | Stage::Prepared(_) => {}
                    Stage::Rebuilt(rebuilt) => rebuilt.resume(&mut self.site),
                    Stage::Waiting(waiting) => waiting.resume(&self.site.mover, id),
                }
            }
            DestinationAction::Destroy => {
                if let Stage::Waiting(waiting) = &mut self.stage {
                    waiting.destroy(mover);
                }
                self.site.clear();
            }
            DestinationAction::Learn(changes) => mover.ends.learned(changes, mover),
            DestinationAction::Post { to, notice } => mover.home.post(to, notice, mover),
        }
        true
    }

    fn prepare(&mut self, payload: &[u8]) -> Result<DestinationEvent, ArrivalError> {
        self.stage = Stage::Prepared(PreparedArrival::prepare(&mut self.site, payload)?);
        Ok(DestinationEvent::Prepared(Vec::new()))
    }

    fn rebuild(&mut self, members: &[Member], payload: &[u8]) -> Result<DestinationEvent, ArrivalError> {
        let Stage::Prepared(prepared) = std::mem::replace(&mut self.stage, Stage::Proposed) else {
            return Err(ArrivalError::Protocol("an essence came before its plan"));
        };
        self.stage = Stage::Rebuilt(RebuiltArrival::rebuild(&mut self.site, prepared, members, payload)?);
        Ok(DestinationEvent::Rebuilt)
    }
}
