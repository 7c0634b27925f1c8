//! Locks of byte ranges that belong to an open file description (F_OFD_SETLK). See fcntl(2).

pub mod marks;
pub mod served;

use crate::{Errno, check};
use std::os::fd::{AsRawFd, BorrowedFd};

/// A lock of a range of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// Whether it is exclusive. `None` is no lock.
    pub write: Option<bool>,
    /// The first byte.
    pub start: u64,
    /// The number of bytes. 0 reaches beyond any end of the file.
    pub length: u64,
}

/// Sets or releases a lock without waiting. Errors: EAGAIN if another owner's lock is in the way.
pub fn set(file: BorrowedFd<'_>, wanted: Range) -> Result<(), Errno> {
    fcntl(file, libc::F_OFD_SETLK, wanted).map(drop)
}

/// A lock that is in the way of this one. It has no [`Range::write`] if there is none.
///
/// It comes with the PID of its process, which is -1 for the lock of a description.
pub fn test(file: BorrowedFd<'_>, wanted: Range) -> Result<(Range, i32), Errno> {
    fcntl(file, libc::F_OFD_GETLK, wanted)
}

/// The `struct flock` of a program's F_GETLK.
#[derive(Debug, Default)]
pub struct Query(pub [u8; size_of::<libc::flock>()]);

impl Query {
    /// The lock that it asks about. `None` if the kernel would refuse it.
    pub fn range(&self, file: BorrowedFd<'_>) -> Option<Range> {
        let [kind, whence] = [0, 2].map(|at| i32::from(i16::from_ne_bytes([self.0[at], self.0[at + 1]])));
        let [start, length] = [8, 16].map(|at| i64::from_ne_bytes(std::array::from_fn(|i| self.0[at + i])));
        let start = start.checked_add(match whence {
            libc::SEEK_SET => 0,
            libc::SEEK_CUR => rustix::fs::tell(file).ok()? as i64,
            libc::SEEK_END => rustix::fs::fstat(file).ok()?.st_size,
            _ => return None,
        })?;
        Some(Range {
            write: Some(
                [libc::F_RDLCK, libc::F_WRLCK]
                    .contains(&kind)
                    .then_some(kind == libc::F_WRLCK)?,
            ),
            start: u64::try_from(start.min(start.checked_add(length)?)).ok()?,
            length: length.unsigned_abs(),
        })
    }

    /// Whether it names a process, which the kernel refuses for the lock of a description.
    pub fn has_pid(&self) -> bool {
        self.0[24..28] != [0; 4]
    }

    /// Fills in the lock that is in the way, with the PID of its holder.
    pub fn answer(&mut self, found: Option<(Range, i32)>) {
        let kind = found.and_then(|it| it.0.write).map_or(libc::F_UNLCK, i32::from) as i16;
        self.0[..2].copy_from_slice(&kind.to_ne_bytes());
        if let Some((range, pid)) = found {
            self.0[2..4].fill(0);
            self.0[8..16].copy_from_slice(&range.start.to_ne_bytes());
            self.0[16..24].copy_from_slice(&range.length.to_ne_bytes());
            self.0[24..28].copy_from_slice(&pid.to_ne_bytes());
        }
    }
}

fn fcntl(file: BorrowedFd<'_>, command: i32, range: Range) -> Result<(Range, i32), Errno> {
    let mut lock = libc::flock {
        l_type: range.write.map_or(libc::F_UNLCK, i32::from) as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: range.start as i64,
        l_len: range.length as i64,
        l_pid: 0,
    };
    // SAFETY: the kernel reads and writes one `struct flock`, which outlives the call.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) }.into())?;
    let kind = i32::from(lock.l_type);
    let found = Range {
        write: (kind != libc::F_UNLCK).then_some(kind == libc::F_WRLCK),
        start: lock.l_start as u64,
        length: lock.l_len as u64,
    };
    Ok((found, lock.l_pid))
}
