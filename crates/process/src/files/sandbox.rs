//! A mount namespace that processes of a move have made for themselves. See docs/design/containers.md.
//!
//! The destination makes it anew from a [`MountTable`]. So each mount must be of a volume, of the files around the sandbox, of
//! a file system that the kernel fills, or of a small tmpfs.

mod build;
mod loose;
mod outer;
mod paths;
mod read;
mod renames;
mod table;
mod tmpfs;
mod viewers;
mod whereabouts;

pub use outer::{mounts_of, shows_devices};
pub use paths::{enter, mount_of, open_same};
pub use read::MAX_MOUNTS;
pub use table::{MountTable, NestMounts, TmpfsChanges};
pub use viewers::Viewers;
pub use whereabouts::is_confined;
pub(crate) use whereabouts::is_writable;

use crate::files::{FileId, FileRef};
use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::rights::Rights;
use read::Reading;
use rustix::mount::MountFlags;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

/// Such a namespace on this node.
#[derive(Debug)]
pub struct Sandbox {
    /// The namespace.
    pub namespace: OwnedFd,
    /// Its root directory.
    pub root: OwnedFd,
    /// Whether its processes have nothing of the files around it, as in a container of an image.
    pub is_alone: bool,
    table: Option<Arc<MountTable>>,
    /// Only the source of a move has it.
    reading: Option<io::Result<Reading>>,
    /// Only the destination has any.
    copies: build::Copies,
}

impl Sandbox {
    /// Looks at a namespace. `others` has the PIDs on the machine of processes with other ones. For `owner`, see [`MountTable`].
    pub fn open(
        namespace: OwnedFd,
        nest: &NestMounts<'_>,
        viewers: Viewers,
        others: &[i32],
        owner: Option<u64>,
    ) -> io::Result<Sandbox> {
        let (root, list) = paths::enter(namespace.as_fd())?;
        let reading = Reading::of(namespace.as_fd(), (&root, list), nest, owner)
            .and_then(|it| it.unless_shared(others)?.seen_by(viewers, &root));
        let table = reading.as_ref().ok().map(|it| it.table.clone());
        Ok(Sandbox {
            namespace,
            root,
            is_alone: table.as_ref().is_some_and(|it| !it.has_outer_files()),
            table,
            reading: Some(reading),
            copies: build::Copies::new(),
        })
    }

    /// Makes a namespace for a process with these rights. `contexts` is the result of `checkpoint::restore::open_file_systems`.
    /// Without that, the namespace serves only to look for obstacles.
    pub fn build(
        table: &Arc<MountTable>,
        nest: &NestMounts<'_>,
        rights: &Rights,
        contexts: Vec<Option<OwnedFd>>,
        owner: Option<&File>,
    ) -> io::Result<Sandbox> {
        let (namespace, copies) = build::namespace(table, nest, rights, contexts, owner)?;
        Ok(Sandbox {
            root: paths::enter(namespace.as_fd())?.0,
            namespace,
            is_alone: !table.has_outer_files(),
            table: Some(table.clone()),
            reading: None,
            copies,
        })
    }

    /// Gives the tmpfs of a namespace that was [built](Sandbox::build) the files that they have in the freeze.
    pub fn update(&self, changes: &TmpfsChanges) -> io::Result<()> {
        changes.0.iter().try_for_each(|(system, new)| {
            let old = self.table.as_ref().and_then(|it| it.tmpfs(*system));
            let old = old.filter(|old| tmpfs::can_update(old, new));
            let (top, old) = self.copies.get(system).zip(old).ok_or(io::ErrorKind::InvalidData)?;
            tmpfs::write(top, old, new)
        })
    }

    /// Whether such a tmpfs has this device number.
    pub(crate) fn is_copy(&self, device: u64) -> bool {
        self.copies
            .values()
            .any(|top| rustix::fs::fstat(top).is_ok_and(|it| it.st_dev == device))
    }

    /// The argument of [`Sandbox::update`], on the source. `None` if only a new table can tell of the changes.
    /// The `used` files of /dev/shm travel with their processes. It fails if the others are too large.
    pub fn tmpfs_changes(&self, used: &BTreeSet<FileId>) -> io::Result<Option<TmpfsChanges>> {
        self.reading().map_or(Ok(None), |it| it.tmpfs_changes(used))
    }

    /// The device number of a file on the source, if it lies in a tmpfs that travels and can be written.
    pub fn tmpfs_of(&self, file: &FileRef) -> Option<u64> {
        let is_own = file.served.is_none() && file.carried.is_none() && !file.is_outside;
        self.reading().filter(|_| is_own)?.tmpfs_at(file.as_path())
    }

    fn reading(&self) -> Option<&Reading> {
        self.reading.as_ref()?.as_ref().ok()
    }

    /// Its mounts, if they can move.
    pub fn table(&self) -> Option<Arc<MountTable>> {
        self.table.clone()
    }

    /// Opens a file by its path in here (O_PATH). So it has the flags of that mount, and `..` does not lead out.
    pub fn find(&self, file: &OwnedFd, path: &[u8]) -> io::Result<OwnedFd> {
        paths::open_same(&self.root, super::relative(path), file)
            .ok_or_else(|| io::Error::other("no path in the mount namespace leads to it"))
    }

    /// The flags of the mount that a path leads into.
    pub(crate) fn flags_at(&self, path: &Path) -> MountFlags {
        let above = self
            .table
            .iter()
            .flat_map(|it| &it.mounts)
            .rfind(|it| path.starts_with(&it.point));
        MountFlags::from_bits_truncate(above.map_or(0, |it| it.flags))
    }

    pub(crate) fn obstacle(&self, pid: Pid) -> Option<Obstacle> {
        let why = format!(
            "it has a mount namespace of its own: {}",
            self.reading.as_ref()?.as_ref().err()?
        );
        Some(obstacle(
            pid,
            "permission",
            format_args!("process {pid}"),
            why,
            "leave that mount out, or mount a volume there",
        ))
    }

    /// Whether the path of a mount leads elsewhere by now. Only a lookup reveals what another node has renamed.
    pub fn has_lost_path(&self) -> bool {
        let all = self.reading().map_or(&[][..], |it| &it.mounts[..]);
        let mut shown = all.iter().filter(|it| mount_of(all, &it.point) == Some(it.id));
        shown.any(|it| !matches!(paths::visible(&self.root, it), Ok(Some(_))))
    }

    pub(crate) fn has_changed(&self) -> bool {
        matches!(&self.reading, Some(Ok(reading)) if !reading.is_current().unwrap_or(false))
    }
}
