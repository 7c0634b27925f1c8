//! The inode numbers and ctimes that the view of a volume shows: those from before its copies. No call can set either, and
//! programs tell by them whether a file is still the same.

use super::Table;
use dunlin_files::local::Inode;
use dunlin_files::wire::{FileTime, ROOT};
use dunlin_sys::mutex::lock;
use dunlin_sys::stat_shim::renumbering::{OldTime, Renumbered, Renumbering};
use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

const SECOND: u64 = 1_000_000_000;

/// The receiver of a copy fills it.
#[derive(Default)]
pub struct Numbering {
    /// It keeps the numbers of new files apart from the inherited ones.
    offset: u64,
    rows: Mutex<Rows>,
}

#[derive(Default)]
struct Rows {
    by_file: HashMap<Inode, Renumbered>,
    by_shown: HashMap<u64, Inode>,
    /// The files whose rows have changed since [`Numbering::all`].
    recent: HashSet<Inode>,
}

fn nanoseconds((seconds, rest): FileTime) -> u64 {
    (seconds.max(0) as u64)
        .saturating_mul(SECOND)
        .saturating_add(rest.into())
}

impl Numbering {
    /// For a copy that is made in this epoch.
    pub fn of_epoch(epoch: u64) -> Numbering {
        Numbering {
            offset: epoch << 40,
            rows: Mutex::default(),
        }
    }

    fn row_in(&self, rows: &Rows, file: Inode) -> Renumbered {
        rows.by_file.get(&file).copied().unwrap_or(Renumbered {
            own: file.1,
            shown: file.1.wrapping_add(self.offset),
            time: None,
        })
    }

    pub(super) fn of(&self, file: Inode) -> u64 {
        self.row_in(&lock(&self.rows), file).shown
    }

    /// A file of the copy shows this number, and the `original` ctime while its own is in a range.
    pub fn inherit(&self, file: Inode, shown: u64, own: RangeInclusive<FileTime>, original: FileTime) {
        // A file system that counts whole seconds would hide the first changes.
        let time = (own.start().1 != 0).then(|| OldTime {
            own: (nanoseconds(*own.start()), nanoseconds(*own.end())),
            shown: nanoseconds(original),
        });
        let rows = &mut *lock(&self.rows);
        rows.by_file.insert(
            file,
            Renumbered {
                own: file.1,
                shown,
                time,
            },
        );
        rows.recent.insert(file);
        // The inode of a removed file may be used again, and must not show this number then.
        if let Some(removed) = rows.by_shown.insert(shown, file).filter(|other| *other != file)
            && rows.by_file.get(&removed).is_some_and(|row| row.shown == shown)
        {
            rows.by_file.remove(&removed);
            rows.recent.insert(removed);
        }
    }

    /// All rows. `top` is the directory of the volume.
    pub fn all(&self, top: Inode) -> Renumbering {
        let mut rows = lock(&self.rows);
        rows.recent = HashSet::new();
        let of_top = Renumbered {
            shown: ROOT,
            ..self.row_in(&rows, top)
        };
        let all = Vec::from_iter([of_top].into_iter().chain(rows.by_file.values().copied()));
        drop(rows);
        Renumbering::new(all, self.offset)
    }

    /// The rows that have changed since then.
    pub fn recent(&self) -> Renumbering {
        let rows = lock(&self.rows);
        Renumbering::new(
            rows.recent.iter().map(|file| self.row_in(&rows, *file)).collect(),
            self.offset,
        )
    }
}

impl Table {
    pub fn inherit_numbers(&self, numbering: Arc<Numbering>) {
        lock(&self.inner).numbering = numbering;
    }

    pub fn numbering(&self) -> Arc<Numbering> {
        lock(&self.inner).numbering.clone()
    }

    /// The ctime that the view shows of a file which has this one on the disk.
    pub fn change_time(&self, file: Inode, own: FileTime) -> FileTime {
        let numbering = self.numbering();
        let old = numbering.row_in(&lock(&numbering.rows), file).time;
        let shown = old.and_then(|old| old.instead_of(nanoseconds(own)));
        shown.map_or(own, |time| ((time / SECOND) as i64, (time % SECOND) as u32))
    }
}
