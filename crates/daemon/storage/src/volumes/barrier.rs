//! Keeps the processes outside the nest from changing a volume between its last round and the moment when its files are set aside.
//! A read-only mount of the directory on itself makes their calls fail with EROFS.

use dunlin_process::files::{identify, proc_fd};
use rustix::fs::{self, AtFlags, CWD, Mode, OFlags, ResolveFlags, StatVfsMountFlags, StatxAttributes, StatxFlags};
use rustix::mount::{self, MountFlags, OpenTreeFlags, UnmountFlags};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// The volume's user may have replaced a directory of the path by a link.
fn open(path: &Path) -> Option<OwnedFd> {
    let how = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    fs::openat2(CWD, path, how, Mode::empty(), ResolveFlags::NO_SYMLINKS).ok()
}

/// Does nothing if only the nest has the `directory` at that path, as with the overlay of a container.
pub(super) fn raise(path: &Path, directory: &OwnedFd) -> io::Result<()> {
    let Some(place) = open(path).filter(|found| identify(proc_fd(found)) == identify(proc_fd(directory))) else {
        return Ok(());
    };
    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let tree = mount::open_tree(&place, "", how)?;
    dunlin_sys::namespace::attach_mount(&tree, &place)?;
    let kept = fs::fstatvfs(&place)?.f_flag
        & (StatVfsMountFlags::NOSUID | StatVfsMountFlags::NODEV | StatVfsMountFlags::NOEXEC);
    // mount(2) has the same bits.
    let flags = MountFlags::from_bits_truncate(kept.bits() as u32) | MountFlags::BIND | MountFlags::RDONLY;
    Ok(mount::mount_remount(proc_fd(&tree), flags, "")?)
}

/// Undoes that. No volume can be on a read-only mount of its own.
pub(super) fn lift(path: &Path) -> io::Result<()> {
    while let Some(top) = open(path) {
        let is_mount = fs::statx(&top, "", AtFlags::EMPTY_PATH, StatxFlags::empty())?
            .stx_attributes
            .contains(StatxAttributes::MOUNT_ROOT);
        if !is_mount || !is_barrier(&top)? {
            break;
        }
        mount::unmount(proc_fd(&top), UnmountFlags::DETACH)?;
    }
    Ok(())
}

/// A disk that is mounted there, and has become read-only by an error, is none.
fn is_barrier(top: &OwnedFd) -> io::Result<bool> {
    if !fs::fstatvfs(top)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Ok(false);
    }
    let id = dunlin_process::files::mount_of(top)?;
    let all = Vec::from_iter(dunlin_sys::procfs::mounts::parse(
        &dunlin_sys::procfs::ProcDir::own().bytes("mountinfo")?,
    ));
    let own = all.iter().find(|mount| mount.id == id);
    Ok(own.is_some_and(|own| {
        all.iter()
            .any(|below| below.id == own.parent && below.device == own.device)
    }))
}
