//! Lets the files of a volume keep their ctime over a copy. No call can set one, so the server shows the old one until the file
//! changes again. tar and git take another ctime for a change.

use super::Table;
use dunlin_files::local::Inode;
use dunlin_files::wire::FileTime;
use dunlin_sys::mutex::lock;
use dunlin_sys::stat_shim::renumbering::{OldTime, Renumbered};
use rustix::time::{ClockId, clock_gettime};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// The longest tick of the clock by which Linux stamps files is 10 ms.
const MAX_WAIT_MS: usize = 20;
const SECOND: u64 = 1_000_000_000;

#[derive(Clone, Default)]
pub(super) struct ChangeTimes {
    /// The ctime of each file when it was copied, and that of its original.
    copied: Arc<HashMap<Inode, (FileTime, FileTime)>>,
    /// When the copy was in its place. The links and renames until then are no changes.
    settled: Option<FileTime>,
}

impl ChangeTimes {
    /// The row of a file whose inode number is `shown`.
    pub fn row(&self, file: Inode, shown: u64) -> Renumbered {
        let (own, time) = (file.1, self.old_time(file));
        Renumbered { own, shown, time }
    }

    fn old_time(&self, file: Inode) -> Option<OldTime> {
        let &(copied, original) = self.copied.get(&file)?;
        let last = self.settled.map_or(copied, |it| it.max(copied));
        // A file system that counts whole seconds would hide the first changes.
        (copied.1 != 0).then(|| OldTime {
            own: (nanoseconds(copied), nanoseconds(last)),
            shown: nanoseconds(original),
        })
    }
}

fn nanoseconds((seconds, rest): FileTime) -> u64 {
    (seconds.max(0) as u64)
        .saturating_mul(SECOND)
        .saturating_add(rest.into())
}

/// Returns when each change gets a later ctime than this time. `stamp` is as for [`Table::settle_change_times`].
fn outlast<T>(time: FileTime, stamp: impl Fn() -> Option<FileTime>, meanwhile: impl FnOnce() -> T) -> T {
    let (is_past, result) = ((0..2).any(|_| stamp() > Some(time)), meanwhile());
    for _ in (0..MAX_WAIT_MS).take_while(|_| !is_past && now(ClockId::RealtimeCoarse) <= time) {
        std::thread::sleep(Duration::from_millis(1));
    }
    result
}

fn now(clock: ClockId) -> FileTime {
    let time = clock_gettime(clock);
    (time.tv_sec, time.tv_nsec as u32)
}

impl Table {
    pub fn inherit_change_time(&self, file: Inode, own: FileTime, original: FileTime) {
        Arc::make_mut(&mut lock(&self.inner).change_times.copied).insert(file, (own, original));
    }

    /// Returns when each change gives a later ctime than the copy has. `meanwhile` must change no file of it.
    ///
    /// `stamp` changes another file of that disk, and returns its ctime. No later change gets an earlier one. Since Linux 6.13,
    /// a second change within a tick gets the exact time if the first one was read.
    pub fn settle_change_times<T>(&self, stamp: impl Fn() -> Option<FileTime>, meanwhile: impl FnOnce() -> T) -> T {
        let settled = now(ClockId::Realtime);
        lock(&self.inner).change_times.settled = Some(settled);
        outlast(settled, stamp, meanwhile)
    }

    /// Hides a change that has just given a file the ctime `own`.
    pub fn hide_change(&self, file: Inode, own: FileTime, shown: FileTime, stamp: impl Fn() -> Option<FileTime>) {
        self.inherit_change_time(file, own, shown);
        outlast(own, stamp, || ());
    }

    /// The ctime that programs see of a file which has this one on the disk.
    pub fn change_time(&self, file: Inode, own: FileTime) -> FileTime {
        let old = lock(&self.inner).change_times.old_time(file);
        let shown = old.and_then(|it| it.instead_of(nanoseconds(own)));
        shown.map_or(own, |it| ((it / SECOND) as i64, (it % SECOND) as u32))
    }
}
