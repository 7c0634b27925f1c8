//! Brings a copy to its disk steadily. The fsync(2) of a program waits for all that is queued there.

use super::tree::reopen;
use dunlin_files::local::{FileSystem, Inode, file_system, stat_at};
use dunlin_sys::fdcalls::{begin_writeback, write_back};
use rustix::fs::{self, FileType, OFlags};
use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::thread::JoinHandle;

/// The most bytes and writes that go to the disk at once, and how many such batches are under way.
const BATCH: (u64, usize) = (1 << 20, 32);
const UNDER_WAY: usize = 3;
/// More files than this are synced with their whole file system.
const MAX_SINGLE: usize = 64;
/// On overlayfs, so many bytes are synced at once. Shorter writes do not count, because each file costs a commit.
const SYNC_AFTER: u64 = 8 << 20;
const LONG_WRITE: u64 = 128 << 10;

type Batch = Vec<(File, Range<u64>)>;

#[derive(Default)]
pub(super) struct Writeback {
    next: Batch,
    under_way: VecDeque<Batch>,
    /// The files and directories that have changed since the last sync. `None` if any may have.
    changed: Option<HashMap<Inode, OwnedFd>>,
    syncer: Option<Syncer>,
}

/// Calls fdatasync(2) beside the copy, because sync_file_range(2) does nothing on overlayfs.
#[derive(Default)]
struct Syncer {
    files: HashMap<Inode, OwnedFd>,
    bytes: u64,
    thread: Option<JoinHandle<rustix::io::Result<()>>>,
}

impl Syncer {
    fn wrote(&mut self, file: OwnedFd, bytes: u64) -> io::Result<()> {
        if bytes >= LONG_WRITE {
            self.files.insert(Inode::of(&stat_at(&file, b"")?), file);
            self.bytes += bytes;
        }
        if self.bytes >= SYNC_AFTER {
            let files = self.settle()?;
            let sync = move || files.values().try_for_each(fs::fdatasync);
            self.thread = Some(dunlin_sys::threads::spawn("writeback", sync)?);
        }
        Ok(())
    }

    /// Waits for the thread, whose error no later sync would report. Returns the files that were written meanwhile.
    fn settle(&mut self) -> io::Result<HashMap<Inode, OwnedFd>> {
        let Syncer { files, thread, .. } = std::mem::take(self);
        if let Some(thread) = thread {
            thread.join().unwrap_or(Err(rustix::io::Errno::IO))?;
        }
        Ok(files)
    }
}

impl Writeback {
    pub fn new(directory: &OwnedFd) -> Writeback {
        Writeback {
            syncer: matches!(file_system(directory), Some(FileSystem::Overlay)).then(Syncer::default),
            ..Writeback::default()
        }
    }

    pub fn wrote(&mut self, file: File, range: Range<u64>) -> io::Result<()> {
        if let Some(syncer) = &mut self.syncer {
            return syncer.wrote(file.into(), range.end - range.start);
        }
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

    /// syncfs(2) would also wait for what other programs have written.
    pub fn sync(&mut self, file_system: &OwnedFd) -> io::Result<()> {
        self.syncer.as_mut().map(Syncer::settle).transpose()?;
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
