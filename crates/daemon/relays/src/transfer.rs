//! Reads, writes and watches the pipes and sockets of programs. Programs share the descriptions, so their flags stay.

use crate::enlarged;
use dunlin_cluster::relay::Chunk;
use dunlin_peers::watcher::readiness;
use dunlin_sys::pipe_size::{MAX_PIPE_BYTES, resize};
use dunlin_sys::socket::tcp;
use rustix::buffer::spare_capacity;
use rustix::event::PollFlags;
use rustix::io::{Errno, ioctl_fionread};
use rustix::net::{RecvFlags, recv};
use rustix::pipe::{PIPE_BUF, PipeFlags, SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, pipe_with, splice, tee};
use rustix::process::{Gid, Uid, getegid, geteuid, getgid, getuid};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;

/// How many bytes of a stream are on their way at most: the default capacity of a pipe.
pub(super) const WINDOW_BYTES: usize = 64 << 10;
/// The same for a fast relay. A freeze may have to send twice as much.
pub(super) const WIDE_BYTES: usize = 256 << 10;
/// More than a pipe holds.
pub(super) const ALL_BYTES: usize = i32::MAX as usize;
/// A user and a group that nobody has.
pub(super) const UNUSED: u32 = u32::MAX - 1;

pub(super) fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?)
}

/// The number of bytes that a call has moved. 0 if it would block, or if the peer has closed with bytes unread.
pub(super) fn or_nothing(moved: rustix::io::Result<usize>) -> io::Result<usize> {
    match moved {
        Err(Errno::AGAIN | Errno::CONNRESET) => Ok(0),
        moved => Ok(moved?),
    }
}

/// Removes up to `most` bytes from a pipe without copying them, and returns their number.
pub(super) fn discard(pipe: &OwnedFd, most: usize) -> io::Result<usize> {
    static NULL: OnceLock<File> = OnceLock::new();
    let null = match NULL.get() {
        Some(null) => null,
        None => File::options()
            .write(true)
            .open("/dev/null")
            .map(|null| NULL.get_or_init(|| null))?,
    };
    or_nothing(splice(pipe, None, null, None, most, SpliceFlags::NONBLOCK))
}

/// Whether a pipe is empty and has no writer. A named one shows POLLHUP only to the readers that have seen a writer.
pub(super) fn is_at_end(reader: BorrowedFd<'_>) -> io::Result<bool> {
    let (_kept, to) = pipe()?;
    Ok(tee(reader, to, 1, SpliceFlags::NONBLOCK) == Ok(0))
}

/// Moves as many whole slots as fit from one pipe to another.
fn pour(from: &OwnedFd, to: &OwnedFd) -> io::Result<usize> {
    or_nothing(splice(from, None, to, None, ALL_BYTES, SpliceFlags::NONBLOCK))
}

/// Empties a pipe that holds `length` bytes.
fn read_chunk(pipe: &OwnedFd, length: usize) -> io::Result<Chunk> {
    let mut bytes = Vec::new();
    read_onto(&mut bytes, pipe, length).map(|()| Chunk(bytes))
}

/// The same, but appends them.
fn read_onto(bytes: &mut Vec<u8>, pipe: &OwnedFd, length: usize) -> io::Result<()> {
    // A write that has failed may leave an empty slot, which only a read of one more byte removes.
    bytes.reserve(length + 1);
    let end = bytes.len() + length;
    // A read ends after a packet (O_DIRECT).
    while or_nothing(rustix::io::read(pipe, spare_capacity(bytes)))? > 0 && bytes.len() < end {}
    Ok(())
}

/// Looks into the pipes of one relay. It keeps what it has opened, because that costs more than a look.
#[derive(Default)]
pub(super) struct Inspector {
    /// Two empty pipes: for the whole copy, and with one slot.
    pipes: Option<[(OwnedFd, OwnedFd); 2]>,
}

