//! Opens a named pipe on the node of its file, for the programs of another node. That node has checked their permission.

use crate::Relays;
use crate::relay::export::RelayExport;
use crate::transfer::is_at_end;
use dunlin_peers::failure::failure;
use dunlin_peers::watcher::{readiness, reopen};
use dunlin_peers::{Request, RequestHandlers};
use dunlin_process::relaying::{Original, Role};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_sys::critical::Section;
use rustix::event::PollFlags;
use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat};
use rustix::io::{Errno, ioctl_fionread};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// Asks whether the readers or writers of a view have a partner. For readers, an export keeps the pipe open.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MeetAtFifo {
    /// The id of the rendezvous, and of that export.
    pub door: u64,
    pub file: u64,
    /// For whose limit the exports count.
    pub user: u32,
    pub writes: bool,
    /// Whether the writers that have come and gone so far have been shown.
    pub forgets: bool,
    /// The id of the relay that is to be opened if there is a partner.
    pub relay: Option<u64>,
    /// Set if the view has no reader any more, and its last one has seen the end of the input.
    #[serde(default)]
    pub leaving: Option<Leaving>,
}

/// When the origin closes its reading end. A writer that has come after the last reader's close should have waited in open(2).
/// So its bytes are *kept* for the next reader, by a writing end.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Leaving {
    /// When that writer has closed the pipe. It would get SIGPIPE otherwise.
    AfterWriter,
    Now,
}

impl Request for MeetAtFifo {
    const NAME: &'static str = "fifo-meet";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = FifoPartner;
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum FifoPartner {
    Nobody,
    Waiting,
    Joined(Original),
    /// Bytes wait for the next reader. See [`Leaving`].
    Kept,
}

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, request| {
        let _section = Section::begin();
        meet(relays, from, &request).map_err(|error| failure(FailureKind::Other, error.to_string(), None))
    });
}

fn meet(relays: &Relays, from: Slot, request: &MeetAtFifo) -> io::Result<FifoPartner> {
    // A user can hold the lock of the pipe for any time. That may stop one request, but no more.
    let _turn = relays.openings.turn((relays.peers.own(), request.file))?;
    let keep = |id, role, fd| RelayExport::keep_shared(relays, (id, from), (role, request.user), fd);
    let door = relays.export(request.door, from).filter(|it| it.role() == Role::Door);
    let (role, fd) = if request.writes || request.leaving.is_some() {
        let left = door.map(|door| leave(relays, door, request.leaving, |fd| keep(request.door, Role::Door, fd)));
        let left = left.transpose()?.unwrap_or(FifoPartner::Nobody);
        if !request.writes {
            return Ok(left);
        }
        match open(relays, request.file, OFlags::WRONLY) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => return Ok(left),
            opened => (Role::FifoWriter, opened?),
        }
    } else {
        let reader = match door {
            Some(reader) if !request.forgets && !keeps_bytes(&reader)? => reader,
            old => {
                let fd = open(relays, request.file, OFlags::RDONLY)?;
                old.into_iter().for_each(|it| it.close_now(relays));
                keep(request.door, Role::Door, fd)?
            }
        };
        if is_at_end(reader.fd.as_fd())? && readiness(&reader.fd)?.is_empty() {
            return Ok(FifoPartner::Nobody);
        }
        (Role::FifoReader, reader.fd.try_clone()?)
    };
    request.relay.map_or(Ok(FifoPartner::Waiting), |id| {
        Ok(FifoPartner::Joined(keep(id, role, fd)?.original(relays)))
    })
}

/// Closes the end that stands for a view, or replaces it by one that keeps the bytes of a late writer.
fn leave(
    relays: &Relays,
    door: Arc<RelayExport>,
    leaving: Option<Leaving>,
    keep: impl FnOnce(OwnedFd) -> io::Result<Arc<RelayExport>>,
) -> io::Result<FifoPartner> {
    let ready = readiness(&door.fd)?;
    if keeps_bytes(&door)? {
        // A reader must see the end of the input. A deleted pipe gets no reader.
        if ready.contains(PollFlags::ERR) && ioctl_fionread(&door.fd)? > 0 && fstat(&door.fd)?.st_nlink > 0 {
            return Ok(FifoPartner::Kept);
        }
    } else if leaving == Some(Leaving::AfterWriter) && !ready.contains(PollFlags::HUP) && !is_at_end(door.fd.as_fd())? {
        return Ok(FifoPartner::Waiting);
    } else if leaving.is_some() && ioctl_fionread(&door.fd)? > 0 {
        let writer = reopen(&door.fd, OFlags::WRONLY | OFlags::NONBLOCK)?;
        door.close_now(relays);
        return keep(writer).map(|_| FifoPartner::Kept);
    }
    door.close_now(relays);
    Ok(FifoPartner::Nobody)
}

fn keeps_bytes(door: &RelayExport) -> io::Result<bool> {
    Ok(fcntl_getfl(&door.fd)?.contains(OFlags::WRONLY))
}

fn open(relays: &Relays, number: u64, access: OFlags) -> io::Result<OwnedFd> {
    let file = relays.roots.own_file(number)?;
    match FileType::from_raw_mode(fstat(&file)?.st_mode) {
        FileType::Fifo => reopen(file, access | OFlags::NONBLOCK),
        _ => Err(io::ErrorKind::InvalidInput.into()),
    }
}
