//! Lets the files of a volume keep their ctime over a copy. No call can set one, so the server shows the old one until the file
//! changes again. tar and git take another ctime for a change.

use super::Table;
use dunlin_files::local::Inode;
use dunlin_files::wire::FileTime;
use dunlin_sys::mutex::lock;
use rustix::time::{ClockId, clock_gettime};
use std::collections::HashMap;
use std::time::Duration;

/// The longest tick of the clock by which Linux stamps files is 10 ms.
const MAX_WAIT_MS: usize = 20;

#[derive(Default)]
pub(super) struct ChangeTimes {
    /// The ctime of each file when it was copied, and that of its original.
    copied: HashMap<Inode, (FileTime, FileTime)>,
    /// When the copy was in its place. The links and renames until then are no changes.
    settled: Option<FileTime>,
}

fn now(clock: ClockId) -> FileTime {
    let time = clock_gettime(clock);
    (time.tv_sec, time.tv_nsec as u32)
}

impl Table {
    pub fn inherit_change_time(&self, file: Inode, own: FileTime, original: FileTime) {
        lock(&self.inner).change_times.copied.insert(file, (own, original));
    }

    /// Returns when each change gives a later ctime than the copy has. `meanwhile` must change no file of it.
    ///
    /// `stamp` changes another file of that disk, and returns its ctime. No later change gets an earlier one. Since Linux 6.13,
    /// a second change within a tick gets the exact time if the first one was read.
    pub fn settle_change_times<T>(&self, stamp: impl Fn() -> Option<FileTime>, meanwhile: impl FnOnce() -> T) -> T {
        let settled = now(ClockId::Realtime);
        lock(&self.inner).change_times.settled = Some(settled);
        let (is_past, result) = ((0..2).any(|_| stamp() > Some(settled)), meanwhile());
        for _ in (0..MAX_WAIT_MS).take_while(|_| !is_past && now(ClockId::RealtimeCoarse) <= settled) {
            std::thread::sleep(Duration::from_millis(1));
        }
        result
    }

    /// The ctime that programs see of a file which has this one on the disk.
    pub fn change_time(&self, file: Inode, own: FileTime) -> FileTime {
        let inner = lock(&self.inner);
        match inner.change_times.copied.get(&file).zip(inner.change_times.settled) {
            // A file system that counts whole seconds would hide the first changes.
            Some((&(copied, original), settled)) if (copied..=settled).contains(&own) && own.1 != 0 => original,
            _ => own,
        }
    }
}
