//! Files that are found by name on the other node: regular files, directories, some devices, files in /proc and /sys,
//! and paths opened with O_PATH.
//!
//! This module decides which files can move. [`crate::files`] finds them on the other node.

mod opener;

use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::offset;
use crate::descriptors::{Look, Refusal, nameless};
use crate::error::RestoreError;
use crate::files::{
    ArrivingCopies, FileError, FileHandle, FileRef, Name, NestFiles, Use, is_everywhere, is_in_shm, name_of,
};
use crate::namespaces::has_own_users;
use crate::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::fdcalls::flush;
use dunlin_sys::rights::Rights;
pub(crate) use rustix::fs::FileType;
use rustix::fs::{MemfdFlags, Mode, OFlags, RawDir, SeekFrom, memfd_create, seek};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

const O_PATH: u32 = 0o10_000_000;
const O_ACCMODE: u32 = 0o3;
const S_IFDIR: u32 = 0o040_000;
const S_IFREG: u32 = 0o100_000;
const S_IFCHR: u32 = 0o020_000;

/// A file that the other node finds by its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    /// The path, and what identifies the file.
    pub file: FileRef,
    /// The type of the file, and how it was opened.
    pub kind: NamedKind,
    /// The lease that the copy takes when the original has ended, and whether that is for writing.
    pub lease: Option<bool>,
}

/// The type of a named file, and how it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamedKind {
    /// A regular file.
    Regular,
    /// A directory.
    Directory,
    /// A file in /proc or /sys. It is found by its path alone.
    Kernel,
    /// Any file that was opened with O_PATH.
    Path,
    /// A device that is the same on every node: null, zero, full, random or urandom.
    Device,
}

impl Kind for Named {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(!look.target().starts_with(b"anon_inode:"))
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        capture(look)
    }

    /// The plan has checked the processes that existed then.
    fn refuse_sharing(look: &Look<'_>) -> io::Result<Option<Refusal>> {
        match look.around.has_newcomers() && look.file_type()? != Some(FileType::CharacterDevice) {
            true => offset::refuse_if_shared(look),
            false => Ok(None),
        }
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let (flags, kit) = (making.flags - OFlags::LARGEFILE, &making.kit);
        let open = || self.open(flags, making.rights, &kit.files);
        let opened = match kit.common.deleted_directories.reopen_or(&self.file, flags, open) {
            // It holds the place until the freeze.
            Err(FileError::Uncopied) if kit.files.arriving().is_some_and(ArrivingCopies::may_grow) => {
                memfd_create("dunlin-blank", MemfdFlags::CLOEXEC).map_err(|error| FileError::Open(error.into()))
            }
            opened => opened,
        };
        let opened = opened.and_then(|opened| match self.kind {
            NamedKind::Kernel => {
                let place = (kit.files.root(), &self.file, flags);
                opener::reopen(opened, place, making.tracee, making.rights).map_err(FileError::Open)
            }
            _ => Ok(opened),
        });
        Ok(opened.map_err(|error| Box::new(missing(making.tracee.pid, &self.file, &error))))
    }

    fn change(&self, before: &Named, _: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        let (now, then) = (&self.file, &before.file);
        Ok((self.kind, self.lease) == (before.kind, before.lease)
            && match self.kind {
                // The size and time of a file that is being written keep changing.
                NamedKind::Regular | NamedKind::Directory => now.path == then.path && now.inode == then.inode,
                // The kernel gives files in /proc new inodes at any time.
                NamedKind::Kernel => now.path == then.path,
                NamedKind::Path | NamedKind::Device => now == then,
            })
    }

    fn set_offset(&self, fd: &OwnedFd, offset: u64) -> io::Result<()> {
        match self.kind {
            NamedKind::Path | NamedKind::Device => return Ok(()),
            NamedKind::Directory if self.file.is_copied() => return go_on_listing(fd, offset),
            // If a description of an ext4 directory is set to its end before it was ever read, it returns no entries
            // any more, not even from the start. So read it once before.
            NamedKind::Directory if offset != 0 => {
                let mut entries = [std::mem::MaybeUninit::uninit(); 512];
                let _ = RawDir::new(fd, &mut entries).next();
            }
            NamedKind::Directory | NamedKind::Regular | NamedKind::Kernel => {}
        }
        seek(fd, SeekFrom::Start(offset))?;
        Ok(())
    }

    fn needs_all_processes(&self) -> bool {
        process_of(&self.file.path).is_some()
    }
}

