//! Lets the open databases of SQLite keep their device numbers, by the [stat shim](stat_shim).
//!
//! Record locks do not exclude the connections of one process, so SQLite does that itself. It tells files apart by device
//! and inode, and a move changes the device. A later connection would then delete the log of an earlier one.

use crate::descriptors::file::{Named, NamedKind};
use crate::descriptors::{DescriptionKind, Files};
use crate::error::CaptureError;
use crate::files::{DELETED, FileRef, identify};
use crate::obstacle::{obstacle, passing};
use crate::space::{MappingKind, Space};
use crate::tracee::stat_shim::{self, Row, Target};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::stat_shim::{MAX_ROWS, PATH_BYTES, Site};
use rustix::fs::{FileType, OFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

/// What is known of a process.
pub(super) struct Process<'a> {
    pub pid: Pid,
    pub dir: &'a ProcDir,
    pub memory: &'a File,
    pub listing: &'a [(Mapping, VmFlags)],
    pub space: &'a Space,
    pub files: &'a Files,
    pub root: &'a FileRef,
}

/// The databases of a process that can have the shim.
pub(super) struct Databases {
    rows: Vec<Row>,
    sites: Vec<Site>,
}

impl Process<'_> {
    /// Changes nothing. For a process without databases, this makes no system call. `earlier` spares the search of its code.
    pub fn databases(&self, earlier: Option<Databases>, obstacles: &mut Vec<Obstacle>) -> Option<Databases> {
        let is_library = |file: &FileRef| {
            let name = file.as_path().file_name().unwrap_or_default().to_string_lossy();
            name.contains("sqlite") && (name.contains(".so") || name.ends_with(".node"))
        };
        let has_library = self.space.files.iter().any(is_library);
        let with_log = BTreeSet::from_iter(self.space.mappings.iter().filter_map(|mapping| match mapping.kind {
            MappingKind::SharedFile { file, .. } => self.space.files[file as usize].path.strip_suffix(b"-shm"),
            _ => None,
        }));
        if !has_library && with_log.is_empty() {
            return None;
        }
        let (mut rows, mut required) = (BTreeMap::new(), None);
        let locks = crate::locks::of(self.files);
        for (number, flags, file) in self.open_files() {
            let has_log = with_log.contains(&file.path[..]);
            // A reader can get a lock while that is handed over.
            if has_log && file.served.is_some() && locks.iter().any(|(at, lock)| *at == number && lock.write) {
                let why = "SQLite has locked it exclusively, as it does to delete its log";
                let hint = "try again, or use locking_mode=NORMAL";
                obstacles.push(passing(obstacle(self.pid, "file", file.as_path().display(), why, hint)));
            }
            // SQLite opens all its files so. Only the number of the database itself matters.
            let may_be_one = has_library && flags.contains(OFlags::NOFOLLOW);
            let is_other = [&b"-shm"[..], b"-wal", b"-journal", DELETED]
                .iter()
                .any(|end| file.path.ends_with(end));
            if (has_log || may_be_one && !is_other)
                && let Some(path) = self.own_path(file).filter(|path| path.len() < PATH_BYTES as usize)
                && let Some((device, inode)) = identify(self.dir.path(&format!("fd/{number}")))
            {
                rows.insert(
                    path,
                    Row {
                        path: path.to_vec(),
                        device,
                        inode,
                    },
                );
                required = required.or(file.served.filter(|_| has_log).map(|_| file));
            }
        }
        if rows.is_empty() {
            return None;
        }
        let mappings = self.mappings();
        let program = mappings.iter().find(|it| it.name == self.space.exe.path);
        let why = if rows.len() > MAX_ROWS {
            format!("the process has more than {MAX_ROWS} databases open")
        } else if !has_library && program.is_some_and(|head| stat_shim::is_go(self.memory, head)) {
            "a Go program can call stat(2) without the C library".into()
        } else if let Some(sites) = earlier
            .map(|it| it.sites)
            .or_else(|| stat_shim::sites(self.memory, &mappings))
        {
            let rows = rows.into_values().collect();
            return Some(Databases { rows, sites });
        } else {
            "the program's C library is not a known build of glibc".into()
        };
        obstacles.extend(required.map(|file| {
            let why = format!("SQLite has it open in WAL mode, and would take it for another file after a move: {why}");
            let hint = "keep the program on this node, or use journal_mode=DELETE";
            obstacle(self.pid, "file", file.as_path().display(), why, hint)
        }));
        None
    }

    /// Gives the stopped process the shim for its databases. Returns whether it has got new mappings.
    pub fn keep(&self, databases: &Databases, thread: &Stopped, foothold: &Foothold) -> Result<bool, CaptureError> {
        let target = Target::new(thread, foothold)?;
        let table = target.install(&databases.sites, &self.mappings())?;
        let open = BTreeSet::from_iter(self.open_files().filter_map(|(.., file)| self.own_path(file)));
        target.add(table, &databases.rows, |path| open.contains(path))?;
        Ok(databases.sites.iter().all(|site| site.shim.is_none()))
    }

    /// The regular files that stay the same ones on another node, each with a descriptor and its flags.
    fn open_files(&self) -> impl Iterator<Item = (i32, OFlags, &FileRef)> {
        let all = self.files.numbers().into_iter().zip(&self.files.descriptions);
        all.filter_map(|(number, description)| {
            let file = match &description.kind {
                DescriptionKind::Served(served) => &served.file,
                DescriptionKind::Named(Named {
                    file,
                    kind: NamedKind::Regular,
                }) if file.handle.is_some() => file,
                _ => return None,
            };
            let is_regular = FileType::from_raw_mode(file.mode) == FileType::RegularFile;
            is_regular.then_some((number?, OFlags::from_bits_retain(description.flags), file))
        })
    }

    /// `None` if a file is outside the root directory of the process, which then cannot open it again.
    fn own_path<'f>(&self, file: &'f FileRef) -> Option<&'f [u8]> {
        let root = self.root.path.strip_suffix(b"/").unwrap_or(&self.root.path);
        file.path.strip_prefix(root).filter(|path| path.starts_with(b"/"))
    }

    fn mappings(&self) -> Vec<Mapping> {
        self.listing.iter().map(|(mapping, _)| mapping.clone()).collect()
    }
}
