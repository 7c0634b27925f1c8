//! Lets the readers of other nodes have bytes that wait in a view whose programs both read and write the pipe.
//!
//! A *spill* is a relay to the origin from an unnamed pipe. Bytes enter it only for a reader that waits, because later bytes
//! would overtake those that rest at the origin.

use super::flush;
use super::origin::{FifoPartner, MeetAtFifo};
use crate::Relays;
use crate::opening::Opening;
use crate::relay::proxy::Proxy;
use crate::transfer::{ALL_BYTES, or_nothing, pipe, to_pipe};
use dunlin_peers::request;
use dunlin_peers::watcher::reopen;
use rustix::fs::OFlags;
use rustix::pipe::{SpliceFlags, splice};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// Asks the origin for the readers outside the caller's view. The reply is `None` if there is none, and otherwise whether one
/// waits for bytes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FindFifoReaders {
    /// See [`MeetAtFifo`].
    pub door: u64,
    pub file: u64,
    /// Without it, nobody looks whether they wait.
    pub has_bytes: bool,
}

request!(FindFifoReaders, "fifo-readers", Option<bool>);

pub(super) struct Spill {
    /// The id of its relay, which ends with the inlet.
    id: u64,
    inlet: OwnedFd,
    /// A reading end of the view's pipe. The content would end with the last user otherwise.
    keeper: Option<OwnedFd>,
}

impl Spill {
    /// Opens the pipe at the origin for writing. `None` if it has no reader.
    pub fn open(relays: &Relays, rendezvous: &Proxy, file: u64) -> io::Result<Option<Spill>> {
        let mut opening = Opening::new(relays, rendezvous.near);
        let request = MeetAtFifo {
            // The origin would close the door of the view's readers.
            door: opening.id,
            file,
            user: rendezvous.near.owner,
            writes: true,
            forgets: false,
            relay: Some(opening.id),
            leaving: None,
        };
        let partner = relays.peers.ask(rendezvous.far_node(), &request);
        let FifoPartner::Joined(original) = partner.map_err(io::Error::other)? else {
            return Ok(None);
        };
        opening.original = Some(original);
        let (id, (far, inlet), keeper) = (opening.id, pipe()?, None);
        relays.add(opening.proxy(rendezvous.near, far)?)?;
        Ok(Some(Spill { id, inlet, keeper }))
    }

    pub fn keep_content(&mut self, rendezvous: &Proxy) -> io::Result<()> {
        if self.keeper.is_none() {
            self.keeper = Some(reopen(&rendezvous.far, OFlags::RDONLY | OFlags::NONBLOCK)?);
        }
        Ok(())
    }

    /// Takes whole writes, unless earlier ones are still on their way. Returns whether there were any.
    pub fn take(&self, relays: &Relays) -> io::Result<bool> {
        let is_free = relays.proxy(self.id).is_some_and(|it| !it.has_output());
        let Some(from) = self.keeper.as_ref().filter(|_| is_free) else {
            return Ok(false);
        };
        Ok(or_nothing(splice(from, None, &self.inlet, None, ALL_BYTES, SpliceFlags::NONBLOCK))? > 0)
    }

    /// Lets go of the view's pipe. Its content goes to the origin if it `is_own`: all of it was written in the view.
    pub fn release(&mut self, relays: &Relays, is_own: bool) -> io::Result<()> {
        let Some(from) = self.keeper.take() else { return Ok(()) };
        if is_own {
            to_pipe(from.as_fd(), self.inlet.as_fd(), true)?;
        }
        // The news of an exit waits for this. What is late is still delivered.
        let _ = flush(relays, |it| it.id == self.id && it.has_output());
        Ok(())
    }
}

/// See [`FindFifoReaders`].
pub(super) fn other_readers(
    relays: &Relays,
    rendezvous: &Proxy,
    file: u64,
    has_bytes: bool,
) -> io::Result<Option<bool>> {
    let door = rendezvous.id;
    let request = FindFifoReaders { door, file, has_bytes };
    relays
        .peers
        .ask(rendezvous.far_node(), &request)
        .map_err(io::Error::other)
}
