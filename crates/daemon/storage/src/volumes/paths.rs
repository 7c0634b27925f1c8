//! Finds and makes the directories of volumes, with the rights of their users.

use dunlin_nest::Nest;
use dunlin_peers::config::NodeConfig;
use dunlin_process::files::{KERNEL_TREES, proc_fd};
use dunlin_proto::containers::{CONTAINERS, NAMED_VOLUMES};
use dunlin_proto::volumes::Volume;
use dunlin_sys::namespace::in_mounts;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use rustix::fs::{self, Mode, OFlags, ResolveFlags, StatVfsMountFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path};

const HOW: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// The register has each path.
const MAX_PATH: usize = 1024;
/// A step to `..` fails with EAGAIN if anything on the machine is renamed or mounted just then, see openat2(2).
const ATTEMPTS: usize = 100;

fn rights(uid: u32, groups: &[u32]) -> Rights {
    Rights {
        user: uid,
        group: groups.first().copied().unwrap_or(uid),
        groups: groups.to_vec(),
        capabilities: if uid == 0 { u64::MAX } else { 0 },
    }
}

/// The path without links and dots. Its last directories need not exist.
pub(super) fn resolve(nest: &Nest, path: &str, uid: u32, groups: &[u32]) -> io::Result<String> {
    let (path, resolve) = (Path::new(path), ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS);
    for above in path.ancestors().filter(|it| it.is_absolute()) {
        let open = || fs::openat2(nest.root(), above, HOW, Mode::empty(), resolve);
        let mut attempts = std::iter::repeat_with(open).take(ATTEMPTS);
        let settled = || attempts.find(|it| !matches!(it, Err(Errno::AGAIN)));
        let found = match rights(uid, groups).lend(settled)?.ok_or(Errno::AGAIN)? {
            Err(Errno::NOENT) => continue,
            found => found?,
        };
        let mut whole = std::fs::read_link(proc_fd(&found))?;
        for missing in path.components().skip(above.components().count()) {
            whole.push(
                Some(missing)
                    .filter(|it| matches!(it, Component::Normal(_)))
                    .ok_or(Errno::NOENT)?,
            );
        }
        let text = whole
            .into_os_string()
            .into_string()
            .ok()
            .filter(|it| it.len() <= MAX_PATH);
        return text.ok_or_else(|| io::Error::other(format!("its path must be UTF-8, with at most {MAX_PATH} bytes")));
    }
    Err(io::Error::other("its path is not absolute"))
}

/// Opens a directory with O_PATH, if it exists.
pub(super) fn find(nest: &Nest, path: &str) -> Option<OwnedFd> {
    fs::openat2(
        nest.root(),
        path,
        HOW,
        Mode::empty(),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
    )
    .ok()
}

/// Opens the directory of a volume with O_PATH, and makes what is missing of its path.
pub(super) fn open(nest: &Nest, config: &NodeConfig, path: &str, volume: &Volume) -> io::Result<OwnedFd> {
    let (path, own) = (Path::new(path), [&*config.state_dir, &*config.disk_dir]);
    let overlaps = |other: &&Path| other.starts_with(path) || path.starts_with(other);
    if let Some(other) = KERNEL_TREES.iter().map(Path::new).chain(own).find(overlaps) {
        return Err(io::Error::other(format!(
            "it overlaps {}, which belongs to one node",
            other.display()
        )));
    }
    if let Some(other) = config.shared.iter().map(|it| &**it).find(overlaps) {
        return Err(io::Error::other(format!("the nodes share {} already", other.display())));
    }
    if path.starts_with(NAMED_VOLUMES) {
        match fs::mkdirat(nest.root(), NAMED_VOLUMES.trim_start_matches('/'), Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let step = |above: OwnedFd, name: Component<'_>| {
        let (name, resolve) = (name.as_os_str(), ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS);
        let open = || fs::openat2(&above, name, HOW, Mode::empty(), resolve);
        match open() {
            Err(Errno::NOENT) => fs::mkdirat(&above, name, Mode::from_raw_mode(0o755)).and_then(|()| open()),
            opened => opened,
        }
    };
    let (root, uid) = (nest.root().try_clone_to_owned()?, volume.uid);
    let directory = match rights(uid, &volume.groups).lend(|| path.components().skip(1).try_fold(root, step))? {
        Err(Errno::LOOP) => return Err(io::Error::other("its path has a symbolic link there")),
        found => found
            .map_err(|error| io::Error::other(format!("user {uid} cannot reach or make the directory: {error}")))?,
    };
    match fs::fstat(&directory)?.st_uid {
        owner if uid != 0 && owner != uid => Err(io::Error::other(format!("the directory belongs to user {owner}"))),
        _ => Ok(directory),
    }
}

/// Like [`open`], for a container. Hardened machines mount /var with nosuid or noexec, which its volume would inherit. So the
/// nest gets a mount of [`CONTAINERS`] without those. Only root can enter the directory of a container.
pub(super) fn open_container(nest: &Nest, config: &NodeConfig, path: &str, volume: &Volume) -> io::Result<OwnedFd> {
    let (directory, init) = (open(nest, config, path, volume)?, ProcDir::process(nest.init_pid()));
    let flags = fs::fstatvfs(&directory)?.f_flag;
    if !flags.intersects(StatVfsMountFlags::NOSUID | StatVfsMountFlags::NOEXEC) {
        return Ok(directory);
    }
    let mut kept = MountFlags::BIND;
    kept.set(MountFlags::NODEV, flags.contains(StatVfsMountFlags::NODEV));
    kept.set(MountFlags::RDONLY, flags.contains(StatVfsMountFlags::RDONLY));
    in_mounts(std::fs::File::open(init.path("ns/mnt"))?.as_fd(), || {
        mount_bind(CONTAINERS, CONTAINERS)?;
        Ok(mount_remount(CONTAINERS, kept, "")?)
    })?;
    open(nest, config, path, volume)
}
