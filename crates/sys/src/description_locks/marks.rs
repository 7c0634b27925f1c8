//! Tells init for which files the daemon must answer F_GETLK. See "Holders of locks" in docs/design/files.md.
//!
//! A *mark* is a shared lock of one byte of a directory that only root can open. So it ends with its process, and init
//! finds it without a message.

use super::{Range, set, test};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, makedev, open, openat, statx};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::LazyLock;

/// In the nest's /proc.
const PLACE: &str = "1/fd";

/// What init can find.
#[derive(Debug, Clone, Copy)]
pub enum Mark {
    /// A daemon is there.
    Daemon,
    /// Another node has the locks of the files with this device number.
    Device(u64),
    /// A process of another node has record locks of a file with this inode number.
    Inode(u64),
}

impl Mark {
    /// It lasts as long as the result. `proc` is the nest's /proc.
    pub fn set(self, proc: BorrowedFd<'_>) -> io::Result<OwnedFd> {
        let place = openat(proc, PLACE, OFlags::CLOEXEC, Mode::empty())?;
        let (write, start, length) = (Some(false), self.offset(), 1);
        set(place.as_fd(), Range { write, start, length })?;
        Ok(place)
    }

    fn offset(self) -> u64 {
        match self {
            Mark::Daemon => 0,
            Mark::Device(device) => device % (1 << 60) * 2 + 1,
            Mark::Inode(inode) => inode % (1 << 60) * 2 + 2,
        }
    }
}

/// For init: whether the daemon is to answer the F_GETLK or F_SETLEASE of a thread's descriptor. No file server is asked.
pub fn concern(tid: i32, number: i32, may_be_in_view: bool) -> bool {
    static OWN: LazyLock<Option<OwnedFd>> =
        LazyLock::new(|| open(format!("/proc/{PLACE}"), OFlags::CLOEXEC, Mode::empty()).ok());
    let (Some(place), write) = (OWN.as_ref(), Some(true)) else {
        return false;
    };
    let has_any =
        |start, length| test(place.as_fd(), Range { write, start, length }).is_ok_and(|it| it.0.write.is_some());
    let has = |mark: Mark| has_any(mark.offset(), 1);
    let file = || {
        statx(
            CWD,
            format!("/proc/{tid}/fd/{number}"),
            AtFlags::STATX_DONT_SYNC,
            StatxFlags::INO,
        )
    };
    (may_be_in_view || has_any(1, 0))
        && has(Mark::Daemon)
        && file().is_ok_and(|it| {
            may_be_in_view && it.stx_dev_major == 0
                || has(Mark::Inode(it.stx_ino))
                || has(Mark::Device(makedev(it.stx_dev_major, it.stx_dev_minor)))
        })
}