impl Named {
    /// Opens the file for the process. The way in which it is open decides how much of it must be the same.
    pub fn open(&self, flags: OFlags, rights: &Rights, files: &NestFiles<'_>) -> Result<OwnedFd, FileError> {
        let wanted = match self.kind {
            NamedKind::Path => return files.path(&self.file, flags, rights),
            NamedKind::Regular if flags.bits() & O_ACCMODE == 0 => Use::Content,
            NamedKind::Regular => Use::Identity,
            NamedKind::Directory | NamedKind::Device | NamedKind::Kernel => Use::Name,
        };
        files.open(&self.file, flags, wanted, rights)
    }
}

fn capture(look: &Look<'_>) -> Found<Captured<Named>> {
    let (link, target, flags) = (look.link()?, look.target(), look.glimpse.info.flags);
    let file = match look.around.files.describe(&link) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return look.refuse(
                "it is on a file system that nobody but its user may see (FUSE)",
                "mount that file system with the option allow_root, or close the file",
            );
        }
        described => described?,
    };
    if flags & O_PATH != 0 && file.served.is_some() {
        return Ok(Ok(named(file, NamedKind::Path)));
    }
    if flags & O_PATH == 0 && file.kind() == S_IFCHR {
        return match is_everywhere(file.device) {
            true => Ok(Ok(named(file, NamedKind::Device))),
            false => look.refuse(
                "a device or a foreign terminal cannot be moved",
                "close it before the move; only the terminals of the nest move, until they hang up",
            ),
        };
    }
    if !target.starts_with(b"/") {
        return look.refuse("a descriptor of this kind cannot be moved", "close it before the move");
    }
    if file.kind() == S_IFREG && is_queue(&link, target)? {
        return look.refuse(
            "it is the path (O_PATH) of a POSIX message queue",
            "close it before the move",
        );
    }
    if target.starts_with(b"/secretmem") {
        return look.refuse(
            "it is secret memory (memfd_secret), which nobody else can read",
            "keep the process on this node",
        );
    }
    if let Some(process) = process_of(&file.path) {
        let why = if !look.around.files.has(&file.path) {
            Some("the process or thread that it tells of has ended")
        } else if process.0 > 1 && !look.around.is_moving_in_proc(process) {
            Some("it tells of a process that does not move along")
        } else {
            None
        };
        if let Some(why) = why {
            return look.refuse(why, "close it before the move");
        }
    }
    let is_hidden = |name: &io::Result<Name>| file.is_cached() && matches!(name, Ok(Name::Unknown));
    let file = match nameless::with_access(look.around, || name_of(&look.around.files, &link, target), is_hidden)? {
        Name::Is(_)
            if file.kind() == S_IFREG && flags & O_PATH == 0 && is_in_shm(&look.around.files, &link, target)? =>
        {
            return Ok(Ok(Captured::Nameless));
        }
        Name::Is(path) => FileRef { path, ..file },
        _ if file.is_deleted_directory() && flags & O_PATH == 0 => file,
        Name::Was(_) | Name::Unknown if file.kind() == S_IFDIR => {
            return look.refuse("the directory was deleted", "close it before the move");
        }
        Name::Was(_) if flags & O_PATH != 0 => {
            return look.refuse(
                "it is open as a path only (O_PATH), and the path is gone",
                "close it before the move",
            );
        }
        Name::Was(_) => return Ok(Ok(Captured::Nameless)),
        Name::Unknown => {
            return look.refuse(
                "it was given another name since it was opened, which was not found",
                "give it a name in the directory where it was made, or close it",
            );
        }
    };
    if let Some(shared) = offset::capture_if_shared(look, file.kind() == S_IFREG && !is_of_kernel(&link)?)? {
        return Ok(shared);
    }
    if look.around.files.is_outside_sandbox(&file, &link) {
        return look.refuse(
            "it is outside the process's mount namespace",
            "close it before the move",
        );
    }
    match file.kind() {
        _ if flags & O_PATH != 0 => Ok(Ok(named(file, NamedKind::Path))),
        S_IFDIR => Ok(Ok(named(file, NamedKind::Directory))),
        S_IFREG if opener::is_lost_in_own_users(&file, flags & O_ACCMODE != 0) && has_own_users(look.dir) => {
            let why = "it belongs to the user namespace in which it was opened";
            Ok(look
                .refuse(why, "close it before the move")?
                .map_err(|it| Box::new(passing(*it))))
        }
        S_IFREG if flags & O_ACCMODE == 0 && look.around.files.is_replaced(&file) => match look.has_listed_access()? {
            true => Ok(Ok(Captured::Nameless)),
            false => look.not_now("the descriptor was just replaced"),
        },
        // The nest has a copy of /proc/cpuinfo.
        S_IFREG if is_of_kernel(&link)? || file.path == b"/proc/cpuinfo" => Ok(Ok(named(file, NamedKind::Kernel))),
        S_IFREG => {
            let writes = flags & O_ACCMODE != 0;
            if writes
                && file.handle.as_ref().is_some_and(FileHandle::is_nfs)
                && let Err(error) = flush(look.handle()?)
            {
                let (why, hint) = unwritten(&error.into());
                return look.refuse(&why, hint);
            }
            let (kind, lease) = (
                NamedKind::Regular,
                offset::lease_of(look).filter(|_| look.around.end_first()),
            );
            if lease.is_some() && dunlin_sys::leases::held(look.handle()?).is_none() {
                return look.not_now("its lease is being broken");
            }
            Ok(Ok(Captured::State(Named { file, kind, lease })))
        }
        _ => look.refuse("a descriptor of this kind cannot be moved", "close it before the move"),
    }
}

