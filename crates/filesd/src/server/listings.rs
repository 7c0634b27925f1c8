//! Lists the directories of a volume in an order that each owner has: the offset after an entry is a hash of its name.

use super::positions::{DOTS, is_native_end, offset_after};
use super::table::stat_of;
use super::{CallContext, link_of};
use dunlin_files::local::{Inode, is_reserved, stat_at};
use dunlin_files::wire::{ListedEntry, MAX_DATA, ROOT};
use dunlin_sys::mutex::lock;
use rustix::fs::{self, FileType, Mode, OFlags};
use rustix::io::{Errno, Result};
use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

/// How many listings are kept for their next call.
const MOST_KEPT: usize = 8;

/// Offsets, each with its name and its inode number.
type Sorted = Arc<Vec<(u64, Vec<u8>, u64)>>;

/// By opening.
#[derive(Default)]
pub(super) struct Listings(Mutex<VecDeque<(u64, Sorted)>>);

impl Listings {
    fn get(&self, opening: u64, directory: &OwnedFd, offset: u64) -> Result<Sorted> {
        if let Some((_, sorted)) = lock(&self.0).iter().find(|it| it.0 == opening && offset != 0) {
            return Ok(sorted.clone());
        }
        let (own, mut sorted) = (
            fs::open(link_of(directory), OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?,
            Vec::new(),
        );
        for entry in fs::Dir::new(own)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            sorted.push((offset_after(name), name.to_vec(), entry.ino()));
        }
        sorted.sort_unstable();
        let (sorted, mut kept) = (Arc::new(sorted), lock(&self.0));
        kept.retain(|it| it.0 != opening);
        kept.truncate(MOST_KEPT - 1);
        kept.push_front((opening, sorted.clone()));
        Ok(sorted)
    }
}

impl CallContext<'_> {
    pub(super) fn list_sorted(
        &self,
        kept: &Listings,
        number: u64,
        offset: u64,
        length: u32,
    ) -> Result<Vec<ListedEntry>> {
        /// An entry of FUSE without its name.
        const HEADER: usize = 24;
        let opening = self.table.held_opening(self.holder, number)?;
        self.check_common_offsets(number, &opening.file)?;
        let mut unlisted = lock(&opening.unlisted);
        unlisted.take_if(|_| offset == 0);
        let offset = unlisted.as_ref().filter(|it| it.offset == offset).map_or(offset, |_| 0);
        if is_native_end(offset) {
            return Ok(Vec::new());
        }
        let sorted = kept.get(number, &opening.file, offset)?;
        let is_due = |it: &&(u64, Vec<u8>, u64)| unlisted.as_ref().is_none_or(|rest| rest.names.contains(&it.0));
        let (mut room, mut entries) = ((length as usize).min(MAX_DATA / 4), Vec::new());
        for (next, name, inode) in sorted[sorted.partition_point(|it| it.0 <= offset)..]
            .iter()
            .filter(is_due)
        {
            // A lookup of `..` would enter the volume's own mount.
            let (file, mode) = match (*next > DOTS).then(|| stat_at(&opening.file, name)) {
                _ if opening.node == ROOT && is_reserved(name) => continue,
                None => (
                    Inode(Inode::of(&stat_of(&opening.file)?).0, *inode),
                    FileType::Directory.as_raw_mode(),
                ),
                Some(Ok(stat)) => (Inode::of(&stat), stat.stx_mode.into()),
                Some(Err(Errno::NOENT)) => continue,
                Some(Err(error)) => return Err(error),
            };
            entries.push(ListedEntry {
                name: name.clone(),
                inode: self.table.number_of(file),
                mode,
                next: *next,
            });
            room = room.saturating_sub(HEADER + name.len());
            if room == 0 {
                break;
            }
        }
        Ok(entries)
    }
}
