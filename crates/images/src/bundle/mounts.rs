//! The mounts that belong to one start of a container: its file systems in memory, and its binds of a node's files.
//!
//! The daemon makes them for the first process. Each later program gets the very same ones from that process.

use super::{Bundle, directory};
use crate::store::remove_all;
use crate::{copy, inside};
use dunlin_proto::control::{Tmpfs, VolumeUse};
use dunlin_proto::problem::Problem;
use dunlin_sys::namespace::in_mounts;
use dunlin_sys::procfs::ProcDir;
use linux_raw_sys::general::TMPFS_MAGIC;
use rustix::fs::{self, AtFlags, CWD, Gid, Mode, OFlags, StatVfsMountFlags, StatxAttributes, StatxFlags, Uid};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags, OpenTreeFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const SHM: &str = "/dev/shm";
/// Where a container with a read-only root can still write, as with podman.
const WRITABLE: [&str; 3] = ["/run", "/tmp", "/var/tmp"];
/// Among the files of a container, releases 0.2.0 and 0.3.0 have kept its /dev/shm and its `--tmpfs` here.
const ON_DISK: [&str; 2] = ["shm", "tmpfs"];
const CLONE: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE.union(OpenTreeFlags::OPEN_TREE_CLOEXEC);

/// Where crun finds such a mount.
#[derive(Debug)]
pub struct Staged {
    /// In crun's mount namespace.
    pub path: String,
    /// Otherwise it is a single file.
    pub is_directory: bool,
}

/// One such mount.
pub(super) enum StartMount {
    /// A tmpfs with the attributes that its options name.
    Memory(Tmpfs),
    /// A tmpfs in place of a directory of a read-only root, with that directory's attributes.
    Writable(Tmpfs),
    Bind(VolumeUse),
}

impl StartMount {
    pub(super) fn point(&self) -> &str {
        match self {
            StartMount::Memory(tmpfs) | StartMount::Writable(tmpfs) => &tmpfs.point,
            StartMount::Bind(bind) => &bind.point,
        }
    }

    /// The options with which crun binds it.
    pub(super) fn options(&self, staged: &Staged) -> &'static str {
        match self {
            StartMount::Memory(tmpfs) if !tmpfs.allows_programs => "bind,nosuid,nodev,noexec",
            StartMount::Memory(_) | StartMount::Writable(_) => "bind,nosuid,nodev",
            // crun 1.8 takes recursive options only for a directory.
            StartMount::Bind(_) if !staged.is_directory => "bind,rprivate,ro,nodev",
            StartMount::Bind(_) => "rbind,rprivate,ro,rro,nodev,rnodev",
        }
    }

    fn about(&self) -> impl FnOnce(io::Error) -> io::Error {
        move |error| match self {
            StartMount::Bind(bind) => Problem::of(&error).about(&bind.path).into(),
            StartMount::Memory(_) | StartMount::Writable(_) => Problem::of(&error).about(self.point()).into(),
        }
    }
}

/// The binds of a run, as `dunlin inspect` and `--replace` see them.
pub fn bound(binds: &BTreeMap<String, String>) -> impl Iterator<Item = VolumeUse> {
    binds.iter().map(|(point, path)| VolumeUse {
        path: path.clone(),
        point: point.clone(),
        is_read_only: true,
    })
}

impl Bundle {
    pub(super) fn start_mounts(&self) -> Vec<StartMount> {
        let usual = |point: &str| Tmpfs {
            point: point.into(),
            mode: 0o1777,
            owner: (0, 0),
            allows_programs: true,
            size_bytes: None,
            copies_up: true,
        };
        let mut all = Vec::from_iter(self.tmpfs.iter().cloned().map(StartMount::Memory));
        if !self.covers(SHM) {
            all.push(StartMount::Memory(Tmpfs {
                allows_programs: false,
                size_bytes: self.shm_bytes,
                copies_up: false,
                ..usual(SHM)
            }));
        }
        let writable = WRITABLE
            .iter()
            .filter(|point| self.has_read_only_root && !self.covers(point));
        all.extend(writable.map(|point| StartMount::Writable(usual(point))));
        all.extend(bound(&self.binds).map(StartMount::Bind));
        all
    }

