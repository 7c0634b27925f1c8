//! Finds the files of Btrfs subvolumes that are no mount points. A view cannot give those a device number, so their inode
//! numbers carry it for the stat shim.

use super::{Key, Table};
use crate::server::mounts;
use dunlin_files::local::{Inode, stat_at};
use dunlin_sys::mutex::lock;
use dunlin_sys::stat_shim::tags;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Linux reuses the numbers of mounts and of devices.
const KNOWN_FOR: Duration = Duration::from_secs(1);

/// By mount and device: whether that is such a subvolume, and when this was found.
pub(super) type Subvolumes = Mutex<HashMap<(u64, u64), (bool, Instant)>>;

impl Table {
    /// For a file root. The copy of a volume has no subvolumes.
    pub fn with_subvolumes(mut self) -> Table {
        self.subvolumes = Some(Subvolumes::default());
        self
    }

    /// Only that table has subvolumes.
    pub fn is_of_file_root(&self) -> bool {
        self.subvolumes.is_some()
    }

    /// `None` for a file that is in no such subvolume.
    pub(super) fn number_in_subvolume(&self, key: Key) -> Option<u64> {
        let (known, Inode(device, inode)) = (self.subvolumes.as_ref()?, key.file);
        let tag = tags::of_subvolume(device).filter(|_| inode & tags::BITS == 0)?;
        let is_fresh = |it: &(bool, Instant)| it.1.elapsed() < KNOWN_FOR;
        let last = lock(known).get(&(key.mount, device)).copied().filter(is_fresh);
        let (is_one, _) = last.unwrap_or_else(|| {
            let found = (
                self.top_of_btrfs(key.mount).is_some_and(|top| top != device),
                Instant::now(),
            );
            let mut known = lock(known);
            known.retain(|_, it| is_fresh(it));
            known.insert((key.mount, device), found);
            found
        });
        is_one.then_some(tag | inode)
    }

    /// The device of the top directory of a mount, if that is of Btrfs.
    fn top_of_btrfs(&self, id: u64) -> Option<u64> {
        let all = mounts::all(&self.root.file).ok()?;
        let mount = all.iter().find(|it| it.id == id && it.kind == "btrfs")?;
        let top = mounts::open(&self.root.file, &mount.point)
            .ok()
            .filter(|it| mounts::id_of(it) == Ok(id))?;
        Some(Inode::of(&stat_at(&top, b"").ok()?).0)
    }
}
