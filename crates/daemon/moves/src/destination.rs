//! The destination of a move. One thread handles it from the proposal until the home knows that the processes run.
//!
//! A state machine of `dunlin_cluster::relocation` asks for every step, and [`incoming`] runs it. After the [`checks`],
//! each stage has a module and a type: [`preparation`], [`rebuild`] in the freeze, and [`waiting`] if an earlier daemon
//! has done both. All stages work on one [`site`], which an abort clears. [`arrival`] follows the commit. [`paging`] and
//! [`memory`] make the pager fetch the pages. Each stage calls the [parts](super::parts) of the move.

mod arrival;
mod changes;
mod checks;
mod claims;
mod forks;
mod incoming;
mod memory;
mod paging;
mod preparation;
mod rebuild;
mod restoring;
mod site;
mod waiting;
mod waking;

pub(crate) use restoring::Rebirth;

use crate::Needs;
use crate::checkpoints::Checkpoints;
use crate::commits::Commits;
use crate::ends::ExitForwarder;
use crate::files::SharedFiles;
use crate::leftovers::Leftovers;
use crate::machine::GetMachine;
use crate::memory::Arrivals;
use crate::memory::offer::FillStocks;
use crate::parts::Parts;
use crate::parts::streams::StreamsPart;
use crate::precopy::{GetPreCopy, PreCopies, Recall};
use crate::relatives::Relatives;
use crate::requests::{AddOpened, Examine, GetClocks};
use crate::router::Router;
use crate::threads::MoveEvent;
use crate::transfer::Transfers;
use dunlin_nest::Response;
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::failure;
use dunlin_peers::speed::LinkProbe;
use dunlin_process::machine::Machine;
use dunlin_process::tracee::clocks;
use dunlin_process::tracee::install::Verdict;
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_relays::Relays;
use dunlin_shm::SharedMemory;
use dunlin_storage::roots::FileRoots;
use dunlin_storage::volumes::Volumes;
use dunlin_tasks::Tasks;
use dunlin_transport::Channel;
use std::os::fd::AsFd;
use std::sync::Arc;

/// Takes in the processes that other nodes move here.
pub struct Destination {
    here: Slot,
    tasks: Arc<Tasks>,
    checkpoints: Arc<Checkpoints>,
    streams: StreamsPart,
    ipc: Arc<dunlin_ipc::IpcSubsystem>,
    relays: Arc<Relays>,
    roots: Arc<FileRoots>,
    volumes: Arc<Volumes>,
    segments: Arc<SharedMemory>,
    arrivals: Arc<Arrivals>,
    relatives: Arc<Relatives>,
    ends: Arc<ExitForwarder>,
    router: Arc<Router>,
    commits: Arc<Commits>,
    files: Arc<SharedFiles>,
    leftovers: Arc<Leftovers>,
    parts: Arc<Parts>,
    ahead: PreCopies,
    transfers: Transfers,
    /// Held while numbers are given to a restore.
    claiming: std::sync::Mutex<()>,
}

impl Destination {
    pub(super) fn new(
        tasks: &Arc<Tasks>,
        needs: &Needs,
        router: Arc<Router>,
        commits: Arc<Commits>,
        files: Arc<SharedFiles>,
        leftovers: Arc<Leftovers>,
        parts: Arc<Parts>,
    ) -> Arc<Destination> {
        let this = Arc::new(Destination {
            here: Slot(tasks.config.slot),
            tasks: tasks.clone(),
            checkpoints: needs.checkpoints.clone(),
            streams: StreamsPart::new(needs),
            ipc: needs.ipc.clone(),
            relays: needs.relays.clone(),
            roots: needs.roots.clone(),
            volumes: needs.volumes.clone(),
            segments: needs.segments.clone(),
            arrivals: needs.arrivals.clone(),
            relatives: needs.relatives.clone(),
            ends: needs.ends.clone(),
            router,
            commits,
            files,
            leftovers,
            parts,
            ahead: PreCopies::default(),
            transfers: Transfers::default(),
            claiming: Default::default(),
        });
        let weak = Arc::downgrade(&this);
        this.router.accept_by(Box::new(move |id, home, proposal| {
            if let Some(this) = weak.upgrade() {
                this.accept_proposal(id, home, proposal);
            }
        }));
        this
    }

    /// Registers these requests.
    pub(super) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        self.serve_claims(handlers);
        handlers.add(self, |destination, _, Examine { plans }| {
            let _patience = dunlin_peers::patience::Patience::lasting();
            let examined = destination.examine_plans(&plans);
            examined.map_err(|why| failure(FailureKind::Other, format!("the nest: {why}"), None))
        });
        handlers.add(self, |destination, _, GetPreCopy { by, pid }| {
            Ok(destination.ahead.pages_left(by, pid))
        });
        handlers.add(self, |destination, _, Recall { by, pid, ranges }| {
            Ok(destination.ahead.recall(by, pid, ranges))
        });
        handlers.add(self, |destination, _, FillStocks { image, memories, round }| {
            let (stocks, connect) = (destination.tasks.pager.stocks(), destination.arrivals.connect());
            Ok(stocks.round(image, &memories, round, connect).ok())
        });
        handlers.add(self, |destination, from, AddOpened(by, files)| {
            let (done, is_done) = std::sync::mpsc::channel();
            let threads = destination.router.destinations.lock();
            let thread = threads.get(&by).filter(|_| by.source == from);
            let _ = thread.map(|it| it.send(MoveEvent::Opened(files, done)));
            drop(threads);
            let _ = is_done.recv();
            Ok(())
        });
        handlers.add(self, |_, _, GetClocks| Ok(clocks::now()));
        handlers.add(self, |_, _, _: LinkProbe| Ok(()));
        handlers.add(self, |destination, _, GetMachine| {
            let machine = Machine::here(
                destination.tasks.nest.init_pid(),
                !destination.tasks.config.cpu.hide.is_empty(),
            );
            machine.map_err(|why| failure(FailureKind::Other, format!("its machine: {why}"), None))
        });
    }

    /// Takes the connection on which the state of a move's processes comes. It is closed if this node is not the
    /// destination of the move.
    pub fn take_state(&self, from: Slot, id: MoveId, stream: Channel) {
        // Keep the lock until the connection is entered. A move that ends removes its connection after that.
        let destinations = self.router.destinations();
        if id.source == from && destinations.contains_key(&id) {
            self.transfers.enter(id, stream);
        }
    }

    /// Answers a system call that the nest's filter has reported, if a traced thread has made it for a restore.
    /// Otherwise returns `false`.
    pub fn notified(&self, id: u64, tid: Pid, number: i64, arguments: &[u64; 6]) -> bool {
        let listener = self.tasks.nest.listener().as_fd();
        let response = match self.tasks.installer.notified(listener, id, tid, number, arguments) {
            None => return false,
            Some(Verdict::Return(value)) => Response::Value(value),
            Some(Verdict::Fail(errno)) => Response::Errno(errno),
        };
        if let Err(error) = self.tasks.nest.respond(id, response) {
            tracing::warn!(%error, "a call of a traced process could not be answered");
        }
        true
    }
}
