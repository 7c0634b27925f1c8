//! Runs the state machine of a move at its destination.

use crate::destination::Destination;
use crate::destination::preparation::PreparedArrival;
use crate::destination::rebuild::RebuiltArrival;
use crate::destination::site::{Site, with_kit};
use crate::destination::waiting::WaitingArrival;
use crate::error::ArrivalError;
use crate::payload::{self, Proposal};
use crate::records::IncomingRecord;
use crate::threads::{MoveEvent, span_of};
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::Limits;
use dunlin_cluster::relocation::destination::{DestinationAction, DestinationEvent, DestinationMove, Found};
use dunlin_pager::spaces::Withdrawn;
use dunlin_peers::failure::log;
use dunlin_process::steps;
use dunlin_proto::control::{ExitStatus, Side};
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::relocation::{Ending, Member, Reason};
use dunlin_sys::mutex::lock;
use dunlin_tasks::home::Effects;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

impl Destination {
    /// Starts the thread of a move to this node.
    pub(super) fn accept_proposal(self: &Arc<Self>, id: MoveId, home: Slot, proposal: Vec<u8>) {
        // Two for the pages of the first process.
        self.tasks.peers.make_ready(id.source, 2);
        let spawned = self.spawn(id, home, move |site| {
            dunlin_sys::inspect::be_prompt();
            site.destination.router.warm(id.source);
            let machine = DestinationMove::start(site.destination.here, Limits::default(), id, home, proposal);
            (site, Stage::Proposed, machine)
        });
        if let Err(error) = spawned {
            // The source gets no answer and gives up.
            tracing::error!(%id, %error, "no thread for an arriving process");
        }
    }

    /// Continues a move to this node, and tells the home what has become of the processes.
    pub(crate) fn recover(
        self: &Arc<Self>,
        IncomingRecord {
            record,
            waiting: kept,
            renamings,
        }: IncomingRecord,
        withdrawn: &mut BTreeMap<Pid, Withdrawn>,
    ) -> io::Result<()> {
        let id = record.move_id;
        let _in_span = span_of(id).entered();
        // If a process has ended, a later one may have its PID by now.
        let hosts: BTreeMap<Pid, i32> = kept.iter().map(|process| (process.pid, process.host)).collect();
        let here = |pid: Pid| {
            let host = self.tasks.nest.host_pid(pid).ok().flatten();
            self.tasks.hidden.kind(pid).is_none()
                && host.is_some_and(|host| hosts.get(&pid).is_none_or(|then| *then == host))
        };
        let waiting = WaitingArrival::find(self, kept, withdrawn);
        let found = if !waiting.0.is_empty() {
            Found::Waiting
        } else if record.members.iter().any(|m| here(m.pid)) {
            Found::Running
        } else {
            let root = record.members.first().and_then(|m| self.tasks.exits.ended(m.pid));
            Found::Ended(root.map_or(Ending::Lost, |ended| match ended.status {
                ExitStatus::Unknown => Ending::Lost,
                status => Ending::Exited(status),
            }))
        };
        // Their home may not know yet that they are here.
        lock(&self.tasks.busy).extend(record.members.iter().map(|member| (member.pid, id)));
        let has_run = matches!(found, Found::Running | Found::Ended(Ending::Exited(_)));
        if has_run || record.ended.is_some() {
            self.commits.add(id);
        }
        self.spawn(id, record.home, move |mut site| {
            let Destination { router, here, .. } = &*site.destination;
            let machine = DestinationMove::recover(router.now(), *here, Limits::default(), record, found);
            site.recover_files(&waiting.hosts(), renamings);
            (site, Stage::Waiting(waiting), machine)
        })
    }

    /// Runs a move in a thread of its own, from the state that `begin` returns there.
    fn spawn(
        self: &Arc<Self>,
        id: MoveId,
        home: Slot,
        begin: impl FnOnce(Site) -> (Site, Stage, DestinationMove) + Send + 'static,
    ) -> io::Result<()> {
        let (this, events) = (self.clone(), self.router.add_destination(id, home));
        let thread = dunlin_sys::threads::spawn("arrival", move || {
            let _in_span = span_of(id).entered();
            let (site, stage, machine) = begin(Site::new(this.clone(), id));
            Incoming::run(site, stage, machine, &events);
            lock(&this.tasks.busy).retain(|_, by| *by != id);
            this.router.remove_destination(id);
            this.transfers.forget(id);
        });
        thread.map(drop).inspect_err(|_| self.router.remove_destination(id))
    }
}

/// A move to this node, of one process or a tree. It is dropped after the last message to the source, which must not
/// wait for that.
struct Incoming {
    stage: Stage,
    site: Site,
    /// The result of the last action.
    event: Option<DestinationEvent>,
    /// See [`Proposal::is_trial`].
    is_trial: bool,
}

enum Stage {
    Proposed,
    Prepared(PreparedArrival),
    Rebuilt(RebuiltArrival),
    Waiting(WaitingArrival),
}

impl Incoming {
    fn run(site: Site, stage: Stage, mut machine: DestinationMove, events: &Receiver<MoveEvent>) {
        let mut this = Incoming {
            stage,
            site,
            event: None,
            is_trial: false,
        };
        loop {
            while let Some(action) = machine.poll_action() {
                if !this.act(action) {
                    return;
                }
            }
            this.site.resumed.clear();
            if machine.is_ended() {
                return;
            }
            let event = this.event.take();
            let event = event.unwrap_or_else(|| this.wait(events, machine.next_timeout()));
            machine.handle(this.site.destination.router.now(), event);
        }
    }

