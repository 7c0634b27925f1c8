//! The destination of a move. One thread handles it from the proposal until the home knows that the processes run.
//!
//! A state machine of `dunlin_cluster::relocation` asks for every step. The modules are in the order of the steps:
//! [`checks`], [`preparation`], [`rebuild`] in the freeze, and [`arrival`] after the decision. [`paging`] and [`memory`] make the
//! pager fetch the pages.

mod arrival;
mod checks;
mod memory;
mod paging;
mod preparation;
mod rebuild;

use crate::failure::log;
use crate::home::Effects;
use crate::moves::messages::{MoveEvent, MoveThread};
use crate::moves::payload::{FrozenProcess, Prepared};
use crate::moves::records::{KeptDestination, WaitingProcess};
use crate::moves::transfer::StateReader;
use crate::moves::{Mover, NEST_FILTERS, span_of};
use crate::network::sockets::arriving::Arriving;
use crate::network::sockets::recovery::KeptSocket;
use crate::surrogates::tasks::ArrivalTask;
use dunlin_cluster::relocation::Limits;
use dunlin_cluster::relocation::destination::{DestinationAction, DestinationEvent, DestinationMove};
use dunlin_pager::spaces::{SpaceHandle, Withdrawn};
use dunlin_process::descriptors::socket::FrozenSocket;
use dunlin_process::descriptors::{Common, Kit};
use dunlin_process::error::RestoreError;
use dunlin_process::files::caches::Refresh;
use dunlin_process::files::{NestFiles, Renaming};
use dunlin_process::restore::{Blank, Findable};
use dunlin_process::steps;
use dunlin_proto::control::Step;
use dunlin_proto::ids::{MoveId, Pid, RunId, Slot};
use dunlin_proto::relocation::{Member, Reason};
use dunlin_sys::mutex::lock;
use dunlin_sys::ptrace::Options;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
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
            Incoming::new(mover.clone(), id).go(machine, &events);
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
        id: MoveId,
        machine: DestinationMove,
        waiting: Vec<(WaitingProcess, Option<Withdrawn>)>,
        renamings: Vec<Renaming>,
        events: &Receiver<MoveEvent>,
    ) {
        let mut incoming = Incoming::new(self.arc(), id);
        incoming.waiting = waiting;
        incoming.common.renamings = (0..).zip(renamings).collect();
        incoming.go(machine, events);
    }

    /// Opens the network namespace of the nest.
    pub(crate) fn network(&self) -> io::Result<std::fs::File> {
        std::fs::File::open(format!("/proc/{}/ns/net", self.nest.init_pid()))
    }
}

/// A move to this node, of one process or a tree.
pub(crate) struct Incoming {
    pub(crate) mover: Arc<Mover>,
    pub(crate) id: MoveId,
    /// Reads the plans and essences of the processes.
    pub(crate) state: Option<StateReader>,
    pub(crate) common: Common,
    pub(crate) prepared: Vec<Prepared>,
    /// The task for each process, in order. The first of them have become `blanks`.
    pub(crate) targets: Vec<Target>,
    pub(crate) relatives: Vec<Vec<Pid>>,
    pub(crate) blanks: Vec<Blank>,
    pub(crate) frozen: Vec<FrozenProcess>,
    /// The memory of the processes in the pager, by index.
    pub(crate) spaces: BTreeMap<usize, SpaceHandle>,
    /// What has been made for other programs to find.
    pub(crate) unfinished: Findable,
    /// What this node must forget of files on NFS.
    refresh: Refresh,
    /// The memory that the pager does not serve yet.
    families: Vec<paging::Family>,
    pub(crate) members: Vec<Member>,
    pub(crate) verified: BTreeMap<Pid, u64>,
    pub(crate) sockets: Vec<FrozenSocket>,
    pub(crate) arriving: Arriving,
    pub(crate) kept_sockets: Vec<Vec<KeptSocket>>,
    pub(crate) event: Option<DestinationEvent>,
    /// The steps that were done here while the processes were frozen.
    pub(crate) steps: Vec<Step>,
    /// Processes that an earlier daemon has rebuilt.
    pub(crate) waiting: Vec<(WaitingProcess, Option<Withdrawn>)>,
}

/// The task for an arriving process.
pub(crate) struct Target {
    pub(crate) pid: Pid,
    pub(crate) task: ArrivalTask,
    pub(crate) comm: Vec<u8>,
    pub(crate) pidfd: Option<OwnedFd>,
}

