//! Gives a view a mount wherever its node has another file system. See "Devices" in docs/design/files.md.

use super::{FileRoots, View, shared_paths};
use dunlin_files::control::{MAX_DEVICES, Order};
use dunlin_peers::failure::{failure, log};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::KERNEL_TREES;
use dunlin_process::files::sandbox::{mount_of, mounts_of};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use dunlin_tasks::processes::census;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How many such mounts a view has at most. Those with the shortest paths come first.
const MAX_POINTS: usize = 2 * MAX_DEVICES;
/// When a mount is tried again whose files were in use, and one that has failed. Each attempt delays an arrival.
const BUSY_FOR: Duration = Duration::from_secs(30);
const FAILED_FOR: Duration = Duration::from_secs(600);

/// Asks a node where the device number of its files changes. Each place comes after those above it.
#[derive(Debug, Serialize, Deserialize)]
struct GetBoundaries;

request!(GetBoundaries, "device-boundaries", Vec<DeviceBoundary>);

/// A mount of another file system than the one that it lies on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct DeviceBoundary {
    point: Vec<u8>,
    mount: u64,
    /// `None` for that of the root directory.
    system: Option<(u64, u64)>,
}

impl DeviceBoundary {
    fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.point))
    }

    /// Whether a directory above it was renamed, and it is now this one.
    fn has_become(&self, new: &DeviceBoundary) -> bool {
        self != new
            && (self.mount, self.system, self.path().file_name()) == (new.mount, new.system, new.path().file_name())
    }
}

/// The device that each boundary has got in a view, or else when it is tried again.
pub(super) type Outcomes = BTreeMap<DeviceBoundary, Result<u64, Instant>>;

pub(super) fn serve(roots: &Arc<FileRoots>, handlers: &mut RequestHandlers) {
    handlers.add(roots, |roots, _, GetBoundaries| {
        offer(roots).map_err(|why| failure(FailureKind::Other, format!("listing its mounts: {why}"), None))
    });
}

fn offer(roots: &Arc<FileRoots>) -> io::Result<Vec<DeviceBoundary>> {
    let text = ProcDir::process(roots.nest.init_pid()).bytes("mountinfo")?;
    let all = boundaries(&Vec::from_iter(mounts::parse(&text)));
    roots
        .link()?
        .tell(&Order::Loosen(all.iter().map(|it| it.mount).collect()), None)?;
    Ok(all)
}

/// The mounts of an automounter are left out. It would take one away in which a program on another node works.
fn boundaries(all: &[MountInfo]) -> Vec<DeviceBoundary> {
    const LEFT_OUT: [&str; 4] = ["autofs", "fuse.dunlin", "nsfs", "proc"];
    let by_id = BTreeMap::from_iter(all.iter().map(|it| (it.id, it)));
    let system_at = |path: &Path| Some(system_of(by_id.get(&mount_of(all, path)?)?));
    let mut found = Vec::from_iter(all.iter().filter(|it| {
        !LEFT_OUT.contains(&&*it.kind)
            && !KERNEL_TREES.iter().any(|tree| it.point.starts_with(tree))
            && by_id.get(&it.parent).is_some_and(|parent| {
                parent.kind != "autofs" && (&*parent.kind, &parent.point) != ("fuse.dunlin", &it.point)
            })
    }));
    found.sort_by_key(|it| it.point.components().count());
    let found = found.into_iter().filter(|it| {
        mount_of(all, &it.point) == Some(it.id)
            && it
                .point
                .parent()
                .is_some_and(|above| system_at(above) != Some(system_of(it)))
    });
    let roots = system_at(Path::new("/"));
    let each = found.take(MAX_POINTS).map(|it| DeviceBoundary {
        point: it.point.as_os_str().as_bytes().to_vec(),
        mount: it.id,
        system: Some(system_of(it)).filter(|own| Some(*own) != roots),
    });
    each.collect()
}

/// stat(2) shows another device for each subvolume of Btrfs, and mountinfo does not.
fn system_of(mount: &MountInfo) -> (u64, u64) {
    let subvolume = mount
        .options
        .split(',')
        .find_map(|it| it.strip_prefix("subvolid=")?.parse().ok());
    (mount.device, subvolume.unwrap_or(0))
}

/// For a new view, in which nothing is mounted yet. The caller holds [`FileRoots::mounting`], and stores the view.
pub(super) fn furnish(roots: &Arc<FileRoots>, view: &View) {
    if let Some(wanted) = wanted(roots, view) {
        let work = Work {
            roots,
            view,
            is_new: true,
        };
        log("mounting the file systems of a view", work.follow(wanted));
    }
}

/// For a view that programs may use.
pub(super) fn update(roots: &Arc<FileRoots>, view: &View) {
    if let Some(wanted) = wanted(roots, view) {
        let (work, _mounting) = (
            Work {
                roots,
                view,
                is_new: false,
            },
            lock(&roots.mounting),
        );
        log("mounting the file systems of a view", work.follow(wanted));
    }
}