    /// Waits for the next event.
    fn wait(&mut self, events: &Receiver<MoveEvent>, until: Option<Duration>) -> DestinationEvent {
        let longest = Duration::from_secs(1);
        let left = until.map_or(longest, |at| {
            at.saturating_sub(self.site.destination.router.now()).min(longest)
        });
        loop {
            match events.recv_timeout(left) {
                Ok(MoveEvent::Destination(event)) => return event,
                Ok(MoveEvent::Opened(files, done)) if matches!(self.stage, Stage::Prepared(_)) => {
                    let site = &mut self.site;
                    with_kit(&site.destination, site.file_root.as_ref(), &mut site.common, |kit| {
                        Blank::add_opened(&mut site.blanks, &files, kit);
                    });
                    tracing::debug!(files = files.len(), "opened since the plans");
                    let _ = done.send(());
                }
                Ok(MoveEvent::Source(..) | MoveEvent::Opened(..) | MoveEvent::Errand(_)) => {}
                Ok(MoveEvent::Reached(asked)) => drop(asked.send(())),
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => return DestinationEvent::Tick,
            }
        }
    }

    /// Carries out one action. Returns `false` if it failed and no other action may follow.
    fn act(&mut self, action: DestinationAction) -> bool {
        let (destination, id) = (&*self.site.destination, self.site.id);
        let failed = |error: ArrivalError| DestinationEvent::Failed(error.into());
        match action {
            DestinationAction::Send { to, msg } => destination.router.send(to, msg),
            DestinationAction::Check(proposal) => {
                self.is_trial = payload::decode::<Proposal>(&proposal).is_ok_and(|it| it.is_trial);
                self.event = Some(destination.check_proposal(id, &proposal));
            }
            DestinationAction::Prepare(payload) => self.event = Some(self.prepare(&payload).unwrap_or_else(failed)),
            DestinationAction::Rebuild(members, payload) => {
                self.event = Some(self.rebuild(&members, &payload).unwrap_or_else(failed));
            }
            DestinationAction::Persist(record) => {
                if record.ended.is_some() {
                    destination.commits.add(id);
                }
                let waiting = match &self.stage {
                    Stage::Proposed | Stage::Prepared(_) => Vec::new(),
                    Stage::Rebuilt(rebuilt) => rebuilt.processes.iter().map(|one| one.record.clone()).collect(),
                    Stage::Waiting(waiting) => waiting.0.iter().map(|(record, _)| record.clone()).collect(),
                };
                let kept = IncomingRecord {
                    record,
                    waiting,
                    renamings: self.site.common.renamings.values().cloned().collect(),
                };
                steps::mark("putting together the record");
                let stored = destination.tasks.nest.shelf().keep_soon(id, &kept, &[]);
                steps::mark("keeping the record");
                if let Err(error) = stored {
                    // Stop as if the daemon had crashed: the other nodes give the move up, or wait for the next daemon.
                    tracing::error!(%id, %error, "a move stops: its record could not be kept");
                    return false;
                }
            }
            DestinationAction::Forget => {
                destination.commits.keep_commit(id);
                log(
                    "dropping a record",
                    destination.tasks.nest.shelf::<IncomingRecord>().forget_soon(id),
                );
            }
            DestinationAction::Resume => {
                destination.commits.add(id);
                // A caller must find the sockets of a volume as soon as it finds the volume. After a restart, only that leads to them.
                if self.site.file_root.is_some() && matches!(self.stage, Stage::Rebuilt(_)) {
                    self.site.name_files();
                }
                self.site.parts.iter_mut().for_each(|part| part.decided());
                self.site.name_files();
                match &mut self.stage {
                    // The machine asks for the commit only after the rebuild.
                    Stage::Proposed | Stage::Prepared(_) => {}
                    Stage::Rebuilt(rebuilt) => rebuilt.resume(&mut self.site),
                    Stage::Waiting(waiting) => waiting.resume(&mut self.site),
                }
            }
            DestinationAction::Destroy => {
                if let Stage::Waiting(waiting) = &mut self.stage {
                    waiting.destroy(destination);
                }
                self.site.clear();
            }
            DestinationAction::Learn(changes) => destination.ends.learned(changes, &*destination.router),
            DestinationAction::Post { to, notice } => destination.tasks.home.post(to, notice, &*destination.router),
        }
        true
    }

    fn prepare(&mut self, payload: &[u8]) -> Result<DestinationEvent, ArrivalError> {
        steps::begin(Instant::now());
        self.stage = Stage::Prepared(PreparedArrival::prepare(&mut self.site, payload)?);
        let steps = steps::take(Side::Destination)
            .into_iter()
            .map(|it| (it.name, it.us as u64));
        tracing::debug!(steps_us = ?Vec::from_iter(steps), "prepared");
        Ok(DestinationEvent::Prepared(Vec::new()))
    }

    fn rebuild(&mut self, members: &[Member], payload: &[u8]) -> Result<DestinationEvent, ArrivalError> {
        let Stage::Prepared(prepared) = std::mem::replace(&mut self.stage, Stage::Proposed) else {
            return Err(ArrivalError::Protocol("an essence came before its plan"));
        };
        self.stage = Stage::Rebuilt(RebuiltArrival::rebuild(&mut self.site, prepared, members, payload)?);
        Ok(match self.is_trial {
            true => DestinationEvent::Failed(Reason {
                ends_trial: true,
                ..Reason::from("it was a trial")
            }),
            false => DestinationEvent::Rebuilt,
        })
    }
}