/// Whether a description of the directory behind a link in /proc has entries left at this offset.
pub fn is_listed_in_part(link: &Path, offset: u64) -> bool {
    let has_more = || {
        let directory = rustix::fs::open(link, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let mut entries = [std::mem::MaybeUninit::uninit(); 512];
        seek(&directory, SeekFrom::Start(offset))?;
        RawDir::new(&directory, &mut entries)
            .next()
            .transpose()
            .map(|entry| entry.is_some())
    };
    has_more().unwrap_or(true)
}

/// Sets a directory of a volume to its start or to its end. Another file system knows no other offset of the original.
pub(super) fn go_on_listing(directory: &OwnedFd, offset: u64) -> io::Result<()> {
    seek(directory, SeekFrom::Start(0))?;
    if offset != 0 && crate::files::cached_type(std::os::fd::AsFd::as_fd(directory))? == FileType::Directory {
        let mut buffer = vec![std::mem::MaybeUninit::uninit(); 64 << 10];
        let mut entries = RawDir::new(directory, &mut buffer);
        while entries.next().transpose()?.is_some() {}
    }
    Ok(())
}

fn named(file: FileRef, kind: NamedKind) -> Captured<Named> {
    Captured::State(Named {
        file,
        kind,
        lease: None,
    })
}

/// The process that a path in /proc is about.
pub(crate) fn process_of(path: &[u8]) -> Option<Pid> {
    let number = path.strip_prefix(b"/proc/")?.split(|byte| *byte == b'/').next()?;
    std::str::from_utf8(number).ok()?.parse().ok().map(Pid)
}

/// Whether a file is a POSIX message queue, see mq_overview(7). `target` is the target of its link.
fn is_queue(link: &Path, target: &[u8]) -> io::Result<bool> {
    const MQUEUE_MAGIC: i64 = 0x1980_0202;
    // All queues are in the root of their file system.
    let in_root = target.iter().filter(|b| **b == b'/').count() == 1;
    Ok(in_root && rustix::fs::statfs(link)?.f_type == MQUEUE_MAGIC)
}

/// Whether a file is in /proc or /sys. The kernel produces its content on each read, and its times mean nothing.
pub fn is_of_kernel(link: &Path) -> io::Result<bool> {
    const PROC_SUPER_MAGIC: i64 = 0x9fa0;
    const SYSFS_MAGIC: i64 = 0x6265_6572;
    Ok(matches!(
        rustix::fs::statfs(link)?.f_type,
        PROC_SUPER_MAGIC | SYSFS_MAGIC
    ))
}

/// The cause and the hint for a file with a failed write.
pub fn unwritten(error: &io::Error) -> (String, &'static str) {
    (
        format!("what was written to it did not reach the file server: {error}"),
        "remove the cause; the program can move when it has learned of the error, by fsync(2) or by closing the file",
    )
}

/// The obstacle for a file that was not found on this node.
pub fn missing(pid: Pid, file: &FileRef, error: &FileError) -> Obstacle {
    Obstacle {
        // The next attempt will describe the new file.
        is_passing: matches!(error, FileError::Replaced | FileError::Gone | FileError::Uncopied),
        ..obstacle(
            pid,
            "file",
            String::from_utf8_lossy(&file.path),
            format!("it {error}"),
            error.hint(),
        )
    }
}
