//! Finds the mounts that sandboxes make in views and volumes, and has their points kept. See "Mount points" in
//! docs/design/containers.md.

use super::FileRoots;
use dunlin_files::control::Order;
use dunlin_files::mount::Mounted;
use dunlin_peers::failure::log;
use dunlin_peers::timers;
use dunlin_process::files::sandbox::{MAX_MOUNTS, mounts_of};
use dunlin_proto::containers::CONTAINERS;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::mounts::MountInfo;
use dunlin_tasks::processes::census;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Each has a member of its namespace, the number of its mount, and its path in its file system. Linux reuses such numbers.
pub(super) type KeptPoints = BTreeSet<(i32, u64, PathBuf)>;

pub(super) fn follow_mounts(roots: &Arc<FileRoots>) -> io::Result<()> {
    timers::every("mount points", roots, LOOK_EVERY, keep_new_points)
}

/// See [`Wish::MountPoints`](dunlin_files::control::Wish::MountPoints).
pub(super) fn keep_points_for(roots: Arc<FileRoots>, line: OwnedFd) {
    log(
        "looking for mount points",
        timers::spawn("mount points", move || {
            tell_outside(&roots);
            keep_new_points(&roots);
            drop(line);
        }),
    );
}

/// Spares the renames of ordinary programs the wait for a daemon.
pub(super) fn tell_outside(roots: &Arc<FileRoots>) {
    let told = roots
        .link()
        .and_then(|it| it.tell(&Order::Outside(outside(roots)), None));
    log("telling the file service of namespaces", told);
}

/// The inode numbers of the mount namespaces that are no sandboxes.
fn outside(roots: &FileRoots) -> Vec<u64> {
    let views = roots.listed_views();
    let all = views
        .iter()
        .map(|it| it.mounted.namespace.as_fd())
        .chain([roots.mounts.as_fd()]);
    all.filter_map(|it| Some(rustix::fs::fstat(it).ok()?.st_ino)).collect()
}

fn keep_new_points(roots: &Arc<FileRoots>) {
    let (views, volumes) = (roots.listed_views(), lock(&roots.volumes).clone());
    let of_volumes = volumes
        .values()
        .filter(|it| !it.path.starts_with(CONTAINERS))
        .map(|it| &it.mounted);
    let served: Vec<&Mounted> = views
        .iter()
        .filter(|it| !roots.peers.is_dead(it.node))
        .map(|it| &it.mounted)
        .chain(of_volumes)
        .collect();
    if served.is_empty() {
        return;
    }
    let (outside, link) = (outside(roots), |host| ProcDir::process(host).path("ns/mnt"));
    let each = census::all(&roots.nest)
        .into_iter()
        .rev()
        .filter_map(|(host, _)| Some((fs::metadata(link(host)).ok()?.ino(), host)));
    let mut kept = KeptPoints::new();
    for host in BTreeMap::from_iter(each.filter(|it| !outside.contains(&it.0))).into_values() {
        let all = File::open(link(host))
            .and_then(|it| mounts_of(it.as_fd()))
            .unwrap_or_default();
        for (mounted, id, path) in points(&all, &served).take(MAX_MOUNTS) {
            let point = (host, id, path);
            let is_known = lock(&roots.kept_points).contains(&point);
            if is_known || keep(roots, mounted, &point.2).is_ok() {
                kept.insert(point);
            }
        }
    }
    *lock(&roots.kept_points) = kept;
}

/// Another node may have renamed a name of the path since the mount. Its lookup would then take the mount off.
fn keep(roots: &Arc<FileRoots>, mounted: &Mounted, path: &Path) -> io::Result<()> {
    let link = roots.link()?;
    link.tell(
        &Order::KeepPath(mounted.set, path.as_os_str().as_encoded_bytes().into()),
        None,
    )?;
    mounted.keep_names(&link, path).map(drop)
}

/// The mounts that lie in these file systems, the oldest first. Each comes with its number and its path there.
fn points<'a>(all: &[MountInfo], served: &[&'a Mounted]) -> impl Iterator<Item = (&'a Mounted, u64, PathBuf)> {
    let by_id = BTreeMap::from_iter(all.iter().map(|it| (it.id, it)));
    all.iter().filter_map(move |mount| {
        let parent = by_id.get(&mount.parent)?;
        let mounted = served.iter().find(|it| it.has(parent.device))?;
        let rest = mount.point.strip_prefix(&parent.point).ok()?;
        Some((*mounted, mount.id, parent.top.join(rest)))
    })
}
