//! The content of a file in a checkpoint. A file that has not changed since the last checkpoint is not read again.

use super::storing::{Known, Storer, read_runs};
use dunlin_archive::{Packs, Sheet, Span};
use dunlin_peers::events::unix_ms;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::{ProcDir, maps};
use rustix::fs::{AtFlags, FileType, SeekFrom, StatxFlags, StatxTimestamp, Timespec, Timestamps, seek, statx};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};

/// The writes of so many seconds may give a file the same ctime.
const TICK_SECONDS: i64 = 2;

/// Seconds since 1970, and nanoseconds.
pub(crate) type FileTime = (i64, u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attributes {
    /// With the time of its birth, it identifies the file. A device can have another number after a boot.
    pub(crate) inode: u64,
    pub(crate) born: FileTime,
    pub(crate) owner: (u32, u32),
    pub(crate) mode: u32,
    pub(crate) size: u64,
    pub(crate) modified: FileTime,
    pub(crate) changed: FileTime,
}

impl Attributes {
    pub(crate) fn of(file: impl AsFd) -> io::Result<Attributes> {
        let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME;
        let stat = statx(file, "", AtFlags::EMPTY_PATH, wanted)?;
        let time = |time: StatxTimestamp| (time.tv_sec, time.tv_nsec);
        Ok(Attributes {
            inode: stat.stx_ino,
            born: time(stat.stx_btime),
            owner: (stat.stx_uid, stat.stx_gid),
            mode: stat.stx_mode.into(),
            size: stat.stx_size,
            modified: time(stat.stx_mtime),
            changed: time(stat.stx_ctime),
        })
    }

    /// Some file systems do not tell the time of birth, and give an inode number out again.
    pub(crate) fn is_of_same_file(&self, earlier: &Attributes) -> bool {
        let is_alike = self.born != (0, 0) || self.mode == earlier.mode;
        is_alike && (self.inode, self.born, self.owner) == (earlier.inode, earlier.born, earlier.owner)
    }

    pub(crate) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    /// The times that a copy gets.
    pub(crate) fn times(&self) -> Timestamps {
        let (tv_sec, nanoseconds) = self.modified;
        let time = Timespec {
            tv_sec,
            tv_nsec: nanoseconds.into(),
        };
        Timestamps {
            last_access: time,
            last_modification: time,
        }
    }
}

/// The files that processes could write at one moment. A write that is under way, or a store to a mapping, may change such a file
/// without a new ctime. The default trusts no ctime.
#[derive(Default)]
pub(crate) struct Writers {
    at_seconds: i64,
    inodes: BTreeSet<u64>,
}

impl Writers {
    /// Those of the processes with these PIDs on the machine.
    pub(crate) fn of(hosts: impl Iterator<Item = i32>) -> Writers {
        /// The link of a descriptor has this bit if that can write.
        const S_IWUSR: u32 = 0o200;
        let (at_seconds, mut inodes) = ((unix_ms() / 1000).cast_signed(), BTreeSet::new());
        for process in hosts.map(ProcDir::process) {
            let links = std::fs::read_dir(process.path("fd")).into_iter().flatten().flatten();
            let writing = links.filter(|link| link.metadata().is_ok_and(|it| it.mode() & S_IWUSR != 0));
            // A file server is not asked, because it may hang.
            let inode = |link| statx(rustix::fs::CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok();
            inodes.extend(writing.filter_map(|link| Some(inode(link.path())?.stx_ino)));
            let mappings = maps::parse(&process.bytes("maps").unwrap_or_default()).unwrap_or_default();
            inodes.extend(mappings.iter().filter(|it| it.shared && it.write).map(|it| it.inode));
        }
        Writers { at_seconds, inodes }
    }

    /// Whether any later change of this file gives it another ctime.
    fn have_left(&self, file: &Attributes) -> bool {
        file.changed.0 < self.at_seconds - TICK_SECONDS && !self.inodes.contains(&file.inode)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoredFile {
    size: u64,
    pub(crate) sheet: Sheet,
    /// The file has this content for as long as it has these attributes, and its machine runs.
    pub(crate) proof: Option<Attributes>,
}

/// Stores the files of one round.
pub(crate) struct FileStorer<'a> {
    pub(crate) storer: &'a Storer,
    pub(crate) earlier: &'a Earlier,
    pub(crate) writers: Writers,
}

impl FileStorer<'_> {
    /// Stores the regular file that has these attributes now.
    pub(crate) fn store(
        &self,
        path: &[u8],
        attributes: &Attributes,
        open: impl FnOnce() -> io::Result<File>,
    ) -> io::Result<StoredFile> {
        let (earlier, retired) = (self.earlier.files.get(path), &self.storer.scribe.retired);
        let proof = self.writers.have_left(attributes).then_some(*attributes);
        let is_current = |known: &&StoredFile| {
            proof.is_some() && known.proof == proof && known.sheet.shares().all(|(pack, _)| !retired.contains(&pack))
        };
        if let Some(known) = earlier.filter(is_current) {
            return Ok(known.clone());
        }
        let (file, size) = (open()?, attributes.size);
        let read = |span, into: &mut [u8]| read_pages(&file, size, span, into);
        let spans = Span::cover(data_ranges(&file, size)?);
        let known = Known(earlier.map(|it| &it.sheet), &[]);
        let sheet = self.storer.sheet(&spans, known, read)?;
        Ok(StoredFile { size, sheet, proof })
    }
}

/// The parts of a file that are no holes, as start and end.
fn data_ranges(file: &File, size: u64) -> io::Result<Vec<(u64, u64)>> {
    let (mut all, mut at) = (Vec::new(), 0);
    while at < size {
        let found = seek(file, SeekFrom::Data(at)).and_then(|start| Ok((start, seek(file, SeekFrom::Hole(start))?)));
        let (start, end) = match found {
            Err(Errno::NXIO) => break,
            found => found?,
        };
        all.push((start.min(size), end.min(size)));
        at = end.max(at + 1);
    }
    Ok(all)
}

/// What lies beyond the end of the file stays as it is in `into`.
fn read_pages(file: &File, size: u64, span: Span, into: &mut [u8]) -> io::Result<()> {
    read_runs(span, into, |start, part| {
        let length = size.saturating_sub(start).min(part.len() as u64) as usize;
        file.read_exact_at(&mut part[..length], start)
    })
}

impl StoredFile {
    /// Replaces the content of a file.
    pub(crate) fn write_to(&self, file: &File, packs: &Packs) -> io::Result<()> {
        file.set_len(0)?;
        for extent in &self.sheet.0 {
            read_runs(extent.span(), &mut extent.load(packs)?, |start, part| {
                let length = self.size.saturating_sub(start).min(part.len() as u64) as usize;
                file.write_all_at(&part[..length], start)
            })?;
        }
        file.set_len(self.size)
    }

    /// Whether a file has this content, and the same holes.
    pub(crate) fn equals(&self, file: &File, packs: &Packs) -> io::Result<bool> {
        let spans = self.sheet.0.iter().map(|extent| extent.span());
        if file.metadata()?.len() != self.size || !spans.eq(Span::cover(data_ranges(file, self.size)?)) {
            return Ok(false);
        }
        for extent in &self.sheet.0 {
            let mut found = vec![0; extent.span().bytes()];
            read_pages(file, self.size, extent.span(), &mut found)?;
            if found != extent.load(packs)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// What is stored of a program already: by its last checkpoint, or ahead of the freeze.
#[derive(Default)]
pub(crate) struct Earlier {
    pub(crate) memory: BTreeMap<Pid, Sheet>,
    /// By path.
    pub(crate) files: BTreeMap<Vec<u8>, StoredFile>,
}
