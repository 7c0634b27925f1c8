//! Reads and changes the attributes of nodes.

use super::table::stat_of;
use super::{CallContext, link_of};
use dunlin_files::local::{Inode, MAX_EXTENDED, attributes_of, set_times, stat_at};
use dunlin_files::wire::{AttributeChange, NodeAttributes};
use dunlin_sys::stat_shim::tags;
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, Statx, StatxAttributes, Uid, XattrFlags};
use rustix::io::Result;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;

/// The name of the attribute with the access ACL.
const ACL: &str = "system.posix_acl_access";

pub(super) fn path_of(file: &OwnedFd) -> Result<Vec<u8>> {
    Ok(fs::readlink(link_of(file), Vec::new())?.into_bytes())
}

impl CallContext<'_> {
    pub(super) fn attributes(&self, node: u64) -> Result<NodeAttributes> {
        let held = self.table.node(self.holder, node)?;
        let file = &held.file;
        Ok(NodeAttributes {
            node,
            ..self.describe(file, &stat_of(file)?)
        })
    }

    pub(super) fn hold(&self, node: u64) -> Result<NodeAttributes> {
        self.table.hold_node(self.holder, node)?;
        self.attributes(node)
            .inspect_err(|_| self.table.forget(self.holder, &[(node, 1)]))
    }

    /// The attributes, with the inode in place of the node's number.
    pub(super) fn describe(&self, file: &OwnedFd, stat: &Statx) -> NodeAttributes {
        let is_link = FileType::from_raw_mode(stat.stx_mode.into()) == FileType::Symlink;
        let mut own = attributes_of(stat);
        own.times[2] = self.table.change_time(Inode::of(stat), own.times[2]);
        NodeAttributes {
            generation: self.holder,
            mounts: self.coherence.map_or(0, |it| it.mounts.load(Ordering::SeqCst)),
            is_boundary: self.movable.is_none() && is_boundary(file, stat),
            has_acl: !is_link && has_extended(file, ACL),
            ..own
        }
    }

    pub(super) fn change(&self, node: u64, opening: Option<u64>, change: AttributeChange) -> Result<NodeAttributes> {
        let held = self.table.node(self.holder, node)?;
        let opening = opening.map(|it| self.table.held_opening(self.holder, it)).transpose()?;
        let (link, (user, group)) = (link_of(&held.file), change.owner);
        self.as_caller(|| {
            // chown(2) without new owners changes the ctime.
            if user.or(group).is_some() || change == AttributeChange::default() {
                let (user, group) = (user.map(Uid::from_raw_unchecked), group.map(Gid::from_raw_unchecked));
                fs::chownat(&held.file, "", user, group, AtFlags::EMPTY_PATH)?;
            }
            if let Some(mode) = change.mode {
                fs::chmod(&link, Mode::from_raw_mode(mode))?;
            }
            match (change.size, &opening) {
                (None, _) => {}
                (Some(size), Some(opening)) => fs::ftruncate(&opening.file, size)?,
                (Some(_), None) if held.kind != FileType::RegularFile => return Err(rustix::io::Errno::INVAL),
                (Some(size), None) => dunlin_sys::fdcalls::truncate(&link, size)?,
            }
            // A truncation has set the time, and its caller need not own the file.
            if change.times != [None, None] && change.size.is_none() {
                set_times(&held.file, change.times)?;
            }
            Ok(())
        })?;
        self.attributes(node)
    }

    pub(super) fn read_link(&self, node: u64) -> Result<Vec<u8>> {
        Ok(fs::readlinkat(&self.table.node(self.holder, node)?.file, "", Vec::new())?.into_bytes())
    }

    pub(super) fn space(&self, node: u64) -> Result<[u64; 8]> {
        let it = fs::fstatvfs(&self.table.node(self.holder, node)?.file)?;
        Ok([
            it.f_blocks,
            it.f_bfree,
            it.f_bavail,
            it.f_files,
            it.f_ffree,
            it.f_bsize,
            it.f_namemax,
            it.f_frsize,
        ])
    }

    pub(super) fn get_extended(&self, node: u64, name: Option<&[u8]>) -> Result<Vec<u8>> {
        let (held, mut value) = (self.table.node(self.holder, node)?, vec![0; MAX_EXTENDED]);
        let length = self.as_caller(|| match name {
            Some(name) => fs::getxattr(link_of(&held.file), name, &mut value[..]),
            None => fs::listxattr(link_of(&held.file), &mut value[..]),
        })?;
        value.truncate(length);
        Ok(value)
    }

    pub(super) fn set_extended(&self, node: u64, name: &[u8], value: Option<&[u8]>, flags: u32) -> Result<()> {
        let held = self.table.node(self.holder, node)?;
        self.as_caller(|| match value {
            Some(value) => fs::setxattr(link_of(&held.file), name, value, XattrFlags::from_bits_retain(flags)),
            None => fs::removexattr(link_of(&held.file), name),
        })
    }
}

/// Only the top of a mount or of a Btrfs subvolume can be one.
fn is_boundary(file: &OwnedFd, stat: &Statx) -> bool {
    (stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) || stat.stx_ino == tags::LAST_ROOT)
        && stat_at(file, b"..").is_ok_and(|above| Inode::of(&above).0 != Inode::of(stat).0)
}

pub(super) fn has_extended(file: &OwnedFd, name: &str) -> bool {
    fs::getxattr(link_of(file), name, &mut [0u8; 0][..]).is_ok()
}
