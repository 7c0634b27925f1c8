//! The pipes and files that are the [`Side`] of a relay. Init has copies of them.

use crate::enlarged;
use crate::transfer::{self, ALL_BYTES, Inspector, WIDE_BYTES, WINDOW_BYTES, or_nothing};
use dunlin_cluster::relay::{Buffer, Chunk, Side, Sizes};
use dunlin_peers::watcher::{readiness, reopen};
use dunlin_process::relaying::Inode;
use dunlin_sys::fuse;
use dunlin_sys::pipe_size::resize;
use rustix::event::PollFlags;
use rustix::fs::{FlockOperation, MemfdFlags, OFlags, fcntl_lock, memfd_create};
use rustix::io::Errno;
use rustix::io::ioctl_fionread;
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, splice};
use std::fs::File;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// A [`Buffer`]: a pipe, and a file with its stored position.
struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    position: File,
}

impl Pipe {
    fn new(first: u64) -> io::Result<Pipe> {
        let (reader, writer) = transfer::pipe()?;
        let position = File::from(memfd_create("dunlin-relay", MemfdFlags::CLOEXEC)?);
        position.write_all_at(&first.to_le_bytes(), 0)?;
        Ok(Pipe {
            reader,
            writer,
            position,
        })
    }
}

/// The buffers of one side of a relay. One thread at a time may use them, and only in its daemon's [`Turn`].
pub(crate) struct Buffers {
    send: Pipe,
    receive: Pipe,
}

impl Buffers {
    /// The number of [`Buffers::parts`].
    pub const PARTS: usize = 7;

    pub fn new() -> io::Result<Buffers> {
        Buffers::receiving_at(0)
    }

    /// Buffers whose first byte from the other node has this position.
    pub fn receiving_at(position: u64) -> io::Result<Buffers> {
        let (send, receive) = (Pipe::new(0)?, Pipe::new(position)?);
        Ok(Buffers { send, receive })
    }

    /// Fails while an earlier daemon uses the buffers. The next daemon starts beside a stalled thread of the last,
    /// and a splice(2) that waits for the lock of a pipe still moves its bytes afterwards.
    pub fn turn<'a>(&'a self, end: &'a OwnedFd, inode: Inode, inspector: &'a mut Inspector) -> io::Result<Turn<'a>> {
        let locked = dunlin_sys::stall::closer::lock_for_thread(&self.send.position);
        locked.map_err(|error| io::Error::other(format!("an earlier daemon still uses the relay: {error}")))?;
        Ok(Turn {
            buffers: self,
            end: end.as_fd(),
            inode,
            inspector,
        })
    }

    /// A file that outlives the daemon. Its first word is taken.
    pub fn notes(&self) -> &File {
        &self.receive.position
    }

    /// Whether bytes of the other node wait for room.
    pub fn has_undelivered(&self) -> bool {
        readiness(&self.receive.reader).is_ok_and(|it| it.contains(PollFlags::IN))
    }

    fn pipe(&self, buffer: Buffer) -> &Pipe {
        match buffer {
            Buffer::Send => &self.send,
            Buffer::Receive => &self.receive,
        }
    }

    /// The descriptors that init keeps. `end` is the pipe or socket that the buffers belong to.
    pub fn parts<'a>(&'a self, end: &'a OwnedFd) -> Vec<BorrowedFd<'a>> {
        let parts = |buffer: &'a Pipe| [buffer.reader.as_fd(), buffer.writer.as_fd(), buffer.position.as_fd()];
        [&[end.as_fd()][..], &parts(&self.send), &parts(&self.receive)].concat()
    }

    /// The reverse of [`Buffers::parts`].
    pub fn from_parts(fds: Vec<OwnedFd>) -> io::Result<(Buffers, OwnedFd)> {
        let mut fds = fds.into_iter();
        let mut next = || fds.next().ok_or(io::ErrorKind::InvalidData);
        let end = next()?;
        let mut buffer = || -> io::Result<Pipe> {
            let (reader, writer, position) = (next()?, next()?, next()?.into());
            Ok(Pipe {
                reader,
                writer,
                position,
            })
        };
        let (send, receive) = (buffer()?, buffer()?);
        Ok((Buffers { send, receive }, end))
    }
}

/// The use of the buffers for one step. It keeps other daemons from them. See [`Buffers::turn`].
pub(crate) struct Turn<'a> {
    buffers: &'a Buffers,
    pub end: BorrowedFd<'a>,
    /// The programs' pipe or socket.
    pub inode: Inode,
    inspector: &'a mut Inspector,
}

impl<'a> Turn<'a> {
    /// A second file like [`Buffers::notes`].
    pub fn send_notes(&self) -> &'a File {
        &self.buffers.send.position
    }

    pub fn notes(&self) -> &'a File {
        self.buffers.notes()
    }

    /// Where bytes enter the send buffer.
    pub fn inlet(&self) -> &'a OwnedFd {
        &self.buffers.send.writer
    }

    /// Where bytes enter the receive buffer.
    pub fn receive_inlet(&self) -> &'a OwnedFd {
        &self.buffers.receive.writer
    }

    /// Where bytes leave the receive buffer.
    pub fn outlet(&self) -> &'a OwnedFd {
        &self.buffers.receive.reader
    }

    /// Copies the content of the receive buffer.
    pub fn undelivered(&mut self) -> io::Result<Vec<u8>> {
        let from = self.outlet().as_fd();
        let chunks = self.inspector.peek_pipe(from, 0, fcntl_getpipe_size(from)?)?;
        Ok(Vec::from_iter(chunks.into_iter().map(|chunk| chunk.0)).concat())
    }

    /// Like [`Side::deliver`]. A socket gets at most `most` bytes.
    pub fn deliver_up_to(&mut self, most: usize, is_urgent: bool) -> io::Result<bool> {
        fuse::step();
        let moved = match self.inode.is_socket {
            true => transfer::to_socket(self.outlet().as_fd(), self.end, most, is_urgent),
            false if !is_urgent && enlarged::must_drain(self.end)? => Ok(()),
            false => transfer::to_pipe(self.outlet().as_fd(), self.end, is_urgent),
        };
        match moved {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
            moved => moved.map(|()| true),
        }
    }

    /// Like [`Side::peek`] for a socket, within its first `most` bytes.
    pub fn peek_up_to(&mut self, most: usize, skip: u64) -> io::Result<Vec<Chunk>> {
        transfer::peek_socket(self.end, skip as usize, most.min(self.window()?))
    }

    /// How many bytes an exchange may carry.
    pub fn window(&self) -> io::Result<usize> {
        Ok(fcntl_getpipe_size(&self.buffers.send.reader)?)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        // This fails only for a bad descriptor.
        let _ = fcntl_lock(&self.buffers.send.position, FlockOperation::NonBlockingUnlock);
    }
}

