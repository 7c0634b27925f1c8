//! Returns to the origin what the last reader of a view has left in its pipe. The next reader may be on any node.

use super::rendezvous::FifoRendezvous;
use crate::openers::Opener;
use crate::relay::export::RelayExport;
use crate::relay::proxy::Proxy;
use crate::transfer::{ALL_BYTES, Inspector, WINDOW_BYTES, discard, or_nothing, pipe, to_pipe};
use crate::{Relays, enlarged};
use dunlin_cluster::relay::{Chunk, receipt};
use dunlin_peers::failure::failure;
use dunlin_peers::watcher::{readiness, reopen};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::relaying::Role;
use dunlin_proto::control::FailureKind;
use dunlin_sys::critical::Section;
use dunlin_sys::holders::{Access, descriptions};
use dunlin_sys::mutex::lock;
use dunlin_sys::pipe_size::{MAX_PIPE_BYTES, resize};
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::io::{ioctl_fionread, write};
use rustix::pipe::{PIPE_BUF, SpliceFlags, fcntl_getpipe_size, splice};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

/// Puts bytes in front of the original of a relay. The reply is `false` if no program there has the pipe open, so that they
/// end with it.
#[derive(Debug, Serialize, Deserialize)]
struct ReturnUnread {
    id: u64,
    chunks: Vec<Chunk>,
}

request!(ReturnUnread, "fifo-return", bool);

/// The relay must have ended for lack of readers.
pub(super) fn give_back(relays: &Relays, proxy: &Proxy, rendezvous: &FifoRendezvous) -> io::Result<()> {
    let (mut inspector, mut second) = (Inspector::default(), Inspector::default());
    let mut turn = proxy.buffers.turn(&proxy.far, proxy.near, &mut second)?;
    let (has_fetched, undelivered) = (receipt(&mut turn)?.accepted > 0, turn.undelivered()?);
    // The pipe of a blank or of an old copy can have bytes that a move has copied. Nothing is fetched into such a pipe.
    if !has_fetched || undelivered.is_empty() && ioctl_fionread(&proxy.far)? == 0 {
        return Ok(());
    }
    let _section = Section::begin();
    // A writer that waits in open(2) would take a reading end for a partner. It keeps the bytes here for the next reader.
    if lock(&rendezvous.openers).iter().any(Opener::waits) {
        return Ok(());
    }
    let reader = reopen(&proxy.far, OFlags::RDONLY | OFlags::NONBLOCK)?;
    let mut chunks = inspector.peek_pipe(reader.as_fd(), 0, fcntl_getpipe_size(&reader)?)?;
    let copied = chunks.iter().map(|it| it.0.len()).sum();
    chunks.push(Chunk(undelivered));
    let request = ReturnUnread { id: proxy.id, chunks };
    if relays.peers.ask(proxy.far_node(), &request).map_err(io::Error::other)? {
        discard(&reader, copied)?;
    }
    Ok(())
}

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, ReturnUnread { id, chunks }| {
        let take = |export: Arc<RelayExport>| {
            let (_section, _answering) = (Section::begin(), export.answer_alone()?);
            let is_used = has_other_user(export.fd.as_fd())?;
            is_used.then(|| put_in_front(export.fd.as_fd(), &chunks)).transpose()?;
            io::Result::Ok(is_used)
        };
        let export = relays.export(id, from).filter(|it| it.role() == Role::FifoReader);
        export
            .map_or(Ok(false), take)
            .map_err(|error| failure(FailureKind::Other, error.to_string(), None))
    });
}

fn has_other_user(reader: BorrowedFd<'_>) -> io::Result<bool> {
    let counts = descriptions(reader, Access::Read).zip(descriptions(reader, Access::Write));
    Ok(match counts {
        Some((readers, writers)) => readers > 1 || writers > 0,
        None => !readiness(reader)?.contains(PollFlags::HUP),
    })
}

/// No call does that. So one splice(2) takes the content out, and the next puts it back behind the new bytes.
fn put_in_front(reader: BorrowedFd<'_>, chunks: &[Chunk]) -> io::Result<()> {
    let (writer, (from, to)) = (reopen(reader, OFlags::WRONLY | OFlags::NONBLOCK)?, pipe()?);
    let slots: usize = chunks.iter().map(|it| it.0.len().div_ceil(PIPE_BUF)).sum();
    // A writer on this node fills any room at once, so each return would double the pipe again.
    let may_grow = !enlarged::shrink(reader)?;
    let capacity = fcntl_getpipe_size(reader)?;
    let room = (slots * PIPE_BUF + capacity).max(WINDOW_BYTES);
    if room as u64 > MAX_PIPE_BYTES || !may_grow && slots * PIPE_BUF + ioctl_fionread(reader)? as usize > capacity {
        return Err(io::Error::other(
            "the pipe is full, so its next reader misses them; hint: run its readers on the node of its file",
        ));
    }
    resize(&to, room)?;
    chunks.iter().try_for_each(|it| write(&to, &it.0).map(drop))?;
    or_nothing(splice(reader, None, &to, None, ALL_BYTES, SpliceFlags::NONBLOCK))?;
    to_pipe(from.as_fd(), writer.as_fd(), true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returned_bytes_come_first_also_in_a_full_pipe() {
        let ((reading, writing), mut read) = (pipe().unwrap(), vec![0; 2 * WINDOW_BYTES]);
        write(&writing, &[3; WINDOW_BYTES]).unwrap();
        put_in_front(reading.as_fd(), &[Chunk(vec![1; 5000]), Chunk(vec![2])]).unwrap();
        let length = rustix::io::read(&reading, &mut read).unwrap();
        assert_eq!(read[..length], [&[1; 5000][..], &[2], &[3; WINDOW_BYTES]].concat());
    }

    #[test]
    fn a_pipe_that_its_writer_keeps_full_grows_only_once() {
        let (reading, writing) = pipe().unwrap();
        for is_taken in [true, false] {
            write(&writing, &[3; 2 * WINDOW_BYTES]).unwrap();
            assert_eq!(put_in_front(reading.as_fd(), &[Chunk(vec![1])]).is_ok(), is_taken);
            assert_eq!(fcntl_getpipe_size(&reading), Ok(2 * WINDOW_BYTES));
        }
    }
}