impl Incoming {
    fn new(mover: Arc<Mover>, id: MoveId) -> Incoming {
        Incoming {
            mover,
            id,
            state: None,
            common: Common::default(),
            prepared: Vec::new(),
            targets: Vec::new(),
            relatives: Vec::new(),
            blanks: Vec::new(),
            frozen: Vec::new(),
            spaces: BTreeMap::new(),
            families: Vec::new(),
            unfinished: Findable::default(),
            refresh: Refresh::default(),
            members: Vec::new(),
            verified: BTreeMap::new(),
            sockets: Vec::new(),
            arriving: Arriving::default(),
            kept_sockets: Vec::new(),
            event: None,
            steps: Vec::new(),
            waiting: Vec::new(),
        }
    }

    fn go(&mut self, mut machine: DestinationMove, events: &Receiver<MoveEvent>) {
        loop {
            while let Some(action) = machine.poll_action() {
                if !self.act(action) {
                    return;
                }
            }
            if machine.is_ended() {
                return;
            }
            let event = self
                .event
                .take()
                .unwrap_or_else(|| self.wait(events, machine.next_timeout()));
            machine.handle(self.mover.now(), event);
        }
    }

    /// Waits for the next event.
    fn wait(&self, events: &Receiver<MoveEvent>, until: Option<Duration>) -> DestinationEvent {
        let longest = Duration::from_secs(1);
        let left = until.map_or(longest, |at| at.saturating_sub(self.mover.now()).min(longest));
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
        match action {
            DestinationAction::Send { to, msg } => self.mover.send(to, msg),
            DestinationAction::Check(proposal) => self.event = Some(self.check(&proposal)),
            DestinationAction::Prepare(payload) => {
                let done = self.prepare(&payload);
                self.event = Some(match done {
                    Ok(()) => DestinationEvent::Prepared(Vec::new()),
                    Err(why) => DestinationEvent::Failed(why),
                });
            }
            DestinationAction::Rebuild(members, payload) => {
                self.members = members;
                let done = self.rebuild(&payload);
                self.event = Some(match done {
                    Ok(()) => DestinationEvent::Rebuilt,
                    Err(why) => DestinationEvent::Failed(why),
                });
            }
            DestinationAction::Persist(record) => {
                if record.ended.is_some() {
                    self.mover.commits.insert(self.id);
                }
                let waiting = match self.frozen.is_empty() {
                    true => self.waiting.iter().map(|(process, _)| process.clone()).collect(),
                    false => (0..self.frozen.len())
                        .map(|index| self.waiting_process(index))
                        .collect(),
                };
                let kept = KeptDestination {
                    record,
                    waiting,
                    renamings: self.common.renamings.values().cloned().collect(),
                };
                steps::mark("putting together the record");
                let stored = self.mover.nest.shelf().keep_soon(self.id, &kept, &[]);
                steps::mark("keeping the record");
                if let Err(error) = stored {
                    // Stop as if the daemon had crashed: the other nodes give the move up, or wait for the next daemon.
                    tracing::error!(id = %self.id, %error, "a move stops: its record could not be kept");
                    return false;
                }
            }
            DestinationAction::Forget => {
                self.mover.keep_commit(self.id);
                log(
                    "dropping a record",
                    self.mover.nest.shelf::<KeptDestination>().forget_soon(self.id),
                );
            }
            DestinationAction::Resume => {
                self.mover.commits.insert(self.id);
                self.resume();
            }
            DestinationAction::Destroy => self.destroy(),
            DestinationAction::Learn(changes) => self.mover.ends.learned(changes, &*self.mover),
            DestinationAction::Post { to, notice } => self.mover.home.post(to, notice, &*self.mover),
        }
        true
    }

    /// Calls `work` with what a restore needs of this node.
    fn with_kit<T>(
        &mut self,
        work: impl FnOnce(&mut Incoming, &mut Kit<'_>) -> Result<T, RestoreError>,
    ) -> Result<T, Reason> {
        let mover = self.mover.clone();
        let steer = |pid: Pid| -> io::Result<Box<dyn FnOnce() -> io::Result<()> + '_>> {
            let guard = mover.nest.steer(pid)?;
            Ok(Box::new(move || {
                if guard.finish()? {
                    Ok(())
                } else {
                    Err(io::Error::other(format!("the number {pid} was not taken")))
                }
            }))
        };
        let open_stream = |run: RunId, stream: u8| -> io::Result<OwnedFd> { mover.streams.open(run, stream) };
        let mut kit = Kit {
            installer: &mover.installer,
            files: NestFiles::new(mover.nest.root(), &mover.config.shared),
            surrogate: mover.nest.surrogate_program(),
            nest_filters: NEST_FILTERS,
            steer: &steer,
            open_stream: &open_stream,
            relays: &*mover.relays,
            host_of: &|pid| mover.nest.host_pid(pid).ok().flatten(),
            options: Options {
                follow: true,
                suspend_seccomp: true,
                ..Options::default()
            },
            common: std::mem::take(&mut self.common),
        };
        let done = work(self, &mut kit);
        self.common = kit.common;
        done.map_err(Reason::from)
    }
}
