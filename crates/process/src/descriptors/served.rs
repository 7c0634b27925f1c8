//! Regular files and directories of a process's [file root](crate::files::FileRoot).
//!
//! The open file description stays on the node that has the file, with its locks of flock(2) and F_OFD_SETLK. Only its
//! number travels. A process that returns to that node gets the description back.
//!
//! A description with a [shared offset](super::offset) stays on its node in the same way, whatever its file.

use crate::descriptors::file::{FileType, go_on_listing, missing};
use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal, offset};
use crate::error::RestoreError;
use crate::files::sandbox::{Sandbox, is_writable};
use crate::files::{FileError, FileRef, FileRoot, NestFiles, Record, reopen};
use dunlin_proto::ids::Slot;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::FdInfo;
use rustix::fs::{MemfdFlags, OFlags, SeekFrom, fcntl_setfl, fstatvfs, memfd_create, seek};
use rustix::mount::MountFlags;
use serde::{Deserialize, Serialize};
use std::collections::btree_map::{BTreeMap, Entry};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

/// Each found file costs the daemon a descriptor.
const MOST_FOUND: usize = 256;
const FUSE_MAGIC: i64 = 0x6573_5546;

/// The files of views that a move has found (O_PATH). A lookup asks the file's node for each directory of the path.
#[derive(Default)]
pub struct FoundFiles(BTreeMap<(FileRef, Option<Slot>), OwnedFd>);

/// A description that its node keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The file.
    pub file: FileRef,
    /// The number of the description. It gets one only in the freeze: while it has one, a close(2) would not end it.
    pub opening: Option<u64>,
    /// The record locks of a process in a view, which its kernel does not list.
    pub records: Vec<Record>,
    /// That node, if processes of several nodes use the offset. Otherwise it is the node of the file root.
    #[serde(default)]
    pub shared_at: Option<Slot>,
    /// Its lease, and whether that is for writing.
    #[serde(default)]
    pub lease: Option<bool>,
    /// In a volume, and only in the freeze: whether it uses the offset of its opening, as processes of other nodes may.
    #[serde(default)]
    pub shares_offset: bool,
}

impl Served {
    pub(super) fn plain(file: FileRef) -> Served {
        Served {
            file,
            opening: None,
            records: Vec::new(),
            shared_at: None,
            lease: None,
            shares_offset: false,
        }
    }

    pub(super) fn with_shared_offset(look: &Look<'_>) -> io::Result<Served> {
        let root = look
            .around
            .files
            .outer()
            .file_root()
            .ok_or(io::ErrorKind::InvalidData)?;
        let node = root.offset_place(look.handle()?)?.node;
        Ok(Served {
            file: NestFiles::lend(&*root.of_node(node)?, &look.link()?)?,
            opening: None,
            records: Vec::new(),
            shared_at: Some(node),
            lease: offset::lease_of(look),
            shares_offset: false,
        })
    }

    /// Whether its offset is that of the opening, and so does not travel.
    pub fn has_shared_offset(&self) -> bool {
        self.shared_at.is_some() || self.shares_offset
    }

    /// The files of the node that keeps the description.
    pub fn root(&self, files: &NestFiles<'_>) -> io::Result<Arc<dyn FileRoot>> {
        let files = if self.file.is_outside || self.shared_at.is_some() {
            files.outer()
        } else {
            files
        };
        let root = files.file_root().ok_or(io::ErrorKind::InvalidData)?;
        if let Some(volume) = self.file.volume {
            return root.of_volume(volume);
        }
        root.of_node(self.shared_at.or(root.node()).ok_or(io::ErrorKind::InvalidData)?)
    }

