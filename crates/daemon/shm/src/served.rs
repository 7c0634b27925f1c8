//! Answers the calls of the [shm service](dunlin_files::shm). The service repeats a call that fails with EAGAIN.

mod content;
mod entries;
mod locks;
mod offsets;
mod opening;

pub use content::{GrowSegment, SetExtent};
pub(crate) use offsets::Tickets;

use super::records::Stage;
use super::union::{NameLock, Silence, Subject, Union};
use super::{PATIENCE, SharedMemory};
use dunlin_files::errno;
use dunlin_files::shm::store;
use dunlin_files::shm::wire::{
    Label, MAX_CALL_BYTES, SOCKET_NAME, ShmAnswer, ShmCall, ShmRequest, StoreHandle, StoreName,
};
use dunlin_peers::RequestHandlers;
use dunlin_peers::timers;
use dunlin_proto::frame;
use dunlin_proto::ids::SegmentId;
use dunlin_sys::rights::Rights;
use dunlin_tasks::calls::WorkerPool;
use rustix::event::PollFlags;
use rustix::io::{Errno, Result};
use rustix::net::SocketType;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// One call of a program.
struct Served<'a> {
    sharing: &'a SharedMemory,
    union: &'a Union,
    /// The caller's TID on this machine.
    thread: i32,
    line: &'a UnixStream,
}

pub(super) fn serve_peers(sharing: &Arc<SharedMemory>, handlers: &mut RequestHandlers) {
    content::serve_peers(sharing, handlers);
    locks::serve_peers(sharing, handlers);
    offsets::serve_peers(sharing, handlers);
}

/// Starts the thread that takes the calls. The table must be complete.
pub(super) fn listen(sharing: &Arc<SharedMemory>, state_dir: &Path) -> io::Result<()> {
    let socket = dunlin_files::service::listen_for_root(&state_dir.join(SOCKET_NAME), SocketType::STREAM)?;
    let (weak, worker_pool) = (Arc::downgrade(sharing), Arc::<WorkerPool>::default());
    timers::spawn("shm calls", move || {
        for line in UnixListener::from(socket).incoming() {
            let Some(sharing) = weak.upgrade() else { return };
            if let Err(error) = line.and_then(|line| take(sharing, &worker_pool, line)) {
                tracing::warn!(%error, "the shm service must repeat a call");
                std::thread::sleep(Duration::from_millis(100));
            }
        }
    })
}

fn take(sharing: Arc<SharedMemory>, worker_pool: &Arc<WorkerPool>, mut line: UnixStream) -> io::Result<()> {
    line.set_read_timeout(Some(PATIENCE))?;
    line.set_write_timeout(Some(PATIENCE))?;
    let ShmRequest { thread, user, call, .. } = frame::read_within(&mut line, MAX_CALL_BYTES)?;
    worker_pool.take(user, move || {
        // The service has given up if the line is readable. The TID may be another thread's by now.
        let is_wanted =
            dunlin_sys::socket::readiness(line.as_fd()).is_ok_and(|ready| ready as u16 & PollFlags::IN.bits() == 0);
        let Some(union) = sharing.union.as_ref().filter(|_| is_wanted) else {
            return;
        };
        let mut claim = NameLock::new();
        let answer = match (Served {
            sharing: &sharing,
            union,
            thread,
            line: &line,
        })
        .answer(call, &mut claim)
        {
            Ok(answer) => answer,
            Err(Errno::AGAIN) => ShmAnswer::Again,
            Err(error) => ShmAnswer::Failed(error.raw_os_error()),
        };
        if frame::write(&mut &line, &answer).is_ok() && !claim.is_empty() {
            let _ = (&line).read(&mut [0]);
        }
    })
}

