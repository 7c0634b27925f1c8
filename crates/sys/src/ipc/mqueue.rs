//! POSIX message queues, see mq_overview(7). Names have no leading slash, as in the system calls.

pub mod saved;

use super::operation::{MAX_TEXT_BYTES, Returned, returned};
use crate::{Errno, check};
pub use libc::{SYS_mq_getsetattr, SYS_mq_notify, SYS_mq_open, SYS_mq_timedreceive, SYS_mq_timedsend, SYS_mq_unlink};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::time::{Duration, UNIX_EPOCH};

/// The layout is that of `struct mq_attr`.
#[derive(Debug, Default, Clone, Copy)]
#[repr(C)]
pub struct Attributes {
    flags: u64,
    /// How many messages fit.
    pub capacity: u64,
    /// The longest message.
    pub message_bytes: u64,
    /// How many messages wait.
    pub messages: u64,
    reserved: [u64; 4],
}

/// See mq_getattr(3). Fails with EBADF for any other kind of file, and asks no file system.
pub fn attributes(queue: BorrowedFd<'_>) -> Result<Attributes, Errno> {
    let mut attributes = Attributes::default();
    // SAFETY: the kernel fills the structure, which lives across the call.
    check(unsafe { libc::syscall(SYS_mq_getsetattr, queue.as_raw_fd(), 0usize, &raw mut attributes) })?;
    Ok(attributes)
}

/// The process that waits for a notification, see mq_notify(3). The descriptor must be open for reading.
pub fn notified(queue: BorrowedFd<'_>) -> io::Result<Option<i32>> {
    // Reading a queue gives a line about its state.
    let mut line = [0u8; 128];
    let length = rustix::io::pread(queue, &mut line[..], 0)?;
    let state = String::from_utf8_lossy(&line[..length]);
    let pid = state
        .split_once("NOTIFY_PID:")
        .and_then(|(_, pid)| pid.trim().parse::<i32>().ok());
    Ok(pid.filter(|pid| *pid != 0))
}

/// Opens a queue of the calling thread's IPC namespace. Only the access mode of `flags` counts.
pub fn open(name: &[u8], flags: OFlags) -> io::Result<OwnedFd> {
    // Without O_NONBLOCK, the owner could make us wait by a lease.
    open_with(
        &CString::new(name)?,
        (flags & OFlags::ACCMODE) | OFlags::NONBLOCK,
        &Attributes::default(),
    )
}

/// Removes a name of the calling thread's IPC namespace.
pub fn unlink(name: &[u8]) -> io::Result<()> {
    let name = CString::new(name)?;
    // SAFETY: the kernel reads the string, which lives across the call.
    check(unsafe { libc::syscall(SYS_mq_unlink, name.as_ptr()) })?;
    Ok(())
}

