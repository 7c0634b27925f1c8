//! Handles anonymous shared memory (MAP_SHARED with MAP_ANONYMOUS), which a process shares with its children.
//!
//! Small memory travels during the freeze, once for all processes of a move. The pages of large memory are fetched on
//! demand. Memory that a process that stays has mapped, too, becomes a segment before the move.

use crate::files::{FileId, reopen};
use crate::memory::system_v;
use crate::space::MappingKind;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::shared::NAME;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Up to this length, memory travels during the freeze.
const SMALL_BYTES: u64 = 256 << 10;

/// Reads what a mapping shows. `link` is its entry in `/proc/PID/map_files`.
pub fn classify(mapping: &maps::Mapping, link: &Path) -> io::Result<MappingKind> {
    let meta = std::fs::metadata(link)?;
    // The program may run, and may have mapped something else there by now.
    if meta.ino() != mapping.inode {
        return Err(io::ErrorKind::NotFound.into());
    }
    let (memory, offset, length) = (mapping.inode, mapping.offset, meta.len());
    // The length never changes, so all processes of a move agree on this.
    Ok(match length <= SMALL_BYTES {
        true => MappingKind::SharedMemory { memory, offset, length },
        false => MappingKind::LargeSharedMemory { memory, offset, length },
    })
}

/// Opens the anonymous shared memory that a process has mapped. The process may run.
pub fn open(host: i32, memory: u64) -> io::Result<File> {
    let found = places(host)
        .into_iter()
        .find(|it| it.memory == Memory::Anonymous(memory));
    found.ok_or(io::ErrorKind::NotFound)?.open(host)
}

/// Identifies memory on this node that processes can share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Memory {
    /// Anonymous memory, by its inode.
    Anonymous(u64),
    /// System V shared memory, by its id. That means something in one IPC namespace only.
    SystemV(i32),
    /// A file on no block device, such as a memfd or a file in /dev/shm.
    File(FileId),
}

impl Memory {
    /// What a mapping shows. `None` for private memory and for files on disks.
    pub fn of(mapping: &maps::Mapping) -> Option<Memory> {
        let (0, minor @ 1..) = mapping.device else { return None };
        let device = rustix::fs::makedev(0, minor);
        // A user can give any name to a file of his own, but not this device.
        match dunlin_sys::shared::device().is_ok_and(|kernels| kernels == device) {
            true if is(mapping) => Some(Memory::Anonymous(mapping.inode)),
            true if system_v::is(mapping) => Some(Memory::SystemV(mapping.inode as i32)),
            true if Foothold::is_arena(mapping) => None,
            _ => Some(Memory::File(FileId(device, mapping.inode))),
        }
    }

    /// The memory that a file is.
    pub fn of_file(file: &Metadata) -> Memory {
        Memory::File(FileId(file.dev(), file.ino()))
    }
}

/// A mapping of [`Memory`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// What it shows.
    pub memory: Memory,
    /// The first address.
    pub start: u64,
    /// The address after the last one.
    pub end: u64,
    /// The offset in the memory.
    pub offset: u64,
    /// The sum of PROT_READ, PROT_WRITE and PROT_EXEC.
    pub protection: u64,
    /// Whether it was made with MAP_SHARED.
    pub is_shared: bool,
}

impl Place {
    /// The magic link to the memory, in the process with this PID on this machine.
    pub fn link(&self, host: i32) -> PathBuf {
        ProcDir::process(host).path(&format!("map_files/{:x}-{:x}", self.start, self.end))
    }

    /// Whether the process had the right to write when it made the mapping.
    pub fn may_write(&self, host: i32) -> bool {
        self.link(host)
            .symlink_metadata()
            .is_ok_and(|link| link.mode() & 0o200 != 0)
    }

    /// Opens the memory for reading and writing. Fails if the process has mapped something else there by now.
    pub fn open(&self, host: i32) -> io::Result<File> {
        let path = rustix::fs::open(self.link(host), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let found = rustix::fs::fstat(&path)?;
        let wanted = match self.memory {
            Memory::Anonymous(inode) => FileId(dunlin_sys::shared::device()?, inode),
            Memory::SystemV(id) => FileId(dunlin_sys::shared::device()?, id as u64),
            Memory::File(id) => id,
        };
        match wanted == FileId(found.st_dev, found.st_ino) {
            true => Ok(reopen(&path, OFlags::RDWR)?.into()),
            false => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

/// Where a process has [`Memory`] mapped. Empty if the process has ended.
pub fn places(host: i32) -> Vec<Place> {
    let text = ProcDir::process(host).bytes("maps").unwrap_or_default();
    let all = maps::parse(&text).unwrap_or_default();
    let place = |m: &maps::Mapping| {
        Some(Place {
            memory: Memory::of(m)?,
            start: m.start,
            end: m.end,
            offset: m.offset,
            protection: m.protection().into(),
            is_shared: m.shared,
        })
    };
    all.iter().filter_map(place).collect()
}

/// Whether a mapping is anonymous shared memory.
pub fn is(mapping: &maps::Mapping) -> bool {
    mapping.shared && mapping.name == NAME
}

/// Stands for the device of anonymous memory.
pub const ANONYMOUS: u64 = 0;
/// Stands for the device of System V shared memory, whose inodes are ids.
pub const SYSTEM_V: u64 = u64::MAX;

/// The device and inode of everything that a process has mapped as shared. Empty if the process has ended.
pub fn of(host: i32) -> Vec<(u64, u64)> {
    let text = ProcDir::process(host).bytes("maps").unwrap_or_default();
    let all = maps::parse(&text).unwrap_or_default();
    // The first System V segment has the id 0.
    let shared = all.iter().filter(|m| m.shared && (m.has_file() || system_v::is(m)));
    shared.map(|m| (device_of(m), m.inode)).collect()
}

/// Opens, with O_PATH, one of the files that [`of`] lists for a process. The process may run.
pub(crate) fn open_path(host: i32, file: (u64, u64)) -> Option<OwnedFd> {
    let dir = ProcDir::process(host);
    let text = dir.bytes("maps").ok()?;
    let all = maps::parse(&text).ok()?;
    let mapping = all.iter().find(|mapping| (device_of(mapping), mapping.inode) == file)?;
    let link = dir.path(&format!("map_files/{:x}-{:x}", mapping.start, mapping.end));
    let opened = rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let (_, inode) = dunlin_sys::holders::Descriptor::own(&opened)?.file;
    (inode == mapping.inode).then_some(opened)
}

fn device_of(mapping: &maps::Mapping) -> u64 {
    match is(mapping) {
        true => ANONYMOUS,
        false if system_v::is(mapping) => SYSTEM_V,
        false => rustix::fs::makedev(mapping.device.0, mapping.device.1),
    }
}
