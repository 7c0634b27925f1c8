//! Parses the messages of a userfaultfd.

use super::{Uffd, UffdError};
use std::os::fd::{FromRawFd, OwnedFd};

/// The size of one message.
pub(super) const MESSAGE_BYTES: usize = 32;

/// The reason for a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// The page does not exist.
    Missing,
    /// The page exists in the file, but not in this page table.
    Minor,
    /// It is write-protected.
    WriteProtect,
}

/// One message of a userfaultfd.
#[derive(Debug)]
pub enum Event {
    /// A thread waits for a page. Installing the page wakes it, and so does [`Uffd::wake`].
    Fault {
        /// The page's address.
        address: u64,
        /// Whether the thread wants to write.
        write: bool,
        /// The reason for the fault.
        kind: FaultKind,
    },
    /// The process forked. The caller of fork waits until this message is read.
    Fork {
        /// The userfaultfd of the child's address space, with the same ranges registered.
        child: Uffd,
    },
    /// A range moved. The caller of mremap waits until this message is read. An `Unmap` of the old range follows,
    /// unless the caller kept that (`MREMAP_DONTUNMAP`).
    Remap {
        /// The old address.
        from: u64,
        /// The new address.
        to: u64,
        /// The old length in bytes.
        len: u64,
    },
    /// The pages of a range are about to be dropped. The caller of madvise waits until this message is read.
    Remove {
        /// The first address of the range.
        start: u64,
        /// The address after the last.
        end: u64,
    },
    /// A range is no longer mapped. The caller waits until this message is read.
    Unmap {
        /// The first address of the range.
        start: u64,
        /// The address after the last.
        end: u64,
    },
}

/// A change of an address space, as reported by a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The process forked.
    Fork,
    /// As [`Event::Remap`].
    Remap {
        /// The old address.
        from: u64,
        /// The new address.
        to: u64,
        /// The old length in bytes.
        len: u64,
    },
    /// As [`Event::Remove`].
    Remove {
        /// The first address of the range.
        start: u64,
        /// The address after the last.
        end: u64,
    },
    /// As [`Event::Unmap`].
    Unmap {
        /// The first address of the range.
        start: u64,
        /// The address after the last.
        end: u64,
    },
}

/// The changes in messages that a dead process had read. The descriptor of a fork has died with that process.
pub fn changes(messages: &[u8]) -> Vec<Change> {
    messages
        .as_chunks::<MESSAGE_BYTES>()
        .0
        .iter()
        .filter_map(|message| change(message))
        .collect()
}

fn word(message: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(message[at..at + 8].try_into().expect("a message has 32 bytes"))
}

/// `None` if the message reports no change.
fn change(message: &[u8]) -> Option<Change> {
    Some(match message[0] {
        0x13 => Change::Fork,
        0x14 => Change::Remap {
            from: word(message, 8),
            to: word(message, 16),
            len: word(message, 24),
        },
        0x15 => Change::Remove {
            start: word(message, 8),
            end: word(message, 16),
        },
        0x16 => Change::Unmap {
            start: word(message, 8),
            end: word(message, 16),
        },
        _ => return None,
    })
}

/// `None` if the message is of a kind that was not negotiated.
pub(super) fn parse(message: &[u8]) -> Result<Option<Event>, UffdError> {
    if message[0] == 0x12 {
        let flags = word(message, 8);
        return Ok(Some(Event::Fault {
            address: word(message, 16),
            write: flags & 1 != 0,
            kind: match flags & 6 {
                0 => FaultKind::Missing,
                4 => FaultKind::Minor,
                _ => FaultKind::WriteProtect,
            },
        }));
    }
    // The kernel sends only the kinds that were negotiated.
    let Some(change) = change(message) else { return Ok(None) };
    Ok(Some(match change {
        Change::Fork => {
            let number = word(message, 8) as u32 as i32;
            // SAFETY: the kernel has put this new descriptor into our table for this message; nobody else knows it.
            let fd = unsafe { OwnedFd::from_raw_fd(number) };
            Event::Fork {
                child: Uffd::from_fd(fd)?,
            }
        }
        Change::Remap { from, to, len } => Event::Remap { from, to, len },
        Change::Remove { start, end } => Event::Remove { start, end },
        Change::Unmap { start, end } => Event::Unmap { start, end },
    }))
}