/// Makes a queue for messages of one byte that only root may open again. It has an IPC namespace of its own and counts
/// for no real user. So no program finds it, and it uses up no limit of a program.
pub fn make_private(name: &'static CStr, capacity: u64) -> io::Result<OwnedFd> {
    let make = move || {
        // SAFETY: a call on plain integers. It changes this thread alone, which ends soon.
        check(unsafe { libc::unshare(libc::CLONE_NEWIPC) }.into())?;
        become_anonymous()?;
        let attributes = Attributes {
            capacity,
            message_bytes: 1,
            ..Attributes::default()
        };
        open_with(name, OFlags::CREATE | OFlags::RDWR | OFlags::NONBLOCK, &attributes)
    };
    let thread = std::thread::Builder::new().name("make queue".into()).spawn(make)?;
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Gives the calling thread a real user that nobody has. mq_notify(3) reports the real user of a sender.
pub fn become_anonymous() -> Result<(), Errno> {
    set_real_user(u32::MAX - 1)
}

fn set_real_user(user: u32) -> Result<(), Errno> {
    const UNCHANGED: u32 = u32::MAX;
    // SAFETY: numbers only; as a raw call it changes the calling thread alone.
    check(unsafe { libc::syscall(libc::SYS_setresuid, user, UNCHANGED, UNCHANGED) }).map(drop)
}

fn open_with(name: &CStr, flags: OFlags, attributes: &Attributes) -> io::Result<OwnedFd> {
    // SAFETY: the kernel reads the string and the structure, which live across the call.
    let fd = check(unsafe { libc::syscall(SYS_mq_open, name.as_ptr(), flags.bits(), 0, attributes) })?;
    // SAFETY: the call returned a new descriptor that nobody else knows.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// How long a call may block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Blocking {
    /// It fails with EAGAIN instead.
    Never,
    /// So many nanoseconds. A deadline would depend on the clock of a node.
    For(u64),
    /// Without a limit.
    Forever,
}

/// A call on a queue as data, so that another process can make it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum QueueOperation {
    /// Sends a text with a priority.
    Send(#[serde(with = "serde_bytes")] Vec<u8>, u32, Blocking),
    /// The output is the priority in four bytes, and the text.
    Receive(Blocking),
    /// The output is the part of `struct mq_attr` from `mq_maxmsg` to `mq_curmsgs`.
    GetAttributes,
}

impl QueueOperation {
    /// Makes the call. The descriptor's O_NONBLOCK must be clear if the call may block.
    pub fn execute(&self, queue: BorrowedFd<'_>) -> Returned {
        returned(self.attempt(queue))
    }

    fn attempt(&self, queue: BorrowedFd<'_>) -> Result<(i64, Vec<u8>), Errno> {
        let fd = queue.as_raw_fd();
        match self {
            QueueOperation::Send(text, priority, blocking) => {
                // SAFETY: the kernel reads the text and the deadline, which live across the call.
                blocking.call(|deadline| unsafe {
                    libc::syscall(SYS_mq_timedsend, fd, text.as_ptr(), text.len(), *priority, deadline)
                })?;
                Ok((0, Vec::new()))
            }
            QueueOperation::Receive(blocking) => {
                let room = MAX_TEXT_BYTES.min(attributes(queue)?.message_bytes as usize);
                let (mut text, mut priority) = (vec![0u8; room], 0u32);
                // SAFETY: the kernel writes at most `room` bytes and the priority. All live across the call.
                let length = blocking.call(|deadline| unsafe {
                    libc::syscall(
                        SYS_mq_timedreceive,
                        fd,
                        text.as_mut_ptr(),
                        room,
                        &raw mut priority,
                        deadline,
                    )
                })?;
                Ok((length, [&priority.to_le_bytes(), &text[..length as usize]].concat()))
            }
            QueueOperation::GetAttributes => {
                let now = attributes(queue)?;
                Ok((
                    0,
                    [now.capacity, now.message_bytes, now.messages]
                        .map(u64::to_le_bytes)
                        .concat(),
                ))
            }
        }
    }

    /// The call that gives back the message that this one has received. It never blocks.
    pub fn reverse(&self, returned: &Returned) -> Option<QueueOperation> {
        Self::resend(&returned.output).filter(|_| matches!(self, QueueOperation::Receive(_)))
    }

    fn resend(received: &[u8]) -> Option<QueueOperation> {
        let (priority, text) = received.split_first_chunk()?;
        Some(QueueOperation::Send(
            text.to_vec(),
            u32::from_le_bytes(*priority),
            Blocking::Never,
        ))
    }

    /// Takes time off the call's timeout, if it has one.
    pub fn shorten(&mut self, by: Duration) {
        if let QueueOperation::Send(_, _, Blocking::For(left)) | QueueOperation::Receive(Blocking::For(left)) = self {
            *left = left.saturating_sub(by.as_nanos() as u64);
        }
    }
}

impl Blocking {
    /// Makes a call that takes a deadline. Callers share one description, so a past deadline replaces O_NONBLOCK.
    fn call(self, make: impl FnOnce(*const libc::timespec) -> i64) -> Result<i64, Errno> {
        let deadline = match self {
            Blocking::Never => Duration::ZERO,
            Blocking::For(nanoseconds) => UNIX_EPOCH.elapsed().unwrap_or_default() + Duration::from_nanos(nanoseconds),
            Blocking::Forever => return check(make(std::ptr::null())),
        };
        let deadline = libc::timespec {
            tv_sec: deadline.as_secs() as i64,
            tv_nsec: deadline.subsec_nanos().into(),
        };
        match check(make(&raw const deadline)) {
            Err(Errno(libc::ETIMEDOUT | libc::EINTR)) if self == Blocking::Never => Err(Errno(libc::EAGAIN)),
            result => result,
        }
    }
}