impl<'a> Served<'a> {
    /// What is put into `claim` lasts until the service has ended the call.
    fn answer(&self, call: ShmCall, claim: &mut NameLock<'a>) -> Result<ShmAnswer> {
        match call {
            ShmCall::Lookup(name) => return self.look_up(self.path(&name)?),
            ShmCall::List(directory) => return self.union.list(&self.directory(&directory)?).map(ShmAnswer::Entries),
            ShmCall::Read(file, offset, length) => {
                return self.read(self.file(&file)?, offset, length).map(ShmAnswer::Bytes);
            }
            ShmCall::TestLock(file, wanted) => return self.test_lock(&self.file(&file)?, wanted),
            ShmCall::TakeOffset(ticket) => return self.take_offset(ticket),
            ShmCall::Monopolize => return self.union.monopolize(self.line).map(ShmAnswer::Entries),
            ShmCall::Reserve(name) => self.reserve(&name).map(|reserved| *claim = reserved),
            ShmCall::Remove(name, is_directory) => self.remove(&name, is_directory),
            ShmCall::Rename(from, to, flags) => self.rename(&from, &to, flags),
            ShmCall::Link(file, to) => self.link(&self.file(&file)?, &to),
            ShmCall::Edit(file, edit) => self.edit(&self.file(&file)?, edit),
            ShmCall::Open(file, flags) => self.open(&self.file(&file)?, flags),
            ShmCall::Change(file, change) => self.change(self.file(&file)?, &change).inspect_err(|error| {
                if *error != Errno::AGAIN {
                    tracing::info!(%error, thread = self.thread, "a program cannot change a shared file in /dev/shm");
                }
            }),
        }
        .map(|()| ShmAnswer::Done)
    }

    fn rights(&self) -> Result<Rights> {
        self.sharing.shm.file_rights(self.thread)
    }

    fn file(&self, handle: &StoreHandle) -> Result<OwnedFd> {
        self.sharing.shm.store.find(handle)
    }

    fn directory(&self, handle: &StoreHandle) -> Result<Vec<u8>> {
        self.sharing.shm.store.path_of(&self.file(handle)?)
    }

    fn path(&self, StoreName(directory, name): &StoreName) -> Result<Vec<u8>> {
        Ok(store::join(&self.directory(directory)?, name))
    }

    fn subject(&self, file: &OwnedFd) -> Result<Subject> {
        match store::label_of(file)? {
            Some(Label::Stub(path)) => self.check_stub(file, &path).map(|()| Subject::Path(path)),
            Some(Label::Public) => self.sharing.shm.store.path_of(file).map(Subject::Path),
            _ => self.segment(file).map(Subject::Segment),
        }
    }

    /// A stub leads to a later file with its path only for a caller who could look that path up.
    fn check_stub(&self, stub: &OwnedFd, path: &[u8]) -> Result<()> {
        let directory = store::split(path).0;
        let enter = || self.sharing.shm.store.open(&store::join(directory, b".")).is_ok();
        if directory.is_empty() || self.rights()?.lend(enter).map_err(errno)? {
            return Ok(());
        }
        let identity = store::given_identity(stub).unwrap_or_default();
        let survey = self.union.survey(&Subject::Path(path.to_vec()), Silence::Endured)?;
        let is_same = survey.facts().is_some_and(|it| it.may_be(&identity));
        is_same.then_some(()).ok_or(Errno::STALE)
    }

    /// The segment of a file, unless that is ending.
    fn segment(&self, file: &OwnedFd) -> Result<SegmentId> {
        let (table, memory) = (&self.sharing.table, self.sharing.shm.memory_of(file).map_err(errno)?);
        let Some(record) = table.of_memory(memory) else {
            let _changing = self.sharing.names.changing();
            if !self.sharing.has(memory) {
                self.sharing.shm.undo_take_over(file).map_err(errno)?;
            }
            return Err(Errno::AGAIN);
        };
        match table.pin(record.segment, Duration::ZERO) {
            Some(Stage::Adopting | Stage::Shared) => Ok(record.segment),
            Some(Stage::Joining) => {
                let manager = self.sharing.state_of(record.segment).ok_or(Errno::AGAIN)?.manager;
                self.sharing
                    .join(record.segment, manager, Duration::ZERO, None)
                    .map_err(|_| Errno::STALE)?;
                Ok(record.segment)
            }
            Some(Stage::Ending) | None => Err(Errno::AGAIN),
        }
    }
}
