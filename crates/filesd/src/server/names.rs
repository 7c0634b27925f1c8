//! Finds, makes and removes names in directories.

use super::table::InodeEntry;
use super::{CallContext, link_of};
use dunlin_files::local::{is_reserved, stat_at};
use dunlin_files::wire::{EntryName, NewEntry, NodeAttributes, ROOT};
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, RenameFlags, StatxAttributes};
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;
use std::sync::Arc;

impl CallContext<'_> {
    /// The directory of a name. Fails unless the name is one component that stays below it.
    pub(super) fn directory(&self, parent: u64, name: &[u8]) -> Result<Arc<InodeEntry>> {
        match matches!(name, b"" | b"." | b"..") || name.contains(&b'/') {
            true => Err(Errno::INVAL),
            false if self.hides(parent, name) => Err(Errno::PERM),
            false => self
                .table
                .node(self.holder, parent)
                .and_then(|it| self.covers.check(it.key).map(|()| it)),
        }
    }

    fn hides(&self, parent: u64, name: &[u8]) -> bool {
        self.movable.is_some() && parent == ROOT && is_reserved(name)
    }

    pub(super) fn find(&self, parent: u64, name: &[u8]) -> Result<NodeAttributes> {
        if self.hides(parent, name) {
            return Err(Errno::NOENT);
        }
        let directory = self.directory(parent, name)?;
        let how = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        // Only O_DIRECTORY makes an automounter mount.
        let open = |more| fs::openat(&directory.file, name, how | more, Mode::empty());
        let file = self.as_caller(|| match open(OFlags::DIRECTORY) {
            Err(Errno::NOTDIR) => open(OFlags::empty()),
            opened => opened,
        })?;
        self.enter(&directory, self.covers.uncover(file)?)
    }

    /// Holds the node of a file (O_PATH) that was found in a directory.
    pub(super) fn enter(&self, directory: &InodeEntry, file: OwnedFd) -> Result<NodeAttributes> {
        let (node, stat) = InodeEntry::of(file)?;
        // These files are about the processes of this node, and their checks would see the server. The top directory
        // is needed as a mount point.
        let is_proc = |node: &InodeEntry| fs::fstatfs(&node.file).is_ok_and(|it| it.f_type == fs::PROC_SUPER_MAGIC);
        if stat.stx_dev_major == 0 && node.key.mount == directory.key.mount && is_proc(&node) {
            return Err(Errno::NOENT);
        }
        let attributes = self.describe(&node.file, &stat);
        Ok(NodeAttributes {
            node: self.table.add_node(self.holder, self.user(), node)?,
            ..attributes
        })
    }

    pub(super) fn make(&self, at: &EntryName, what: &NewEntry, umask: u32) -> Result<NodeAttributes> {
        let (directory, name) = (self.directory(at.parent, &at.name)?, &at.name[..]);
        let directory = &directory.file;
        rustix::process::umask(Mode::from_raw_mode(umask));
        match what {
            NewEntry::Directory(mode) => self.as_caller(|| fs::mkdirat(directory, name, Mode::from_raw_mode(*mode))),
            NewEntry::Special(mode, device) => {
                let (kind, mode) = (FileType::from_raw_mode(*mode), Mode::from_raw_mode(*mode));
                self.as_caller(|| fs::mknodat(directory, name, kind, mode, (*device).into()))
            }
            NewEntry::Symlink(target) => self.as_caller(|| fs::symlinkat(&target[..], directory, name)),
            NewEntry::Link(node) => {
                let old = self.table.node(self.holder, *node)?;
                self.as_caller(|| fs::linkat(CWD, link_of(&old.file), directory, name, AtFlags::SYMLINK_FOLLOW))?;
                return self.hold(*node);
            }
        }?;
        self.find(at.parent, name)
    }

    pub(super) fn remove(&self, at: &EntryName, is_directory: bool) -> Result<()> {
        let directory = self.directory(at.parent, &at.name)?;
        let how = if is_directory {
            AtFlags::REMOVEDIR
        } else {
            AtFlags::empty()
        };
        self.as_caller(|| {
            self.refuse_mount_point(&directory, at)?;
            fs::unlinkat(&directory.file, &at.name[..], how)
        })
    }

    pub(super) fn rename(&self, from: &EntryName, to: &EntryName, flags: u32) -> Result<()> {
        let (old, new) = (
            self.directory(from.parent, &from.name)?,
            self.directory(to.parent, &to.name)?,
        );
        let how = RenameFlags::from_bits_retain(flags);
        self.as_caller(|| {
            self.refuse_mount_point(&old, from)?;
            self.refuse_mount_point(&new, to)?;
            fs::renameat_with(&old.file, &from.name[..], &new.file, &to.name[..], how)
        })
    }

    /// The kernel protects only the mount points of the caller's namespace, and would take off a mount that only the nest has.
    fn refuse_mount_point(&self, directory: &InodeEntry, at: &EntryName) -> Result<()> {
        let is_one = self.movable.is_none()
            && stat_at(&directory.file, &at.name)
                .is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT));
        if is_one { Err(Errno::BUSY) } else { Ok(()) }
    }
}
