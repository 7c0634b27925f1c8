//! What the server of a volume has beside that of a file root. Its own node is a client too, and no client caches.

use super::echoes::Echoes;
use super::listings::Listings;
use super::offsets::Offsets;
use super::table::Table;
use super::tracking::Tracking;
use super::turnstile::{Pass, Passage, Turnstile};
use super::{CallContext, Server};
use dunlin_files::errno;
use dunlin_files::wire::{FileCall, FileReply, FileRequest, Greeting, MAX_FRAME};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_sys::holders;
use dunlin_sys::mutex::lock;
use rustix::io::{Errno, Result};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

#[derive(Default)]
pub(crate) struct Movable {
    pub turnstile: Turnstile,
    pub tracking: Tracking,
    pub(super) listings: Listings,
    pub(super) echoes: Arc<Echoes>,
    /// Whether the programs of this node use the plain directory.
    pub is_bypassed: Arc<AtomicBool>,
    /// It is called for each call that programs without the view would not take part in, with whether that is of this node.
    /// It returns whether there may be such programs.
    pub on_conflict: OnceLock<Box<dyn Fn(bool) -> bool + Send + Sync>>,
}

impl Movable {
    pub fn new(echoes: Arc<Echoes>, is_bypassed: Arc<AtomicBool>) -> Movable {
        Movable {
            echoes,
            is_bypassed,
            ..Movable::default()
        }
    }
}

impl Server {
    /// A server for a volume in this one's file root. It holds all calls at first.
    pub fn for_volume(&self, directory: OwnedFd, movable: Movable) -> io::Result<Arc<Server>> {
        Ok(Arc::new(Server {
            table: Table::new(directory)?,
            offsets: Offsets::new(self.offsets.flag.clone()),
            coherence: None,
            guards: Default::default(),
            oplocks: self.oplocks.clone(),
            traces: None,
            sessions: Default::default(),
            covers: Default::default(),
            movable: Some(movable),
        }))
    }

    pub fn set_passage(&self, passage: Passage) {
        self.movable.iter().for_each(|it| it.turnstile.set(passage));
    }

    /// Waits until a call may be carried out. After EAGAIN, its client asks again.
    pub(super) fn admit(&self, from: Slot, call: &FileCall, within: Duration) -> Result<Option<Pass<'_>>> {
        if *call == FileCall::AwaitRecalls
            && let Some(holder) = self.holder_of(from)
            && self.oplocks.await_recall(&self.table, holder)
        {
            // A call that has a pass waits for this one.
            return Ok(None);
        }
        if let FileCall::AwaitOffsets(round) = *call
            && let Some(holder) = self.holder_of(from)
        {
            self.offsets.await_round(&self.table, holder, round);
        }
        let Some(movable) = &self.movable else { return Ok(None) };
        movable.tracking.await_credit(call);
        movable.turnstile.enter(within).map(Some).ok_or(Errno::AGAIN)
    }

    /// Answers the client in this process, on its own thread. After EAGAIN, the request is left for the next attempt.
    pub fn answer_here(
        &self,
        (own, greeting): (Slot, &Greeting),
        request: &mut Option<FileRequest>,
        within: Duration,
    ) -> Result<FileReply> {
        thread_local! {
            // The umask of this thread is that of the caller.
            static APART: Result<()> = dunlin_sys::namespace::unshare_directories().map_err(errno);
        }
        APART.with(|apart| *apart)?;
        let _pass = self.admit(own, &request.as_ref().ok_or(Errno::IO)?.call, within)?;
        let (request, session) = (request.take().ok_or(Errno::IO)?, self.session(own, greeting));
        let mut last = lock(session.lanes.get(request.lane as usize).ok_or(Errno::IO)?);
        // The last owner has carried it out.
        if request.number == last.0 {
            return frame::read_within(&mut &last.1[..], MAX_FRAME).map_err(|_| Errno::IO);
        }
        *last = (request.number, Vec::new());
        let mut context = self.context(&session, request.rights.as_ref());
        context.is_local = true;
        Ok(context.answer(request.call, None).map_err(Errno::raw_os_error))
    }
}

impl CallContext<'_> {
    /// Mapped pages, named pipes, sockets and watches belong to one inode of a kernel. So they work only if all use the view.
    pub(super) fn note_conflict(&self, call: &FileCall) {
        let conflicts = match *call {
            FileCall::Permit { .. } => true,
            FileCall::Lookup(_) | FileCall::Open { .. } | FileCall::Create { .. } => self.is_local,
            _ => false,
        };
        if conflicts {
            self.ask_for_view();
        }
    }

    /// Whether the programs of several kernels may use this named pipe or socket file.
    pub(super) fn is_contested(&self, node: u64) -> bool {
        self.movable.is_some() && (self.ask_for_view() || self.table.has_several_holders(node))
    }

    /// Whether the caller is on another node, and programs here may change files unseen.
    pub(super) fn is_bypassed(&self) -> bool {
        !self.is_local && self.movable.is_some_and(|it| it.is_bypassed.load(Ordering::Relaxed))
    }

    /// See [`FileCall::Watch`].
    pub(super) fn admit_watch(&self) -> Result<()> {
        match self.is_bypassed() && self.ask_for_view() {
            true => Err(Errno::NOSPC),
            false => Ok(()),
        }
    }

    /// The plain directory has other offsets in a listing than the view. So a client lists through a description that it shares
    /// with a program there only when that has the view too. EBUSY if it gets none in time.
    pub(super) fn await_common_offsets(&self, opening: u64, directory: &OwnedFd) -> Result<()> {
        const WITHIN: Duration = Duration::from_secs(2);
        let deadline = Instant::now() + WITHIN;
        while self.offsets.has_copy(self.holder, opening)
            && holders::references(directory.as_fd()) != Some(1)
            && self.ask_for_view()
        {
            if Instant::now() > deadline {
                return Err(Errno::BUSY);
            }
            std::thread::sleep(WITHIN / 200);
        }
        Ok(())
    }

    fn ask_for_view(&self) -> bool {
        self.movable
            .and_then(|it| it.on_conflict.get())
            .is_some_and(|tell| tell(self.is_local))
    }
}
