//! Open files that a program sends to another node (SCM_RIGHTS). The description stays, and is [served](super::served).

use crate::files::{FileRef, FileRoot, NestFiles, cached_type, identify, is_everywhere, is_on_nfs, proc_fd};
use dunlin_proto::ids::Slot;
use dunlin_sys::rights::Rights;
use rustix::fs::{FileType, Mode, OFlags, SeekFrom, fcntl_getfl, fstat, seek, stat, tell};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

const DEVICES: [&str; 5] = ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom"];

/// How another node gets such a file.
#[derive(Debug, Serialize, Deserialize)]
pub enum PassedFile {
    /// A device that is the same on every node.
    Device(u64),
    /// A regular file or a directory.
    Served {
        /// The node that has the description, unless the file is in a volume.
        node: Slot,
        /// The file.
        file: Box<FileRef>,
        /// The number of the description.
        opening: u64,
        /// In a volume: a copy of the offset, for a node that cannot share it.
        offset: Option<u64>,
        /// In a volume: whether the sender uses the offset of the opening.
        #[serde(default)]
        shares_offset: bool,
    },
}

impl PassedFile {
    /// `None` for a file of any other kind. `root` keeps it open, and `nest` is the nest's root directory.
    pub fn of(fd: BorrowedFd<'_>, root: &dyn FileRoot, nest: BorrowedFd<'_>) -> io::Result<Option<PassedFile>> {
        match cached_type(fd)? {
            FileType::CharacterDevice => {
                return Ok(Some(fstat(fd)?.st_rdev)
                    .filter(|it| is_everywhere(*it))
                    .map(PassedFile::Device));
            }
            FileType::RegularFile | FileType::Directory => {}
            _ => return Ok(None),
        }
        let (link, node) = (proc_fd(&fd), root.offset_place(fd)?.node);
        let (path, of_node) = (
            std::fs::read_link(&link)?.into_os_string().into_encoded_bytes(),
            root.of_node(node)?,
        );
        let in_nest = NestFiles::new(nest, &[]).with_root(Some(&*of_node));
        if !in_nest.serves(fd, &path)? && !is_on_nfs(fd) {
            return Ok(None);
        }
        let volume = identify(&link).and_then(|(device, _)| root.volume_of(device, &path));
        let files = volume.map_or(Ok(of_node.clone()), |volume| root.of_volume(volume))?;
        // The plain directory is another mount than the server's, and a move must find the same opening.
        let file = Box::new(match volume {
            Some(_) => in_nest.describe(&link)?,
            None => NestFiles::lend(&*files, &link)?,
        });
        // The log of a volume spares each barrier the question for its offset.
        let only_appends = volume.is_some() && fcntl_getfl(fd)?.contains(OFlags::WRONLY | OFlags::APPEND);
        let is_opening = files.is_native(fd);
        let shares_offset = !only_appends;
        if shares_offset && !is_opening {
            files.share_offset(fd, true)?;
        }
        let (opening, _) = files.lend_description(file.served.unwrap_or_default(), fd, 0)?;
        Ok(Some(PassedFile::Served {
            node,
            file,
            opening,
            offset: volume.map(|_| tell(fd)).transpose()?,
            shares_offset,
        }))
    }

    /// Its description on this node. Writes to it have these rights.
    pub fn open(&self, flags: OFlags, root: &dyn FileRoot, rights: &Rights) -> io::Result<OwnedFd> {
        let (node, file, opening, mut offset, shares_offset) = match self {
            PassedFile::Served {
                node,
                file,
                opening,
                offset,
                shares_offset,
            } => (*node, file, *opening, *offset, *shares_offset),
            PassedFile::Device(device) => {
                let path = DEVICES
                    .into_iter()
                    .find(|path| stat(*path).is_ok_and(|it| it.st_rdev == *device));
                let flags = flags & (OFlags::ACCMODE | OFlags::NONBLOCK | OFlags::APPEND) | OFlags::CLOEXEC;
                return Ok(rustix::fs::open(
                    path.ok_or(io::ErrorKind::NotFound)?,
                    flags,
                    Mode::empty(),
                )?);
            }
        };
        let number = file.served.ok_or(io::ErrorKind::InvalidData)?;
        let mut files: Arc<dyn FileRoot> = file
            .volume
            .map_or_else(|| root.of_node(node), |volume| root.of_volume(volume))?;
        let mut native = files.view().is_none().then(|| files.reclaim(opening)).transpose()?;
        // Nobody could recall the pages of a native mapping. A node that asks later finds the reclaimed description.
        if native.is_some()
            && flags & OFlags::ACCMODE == OFlags::RDWR
            && let Some(view) = files.view_if_mapped(number)?
        {
            (native, files) = (None, view);
        }
        let fd = match native {
            Some(fd) => fd,
            None => {
                let found = files.find(number, &file.path)?;
                let fd = files.open_blank(&found, flags - OFlags::LARGEFILE)?;
                files.bind(&[(files.handle_of(fd.as_fd())?, opening, rights)])?;
                if offset.is_none() || shares_offset {
                    files.share_offset(fd.as_fd(), false)?;
                    offset = None;
                }
                fd
            }
        };
        if let Some(offset) = offset {
            seek(&fd, SeekFrom::Start(offset))?;
        }
        Ok(fd)
    }
}
