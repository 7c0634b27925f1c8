//! One stream's pipe or terminal on this node, and the daemon's threads that read and write it.
//!
//! The *near* end is for programs; the daemon can open it any number of times ([`Port::near`]). The daemon keeps the
//! *far* end. What was read, and what was written, is reported to a [`Side`].
//!
//! Bytes are read and passed on under one lock, so after [`Port::drain`] everything written before has been passed on.
//! The far end of a pipe has an open file description of its own. So programs do not notice that the daemon's end does
//! not block.

mod transfer;

use super::{Side, terminal};
use dunlin_proto::stream::StreamKind;
use dunlin_sys::mutex::lock;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, pipe_with};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;

use transfer::take_all;

/// The limit for one `drain`. It is more than a pipe can hold, so what is beyond was written meanwhile.
const MAX_DRAIN_BYTES: usize = 2 << 20;

/// Identifies the pipe or terminal behind a file descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Identity {
    /// The device and inode number of a pipe, which both ends share.
    Pipe(u64, u64),
    /// The device number of the devpts file system, and that of the terminal.
    Terminal(u64, u64),
}

impl Identity {
    /// The identity behind a descriptor. `None` if it is neither a pipe nor a character device.
    pub fn of(fd: impl AsFd) -> io::Result<Option<Identity>> {
        let stat = rustix::fs::fstat(fd)?;
        Ok(match rustix::fs::FileType::from_raw_mode(stat.st_mode) {
            rustix::fs::FileType::Fifo => Some(Identity::Pipe(stat.st_dev, stat.st_ino)),
            rustix::fs::FileType::CharacterDevice => Some(Identity::Terminal(stat.st_dev, stat.st_rdev)),
            _ => None,
        })
    }
}

/// Whether the stream stays open while no process uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// The stream stays open, because processes may come back to it. An origin does this until the run's first process
    /// has ended.
    WithoutUsers,
    /// An output ends with its last user. Relays do this. A terminal or an input stays, because the daemon must take out
    /// what its last users have not read.
    WhileUsed,
}

/// Whether the input has ended.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum End {
    #[default]
    Open,
    /// The input has ended. The queue is still to be written.
    Asked,
    /// Everything was written, and readers of the pipe see its end.
    Shown,
}

#[derive(Default)]
struct Input {
    queue: VecDeque<u8>,
    end: End,
    /// The program is leaving, so nothing is written to it.
    held: bool,
}

/// Input that a program has not read.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Unread {
    /// All unread bytes, in order.
    pub bytes: Vec<u8>,
    /// How many of them, from the front, were already reported by [`Side::taken`].
    pub taken: usize,
}

/// The local pipe or terminal of a stream.
pub struct Port {
    stream: StreamKind,
    /// The daemon's end. `None` after the input of a pipe has ended, or the port was closed.
    far: Mutex<Option<Arc<OwnedFd>>>,
    /// An `O_PATH` descriptor of a pipe. Ends can be opened through it, and it does not count as one.
    anchor: Option<OwnedFd>,
    /// A near end that keeps the pipe or terminal open ([`Hold`]).
    kept: Mutex<Option<OwnedFd>>,
    identity: Identity,
    wake: OwnedFd,
    reading: Mutex<()>,
    /// Locked from the time when bytes are written to the program until [`Side::taken`] has returned. Lock it before
    /// `input`.
    reporting: Mutex<()>,
    input: Mutex<Input>,
    input_changed: Condvar,
    closed: AtomicBool,
    side: Arc<dyn Side>,
}

impl Port {
    /// Makes a pipe. Also returns its near end.
    pub fn pipe(stream: StreamKind, hold: Hold, side: Arc<dyn Side>) -> io::Result<(Arc<Port>, OwnedFd)> {
        let (read, write) = pipe_with(PipeFlags::CLOEXEC)?;
        let (far, near) = if stream.takes_input() {
            (write, read)
        } else {
            (read, write)
        };
        Ok((Port::adopt(stream, far, hold, side)?, near))
    }

