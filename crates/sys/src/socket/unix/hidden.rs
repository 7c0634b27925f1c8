//! Reads the queues of unix sockets that no system call shows without a change.
//!
//! A connection that nobody has accepted has no descriptor, and accept(2) cannot be undone. A peek clears the error that
//! waits in a socket, and does not show where an urgent byte is. So these queues are copied from the kernel's memory. All
//! functions fail on a kernel without BTF, with other types, or under `lockdown=confidentiality`.

mod kernel;
#[cfg(test)]
mod tests;

use super::{Credentials, MAX_BYTES};
use crate::rights::Rights;
use kernel::Kernel;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{LazyLock, Once};

static KERNEL: LazyLock<io::Result<Kernel>> = LazyLock::new(Kernel::load);

/// A connection in the queue of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The inode of the socket that has called. `None` if that is closed.
    pub socket: Option<u64>,
    /// The name of that socket. An abstract one begins with a zero byte.
    pub name: Option<Vec<u8>>,
    /// The PID that SO_PEERCRED will show, in the reader's PID namespace.
    pub process: i32,
    /// The user and the groups that SO_PEERCRED and SO_PEERGROUPS will show.
    pub rights: Rights,
    /// Recognizes it for as long as it waits.
    pub mark: CallerMark,
    /// The SO_COOKIE of the socket that has called, or 0 if nobody has asked for that.
    cookie: u64,
    /// The address of the socket that accept(2) will return.
    embryo: u64,
}

/// Recognizes a [`Caller`], also after its socket is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallerMark {
    /// A hash of its process and of the addresses of both sockets.
    Place(u64),
    /// The SO_COOKIE of its socket, which is known before connect(2).
    Cookie(u64),
}

impl CallerMark {
    /// The mark that the connection of this socket has, or will have.
    pub fn of(socket: BorrowedFd<'_>) -> io::Result<CallerMark> {
        Ok(CallerMark::Cookie(rustix::net::sockopt::socket_cookie(socket)?))
    }

    /// Whether it is a mark of this caller.
    pub fn fits(self, caller: &Caller) -> bool {
        self == caller.mark || self == CallerMark::Cookie(caller.cookie)
    }
}

/// A message, or a part of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unread {
    /// The payload.
    pub bytes: Vec<u8>,
    /// The [tags](crate::holders::TableEntry::description) of the descriptions that were sent with it.
    pub descriptions: Vec<u64>,
    /// The sender, if the kernel has recorded it.
    pub credentials: Option<Credentials>,
    /// Whether it is the urgent byte (MSG_OOB).
    pub is_urgent: bool,
}

/// Begins to load what the other functions need. That takes too long for a freeze.
pub fn prepare() {
    static BEGUN: Once = Once::new();
    BEGUN.call_once(|| {
        // Without the thread, the first use loads it.
        let _ = crate::threads::spawn("unix queues", || LazyLock::force(&KERNEL).is_ok());
    });
}

/// The connections that wait in a listener, the oldest first.
pub fn callers(listener: BorrowedFd<'_>) -> io::Result<Vec<Caller>> {
    let kernel = kernel()?;
    kernel.callers(kernel.socket(listener)?)
}

/// What the first callers of a listener have written. They must not write meanwhile, and nobody may accept them.
pub fn written_by(first: &[Caller], listener: BorrowedFd<'_>) -> io::Result<Vec<Vec<Unread>>> {
    let kernel = kernel()?;
    if_steady(|| {
        let mut room = MAX_BYTES;
        let queues = first.iter().map(|caller| kernel.messages(caller.embryo, &mut room));
        let queues = queues.collect::<io::Result<Vec<_>>>()?;
        // The kernel frees nothing of a connection before it is accepted, and it never returns to the queue.
        let waiting = callers(listener)?;
        let marks = waiting.iter().map(|caller| caller.mark).take(first.len());
        match marks.eq(first.iter().map(|caller| caller.mark)) {
            true => Ok(queues),
            false => Err(changed()),
        }
    })
}

/// What waits in a connected socket of streams or packets. Nobody may use the connection meanwhile.
pub fn unread(socket: BorrowedFd<'_>) -> io::Result<Vec<Unread>> {
    let kernel = kernel()?;
    let socket = kernel.socket(socket)?;
    if_steady(|| {
        let mut room = MAX_BYTES;
        kernel.messages(socket, &mut room)
    })
}

/// The inodes of the unix sockets that are on their way to this one (SCM_RIGHTS), or to one of those.
pub fn sockets_in_flight(receiver: BorrowedFd<'_>) -> io::Result<BTreeSet<u64>> {
    let kernel = kernel()?;
    let mut inodes = BTreeSet::new();
    let mut receivers = vec![kernel.socket(receiver)?];
    while let Some(receiver) = receivers.pop() {
        for (inode, socket) in kernel.sockets_sent_to(receiver)? {
            if inodes.insert(inode) {
                receivers.push(socket);
            }
        }
    }
    Ok(inodes)
}

fn kernel() -> io::Result<&'static Kernel> {
    let loaded = KERNEL.as_ref();
    loaded.map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error.to_string()))
}

/// A user can have a hidden copy of a socket, and empty it meanwhile. The freed memory may then hold the bytes of another
/// user. So a result counts only if a second read confirms it.
fn if_steady<T: PartialEq>(read: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let first = read()?;
    match read()? == first {
        true => Ok(first),
        false => Err(changed()),
    }
}

fn changed() -> io::Error {
    io::Error::other("the queue has changed while it was read")
}