    /// Makes these mounts for the first process, attached nowhere. `files` is the mount namespace of its file root.
    pub fn new_mounts(&self, nest: &Path, files: BorrowedFd<'_>) -> io::Result<Vec<OwnedFd>> {
        for name in ON_DISK {
            remove_all(&directory(nest, self.id).join(name))?;
        }
        let root = self.root(nest)?;
        let make = |mount: &StartMount| match mount {
            StartMount::Memory(tmpfs) => {
                let top = new_tmpfs(tmpfs)?;
                copy_up(&root, tmpfs, &top)?;
                set_attributes(&top, tmpfs.owner, tmpfs.mode).map(|()| top)
            }
            StartMount::Writable(tmpfs) => {
                let top = new_tmpfs(tmpfs)?;
                match copy_up(&root, tmpfs, &top)? {
                    Some(original) => set_attributes(&top, (original.uid(), original.gid()), original.mode())?,
                    None => set_attributes(&top, tmpfs.owner, tmpfs.mode)?,
                }
                Ok(top)
            }
            StartMount::Bind(bind) => in_mounts(files, || {
                Ok(mount::open_tree(CWD, &bind.path, CLONE | OpenTreeFlags::AT_RECURSIVE)?)
            }),
        };
        let mounts = self.start_mounts();
        mounts.iter().map(|mount| make(mount).map_err(mount.about())).collect()
    }

    /// Copies of the mounts that the first process has, for a further program.
    pub fn mounts_of(&self, first: &ProcDir) -> io::Result<Vec<OwnedFd>> {
        let namespace = File::open(first.path("ns/mnt"))?;
        let root = File::open(first.path("root"))?;
        let copy = |mount: &StartMount| {
            let top = inside::open(&root, mount.point(), OFlags::PATH)?;
            let stat = fs::statx(
                &top,
                "",
                AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
                StatxFlags::empty(),
            )?;
            // The container can lead the path to another of its mounts. The copy must then neither uncover what is masked,
            // nor become writable.
            let (is_harmless, depth) = match mount {
                StartMount::Bind(_) => (true, OpenTreeFlags::AT_RECURSIVE),
                StartMount::Memory(_) | StartMount::Writable(_) => (is_writable_tmpfs(&top)?, OpenTreeFlags::empty()),
            };
            if !is_harmless || !stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
                return Err(Problem::new("the container has moved this mount away", "restart the container").into());
            }
            let how = CLONE | OpenTreeFlags::AT_EMPTY_PATH | depth;
            in_mounts(namespace.as_fd(), || Ok(mount::open_tree(&top, "", how)?))
        };
        let mounts = self.start_mounts();
        mounts.iter().map(|mount| copy(mount).map_err(mount.about())).collect()
    }
}

fn is_writable_tmpfs(top: &File) -> io::Result<bool> {
    let is_tmpfs = fs::fstatfs(top)?.f_type == i64::from(TMPFS_MAGIC);
    Ok(is_tmpfs && !fs::fstatvfs(top)?.f_flag.contains(StatVfsMountFlags::RDONLY))
}

fn new_tmpfs(tmpfs: &Tmpfs) -> io::Result<OwnedFd> {
    let context = mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    mount::fsconfig_set_string(&context, "source", "tmpfs")?;
    if let Some(bytes) = tmpfs.size_bytes {
        mount::fsconfig_set_string(&context, "size", bytes.to_string())?;
    }
    mount::fsconfig_create(&context)?;
    Ok(mount::fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?)
}

/// Fills a new tmpfs with what the container's files have at its path, if it asks for that. Returns that directory's metadata.
fn copy_up(root: &File, tmpfs: &Tmpfs, top: &OwnedFd) -> io::Result<Option<std::fs::Metadata>> {
    let original = tmpfs
        .copies_up
        .then(|| inside::open(root, &tmpfs.point, OFlags::DIRECTORY));
    // An image need not have the directory.
    let Some(Ok(original)) = original else {
        return Ok(None);
    };
    if !inside::is_empty(&original)? {
        copy::content(&original, &top.try_clone()?.into())?;
    }
    original.metadata().map(Some)
}

fn set_attributes(top: &OwnedFd, (uid, gid): (u32, u32), mode: u32) -> io::Result<()> {
    fs::chownat(
        top,
        ".",
        Some(Uid::from_raw(uid)),
        Some(Gid::from_raw(gid)),
        AtFlags::empty(),
    )?;
    Ok(fs::chmodat(top, ".", Mode::from_raw_mode(mode), AtFlags::empty())?)
}