    /// Makes a port from a far end: a new one, or one that the nest has kept for this daemon. For a terminal, `far` is
    /// the master.
    pub fn adopt(stream: StreamKind, far: OwnedFd, hold: Hold, side: Arc<dyn Side>) -> io::Result<Arc<Port>> {
        let flags = rustix::fs::fcntl_getfl(&far)?;
        rustix::fs::fcntl_setfl(&far, flags | OFlags::NONBLOCK)?;
        let (anchor, near) = match stream {
            StreamKind::Tty => (None, terminal::slave(far.as_fd())?),
            StreamKind::Stdin | StreamKind::Stdout | StreamKind::Stderr => {
                let anchor = reopen(far.as_fd(), OFlags::PATH)?;
                let near = near_end_of_pipe(stream, anchor.as_fd())?;
                (Some(anchor), near)
            }
        };
        let identity = Identity::of(&near)?.ok_or_else(|| io::Error::from(Errno::NOTTY))?;
        let port = Arc::new(Port {
            stream,
            far: Mutex::new(Some(Arc::new(far))),
            anchor,
            kept: Mutex::new((hold == Hold::WithoutUsers || stream.takes_input()).then_some(near)),
            identity,
            wake: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            reading: Mutex::new(()),
            reporting: Mutex::default(),
            input: Mutex::default(),
            input_changed: Condvar::new(),
            closed: AtomicBool::new(false),
            side,
        });
        Ok(port)
    }

    /// Keeps the stream open even if no process here uses it.
    pub fn hold(&self) -> io::Result<()> {
        let near = self.near()?;
        *lock(&self.kept) = Some(near);
        Ok(())
    }

    /// Lets an output end with its last user. [`Side::unused`] is called then.
    pub fn let_go(&self) {
        if self.stream.gives_output() {
            *lock(&self.kept) = None;
        }
    }

