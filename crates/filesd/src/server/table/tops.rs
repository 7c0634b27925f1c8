//! The top directories of mounts. A view holds such a node for as long as it has a mount of its own there. A descriptor would
//! make umount(2) fail here. So the table closes the directory, and opens it anew for each call.

use super::{InodeEntry, Key, Table};
use crate::server::mounts;
use dunlin_files::local::link_of;
use dunlin_sys::mutex::lock;
use dunlin_sys::stat_shim::tags;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{FileType, Statx, StatxAttributes};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct Tops {
    /// The mounts whose tops are to be closed.
    loose: Vec<u64>,
    /// The paths of the closed nodes. Their entries have a descriptor that leads to no file.
    pub closed: HashMap<u64, PathBuf>,
}

/// See [`Key::top`].
pub(super) fn mark_of(file: &OwnedFd, stat: &Statx) -> Option<u64> {
    let is_directory = FileType::from_raw_mode(stat.stx_mode.into()).is_dir();
    (is_directory && stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)).then_some(())?;
    Some(tags::of_top(
        std::fs::read_link(link_of(file)).ok()?.file_name()?.as_bytes(),
    ))
}

/// The roots of file systems have equal inode numbers. This number does not depend on which is found first, so a pinned one
/// has it again after a reboot.
pub(super) fn number_of(key: Key) -> Option<u64> {
    (key.file.1 <= tags::LAST_ROOT).then_some(key.top? | key.file.1)
}

impl Table {
    /// See [`Order::Loosen`](dunlin_files::control::Order::Loosen). It takes effect at the next lookup.
    pub fn loosen(&self, mounts: Vec<u64>) {
        lock(&self.inner).tops.loose = mounts;
    }

    /// Closes a node if it is the top of a loose mount, and a path leads to it.
    pub(super) fn close_top(&self, number: u64, key: Key) {
        if key.top.is_none() || !lock(&self.inner).tops.loose.contains(&key.mount) {
            return;
        }
        let path = self
            .any_node(number)
            .ok()
            .and_then(|it| std::fs::read_link(link_of(&it.file)).ok());
        let path = path.filter(|path| self.top_at(key, path).is_some());
        let (Some(path), Ok(file)) = (path, eventfd(0, EventfdFlags::CLOEXEC)) else {
            return;
        };
        let (mut inner, kind) = (lock(&self.inner), FileType::Directory);
        if let Some(entry) = inner.nodes.get_mut(&number).filter(|it| it.value.key == key) {
            let open = std::mem::replace(&mut entry.value, Arc::new(InodeEntry { file, kind, key }));
            inner.tops.closed.insert(number, path);
            drop(inner);
            drop(open);
        }
    }

    /// `None` if the mount is gone or hidden. A directory above it may have been renamed.
    pub(super) fn open_top(&self, key: Key, last_path: &Path) -> Option<InodeEntry> {
        self.top_at(key, last_path).or_else(|| {
            let mount = mounts::all(&self.root.file)
                .ok()?
                .into_iter()
                .find(|it| it.id == key.mount)?;
            self.top_at(key, &mount.point)
        })
    }

    fn top_at(&self, key: Key, path: &Path) -> Option<InodeEntry> {
        // The path may lead into a volume by now, whose attributes only this service could give.
        let file = mounts::open(&self.root.file, path)
            .ok()
            .filter(|it| mounts::id_of(it) == Ok(key.mount))?;
        Some(InodeEntry::of(file).ok()?.0).filter(|it| it.key == key)
    }
}