impl Inspector {
    /// Copies the first slots of a pipe, as many as one of the capacity `window` has, without `skip` bytes. Chunks end
    /// where slots do, because the kernel never spreads a small write over two slots.
    pub fn peek_pipe(&mut self, from: BorrowedFd<'_>, skip: usize, window: usize) -> io::Result<Vec<Chunk>> {
        // After an error, the pipes may hold bytes. So they are put back only at the end.
        let [copy, slot] = match self.pipes.take() {
            Some(pipes) => pipes,
            None => {
                let slot = pipe()?;
                fcntl_setpipe_size(&slot.1, PIPE_BUF)?;
                [pipe()?, slot]
            }
        };
        if fcntl_getpipe_size(&copy.1)? != window {
            resize(&copy.1, window)?;
        }
        let (mut left, mut chunks) = (
            or_nothing(tee(from, &copy.1, ALL_BYTES, SpliceFlags::NONBLOCK))?,
            Vec::new(),
        );
        if skip > 0 {
            let skipped = discard(&copy.0, skip)?;
            if skipped < skip.min(left) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            left -= skipped;
        }
        while left > PIPE_BUF {
            let length = pour(&copy.0, &slot.1)?;
            match chunks.last_mut() {
                // The receiver's kernel cuts full pages at the same places.
                Some(Chunk(pages)) if length == PIPE_BUF && pages.len() % PIPE_BUF == 0 => {
                    pages.reserve(left + 1);
                    read_onto(pages, &slot.0, length)?;
                }
                _ => chunks.push(read_chunk(&slot.0, length)?),
            }
            left -= length;
        }
        chunks.push(read_chunk(&copy.0, left)?);
        chunks.retain(|chunk| !chunk.0.is_empty());
        self.pipes = Some([copy, slot]);
        Ok(chunks)
    }
}

/// Copies the first bytes that wait in a stream socket, without `skip` of them.
pub(super) fn peek_socket(from: BorrowedFd<'_>, skip: usize, window: usize) -> io::Result<Vec<Chunk>> {
    let mut bytes = Vec::with_capacity(window.min(ioctl_fionread(from)? as usize));
    let peeked = recv(from, spare_capacity(&mut bytes), RecvFlags::PEEK | RecvFlags::DONTWAIT);
    or_nothing(peeked.map(|(length, _)| length))?;
    bytes.drain(..skip.min(bytes.len()));
    Ok(Vec::from_iter((!bytes.is_empty()).then_some(Chunk(bytes))))
}

/// Fails if the kernel counts bytes of a unix socket as unread that a program has read. The reader of a proxy would get
/// them again after its next move. Linux 6.17 began to count a message in full until its last byte is read. Commit
/// c1f07a7f2d47 mends that, and stable kernels got it at different versions.
pub(super) fn check_socket_counts() -> io::Result<()> {
    let (mut sending, mut receiving) = UnixStream::pair()?;
    sending.write_all(&[0; 2])?;
    receiving.read_exact(&mut [0])?;
    match ioctl_fionread(&receiving)? {
        1 => Ok(()),
        _ => Err(io::Error::other(
            "the kernel of the destination miscounts the unread bytes of unix sockets (SIOCINQ), and needs an update",
        )),
    }
}

/// Moves the content of a pipe to another one. If that `is_urgent`, a full pipe is [`enlarged`].
pub(super) fn to_pipe(from: BorrowedFd<'_>, to: BorrowedFd<'_>, is_urgent: bool) -> io::Result<()> {
    loop {
        or_nothing(splice(from, None, to, None, ALL_BYTES, SpliceFlags::NONBLOCK))?;
        if !is_urgent || ioctl_fionread(from)? == 0 {
            return Ok(());
        }
        if !enlarged::double(to)? {
            return Ok(());
        }
    }
}

/// Whether a socket takes more. If that `is_urgent`, it may exceed its buffer.
pub(super) fn has_room(socket: BorrowedFd<'_>, is_urgent: bool) -> io::Result<bool> {
    Ok(readiness(socket)?.intersects(PollFlags::OUT | PollFlags::HUP)
        || is_urgent && u64::from(tcp::unacknowledged(socket)?) < MAX_PIPE_BYTES)
}

/// Runs `send` while a socket has room for so many more bytes.
pub(super) fn with_room<T>(
    socket: BorrowedFd<'_>,
    bytes: usize,
    send: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let before = tcp::buffers(socket)?;
    tcp::make_send_room(socket, bytes as u32)?;
    let sent = send();
    tcp::set_buffers(socket, before).and(sent)
}