    /// The opening of a description of a view, if a new capture would find nothing else. The caller has compared its path,
    /// mount and inode with the plan. Beyond those, only locks and other users of the offset matter.
    ///
    /// This takes no copy of the descriptor, because each close(2) of one waits for the view.
    fn known_opening(&self, look: &Look<'_>, frozen: &dyn Frozen) -> Option<u64> {
        let handle = frozen
            .fuse_handle(look)
            .filter(|it| self.file.served == Some(it.node))?;
        let is_plain = self.shared_at.is_none()
            && self.records.is_empty()
            && look.glimpse.info.locks.is_empty()
            && look.around.opener((handle.device, handle.node), false).is_none();
        look.around
            .files
            .file_root()
            .filter(|_| is_plain)?
            .plain_opening(handle)
    }

    /// Whether a blank description that was made for `before` can stand for this one.
    pub fn has_file_of(&self, before: &Served) -> bool {
        (self.file.numbered(), self.shared_at) == (before.file.numbered(), before.shared_at)
            && self.file.is_outside == before.file.is_outside
    }

    /// A description that returns is of a mount outside the sandbox, so the file is opened again inside. One with a lock or
    /// without a name is kept, if its program could write the file anyway.
    fn enclose(&self, kept: OwnedFd, sandbox: &Sandbox, flags: OFlags) -> io::Result<OwnedFd> {
        let has_locks = has_locks(&kept)? || self.shares_offset;
        let is_privileged =
            self.file.mode & 0o6000 != 0 || rustix::fs::fgetxattr(&kept, "security.capability", &mut [0u8; 0]).is_ok();
        // statvfs(3) has the same bits.
        let lost = sandbox.flags_at(self.file.as_path())
            - MountFlags::from_bits_truncate(fstatvfs(&kept)?.f_flag.bits() as u32);
        let gains = lost.contains(MountFlags::NOEXEC) || lost.contains(MountFlags::NOSUID) && is_privileged;
        match sandbox.find(&kept, &self.file.path) {
            Ok(found) if !has_locks => Ok(reopen(&found, flags)?),
            _ if gains => Err(io::Error::other(
                "it is locked or deleted, and would lose the noexec or nosuid of its mount",
            )),
            _ if flags.intersects(OFlags::ACCMODE) => Ok(kept),
            Ok(found)
                if FileType::from_raw_mode(self.file.mode) == FileType::RegularFile && is_writable(found.as_fd()) =>
            {
                Ok(kept)
            }
            found => found.and(Err(io::Error::other("its lock cannot return into a mount namespace"))),
        }
    }

    fn open(&self, root: &dyn FileRoot, flags: OFlags, found: &mut FoundFiles) -> io::Result<OwnedFd> {
        if root.view().is_some() {
            let number = self.file.served.ok_or(io::ErrorKind::InvalidData)?;
            if found.0.len() >= MOST_FOUND {
                found.0.clear();
            }
            // The size and the time change while a file is written.
            let file = FileRef {
                size: 0,
                modified_ns: 0,
                ..self.file.clone()
            };
            let file = match found.0.entry((file, self.shared_at)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => place.insert(root.find(number, &self.file.path)?),
            };
            return root.open_blank(file, flags);
        }
        let Some(opening) = self.opening else {
            // It holds the place until the freeze.
            return Ok(memfd_create("dunlin-blank", MemfdFlags::CLOEXEC)?);
        };
        let mut fd = root.reclaim(opening)?;
        if let Some(sandbox) = root.sandbox() {
            fd = self.enclose(fd, sandbox, flags)?;
        } else if self.file.volume.is_some() && !self.shares_offset && !has_locks(&fd)? {
            // The server has it on another mount than the plain directory of the programs.
            let found = root.find(self.file.served.ok_or(io::ErrorKind::InvalidData)?, &self.file.path)?;
            fd = reopen(&found, flags)?;
        }
        if self.shared_at.is_none() {
            fcntl_setfl(&fd, flags)?;
        }
        Ok(fd)
    }
}

fn has_locks(description: &OwnedFd) -> io::Result<bool> {
    let info = FdInfo::parse(&ProcDir::own().text(&format!("fdinfo/{}", description.as_raw_fd()))?)?;
    Ok(!info.locks.is_empty())
}

