//! The mounts of a nest, and work on whole mounts that must not wait for a dead server.

use crate::files::relative;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use dunlin_sys::stall::{Subject, Task};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, StatxFlags, makedev, openat2, statx};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

/// A file system that is mounted by NFS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NfsMount {
    /// The device number of its files.
    pub device: u64,
    /// Where it is mounted, from the nest's root directory.
    pub points: Vec<PathBuf>,
    /// The address of its server.
    pub server: String,
}

/// Lists the NFS mounts of the nest with this root directory. No server is asked.
pub fn nfs_mounts(root: BorrowedFd<'_>) -> io::Result<Vec<NfsMount>> {
    let (how, mut text) = (OFlags::RDONLY | OFlags::CLOEXEC, Vec::new());
    let file = openat2(root, "proc/1/mountinfo", how, Mode::empty(), ResolveFlags::IN_ROOT)?;
    std::fs::File::from(file).read_to_end(&mut text)?;
    Ok(parse(&text))
}

fn parse(mountinfo: &[u8]) -> Vec<NfsMount> {
    let one = |mount: MountInfo| {
        let server = mount.options.split(',').find_map(|option| option.strip_prefix("addr="));
        matches!(&*mount.kind, "nfs" | "nfs4").then(|| NfsMount {
            device: mount.device,
            points: vec![mount.point],
            server: server.unwrap_or_default().into(),
        })
    };
    let mut mounts: Vec<NfsMount> = Vec::new();
    for mount in mounts::parse(mountinfo).filter_map(one) {
        match mounts.iter_mut().find(|known| known.device == mount.device) {
            Some(known) => known.points.extend(mount.points),
            None => mounts.push(mount),
        }
    }
    mounts
}

/// Where the file system with this device number is mounted, by the ids of its mounts.
pub(crate) fn mount_points(mountinfo: &[u8], device: u64) -> BTreeMap<u64, PathBuf> {
    mounts::parse(mountinfo)
        .filter(|it| it.device == device)
        .map(|it| (it.id, it.point))
        .collect()
}

impl NfsMount {
    /// Opens a mount point with O_PATH. Another mount may cover some of them.
    fn open(&self, root: &OwnedFd) -> io::Result<OwnedFd> {
        let open = |point: &PathBuf| {
            let (path, how) = (relative(point.as_os_str().as_bytes()), OFlags::PATH | OFlags::CLOEXEC);
            let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
            let top = openat2(root, path, how, Mode::empty(), resolve).ok()?;
            let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
            let stat = statx(&top, "", cached, StatxFlags::empty()).ok()?;
            (makedev(stat.stx_dev_major, stat.stx_dev_minor) == self.device).then_some(top)
        };
        let top = self.points.iter().find_map(open);
        top.ok_or_else(|| io::Error::other("its mount point cannot be reached"))
    }
}

/// Runs `work` on the top directory of each mount, all at once. Each mount has its own patience. The result for one that
/// takes longer is [`io::ErrorKind::TimedOut`].
pub fn on_each(
    root: BorrowedFd<'_>,
    mounts: &[(&NfsMount, Duration)],
    work: fn(&OwnedFd) -> io::Result<()>,
) -> Vec<io::Result<()>> {
    let start = |(mount, patience): &(&NfsMount, Duration)| -> io::Result<_> {
        let (own, root) = ((*mount).clone(), root.try_clone_to_owned()?);
        let run = move || own.open(&root).and_then(|top| work(&top));
        Ok(Task::within("nfs", *patience).start(Subject::Object(mount.device), run)?)
    };
    let started: Vec<_> = mounts.iter().map(start).collect();
    started.into_iter().map(|worker| worker?.wait()?).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_nfs_file_system_is_listed_once_with_its_server() {
        let mountinfo = b"20 1 254:1 / / rw shared:1 - ext4 /dev/vda rw\n\
            31 20 0:45 / /my\\040home rw master:7 - nfs4 files:/home rw,vers=4.2,clientaddr=10.0.0.2,addr=10.0.0.9\n\
            32 20 0:45 /alice /srv rw - nfs4 files:/home/alice rw,vers=4.2,clientaddr=10.0.0.2,addr=10.0.0.9\n\
            33 20 0:46 / /old rw - nfs other:/old rw,vers=3,mountaddr=10.0.0.7,addr=10.0.0.8\n\
            34 20 0:47 / /proc/fs/nfsd rw - nfsd nfsd rw\n";
        let mount = |minor, points: &[&str], server: &str| NfsMount {
            device: makedev(0, minor),
            points: points.iter().map(PathBuf::from).collect(),
            server: server.into(),
        };
        let wanted = [
            mount(45, &["/my home", "/srv"], "10.0.0.9"),
            mount(46, &["/old"], "10.0.0.8"),
        ];
        assert_eq!(parse(mountinfo), wanted);
    }
}
