//! Drops the callers of an exported listener that a move has copied.
//!
//! A move copies the callers that come from the moving processes themselves. The listener outlasts the move, so it then has one
//! set too many: the old callers after the program has left, or the new ones after its return was aborted. Either way, the
//! program runs on the node of one particular acceptor. So the export of that acceptor has their marks, and drops them before
//! it passes a caller on. It need not know how the move has ended.

use crate::Relays;
use crate::relay::export::RelayExport;
use dunlin_peers::failure::failure;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::relaying::{Holder, Original, Role};
use dunlin_proto::control::FailureKind;
use dunlin_sys::socket::unix::hidden::{self, Caller, CallerMark};
use rustix::net::{SocketFlags, accept_with};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

/// No queue of a listener is longer unless root has raised net.core.somaxconn a great deal.
const MAX_MARKS: usize = 1 << 16;

/// Replaces the marks of the export of an acceptor.
#[derive(Debug, Serialize, Deserialize)]
struct NoteCopies {
    acceptor: u64,
    marks: Vec<CallerMark>,
}

request!(NoteCopies, "relay-note-copies", ());

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, NoteCopies { acceptor, marks }| {
        let noted = note_here(relays, relays.export(acceptor, from), marks);
        noted.map_err(|error| failure(FailureKind::Other, error.to_string(), None))
    });
}

/// See [`Relaying::note_copied_callers`](dunlin_process::relaying::Relaying::note_copied_callers).
pub(crate) fn note(relays: &Relays, original: &Original, marks: Vec<CallerMark>) -> io::Result<()> {
    let Holder::Relay(acceptor) = original.holder else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    if original.origin == relays.peers.own() {
        let export = relays.exports.lock().get::<RelayExport>(acceptor);
        return note_here(relays, export, marks);
    }
    let noted = relays.peers.ask(original.origin, &NoteCopies { acceptor, marks });
    noted.map_err(io::Error::other)
}

fn note_here(relays: &Relays, export: Option<Arc<RelayExport>>, marks: Vec<CallerMark>) -> io::Result<()> {
    let export = export.filter(|export| export.role() == Role::Acceptor && marks.len() <= MAX_MARKS);
    let export = export.ok_or_else(|| io::Error::other("the listener is not exported any more"))?;
    // This fails on a kernel that could not tell them apart later.
    hidden::callers(export.fd.as_fd())?;
    let _answering = export.answer_alone()?;
    export.set_copied_callers(relays, marks)
}

/// How many copied callers were dropped, and how many wait behind another caller.
#[derive(Default)]
pub(crate) struct Copies {
    pub dropped: usize,
    pub left: usize,
}

/// Drops the copied callers at the front of the queue. This thread must [answer alone](RelayExport::answer_alone).
pub(crate) fn drop_first(relays: &Relays, listener: &RelayExport) -> io::Result<Copies> {
    let marks = listener.copied_callers();
    if marks.is_empty() {
        return Ok(Copies::default());
    }
    let is_copied = |caller: &Caller| marks.iter().any(|mark| mark.fits(caller));
    let waiting = hidden::callers(listener.fd.as_fd())?;
    let dropped = waiting.iter().take_while(|caller| is_copied(caller)).count();
    for _ in 0..dropped {
        accept_with(&listener.fd, SocketFlags::CLOEXEC)?;
    }
    let left = waiting[dropped..].iter().filter(|caller| is_copied(caller)).count();
    // A new caller can get the place of an old one. A cookie is never used again, and its caller may be yet to come.
    let lasts = |mark: &CallerMark| match mark {
        CallerMark::Place(_) => waiting[dropped..].iter().any(|caller| mark.fits(caller)),
        CallerMark::Cookie(_) => !waiting[..dropped].iter().any(|caller| mark.fits(caller)),
    };
    if !marks.iter().all(lasts) {
        listener.set_copied_callers(relays, marks.iter().copied().filter(lasts).collect())?;
    }
    Ok(Copies { dropped, left })
}

/// Fails unless the listener can be rid of all copied callers. Another acceptor or the program itself would take them.
pub(crate) fn drop_all(relays: &Relays, listener: &RelayExport) -> io::Result<()> {
    if listener.copied_callers().is_empty() {
        return Ok(());
    }
    let _answering = listener.answer_alone()?;
    match drop_first(relays, listener)?.left {
        0 => Ok(()),
        _ => Err(io::Error::other(
            "connections of an earlier attempt wait behind another caller",
        )),
    }
}
