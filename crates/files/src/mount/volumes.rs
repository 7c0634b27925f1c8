//! Mounts the view of a volume over its directory, in the nest and in the views of other nodes.

use super::{Mounted, attach, identify, look_up, new_view};
use crate::control::{FileSet, Order, VolumeOrder};
use crate::link::Link;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::namespace::{attach_mount, in_mounts};
use dunlin_sys::procfs::mounts;
use rustix::fs::{self, AtFlags, Mode, OFlags, StatVfsMountFlags, StatxAttributes, StatxFlags};
use rustix::mount::{self, MountAttrFlags, MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};
use rustix::process::fchdir;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const CACHED: AtFlags = AtFlags::EMPTY_PATH.union(AtFlags::STATX_DONT_SYNC);
const BENEATH: MoveMountFlags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH
    .union(MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH)
    .union(MoveMountFlags::MOVE_MOUNT_BENEATH);

impl Mounted {
    /// A view of a volume that the service has opened. It is in no directory before [`Mounted::cover`].
    pub fn of_volume(link: &Link, id: VolumeId, directory: &OwnedFd, nest: BorrowedFd<'_>) -> io::Result<Mounted> {
        let (set, below, mut flags) = (
            FileSet::Volume(id),
            fs::fstatvfs(directory)?.f_flag,
            MountAttrFlags::empty(),
        );
        flags.set(
            MountAttrFlags::MOUNT_ATTR_NOSUID,
            below.contains(StatVfsMountFlags::NOSUID),
        );
        flags.set(
            MountAttrFlags::MOUNT_ATTR_NOEXEC,
            below.contains(StatVfsMountFlags::NOEXEC),
        );
        let mounted = Mounted::of(
            set,
            nest.try_clone_to_owned()?,
            new_view(link, |_| Order::Serve(set), "volume", flags)?,
        )?;
        link.tell(&Order::Volume(id, VolumeOrder::Cover(mounted.device)), None)?;
        Ok(mounted)
    }

    /// Mounts a new view of a volume over its directory.
    pub fn cover(&self, directory: &OwnedFd) -> io::Result<()> {
        attach(&self.root, directory, self.namespace.as_fd())
    }

    /// The same for a plain directory that is mounted already, and stays on top.
    pub fn slide_beneath(&self, directory: &OwnedFd) -> io::Result<()> {
        let slide = || mount::move_mount(&self.root, "", directory, "", BENEATH);
        in_mounts(self.namespace.as_fd(), || Ok(slide()?))
    }

    /// Mounts this volume on top of a mount of it, and with its flags. The files that programs have of that mount keep their paths.
    pub fn cover_again(&self, place: &OwnedFd, namespace: BorrowedFd<'_>) -> io::Result<()> {
        stack(&self.copy_of(&self.root)?, (place, namespace))
    }

    /// A new mount of a file of the nest, which is in no directory yet.
    pub fn copy_of(&self, file: &OwnedFd) -> io::Result<OwnedFd> {
        let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        in_mounts(self.namespace.as_fd(), || Ok(mount::open_tree(file, "", how)?))
    }

    /// The top of this volume, if a path below `root` leads to it.
    pub fn found_at(&self, root: BorrowedFd<'_>, path: &Path) -> Option<OwnedFd> {
        look_up(root, path)
            .ok()
            .filter(|it| identify(it).is_ok_and(|(device, ..)| device == self.device))
    }

    /// This volume for the processes that have this namespace and this root directory.
    pub fn seen_from(&self, namespace: BorrowedFd<'_>, root: BorrowedFd<'_>) -> io::Result<Mounted> {
        Ok(Mounted {
            namespace: namespace.try_clone_to_owned()?,
            root: root.try_clone_to_owned()?,
            others: self.others.clone(),
            ..*self
        })
    }

    /// Mounts this volume in the view of a node, unless it is there. `top` is that of its view, or its plain directory.
    pub fn show_in(&self, link: &Link, view: &Mounted, path: &Path, top: &OwnedFd) -> io::Result<()> {
        if top_in(view, path).is_some() {
            return Ok(());
        }
        view.graft(link, &self.copy_of(top)?, path)
    }

    /// Undoes [`Mounted::show_in`].
    pub fn hide_in(link: &Link, view: &Mounted, path: &Path) -> io::Result<()> {
        while let Some(top) = top_in(view, path) {
            take_off(&top, view.namespace.as_fd())?;
        }
        link.tell(&Order::Unpin(view.set, path.as_os_str().as_bytes().to_vec()), None)
    }
}

