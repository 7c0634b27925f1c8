//! The records that init keeps of moves, for a later daemon. [`recovery`](super::recovery) reads them.

use crate::memory::arrivals::ArrivalRecord;
use crate::memory::shared::SharedPlace;
use dunlin_checkpoint::restore::Findable;
use dunlin_cluster::relocation::destination::DestinationRecord;
use dunlin_cluster::relocation::source::SourceRecord;
use dunlin_nest::{Nest, Record};
use dunlin_network::sockets::recovery::SocketRecord;
use dunlin_process::files::{FileId, Renaming};
use dunlin_proto::ids::{ImageId, MoveId, Pid};
use dunlin_proto::relocation::EntryChange;
use dunlin_sys::rights::Rights;
use serde::{Deserialize, Serialize};
use std::io;

/// What a destination must know after a restart: the record of the state machine, and the processes that it has
/// rebuilt.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct IncomingRecord {
    pub(crate) record: DestinationRecord,
    pub(crate) waiting: Vec<WaitingProcess>,
    /// The socket files that get their names when the processes may run.
    #[serde(default)]
    pub(crate) renamings: Vec<Renaming>,
}

impl Record for IncomingRecord {
    const KIND: &'static str = "destination";
    const VERSION: u16 = 4;
}

/// A process that was rebuilt and waits for the decision.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WaitingProcess {
    pub(crate) pid: Pid,
    pub(crate) host: i32,
    pub(crate) comm: Vec<u8>,
    pub(crate) arrival: ArrivalRecord,
    /// Its sockets, which are in repair.
    pub(crate) sockets: Vec<SocketRecord>,
    /// Whether it is in the private network of a container.
    #[serde(default)]
    pub(crate) has_private_network: bool,
    /// The file locks that it must get before it runs.
    #[serde(default)]
    pub(crate) locks: Vec<(i32, dunlin_process::descriptors::FileLock)>,
}

/// What a source must know after a restart: the record of the state machine, and the processes that it has frozen.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OutgoingRecord {
    pub(crate) record: SourceRecord,
    pub(crate) left: Vec<Left>,
}

impl Record for OutgoingRecord {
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
    /// The file locks that it must hand over. With `None`, all that /proc lists.
    #[serde(default)]
    pub(crate) locks: Option<dunlin_process::locks::Locks>,
    /// The ids of the semaphore sets in which it has adjustments.
    #[serde(default)]
    pub(crate) adjusted: Vec<i32>,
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
            locks: None,
            adjusted: Vec::new(),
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

/// A program that is falling asleep. It sleeps if its checkpoint has its name, and otherwise runs on.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SavingRecord {
    pub(crate) id: MoveId,
    pub(crate) left: Vec<Left>,
}

impl Record for SavingRecord {
    const KIND: &'static str = "saving";
    const VERSION: u16 = 1;
}

/// A program that is waking. It sleeps on if its checkpoint still exists, and otherwise runs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WakingRecord {
    pub(crate) id: MoveId,
    /// Its processes.
    pub(crate) pids: Vec<Pid>,
    /// All numbers that are reserved for it.
    pub(crate) ids: Vec<Pid>,
    /// These two are empty until all processes are rebuilt.
    pub(crate) waiting: Vec<WaitingProcess>,
    pub(crate) renamings: Vec<Renaming>,
    /// For a restore, whose checkpoint stays: how far that is.
    pub(crate) restore: Option<RestoreRecord>,
}

/// The processes of a restore run exactly if this says so.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RestoreRecord {
    /// That of the new run. The catalog gets it after the commit, because a row there counts as a program that runs.
    pub(crate) row: dunlin_proto::control::RunRow,
    /// What the homes of their numbers are told.
    pub(crate) entries: Vec<EntryChange>,
    pub(crate) is_committed: bool,
}

impl Record for WakingRecord {
    const KIND: &'static str = "waking";
    const VERSION: u16 = 1;
}

/// All records of one type.
pub(crate) fn records<T: Record>(nest: &Nest) -> io::Result<Vec<T>> {
    let all = nest.shelf::<T>().all()?;
    Ok(all.into_iter().map(|entry| entry.record).collect())
}

/// Whether there are records of moves that this version cannot read. Then it is not known which processes are frozen
/// for those moves.
pub(crate) fn has_unread_moves(nest: &Nest) -> io::Result<bool> {
    let of_moves = nest.shelf::<OutgoingRecord>().has_unread()? || nest.shelf::<IncomingRecord>().has_unread()?;
    Ok(of_moves || nest.shelf::<SavingRecord>().has_unread()? || nest.shelf::<WakingRecord>().has_unread()?)
}