impl Kind for Served {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        let (files, target) = (&look.around.files, look.target());
        let Some(root) = files
            .file_root()
            .filter(|_| target.starts_with(b"/") && !look.is_path())
        else {
            return Ok(false);
        };
        let is_pipe = |fd| crate::files::cached_type(fd).is_ok_and(|kind| kind == FileType::Fifo);
        Ok(files.serves(look.handle()?, target)?
            || !is_pipe(look.handle()?) && root.offset_place(look.handle()?)?.is_shared)
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        let is_regular = crate::files::cached_type(look.handle()?)? == FileType::RegularFile;
        // The offset of a directory is shared only if the descriptor was passed to another node.
        let root = look.around.files.file_root().filter(|_| !is_regular);
        let place = root.map(|it| it.offset_place(look.handle()?)).transpose()?;
        if let Some(shared) = offset::capture_if_shared(look, place.is_none_or(|it| it.is_shared))? {
            return Ok(shared);
        }
        let file = look.around.files.describe(&look.link()?)?;
        Ok(Ok(Captured::State(Served::plain(file))))
    }

    fn recapture(&self, look: &Look<'_>, frozen: &mut dyn Frozen) -> Found<Captured<Self>> {
        if let opening @ Some(_) = self.known_opening(look, frozen) {
            return Ok(Ok(Captured::State(Served {
                opening,
                shares_offset: false,
                ..self.clone()
            })));
        }
        let mut served = match Self::capture(look)? {
            Ok(Captured::SharedOffset) => Served::with_shared_offset(look)?,
            Ok(Captured::State(served)) if served.file.served.is_some() => served,
            // The process that shared its offset has closed it.
            Ok(_) => return Ok(Ok(Captured::Unknown)),
            refused => return Ok(refused),
        };
        let (root, number) = (served.root(&look.around.files)?, served.file.served);
        let is_native = root.is_native(look.handle()?);
        served.shares_offset = root.shares_offset(look.handle()?)?;
        // The server of a volume notes how far a directory has been listed.
        if is_native && !(served.file.volume.is_some() && served.file.is_directory()) {
            frozen.lend_later(
                root,
                (served.file.volume, number.unwrap_or_default()),
                look.handle()?.try_clone_to_owned()?,
            );
            return Ok(Ok(Captured::State(served)));
        }
        if served.has_shared_offset() && !is_native {
            root.share_offset(look.handle()?, true)?;
        }
        let (opening, records) = root.lend_description(number.unwrap_or_default(), look.handle()?, look.host)?;
        (served.opening, served.records) = (Some(opening), records);
        Ok(Ok(Captured::State(served)))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let root = self.root(&making.kit.files);
        let opened =
            root.and_then(|root| self.open(&*root, making.flags - OFlags::LARGEFILE, &mut making.kit.common.found));
        Ok(opened.map_err(|error| Box::new(missing(making.tracee.pid, &self.file, &FileError::Unserved(error)))))
    }

    fn change(&self, before: &Served, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        Ok(self.has_file_of(before) && self.root(&making.kit.files).is_ok_and(|root| root.view().is_some()))
    }

    fn set_offset(&self, fd: &OwnedFd, offset: u64) -> io::Result<()> {
        let is_of_view = || rustix::fs::fstatfs(fd).map_or(true, |found| found.f_type == FUSE_MAGIC);
        match self.file.volume {
            _ if self.shared_at.is_some() => {}
            // The view would take any other copy than 0 for a seek.
            _ if self.shares_offset => _ = is_of_view().then(|| seek(fd, SeekFrom::Start(0))).transpose()?,
            Some(_) if self.file.is_directory() && !is_of_view() => go_on_listing(fd, offset)?,
            Some(_) | None => _ = seek(fd, SeekFrom::Start(offset))?,
        }
        Ok(())
    }
}