/// Moves up to `left` bytes from a pipe to a socket, if that [has room](has_room).
pub(super) fn to_socket(from: BorrowedFd<'_>, to: BorrowedFd<'_>, mut left: usize, is_urgent: bool) -> io::Result<()> {
    let mut send = |most: usize| {
        or_nothing(splice(from, None, to, None, most.min(left), SpliceFlags::NONBLOCK)).inspect(|sent| left -= sent)
    };
    if has_room(to, false)? {
        // SPLICE_F_NONBLOCK does not apply to the socket. But a third of a writable socket's buffer is free.
        let most = tcp::buffers(to)?.send as usize / 4;
        anonymously(|| {
            while send(most)? > 0 && readiness(to)?.contains(PollFlags::OUT) {}
            Ok(())
        })?;
    } else if is_urgent && has_room(to, true)? {
        with_room(to, WINDOW_BYTES, || anonymously(|| send(WINDOW_BYTES)))?;
    }
    Ok(())
}

/// Runs `send` with a real user and group that nobody has. A receiver with SO_PASSCRED sees those, and must not take
/// the bytes of a user for root's. With the user's own id, the user could signal the daemon.
pub(super) fn anonymously<T>(send: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let set_real = |user: Uid, group: Gid| -> io::Result<()> {
        set_thread_res_gid(group, getegid(), getegid())?;
        Ok(set_thread_res_uid(user, geteuid(), geteuid())?)
    };
    let (user, group) = (getuid(), getgid());
    let sent = set_real(Uid::from_raw(UNUSED), Gid::from_raw(UNUSED)).and_then(|()| send());
    set_real(user, group)?;
    sent
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn a_look_into_a_pipe_keeps_small_writes_whole_and_leaves_them_there() {
        let ((reading, writing), mut inspector) = (pipe().unwrap(), Inspector::default());
        let mut look = || -> Vec<Vec<u8>> {
            let chunks = inspector.peek_pipe(reading.as_fd(), 0, WINDOW_BYTES).unwrap();
            chunks.into_iter().map(|chunk| chunk.0).collect()
        };
        assert!(look().is_empty());
        let writes = [vec![1; 3000], vec![2; 3000], vec![3; PIPE_BUF]];
        for bytes in &writes {
            rustix::io::write(&writing, bytes).unwrap();
        }
        assert_eq!(look(), writes);
        rustix::io::read(&reading, &mut [0; 3000]).unwrap();
        assert_eq!(look(), writes[1..]);
    }

    #[test]
    fn a_look_keeps_small_writes_whole_beside_a_piece_of_several_pages() {
        let ((reading, writing), (mut sending, receiving)) = (pipe().unwrap(), UnixStream::pair().unwrap());
        sending.write_all(&[0; 4 * PIPE_BUF]).unwrap();
        let large = splice(&receiving, None, &writing, None, ALL_BYTES, SpliceFlags::NONBLOCK).unwrap();
        let slots = Inspector::default()
            .peek_pipe(reading.as_fd(), 0, WINDOW_BYTES)
            .unwrap()
            .len();
        // Sixteen slots then have as many bytes as sixteen pages.
        let (mut left, mut writes) = (WINDOW_BYTES - large, Vec::new());
        for count in (1..=16 - slots).rev() {
            writes.push(vec![count as u8; left / count]);
            left -= rustix::io::write(&writing, &writes[writes.len() - 1]).unwrap();
        }
        let chunks = Inspector::default()
            .peek_pipe(reading.as_fd(), 0, WINDOW_BYTES)
            .unwrap();
        assert!(writes[0].len() < PIPE_BUF && chunks[slots..].iter().map(|chunk| &chunk.0).eq(&writes));
    }

    #[test]
    fn a_look_joins_full_pages_and_leaves_out_known_bytes() {
        let ((reading, writing), mut inspector) = (pipe().unwrap(), Inspector::default());
        resize(&writing, WIDE_BYTES).unwrap();
        let writes = [vec![1; 3000], vec![2; WINDOW_BYTES], vec![3; 3000], vec![4; 3000]];
        for bytes in &writes {
            rustix::io::write(&writing, bytes).unwrap();
        }
        for (skip, rest) in [(3000, 1), (WIDE_BYTES, 4), (3000 + WINDOW_BYTES, 2)] {
            let chunks = inspector.peek_pipe(reading.as_fd(), skip, WIDE_BYTES).unwrap();
            assert!(chunks.iter().map(|chunk| &chunk.0).eq(&writes[rest..]));
        }
    }
}
