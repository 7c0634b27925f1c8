//! The buffers of a relay, which lose and double no byte when the daemon is killed.
//!
//! A daemon cannot read or write bytes and count them in one step. But splice(2) moves bytes to or from a pipe in one
//! step, and the pipe's content then tells how many they were. So each buffer is a pipe, and one stored position: that
//! of the end at which nothing is spliced. Init has copies of both.

use super::messages::{Receipt, Span};
use super::transfer::{self, WINDOW_BYTES, or_nothing};
use dunlin_sys::fuse;
use rustix::fs::{FlockOperation, MemfdFlags, fcntl_lock, memfd_create};
use rustix::io::ioctl_fionread;
use rustix::pipe::{SpliceFlags, splice};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// Set in a stored position if the content of the pipe does not count.
const VOID: u64 = 1 << 63;

struct Buffer {
    reader: OwnedFd,
    writer: OwnedFd,
    position: File,
}

impl Buffer {
    fn new() -> io::Result<Buffer> {
        let (reader, writer) = transfer::pipe()?;
        let position = File::from(memfd_create("dunlin-relay", MemfdFlags::CLOEXEC)?);
        position.write_all_at(&[0; 8], 0)?;
        Ok(Buffer {
            reader,
            writer,
            position,
        })
    }

    /// The stored position and the number of bytes. Content that does not count is discarded first.
    fn load(&self) -> io::Result<(u64, u64)> {
        let mut word = [0; 8];
        self.position.read_exact_at(&mut word, 0)?;
        let word = u64::from_le_bytes(word);
        if word & VOID != 0 {
            let mut discarded = vec![0; WINDOW_BYTES];
            while or_nothing(rustix::io::read(&self.reader, &mut discarded[..]))? > 0 {}
            self.store(word & !VOID)?;
        }
        Ok((word & !VOID, ioctl_fionread(&self.reader)?))
    }

    fn store(&self, word: u64) -> io::Result<()> {
        fuse::step();
        self.position.write_all_at(&word.to_le_bytes(), 0)
    }
}

/// Bytes that were taken from a program, until the other node has them. The position is that of the first byte.
pub(super) struct SendBuffer(Buffer);

impl SendBuffer {
    /// The position after the last byte that was taken.
    pub fn taken(&self) -> io::Result<u64> {
        self.0.load().map(|(start, length)| start + length)
    }

    pub fn is_empty(&self) -> io::Result<bool> {
        Ok(self.0.load()?.1 == 0)
    }

    /// Takes up to `most` bytes out of a pipe or socket. Returns their number.
    pub fn take(&self, from: BorrowedFd<'_>, most: u64) -> io::Result<usize> {
        self.0.load()?;
        fuse::step();
        // The buffer's slots are the limit. A limit in bytes could cut a write in two.
        let most = most.min(i32::MAX as u64) as usize;
        or_nothing(splice(from, None, &self.0.writer, None, most, SpliceFlags::NONBLOCK))
    }

    /// A copy of the content.
    pub fn content(&self) -> io::Result<Span> {
        let (start, _) = self.0.load()?;
        let chunks = transfer::peek_pipe(self.0.reader.as_fd())?;
        Ok(Span { start, chunks })
    }

    /// Empties the buffer if the other node has accepted all of it.
    pub fn acknowledge(&self, accepted: u64) -> io::Result<()> {
        match self.0.load()? {
            (start, length @ 1..) if accepted >= start + length => self.0.store((start + length) | VOID),
            _ => Ok(()),
        }
    }
}

/// Bytes from the other node, until a program has room for them. The position is the one after the last byte.
pub(super) struct ReceiveBuffer(Buffer);

impl ReceiveBuffer {
    pub fn receipt(&self) -> io::Result<Receipt> {
        let (accepted, length) = self.0.load()?;
        let delivered = accepted.saturating_sub(length);
        Ok(Receipt { accepted, delivered })
    }