/// See [`Wish::Devices`](dunlin_files::control::Wish::Devices).
pub(super) fn update_for(roots: Arc<FileRoots>, node: Slot, is_new_generation: bool, line: Option<OwnedFd>) {
    let view = lock(&roots.views).get(&node).cloned();
    let Some(view) = view.filter(|_| !roots.peers.is_dead(node)) else {
        return;
    };
    let work = move || {
        if is_new_generation {
            lock(&view.outcomes).clear();
        }
        update(&roots, &view);
        drop(line);
    };
    log(
        "following the mounts of another node",
        dunlin_peers::timers::spawn("devices", work),
    );
}

/// `None` if the other daemon is away.
fn wanted(roots: &Arc<FileRoots>, view: &View) -> Option<Vec<DeviceBoundary>> {
    let mut all = roots.peers.ask(view.node, &GetBoundaries).ok()?;
    let bound = lock(&view.bound).clone();
    let mut own = [roots.own_paths(), shared_paths(&roots.config, &roots.nest), bound].concat();
    own.retain(|path| path.parent().is_some());
    all.truncate(MAX_POINTS);
    all.retain(|it| !own.iter().any(|path| it.path().starts_with(path)));
    Some(all)
}

struct Work<'a> {
    roots: &'a Arc<FileRoots>,
    view: &'a View,
    is_new: bool,
}

impl Work<'_> {
    fn follow(&self, wanted: Vec<DeviceBoundary>) -> io::Result<()> {
        let (mut outcomes, present) = (lock(&self.view.outcomes), self.present()?);
        let renamed = BTreeMap::from_iter(wanted.iter().filter_map(|new| {
            let (_, outcome) = outcomes.iter().find(|it| it.0.has_become(new))?;
            Some((new.clone(), outcome.ok()?))
        }));
        // The kernel takes a mount along if it meets the new name first.
        for changed in renamed.keys().chain(outcomes.keys().filter(|it| !wanted.contains(it))) {
            let _ = self.view.mounted.directory_at(changed.path());
        }
        outcomes.retain(|it, outcome| {
            wanted.contains(it)
                && match outcome {
                    Ok(_) => present.iter().any(|mount| mount.point == it.path()),
                    Err(again) => Instant::now() < *again,
                }
        });
        for boundary in wanted {
            if outcomes.contains_key(&boundary) {
                continue;
            }
            let mut same = outcomes.iter().filter(|it| it.0.system == boundary.system);
            let known = match boundary.system {
                Some(_) => same.find_map(|it| it.1.ok()),
                None => Some(self.view.mounted.device),
            };
            let former = renamed.get(&boundary).copied();
            let result = self.mount(boundary.path(), former.or(known), former.is_some());
            let kind = result.as_ref().err().map(io::Error::kind);
            let outcome = result.map_err(|error| {
                if kind != Some(ErrorKind::NotADirectory) {
                    let (node, path) = (self.roots.peers.name(self.view.node), boundary.path());
                    tracing::warn!(node, ?path, %error, "a file system has the device number of the one above it");
                }
                Instant::now()
                    + if kind == Some(ErrorKind::ResourceBusy) {
                        BUSY_FOR
                    } else {
                        FAILED_FOR
                    }
            });
            outcomes.insert(boundary, outcome);
            // The whole node may be silent.
            if kind == Some(ErrorKind::Interrupted) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the device that the path has now. `known` is that of another mount of the same file system.
    /// If the mount `is_renamed`, programs may use it under that device.
    fn mount(&self, path: &Path, known: Option<u64>, is_renamed: bool) -> io::Result<u64> {
        let (mounted, link) = (&self.view.mounted, self.roots.link()?);
        let ((device, node), present) = (mounted.directory_at(path)?, self.present()?);
        if known == Some(device) || present.iter().any(|it| it.point == path) {
            return Ok(device);
        }
        // A file under two devices would have two page caches. A sandbox would not get the new mount.
        let hides = present.iter().any(|it| it.point.starts_with(path));
        if !self.is_new && (hides || self.has_sandbox() || !is_renamed && mounted.is_in_use(&link, node)?) {
            return Err(ErrorKind::ResourceBusy.into());
        }
        let is_free = |device: &u64| present.iter().all(|it| it.device != *device);
        let device = match known.or_else(|| mounted.devices().into_iter().find(is_free)) {
            Some(device) => device,
            None => mounted.add_device(&link, &self.roots.peers.name(self.view.node))?,
        };
        if !self.is_new {
            self.roots.store(self.view)?;
        }
        mounted.mount_device(device, path).map(|()| device)
    }

    fn present(&self) -> io::Result<Vec<MountInfo>> {
        mounts_of(self.view.mounted.namespace.as_fd())
    }

    fn has_sandbox(&self) -> bool {
        census::all(&self.roots.nest).into_iter().any(|(host, _)| {
            ProcDir::process(host)
                .link("ns/mnt")
                .is_ok_and(|own| own != self.view.name)
                && self.roots.view_around(host).is_some_and(|it| it.node == self.view.node)
        })
    }
}
