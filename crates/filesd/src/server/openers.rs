//! Tells which processes of this node have a file open, or are opening it.

use dunlin_files::local::{link_of, unless_stalled};
use dunlin_sys::fanotify::AccessWatch;
use dunlin_sys::nr;
use dunlin_sys::procfs::{self, ProcDir};
use rustix::fs::{self, AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::io::Result;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

/// The device and the inode of a file.
pub(super) type Identity = (u32, u32, u64);

pub(super) fn identify(directory: impl AsFd, path: impl AsRef<Path>) -> Result<Identity> {
    let how = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let stat = fs::statx(directory, path.as_ref(), how, StatxFlags::INO)?;
    Ok((stat.stx_dev_major, stat.stx_dev_minor, stat.stx_ino))
}

/// A file server may take root for nobody. A copy of the opening then has to do.
pub(super) fn reopen(opened: &OwnedFd) -> Result<OwnedFd> {
    let own = fs::open(link_of(opened), OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    own.or_else(|_| rustix::io::fcntl_dupfd_cloexec(opened, 0))
}

/// Makes a gate at which an open(2) can wait, and the thread that keeps it. `None` if the kernel has no such gates.
pub(super) fn start_gate(
    name: &str,
    unwatched: &OwnedFd,
    keep: impl FnOnce(&AccessWatch) + Send + 'static,
) -> Option<Arc<AccessWatch>> {
    let gate = Arc::new(AccessWatch::new().ok().filter(|gate| gate.can_block(unwatched))?);
    let kept = gate.clone();
    dunlin_sys::threads::spawn(name, move || keep(&kept)).ok()?;
    Some(gate)
}

/// The flags with which a system call opens a file. Those of openat2(2) are in memory that its caller can stall.
pub(super) fn flags_of((number, arguments): (i64, [u64; 6])) -> Option<OFlags> {
    let flags = match number {
        nr::OPEN => arguments[1],
        nr::OPENAT | nr::OPEN_BY_HANDLE_AT => arguments[2],
        _ => return None,
    };
    Some(OFlags::from_bits_retain(flags as u32))
}

/// Whether a process has a file open or mapped with this access. The links in /proc have that as their mode.
/// `None` if it keeps its mappings from being read.
pub(super) fn has_open(process: i32, identity: Identity, access: Mode) -> Option<bool> {
    let is_it = move |link: &Path| {
        let has_access = |stat: fs::Stat| Mode::from_raw_mode(stat.st_mode).contains(access);
        identify(CWD, link) == Ok(identity) && fs::lstat(link).is_ok_and(has_access)
    };
    let (thread, numbers) = procfs::descriptor_numbers(process);
    let dir = ProcDir::process(thread);
    // A mapping is made before its descriptor is closed, so the descriptors come first.
    if numbers.iter().any(|number| is_it(&dir.path(&format!("fd/{number}")))) {
        return Some(true);
    }
    unless_stalled(thread, move || {
        let links = std::fs::read_dir(dir.path("map_files")).into_iter().flatten();
        links.flatten().any(|link| is_it(&link.path()))
    })
}