    /// Accepts as much of a span as fits, if the buffer is empty. Bytes that came before are skipped.
    pub fn accept(&self, span: &Span) -> io::Result<()> {
        let (mut end, length) = self.0.load()?;
        if length > 0 || span.chunks.is_empty() || span.start > end {
            return Ok(());
        }
        let mut known = (end - span.start) as usize;
        self.0.store(end | VOID)?;
        for chunk in &span.chunks {
            let new = chunk.0.get(known..).unwrap_or_default();
            known = known.saturating_sub(chunk.0.len());
            let written = or_nothing(rustix::io::write(&self.0.writer, new))?;
            end += written as u64;
            if written < new.len() {
                break;
            }
        }
        self.0.store(end)
    }

    /// Moves as much as fits to a pipe or socket. Returns `false` if nobody reads that any more.
    pub fn deliver(&self, to: BorrowedFd<'_>, is_socket: bool, is_urgent: bool) -> io::Result<bool> {
        if self.0.load()?.1 == 0 {
            return Ok(true);
        }
        fuse::step();
        let moved = match is_socket {
            true => transfer::to_socket(self.0.reader.as_fd(), to, is_urgent),
            false => transfer::to_pipe(self.0.reader.as_fd(), to, is_urgent),
        };
        match moved {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
            moved => moved.map(|()| true),
        }
    }
}

/// Keeps other daemons from using the buffers. See [`Buffers::turn`].
pub(super) struct Turn<'a>(&'a File);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        // This fails only for a bad descriptor.
        let _ = fcntl_lock(self.0, FlockOperation::NonBlockingUnlock);
    }
}

/// The buffers of one side of a relay. One thread at a time may use them, and only in its daemon's [`Turn`].
pub(super) struct Buffers {
    pub send: SendBuffer,
    pub receive: ReceiveBuffer,
}

impl Buffers {
    pub fn new() -> io::Result<Buffers> {
        Ok(Buffers {
            send: SendBuffer(Buffer::new()?),
            receive: ReceiveBuffer(Buffer::new()?),
        })
    }

    /// Fails while an earlier daemon uses the buffers. One that ends by SIGTERM lets the next one in before its
    /// threads have ended, and a splice(2) that waits for the lock of a pipe still moves its bytes afterwards.
    ///
    /// A lock of fcntl(2) belongs to the process. It lasts until the last thread has left the kernel.
    pub fn turn(&self) -> io::Result<Turn<'_>> {
        let file = &self.send.0.position;
        let locked = fcntl_lock(file, FlockOperation::NonBlockingLockExclusive);
        locked.map_err(|error| io::Error::other(format!("an earlier daemon still uses the relay: {error}")))?;
        Ok(Turn(file))
    }

    /// The descriptors that init keeps. `end` is the pipe or socket that the buffers belong to.
    pub fn parts<'a>(&'a self, end: &'a OwnedFd) -> Vec<BorrowedFd<'a>> {
        let parts = |buffer: &'a Buffer| [buffer.reader.as_fd(), buffer.writer.as_fd(), buffer.position.as_fd()];
        [&[end.as_fd()][..], &parts(&self.send.0), &parts(&self.receive.0)].concat()
    }

    /// The reverse of [`Buffers::parts`].
    pub fn from_parts(fds: Vec<OwnedFd>) -> io::Result<(Buffers, OwnedFd)> {
        let mut fds = fds.into_iter();
        let mut next = || fds.next().ok_or(io::ErrorKind::InvalidData);
        let end = next()?;
        let mut buffer = || -> io::Result<Buffer> {
            let (reader, writer, position) = (next()?, next()?, next()?.into());
            Ok(Buffer {
                reader,
                writer,
                position,
            })
        };
        let (send, receive) = (SendBuffer(buffer()?), ReceiveBuffer(buffer()?));
        Ok((Buffers { send, receive }, end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::{Command, Stdio};

    #[test]
    fn the_buffers_wait_until_an_earlier_daemon_has_ended() {
        let buffers = Buffers::new().unwrap();
        let script = "import fcntl, os; fcntl.lockf(2, fcntl.LOCK_EX); os.write(1, b'x'); os.read(0, 1)";
        let mut command = Command::new("python3");
        command
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let position = buffers.send.0.position.try_clone().unwrap();
        let mut earlier = command.stderr(position).spawn().unwrap();
        earlier.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        assert!(buffers.turn().is_err());
        // This closes its input.
        earlier.wait().unwrap();
        assert!(buffers.turn().is_ok());
    }
}