    /// Whether a process has the near end of an output open. The answer is right only after [`Port::let_go`].
    pub fn is_used(&self) -> bool {
        let Some(far) = self.far() else { return false };
        let mut polled = [PollFd::new(&*far, PollFlags::IN)];
        let now = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut polled, Some(&now)).is_ok() && !polled[0].revents().contains(PollFlags::HUP)
    }

    /// Starts the threads that read and write. Call it after a program has got the near end: before, the stream would
    /// seem unused.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        if self.stream.gives_output() {
            let port = self.clone();
            thread::Builder::new()
                .name("stream out".into())
                .spawn(move || port.read_output())?;
        }
        if self.stream.takes_input() {
            let port = self.clone();
            thread::Builder::new()
                .name("stream in".into())
                .spawn(move || port.write_input())?;
        }
        Ok(())
    }

    /// The identity of the pipe or terminal.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The stream that this port belongs to.
    pub fn stream(&self) -> StreamKind {
        self.stream
    }

    /// Opens another near end for a program. It is blocking, and has an open file description of its own.
    pub fn near(&self) -> io::Result<OwnedFd> {
        match (&self.anchor, self.far()) {
            _ if self.closed.load(Ordering::Acquire) => Err(Errno::PIPE.into()),
            (Some(anchor), _) => near_end_of_pipe(self.stream, anchor.as_fd()),
            (None, Some(master)) => terminal::slave(master.as_fd()),
            (None, None) => Err(Errno::PIPE.into()),
        }
    }

    /// The daemon's end. `None` after the input has ended, or the port was closed.
    pub fn far(&self) -> Option<Arc<OwnedFd>> {
        lock(&self.far).clone()
    }

    /// Passes on everything that was written before this call. It stops after 2 MiB if a program goes on writing.
    pub fn drain(&self) {
        let _reading = lock(&self.reading);
        let mut drained = 0;
        while let (Some(far), true) = (self.far(), drained < MAX_DRAIN_BYTES && self.stream.gives_output()) {
            match self.read_piece(&far) {
                Ok(Some(bytes)) => drained += bytes,
                Ok(None) | Err(_) => return,
            }
        }
    }

    /// Queues input for the program. Never blocks. If the end of the input was shown, it is taken back.
    pub fn input(&self, bytes: &[u8]) {
        let mut input = lock(&self.input);
        if let Err(e) = self.reopen_input(&mut input) {
            tracing::warn!("input of a run cannot be written: {e}");
        }
        input.queue.extend(bytes);
        drop(input);
        self.input_changed.notify_all();
    }

    /// Takes back the end of the input.
    fn reopen_input(&self, input: &mut Input) -> io::Result<()> {
        input.end = End::Open;
        let mut far = lock(&self.far);
        if let (None, Some(anchor), false) = (&*far, &self.anchor, self.closed.load(Ordering::Acquire)) {
            *far = Some(Arc::new(reopen(anchor.as_fd(), OFlags::WRONLY | OFlags::NONBLOCK)?));
        }
        Ok(())
    }

    /// Ends the input after what is queued. The reader of a pipe sees its end; a terminal has none.
    pub fn end_input(&self) {
        let mut input = lock(&self.input);
        if input.end == End::Open {
            input.end = End::Asked;
        }
        drop(input);
        self.input_changed.notify_all();
    }

    /// Holds input back because the program is about to be captured, until [`Port::release_input`]. When this returns,
    /// keys that were written to a terminal before, like Ctrl-C, have had their effect.
    pub fn hold_input(&self) -> io::Result<()> {
        lock(&self.input).held = true;
        match self.far().filter(|_| self.stream == StreamKind::Tty) {
            Some(master) => terminal::settle_keys(master.as_fd()),
            None => Ok(()),
        }
    }

    /// Takes back the input that the program has not read, and the end of the input if it was shown. Holds further
    /// input back, until [`Port::release_input`]. [`Side::taken`] must not need a lock that the caller has.
    pub fn take_unread(&self) -> io::Result<Unread> {
        let _reporting = lock(&self.reporting);
        let mut input = lock(&self.input);
        input.held = true;
        // Do this first. Otherwise a program that reads now would see the end of the input too early.
        self.reopen_input(&mut input)?;
        let mut bytes = Vec::new();
        if let Some(anchor) = &self.anchor {
            let reader = reopen(anchor.as_fd(), OFlags::RDONLY | OFlags::NONBLOCK)?;
            take_all(reader.as_fd(), &mut bytes)?;
        } else if let Some(far) = self.far() {
            terminal::take_unread(far.as_fd(), &mut bytes)?;
        }
        let taken = bytes.len();
        bytes.extend(input.queue.drain(..));
        Ok(Unread { bytes, taken })
    }

    /// Whether a process has the near end of an input pipe open.
    pub fn has_readers(&self) -> io::Result<bool> {
        self.finds_readers(&lock(&self.input))
    }

    /// Holds an input pipe that no process has open and that contains nothing, so that it can be closed. Returns whether
    /// that is so.
    pub fn retire(&self) -> io::Result<bool> {
        let mut input = lock(&self.input);
        if !input.queue.is_empty() || self.finds_readers(&input)? {
            return Ok(false);
        }
        let is_empty = match &*lock(&self.kept) {
            Some(near) => rustix::io::ioctl_fionread(near)? == 0,
            None => true,
        };
        input.held |= is_empty;
        Ok(is_empty)
    }

    /// While the input is locked, nothing is written, and its end is not shown.
    fn finds_readers(&self, _: &MutexGuard<'_, Input>) -> io::Result<bool> {
        let Some(anchor) = self.anchor.as_ref().filter(|_| self.stream.takes_input()) else {
            return Ok(true);
        };
        if self.closed.load(Ordering::Acquire) {
            return Ok(false);
        }
        let mut kept = lock(&self.kept);
        // After the end of the input there is no far end. Another one keeps what the pipe contains, and tells whether
        // there are readers.
        let far = match self.far() {
            Some(far) => far,
            None => Arc::new(reopen(anchor.as_fd(), OFlags::WRONLY | OFlags::NONBLOCK)?),
        };
        *kept = None;
        let mut polled = [PollFd::new(&*far, PollFlags::empty())];
        let now = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
        let polling = poll(&mut polled, Some(&now));
        *kept = Some(near_end_of_pipe(self.stream, anchor.as_fd())?);
        polling?;
        Ok(!polled[0].revents().contains(PollFlags::ERR))
    }

    /// Lets input go to the program here again.
    pub fn release_input(&self) {
        lock(&self.input).held = false;
        self.input_changed.notify_all();
    }

    /// Closes the daemon's end. Writers then get SIGPIPE, readers see the end, and the session of a terminal gets
    /// SIGHUP.
    pub fn close(&self) {
        let input = lock(&self.input);
        self.closed.store(true, Ordering::Release);
        *lock(&self.kept) = None;
        *lock(&self.far) = None;
        // The eventfd is never read, so it stays readable and ends both threads.
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
        drop(input);
        self.input_changed.notify_all();
    }
}

fn near_end_of_pipe(stream: StreamKind, anchor: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    reopen(
        anchor,
        if stream.takes_input() {
            OFlags::RDONLY
        } else {
            OFlags::WRONLY
        },
    )
}

/// Opens an end of a pipe. The open must not wait for the other end, so it does not block; see fifo(7).
fn reopen(end: BorrowedFd<'_>, flags: OFlags) -> io::Result<OwnedFd> {
    let path = format!("/proc/self/fd/{}", end.as_raw_fd());
    if flags == OFlags::PATH {
        return Ok(rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::empty())?);
    }
    let fd = rustix::fs::open(path, flags | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
    if !flags.contains(OFlags::NONBLOCK) {
        rustix::fs::fcntl_setfl(&fd, flags)?;
    }
    Ok(fd)
}
