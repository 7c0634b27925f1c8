//! Finds the shim of a process, and its databases.
//!
//! SQLite tells by device and inode whether two connections of one process have the same database. Their record locks cannot
//! exclude each other. So a new connection that saw other numbers would write at the same time, and delete the other's log.

use dunlin_process::descriptors::file::{Named, NamedKind};
use dunlin_process::descriptors::{Description, DescriptionKind, Files};
use dunlin_process::files::{FileId, FileRef, identify};
use dunlin_process::image::ProcessImage;
use dunlin_process::obstacle::obstacle;
use dunlin_process::space::{Mapping, MappingKind, Space};
use dunlin_process::tracee::Tracee;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stat_shim::table::{self, Numbers};
use rustix::fs::{FileType, OFlags};
use rustix::mm::ProtFlags;
use std::fs::File;

/// The flags with which SQLite opens a database.
const OF_DATABASE: OFlags = OFlags::RDWR.union(OFlags::NOFOLLOW);

/// A process, or its blank.
pub(crate) struct Subject<'a> {
    pub host: i32,
    pub space: &'a Space,
    pub files: &'a Files,
    /// Whether an earlier move has found a database open.
    pub had_database: bool,
}

pub(super) fn is_code(mapping: &Mapping) -> bool {
    mapping.protection & ProtFlags::EXEC.bits() != 0
}

/// Where the table of a shim may be. It lies between the shim and its stubs, so the kernel joins it with no other mapping.
pub(crate) fn tables(space: &Space) -> impl Iterator<Item = u64> {
    let pairs = space.mappings.iter().zip(space.mappings.iter().skip(1));
    pairs.filter_map(|(code, it)| {
        let fits = it.kind == MappingKind::Anonymous && it.end - it.start == table::BYTES;
        (fits && it.protection == ProtFlags::READ.bits() && code.end == it.start && is_code(code)).then_some(it.start)
    })
}

impl Subject<'_> {
    /// The descriptors that may be of databases, with the numbers that this node's kernel gives their files.
    pub fn read(&self) -> Vec<(i32, FileId)> {
        if !self.may_use_sqlite() {
            return Vec::new();
        }
        let may_be_database = |it: &Description| regular(it).is_some() && it.flags & OFlags::WRONLY.bits() == 0;
        let all = self.files.numbers().into_iter().zip(&self.files.descriptions);
        let numbers = all.filter_map(|(number, it)| number.filter(|_| may_be_database(it)));
        let each = |number| {
            self.identify(number)
                .map(|(device, inode)| (number, FileId(device, inode)))
        };
        numbers.filter_map(each).collect()
    }

    /// The obstacle for a process whose numbers cannot be kept, if it has a database open.
    pub(super) fn refusal(&self, pid: Pid, why: &str, hint: &str) -> Option<Obstacle> {
        let why = format!("SQLite would take this file for another after a move, because {why}");
        Some(obstacle(pid, "file", self.database()?.as_path().display(), why, hint))
    }

    pub(super) fn may_use_sqlite(&self) -> bool {
        self.had_database || self.database().is_some()
    }

    pub(super) fn identify(&self, number: i32) -> Option<Numbers> {
        identify(ProcDir::process(self.host).path(&format!("fd/{number}")))
    }

    /// The index of a write-ahead log, or a file that is open as a database would be.
    fn database(&self) -> Option<&FileRef> {
        let shared = self
            .space
            .mappings
            .iter()
            .filter(|it| matches!(it.kind, MappingKind::SharedFile { .. }));
        let mut mapped = shared.filter_map(|it| self.space.files.get(it.kind.file()? as usize));
        let flags = if self.had_database { OFlags::RDWR } else { OF_DATABASE }.bits();
        let mut open = self.files.descriptions.iter().filter(|it| it.flags & flags == flags);
        mapped
            .find(|file| file.path.ends_with(b"-shm"))
            .or_else(|| open.find_map(regular))
    }
}

fn regular(description: &Description) -> Option<&FileRef> {
    match &description.kind {
        DescriptionKind::Served(served) if FileType::from_raw_mode(served.file.mode).is_file() => Some(&served.file),
        DescriptionKind::Named(Named {
            kind: NamedKind::Regular,
            file,
            ..
        }) => Some(file),
        _ => None,
    }
}

/// A process that is being restored.
pub(crate) struct Arriving<'a> {
    pub tracee: &'a Tracee,
    pub memory: &'a File,
    pub image: &'a ProcessImage,
}
