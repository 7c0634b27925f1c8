//! Brings a copy to its disk steadily. The fsync(2) of a program waits for all that is queued there.

use super::tree::reopen;
use dunlin_files::local::{Inode, stat_at};
use dunlin_sys::fdcalls::{begin_writeback, write_back};
use rustix::fs::{self, FileType, OFlags};
use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};

/// The most bytes and writes that go to the disk at once, and how many such batches are under way.
const BATCH: (u64, usize) = (1 << 20, 32);
const UNDER_WAY: usize = 3;
/// More files than this are synced with their whole file system.
const MAX_SINGLE: usize = 16;

type Batch = Vec<(File, Range<u64>)>;

#[derive(Default)]
pub(super) struct Writeback {
    next: Batch,
    under_way: VecDeque<Batch>,
    /// The files and directories that have changed since the last sync. `None` if any may have.
    changed: Option<HashMap<Inode, OwnedFd>>,
}

impl Writeback {
    pub fn wrote(&mut self, file: File, range: Range<u64>) -> io::Result<()> {
        self.next.push((file, range));
        let bytes: u64 = self.next.iter().map(|(_, range)| range.end - range.start).sum();
        if bytes < BATCH.0 && self.next.len() < BATCH.1 {
            return Ok(());
        }
        let write = |batch: &Batch, waits| {
            batch
                .iter()
                .try_for_each(|(file, range)| write_back(file.as_fd(), range, waits))
        };
        if self.under_way.len() == UNDER_WAY {
            write(&self.under_way.pop_front().unwrap_or_default(), true)?;
        }
        write(&self.next, false)?;
        self.under_way.push_back(std::mem::take(&mut self.next));
        Ok(())
    }

    /// Notes a change of a file's content or properties, or of a directory's entries.
    pub fn changes(&mut self, file: &OwnedFd) -> io::Result<()> {
        let Some(all) = &mut self.changed else { return Ok(()) };
        let stat = stat_at(file, b"")?;
        let kind = FileType::from_raw_mode(stat.stx_mode.into());
        all.insert(Inode::of(&stat), file.try_clone()?);
        // Other types cannot be opened for fsync(2).
        self.changed
            .take_if(|all| all.len() > MAX_SINGLE || !(kind.is_file() || kind.is_dir()));
        Ok(())
    }

    pub fn changes_any(&mut self) {
        self.changed = None;
    }

    /// syncfs(2) would also wait for what other programs have written.
    pub fn sync(&mut self, file_system: &OwnedFd) -> io::Result<()> {
        self.next.clear();
        self.under_way.clear();
        let Some(all) = self.changed.replace(HashMap::new()) else {
            return Ok(fs::syncfs(file_system)?);
        };
        let all: Vec<_> = all
            .values()
            .map(|it| reopen(it, OFlags::RDONLY))
            .collect::<io::Result<_>>()?;
        // So all share one commit of the journal.
        all.iter().for_each(|it| begin_writeback(it.as_fd()));
        Ok(all.iter().try_for_each(fs::fsync)?)
    }
}
