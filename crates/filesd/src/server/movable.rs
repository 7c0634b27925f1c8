//! What the server of a volume has beside that of a file root. Its own node is a client too, and no client caches.

use super::listings::Listings;
use super::offsets::Offsets;
use super::table::Table;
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
use std::sync::Arc;
use std::time::Duration;

#[derive(Default)]
pub(crate) struct Movable {
    turnstile: Turnstile,
    pub(super) listings: Listings,
}

impl Server {
    /// A server for a volume in this one's file root. It holds all calls at first.
    pub fn for_volume(&self, directory: OwnedFd) -> io::Result<Arc<Server>> {
        Ok(Arc::new(Server {
            table: Table::new(directory)?,
            offsets: Offsets::new(self.offsets.flag.clone()),
            coherence: None,
            guards: Default::default(),
            oplocks: self.oplocks.clone(),
            traces: None,
            sessions: Default::default(),
            covers: Default::default(),
            movable: Some(Movable::default()),
        }))
    }

    pub fn set_passage(&self, passage: Passage) {
        self.movable.iter().for_each(|it| it.turnstile.set(passage));
    }

    /// Holds new calls. Returns whether the others have ended in time.
    pub fn hold_calls(&self, within: Duration) -> bool {
        self.movable
            .as_ref()
            .is_some_and(|movable| movable.turnstile.hold(within))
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
    /// The plain directory has other offsets in a listing than the view. So no client lists through a description that it shares
    /// with a program there.
    pub(super) fn check_common_offsets(&self, opening: u64, directory: &OwnedFd) -> Result<()> {
        let is_shared =
            self.offsets.has_copy(self.holder, opening) && holders::references(directory.as_fd()) != Some(1);
        (!is_shared).then_some(()).ok_or(Errno::REMOTE)
    }
}
