//! Reads and writes what a PID namespace has beside its tasks.
//!
//! /proc/sys shows that only to members, so a child is made for a moment. It takes a PID in each outer namespace too.

use super::in_namespace;
use crate::errand;
use rustix::io::{Errno, pread, pwrite};
use rustix::thread::LinkNameSpaceType;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::BorrowedFd;

const LAST_PID: &str = "/proc/sys/kernel/ns_last_pid";
const MEMFD_NOEXEC: &str = "/proc/sys/vm/memfd_noexec";
/// How long the child may take. Root of the namespace can stop it.
const PATIENCE_SECONDS: i64 = 10;

/// The state of a PID namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PidSettings {
    /// The next task gets the first free PID above this one.
    last_pid: i32,
    memfd_noexec: u8,
}

impl PidSettings {
    /// No member may make a task meanwhile.
    pub fn read(namespace: BorrowedFd<'_>) -> io::Result<PidSettings> {
        let (last, noexec) = (open_to_write(LAST_PID)?, File::open(MEMFD_NOEXEC)?);
        as_member(namespace, || {
            // The child gives its own PID back.
            let (last_pid, mut digit) = (rustix::process::getpid().as_raw_nonzero().get() - 1, [0u8]);
            write_number(&last, last_pid)?;
            pread(&noexec, &mut digit, 0)?;
            Ok(PidSettings {
                last_pid,
                memfd_noexec: digit[0].saturating_sub(b'0'),
            })
        })
    }

    /// Gives them to a namespace that has all its tasks.
    pub fn write(self, namespace: BorrowedFd<'_>) -> io::Result<()> {
        let last = open_to_write(LAST_PID)?;
        // Linux allows no lower value than the machine's.
        let noexec = (self.memfd_noexec > 0)
            .then(|| open_to_write(MEMFD_NOEXEC))
            .transpose()?;
        as_member(namespace, || {
            noexec
                .iter()
                .try_for_each(|file| write_number(file, self.memfd_noexec.into()))?;
            match write_number(&last, self.last_pid) {
                // It is above this machine's `kernel.pid_max`, where the PIDs would have wrapped around.
                Err(Errno::INVAL) => Ok(()),
                written => written,
            }
        })
    }
}

fn open_to_write(path: &str) -> io::Result<File> {
    File::options().write(true).open(path)
}

/// See [`errand::Calls`] for what `calls` may do.
fn as_member<T: Default + Send>(
    namespace: BorrowedFd<'_>,
    calls: impl Fn() -> Result<T, Errno> + Sync,
) -> io::Result<T> {
    in_namespace(namespace, LinkNameSpaceType::ProcessID, || {
        let result = Cell::new(T::default());
        errand::in_own_process(&|| {
            errand::shield(PATIENCE_SECONDS)?;
            calls().map(|it| result.set(it))
        })?;
        Ok(result.into_inner())
    })
}

fn write_number(file: &File, number: i32) -> Result<(), Errno> {
    let mut text = io::Cursor::new([0u8; 16]);
    write!(text, "{number}").map_err(|_| Errno::RANGE)?;
    pwrite(file, &text.get_ref()[..text.position() as usize], 0).map(drop)
}
