//! The records that init keeps of moves, for a later daemon. [`recovery`](super::recovery) reads them.

use crate::failure::log;
use crate::memory::arrivals::ArrivalRecord;
use crate::memory::shared::{SharedPlace, open_served};
use crate::moves::mover::Mover;
use crate::network::sockets::recovery::KeptSocket;
use dunlin_cluster::relocation::destination::DestinationRecord;
use dunlin_cluster::relocation::source::{Plan, SourceEvent, SourceRecord};
use dunlin_nest::{Nest, Record};
use dunlin_pager::server::NewImage;
use dunlin_process::files::{FileId, Renaming};
use dunlin_process::restore::Findable;
use dunlin_proto::ids::{ImageId, MoveId, Pid, RunId};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

/// What a destination must know after a restart: the record of the state machine, and the processes that it has
/// rebuilt.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct KeptDestination {
    pub(crate) record: DestinationRecord,
    pub(crate) waiting: Vec<WaitingProcess>,
    /// The socket files that get their names when the processes may run.
    #[serde(default)]
    pub(crate) renamings: Vec<Renaming>,
}

impl Record for KeptDestination {
    const KIND: &'static str = "destination";
    const VERSION: u16 = 3;
}

/// A process that was rebuilt and waits for the decision.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WaitingProcess {
    pub(crate) pid: Pid,
    pub(crate) host: i32,
    pub(crate) comm: Vec<u8>,
    pub(crate) arrival: ArrivalRecord,
    /// Its sockets, which are in repair.
    pub(crate) sockets: Vec<KeptSocket>,
    /// The file locks that it must get before it runs.
    #[serde(default)]
    pub(crate) locks: Vec<(i32, dunlin_process::descriptors::FileLock)>,
}

/// What a source must know after a restart: the record of the state machine, and the processes that it has frozen.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct KeptSource {
    pub(crate) record: SourceRecord,
    pub(crate) left: Vec<Left>,
}

impl Record for KeptSource {
    const KIND: &'static str = "source";
    const VERSION: u16 = 3;
}

/// A frozen process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Left {
    pub(crate) pid: Pid,
    pub(crate) host: i32,
    /// The address of our arena in it, which tells it from a process with the same PID that has come back. Not known
    /// before the freeze.
    pub(crate) arena: Option<u64>,
    /// The ID of the image from which its pages are served after the commit. `regions` are the ranges of these pages, and
    /// `shared` is the shared memory among them.
    pub(crate) image: Option<ImageId>,
    pub(crate) regions: Vec<(u64, u64)>,
    #[serde(default)]
    pub(crate) shared: Vec<SharedPlace>,
    /// The files in /dev/shm and the unix sockets that travel with it. Their names are removed here after the commit, with these
    /// rights.
    #[serde(default)]
    pub(crate) names: Vec<(Vec<u8>, FileId)>,
    #[serde(default)]
    pub(crate) rights: Option<Rights>,
    /// The System V segments that travel with it. They are removed here after the commit.
    #[serde(default)]
    pub(crate) segments: Vec<i32>,
    /// The signals that are sent with it.
    pub(crate) pending: Vec<i32>,
    pub(crate) streams: Vec<(RunId, u8)>,
    /// Whether it leaves no keeper. The destination then has all its pages before the commit.
    #[serde(default)]
    pub(crate) is_keeperless: bool,
}

impl Left {
    /// A process of which only the task is known.
    pub(crate) fn of(pid: Pid, host: i32) -> Left {
        Left {
            pid,
            host,
            arena: None,
            image: None,
            regions: Vec::new(),
            shared: Vec::new(),
            names: Vec::new(),
            rights: None,
            segments: Vec::new(),
            pending: Vec::new(),
            streams: Vec::new(),
            is_keeperless: false,
        }
    }
}

/// What a move to this node makes for other programs to find, until the move is decided.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Unfinished {
    pub(crate) id: MoveId,
    pub(crate) made: Findable,
}

impl Record for Unfinished {
    const KIND: &'static str = "unfinished";
    const VERSION: u16 = 1;
}

impl Mover {
    /// Stores what a move is about to make for other programs to find.
    pub(crate) fn remember_unfinished(&self, id: MoveId, made: &Findable) -> io::Result<()> {
        let made = made.clone();
        self.nest.shelf().keep(id, &Unfinished { id, made }, &[])
    }

    /// Removes what a move has made, if it was aborted, and the record of it.
    pub(crate) fn finish(&self, id: MoveId, was_aborted: bool) {
        let shelf = self.nest.shelf::<Unfinished>();
        let Ok(Some(entry)) = shelf.get(id) else { return };
        if was_aborted {
            let files = self.nest_files();
            let removed = self
                .namespace("ipc")
                .and_then(|namespace| entry.record.made.remove(&files, namespace.as_fd()));
            log("removing what an aborted move has made", removed);
        }
        log("dropping the record of what a move has made", shelf.forget(id));
    }

    /// Serves the image of a process whose move an earlier daemon has begun. `keeper` is a PID on the machine.
    pub(crate) fn serve_kept(
        &self,
        plan: &Plan,
        (pid, id): (Pid, ImageId),
        keeper: i32,
        regions: &[(u64, u64)],
        shared: &[SharedPlace],
    ) -> io::Result<()> {
        let open = |name: &str| File::open(ProcDir::process(keeper).path(name));
        self.images.register(NewImage {
            id,
            mem: open("mem")?,
            pagemap: open("pagemap")?,
            keeper: Some(keeper),
            regions: regions.into(),
            shared: open_served(keeper, shared)?,
            had_clients: true,
            on_unused: self.on_unused(plan, pid),
        });
        Ok(())
    }

    /// What is done when all nodes have released the image that a move has left of a process.
    pub(crate) fn on_unused(&self, plan: &Plan, pid: Pid) -> Box<dyn FnOnce(ImageId) + Send> {
        let (mover, id, destination) = (self.arc(), plan.move_id, plan.destination);
        Box::new(move |_| {
            mover.keepers.image_is_unused(id, pid);
            mover.to_source(id, SourceEvent::Drained(destination, pid));
        })
    }
}

/// All records of one type.
pub(crate) fn records<T: Record>(nest: &Nest) -> io::Result<Vec<T>> {
    let all = nest.shelf::<T>().all()?;
    Ok(all.into_iter().map(|entry| entry.record).collect())
}

/// Whether there are records of moves that this version cannot read. Then it is not known which processes are frozen
/// for those moves.
pub(crate) fn has_unread_moves(nest: &Nest) -> io::Result<bool> {
    Ok(nest.shelf::<KeptSource>().has_unread()? || nest.shelf::<KeptDestination>().has_unread()?)
}