impl Side for Turn<'_> {
    fn sizes(&self) -> Sizes {
        Sizes {
            short_bytes: 1 << 10,
            fast_bytes: 1 << 20,
        }
    }

    fn widen(&mut self) {
        for pipe in [
            self.buffers.receive.writer.as_fd(),
            self.buffers.send.writer.as_fd(),
            self.end,
        ] {
            // A capacity that a program has chosen stays. A pipe that cannot grow is only slower.
            if fcntl_getpipe_size(pipe) == Ok(WINDOW_BYTES) {
                let _ = fcntl_setpipe_size(pipe, WIDE_BYTES);
            }
        }
    }

    fn load(&mut self, buffer: Buffer) -> io::Result<u64> {
        let mut word = [0; 8];
        self.buffers.pipe(buffer).position.read_exact_at(&mut word, 0)?;
        Ok(u64::from_le_bytes(word))
    }

    fn store(&mut self, buffer: Buffer, word: u64) -> io::Result<()> {
        fuse::step();
        self.buffers.pipe(buffer).position.write_all_at(&word.to_le_bytes(), 0)
    }

    fn length(&mut self, buffer: Buffer) -> io::Result<u64> {
        Ok(ioctl_fionread(&self.buffers.pipe(buffer).reader)?)
    }

    fn discard(&mut self, buffer: Buffer) -> io::Result<()> {
        while transfer::discard(&self.buffers.pipe(buffer).reader, ALL_BYTES)? > 0 {}
        Ok(())
    }

    fn take(&mut self, most: u64) -> io::Result<()> {
        fuse::step();
        let (to, most) = (&self.buffers.send.writer, most.min(ALL_BYTES as u64) as usize);
        or_nothing(splice(self.end, None, to, None, most, SpliceFlags::NONBLOCK)).map(drop)
    }

    fn withdraw(&mut self) -> io::Result<()> {
        let (from, to) = (reopen(self.end, OFlags::RDONLY)?, &self.buffers.send.writer);
        resize(to, fcntl_getpipe_size(&from)?.max(WINDOW_BYTES))?;
        fuse::step();
        or_nothing(splice(&from, None, to, None, ALL_BYTES, SpliceFlags::NONBLOCK))?;
        match ioctl_fionread(&from)? {
            0 => Ok(()),
            _ => Err(io::Error::other("a program has just enlarged its input")),
        }
    }

    fn content(&mut self, skip: u64) -> io::Result<Vec<Chunk>> {
        let from = self.buffers.send.reader.as_fd();
        self.inspector.peek_pipe(from, skip as usize, fcntl_getpipe_size(from)?)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        or_nothing(rustix::io::write(self.receive_inlet(), bytes))
    }

    fn deliver(&mut self, is_urgent: bool) -> io::Result<bool> {
        self.deliver_up_to(ALL_BYTES, is_urgent)
    }

    fn waiting(&mut self) -> io::Result<u64> {
        Ok(ioctl_fionread(self.end)?)
    }

    fn peek(&mut self, skip: u64) -> io::Result<Vec<Chunk>> {
        match self.inode.is_socket {
            true => self.peek_up_to(ALL_BYTES, skip),
            false => self.inspector.peek_pipe(self.end, skip as usize, self.window()?),
        }
    }

    fn has_no_reader(&mut self) -> io::Result<bool> {
        Ok(readiness(self.end)?.intersects(PollFlags::ERR | PollFlags::HUP))
    }

    fn has_no_writer(&mut self) -> io::Result<bool> {
        Ok(readiness(self.end)?.intersects(PollFlags::HUP | PollFlags::RDHUP))
    }

    fn shut_down(&mut self, how: Shutdown) -> io::Result<()> {
        let how = match how {
            Shutdown::Read => rustix::net::Shutdown::Read,
            Shutdown::Write => rustix::net::Shutdown::Write,
            Shutdown::Both => rustix::net::Shutdown::Both,
        };
        match rustix::net::shutdown(self.end, how) {
            // The TCP connection has ended.
            Err(Errno::NOTCONN) => Ok(()),
            done => Ok(done?),
        }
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
        let position = buffers.send.position.try_clone().unwrap();
        let mut earlier = command.stderr(position).spawn().unwrap();
        earlier.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let (end, _) = transfer::pipe().unwrap();
        let inode = Inode::of(&end).unwrap();
        let has_turn = || buffers.turn(&end, inode, &mut Inspector::default()).is_ok();
        assert!(!has_turn());
        // This closes its input.
        earlier.wait().unwrap();
        assert!(has_turn());
    }
}
