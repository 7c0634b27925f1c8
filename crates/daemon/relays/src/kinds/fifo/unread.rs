//! Returns to the origin what the last reader of a view has left in its pipe. The next reader may be on any node.

use super::rendezvous::FifoRendezvous;
use crate::openers::Opener;
use crate::relay::export::RelayExport;
use crate::relay::proxy::Proxy;
use crate::transfer::{ALL_BYTES, Inspector, discard, or_nothing, pipe, to_pipe};
use crate::{FLUSH_WITHIN, Relays, enlarged};
use dunlin_cluster::relay::{Chunk, receipt};
use dunlin_peers::failure::failure;
use dunlin_peers::watcher::{readiness, reopen};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::relaying::Role;
use dunlin_proto::control::FailureKind;
use dunlin_sys::critical::Section;
use dunlin_sys::holders::{Access, descriptions};
use dunlin_sys::inspect::set_schedule;
use dunlin_sys::mutex::lock;
use dunlin_sys::pipe_size::{MAX_PIPE_BYTES, resize_and};
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::io::{ioctl_fionread, write};
use rustix::pipe::{PIPE_BUF, SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, splice};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

/// A writer at the origin fills any room at once, so each return can double the pipe. With more than this, two are left.
const CROWDED_BYTES: u64 = MAX_PIPE_BYTES / 8;
pub(super) const NO_ROOM: &str = "earlier readers have closed the pipe while a writer kept it full, so it could not take \
                                  back what another leaves unread; hint: read it on the node of its file";

/// Puts bytes in front of the original of a relay. The reply is `false` if no program there has the pipe open, so that they
/// end with it.
#[derive(Debug, Serialize, Deserialize)]
struct ReturnUnread {
    id: u64,
    chunks: Vec<Chunk>,
}

request!(ReturnUnread, "fifo-return", bool);

/// Asks whether the pipe of a rendezvous has grown so much that it must get no further reader on another node.
#[derive(Debug, Serialize, Deserialize)]
struct LacksRoom {
    door: u64,
}

request!(LacksRoom, "fifo-lacks-room", bool);

/// The rendezvous must have a reader.
pub(super) fn lacks_room(relays: &Relays, rendezvous: &Proxy) -> bool {
    let request = LacksRoom { door: rendezvous.id };
    let reply = relays.peers.ask_within(rendezvous.far_node(), &request, FLUSH_WITHIN);
    reply.unwrap_or(false)
}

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
    handlers.add(relays, |relays, from, LacksRoom { door }| {
        let door = relays.export(door, from).filter(|it| it.role() == Role::Door);
        Ok(door.is_some_and(|it| {
            it.answer_alone()
                .and_then(|_answering| is_crowded(it.fd.as_fd()))
                .unwrap_or(false)
        }))
    });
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

/// See [`LacksRoom`].
fn is_crowded(pipe: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(enlarged::shrink(pipe)? && ioctl_fionread(pipe)? > CROWDED_BYTES)
}

/// No call does that. So one splice(2) takes the content out, and the next puts it back behind the new bytes.
fn put_in_front(reader: BorrowedFd<'_>, chunks: &[Chunk]) -> io::Result<()> {
    let (writer, (from, to)) = (reopen(reader, OFlags::WRONLY | OFlags::NONBLOCK)?, pipe()?);
    let bytes: usize = chunks.iter().map(|it| it.0.len().next_multiple_of(PIPE_BUF)).sum();
    enlarged::shrink(reader)?;
    let capacity = fcntl_getpipe_size(reader)?;
    let must_grow =
        !readiness(&writer)?.contains(PollFlags::OUT) || bytes + ioctl_fionread(reader)? as usize > capacity;
    if (bytes + capacity) as u64 > MAX_PIPE_BYTES {
        return Err(io::Error::other(
            "the pipe is full, so its next reader misses them; hint: run its readers on the node of its file",
        ));
    }
    let exchange = |room: usize| {
        chunks.iter().try_for_each(|it| write(&to, &it.0).map(drop))?;
        // The first splice wakes a writer that waits. It must neither take this CPU, nor start on another before the last.
        let grown = at_once(|| {
            or_nothing(splice(reader, None, &to, None, ALL_BYTES, SpliceFlags::NONBLOCK))?;
            let grown = must_grow.then(|| fcntl_setpipe_size(reader, room).ok());
            or_nothing(splice(&from, None, &writer, None, ALL_BYTES, SpliceFlags::NONBLOCK)).map(|_| grown.flatten())
        })?;
        grown.into_iter().for_each(|now| enlarged::note(reader, capacity, now));
        io::Result::Ok(())
    };
    resize_and(&to, bytes + capacity, exchange)??;
    to_pipe(from.as_fd(), writer.as_fd(), true)
}

/// Makes a few calls in a thread with real-time priority, if the kernel grants that.
fn at_once<T: Send>(calls: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    const REAL_TIME: [i64; 4] = [1, 1, 0, 1];
    dunlin_sys::threads::scoped("unread bytes", || {
        let _ = set_schedule(0, REAL_TIME);
        calls()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::WINDOW_BYTES;

    #[test]
    fn returned_bytes_come_first_also_in_a_full_pipe() {
        let ((reading, writing), mut read) = (pipe().unwrap(), vec![0; 2 * WINDOW_BYTES]);
        write(&writing, &[3; WINDOW_BYTES]).unwrap();
        put_in_front(reading.as_fd(), &[Chunk(vec![1; 5000]), Chunk(vec![2])]).unwrap();
        let length = rustix::io::read(&reading, &mut read).unwrap();
        assert_eq!(read[..length], [&[1; 5000][..], &[2], &[3; WINDOW_BYTES]].concat());
    }

    #[test]
    fn a_pipe_that_its_writer_keeps_full_is_crowded_before_it_loses_a_byte() {
        let (reading, writing) = pipe().unwrap();
        let mut returned = 0;
        while !is_crowded(reading.as_fd()).unwrap() {
            while write(&writing, &[0; PIPE_BUF]).is_ok() {}
            returned += 1;
            put_in_front(reading.as_fd(), &[Chunk(vec![returned])]).unwrap();
        }
        let mut read = vec![0; returned.into()];
        rustix::io::read(&reading, &mut read).unwrap();
        assert_eq!(read, [7, 6, 5, 4, 3, 2, 1]);
    }
}