/// The mount of a volume in the view of a node. It may be of its plain directory.
fn top_in(view: &Mounted, path: &Path) -> Option<OwnedFd> {
    let top = look_up(&view.root, path).ok()?;
    let stat = fs::statx(&top, "", CACHED, StatxFlags::empty()).ok()?;
    let is_own = view.has(fs::makedev(stat.stx_dev_major, stat.stx_dev_minor));
    (!is_own && stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)).then_some(top)
}

/// Takes the mount off whose top this is. Programs keep what they have of it.
pub fn take_off(top: &OwnedFd, namespace: BorrowedFd<'_>) -> io::Result<()> {
    detach(top, namespace, UnmountFlags::empty())
}

/// Unmounts a volume whose top this is. What processes still have of it fails, in all namespaces.
pub fn unmount(top: &OwnedFd, nest: BorrowedFd<'_>) -> io::Result<()> {
    detach(top, nest, UnmountFlags::FORCE)
}

/// Attaches a mount on top of the one whose top `place` is, and with its flags.
pub fn stack(tree: &OwnedFd, (place, namespace): (&OwnedFd, BorrowedFd<'_>)) -> io::Result<()> {
    attach_like(tree, (place, namespace), |tree| attach_mount(tree, place))
}

/// The same beneath that one.
pub fn slide_beneath(tree: &OwnedFd, place: &OwnedFd, namespace: BorrowedFd<'_>) -> io::Result<()> {
    attach_like(tree, (place, namespace), |tree| {
        Ok(mount::move_mount(tree, "", place, "", BENEATH)?)
    })
}

/// Has `attach` attach a mount, and gives it the flags of that of `place`. No device can be opened there.
fn attach_like(
    tree: &OwnedFd,
    (place, namespace): (&OwnedFd, BorrowedFd<'_>),
    attach: impl FnOnce(&OwnedFd) -> io::Result<()> + Send,
) -> io::Result<()> {
    let kept = StatVfsMountFlags::RDONLY | StatVfsMountFlags::NOSUID | StatVfsMountFlags::NOEXEC;
    // mount(2) has the same bits.
    let flags = MountFlags::from_bits_truncate((flags_of(place, namespace)? & kept).bits() as u32);
    by_name(tree, namespace, |name| {
        attach(tree)?;
        Ok(mount::mount_remount(
            name,
            flags | MountFlags::NODEV | MountFlags::BIND,
            "",
        )?)
    })
}

/// fstatvfs(2) would ask the server of a view, which may be holding its calls.
fn flags_of(place: &OwnedFd, namespace: BorrowedFd<'_>) -> io::Result<StatVfsMountFlags> {
    let id = fs::statx(place, "", CACHED, StatxFlags::MNT_ID)?.stx_mnt_id;
    let own = fs::open("/proc", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let listed = in_mounts(namespace, || {
        let file = fs::openat(
            &own,
            "thread-self/mountinfo",
            OFlags::RDONLY | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        let mut bytes = Vec::new();
        io::Read::read_to_end(&mut std::fs::File::from(file), &mut bytes).map(|_| bytes)
    })?;
    let mount = mounts::parse(&listed)
        .find(|mount| mount.id == id)
        .ok_or(io::ErrorKind::NotFound)?;
    let flag = |word| match word {
        "ro" => StatVfsMountFlags::RDONLY,
        "nosuid" => StatVfsMountFlags::NOSUID,
        "noexec" => StatVfsMountFlags::NOEXEC,
        _ => StatVfsMountFlags::empty(),
    };
    Ok(mount.flags.split(',').map(flag).collect())
}

fn detach(top: &OwnedFd, namespace: BorrowedFd<'_>, how: UnmountFlags) -> io::Result<()> {
    by_name(top, namespace, |name| {
        Ok(mount::unmount(name, how | UnmountFlags::DETACH)?)
    })
}

/// Gives `act` a path of a descriptor, in a mount namespace.
fn by_name(
    file: &OwnedFd,
    namespace: BorrowedFd<'_>,
    act: impl FnOnce(String) -> io::Result<()> + Send,
) -> io::Result<()> {
    // The nest's /proc does not show the daemon.
    let own = fs::open("/proc/self/fd", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    in_mounts(namespace, || {
        fchdir(&own)?;
        act(file.as_raw_fd().to_string())
    })
}
