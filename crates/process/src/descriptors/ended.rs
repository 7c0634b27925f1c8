//! A file in /proc of a process that has ended, as monitors keep them. Each read fails with ESRCH, so the file of any ended
//! thread can take its place.

use crate::descriptors::file::process_of;
use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::files::DELETED;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, pread};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

/// The files that behave so.
const NAMES: [&[u8]; 3] = [b"/stat", b"/statm", b"/status"];

/// Such a file at its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedStatus;

fn has_ended(file: &File) -> bool {
    pread(file, &mut [0], 0) == Err(Errno::SRCH)
}

impl Kind for EndedStatus {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        let path = look.target().strip_suffix(DELETED).unwrap_or(look.target());
        let is_one = process_of(path).is_some() && NAMES.iter().any(|name| path.ends_with(name));
        Ok(is_one
            && !look.is_path()
            && look.glimpse.position() == 0
            && File::open(look.link()?).is_ok_and(|it| has_ended(&it)))
    }

    fn capture(_: &Look<'_>) -> Found<Captured<Self>> {
        Ok(Ok(Captured::State(EndedStatus)))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let open = || {
            let thread = std::thread::Builder::new().spawn(|| File::open("/proc/thread-self/statm"))?;
            let file = thread.join().map_err(|_| io::ErrorKind::Other)??;
            // The kernel releases a thread just after it has woken the one that joins it.
            while pread(&file, &mut [0], 0).is_ok() {
                std::thread::yield_now();
            }
            fcntl_setfl(&file, making.flags & OFlags::NONBLOCK)?;
            Ok(file.into())
        };
        making.during("opening a file in /proc", open()).map(Ok)
    }
}
