//! Descriptions in /dev/shm whose offset a move has *parted*: processes have shared it, and each node now has its own.
//!
//! The first of them that uses its offset keeps it. The shm service fails such calls of the others. See docs/design/shm.md.

use crate::fdcalls::{ask_words, tell_words};
use crate::nr;
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, BorrowedFd};

/// The ioctl(2) that returns the [words](OffsetTicket::words) of a description.
pub const TELL: u32 = 0x8018_d110;
/// The ioctl(2) that sets them. Only root may make it.
pub const PART: u32 = 0x4018_d111;

/// What all descriptions of one parted offset have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetTicket {
    /// The slot of the node that knows whether one of them has used it.
    pub node: u16,
    /// A random number.
    pub number: u64,
}

impl OffsetTicket {
    /// Its form in an ioctl(2). A description that is not parted has zeros.
    pub fn words(self) -> [u64; 3] {
        [1, self.node.into(), self.number]
    }

    /// The reverse of that.
    pub fn from_words([is_parted, node, number]: [u64; 3]) -> Option<OffsetTicket> {
        let node = node.try_into().ok().filter(|_| is_parted != 0)?;
        Some(OffsetTicket { node, number })
    }
}

/// `None` unless a description in /dev/shm is parted. A tmpfs has none.
pub fn ticket_of(file: BorrowedFd<'_>) -> Option<OffsetTicket> {
    OffsetTicket::from_words(ask_words(file, TELL).ok()?)
}

/// Parts a description in /dev/shm, if its file system knows that.
pub fn part(file: impl AsFd, ticket: OffsetTicket) -> std::io::Result<()> {
    match tell_words(file.as_fd(), PART, ticket.words()) {
        Err(error) if error.0 != libc::ENOTTY => Err(error.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Whether a system call uses the offset of the description that it `writes`, or else of the one that it reads.
pub fn is_used_by((number, arguments): (i64, [u64; 6]), writes: bool) -> bool {
    match number {
        nr::READ | nr::READV | nr::WRITE | nr::WRITEV => true,
        nr::PREADV2 | nr::PWRITEV2 => arguments[3] == u64::MAX,
        nr::SENDFILE => writes || arguments[2] == 0,
        nr::SPLICE | nr::COPY_FILE_RANGE => arguments[if writes { 3 } else { 1 }] == 0,
        _ => false,
    }
}
