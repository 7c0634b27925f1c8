//! The control group of a node: `dunlin/CLUSTER/NODE` below the mount point of cgroup2. See cgroups(7).
//!
//! The nest of the packaged daemon has that path below the group of `dunlin-nest.service` instead, because systemd
//! leaves only the groups below a unit with `Delegate=yes` to others.
//!
//! docs/design/limits.md shows the groups below it.

mod foreign;
mod limited;
mod usage;

pub use foreign::ForeignGroups;
pub(crate) use limited::LIMITED;
pub use limited::{LimitedGroup, quota_of};

use crate::wire::Limits;
use dunlin_sys::cgroup::{Hierarchy, mount_point};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The name of the group, below that of the node, with the processes that other nodes know of.
pub(crate) const ENTANGLED: &str = "entangled";

/// The name of the group that has the processes of the node's own group, once a run has had limits.
const UNLIMITED: &str = "unlimited";

/// The groups of the packaged units, below the mount point.
const DAEMON_UNIT: &str = "system.slice/dunlin.service";
const NEST_UNIT: &str = "system.slice/dunlin-nest.service";

/// The directory of a node's cgroup. `mountinfo` is the text of `/proc/self/mountinfo`. An error is a message for the
/// user.
pub fn path(mountinfo: &str, cluster: &str, node: &str) -> Result<PathBuf, String> {
    let (mount, below) = parts(mountinfo, cluster, node)?;
    let in_unit = mount.join(NEST_UNIT).join(&below);
    Ok(if in_unit.exists() { in_unit } else { mount.join(below) })
}

/// The directory for the cgroup of a nest that this process is about to make.
pub(crate) fn path_for_new(mountinfo: &str, cluster: &str, node: &str) -> Result<PathBuf, String> {
    let (mount, below) = parts(mountinfo, cluster, node)?;
    let unit = mount.join(NEST_UNIT);
    let is_packaged = dunlin_sys::cgroup::own().is_some_and(|own| own == mount.join(DAEMON_UNIT));
    if !is_packaged || !unit.exists() {
        return path(mountinfo, cluster, node);
    }
    vacate(&unit, "unit").map_err(|error| format!("moving the process of {}: {error}", unit.display()))?;
    Ok(unit.join(below))
}

/// Moves the processes of a group into one below it. A group with processes cannot pass controllers on.
fn vacate(group: &Path, name: &str) -> io::Result<()> {
    /// A process may fork before it is moved, and one that is ending cannot be moved.
    const ROUNDS: usize = 1000;
    let aside = group.join(name);
    std::fs::create_dir_all(&aside)?;
    for _ in 0..ROUNDS {
        // `cgroup.procs` still lists a process that was moved after the end of its first thread.
        if std::fs::read(group.join("cgroup.threads"))?.is_empty() {
            return Ok(());
        }
        processes_in(group)?
            .into_iter()
            .try_for_each(|host| put(host, &aside))?;
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    Err(io::Error::other(format!("processes do not leave {}", group.display())))
}

/// The group for the processes of a nest that have no limits and are not behind the fence, such as init.
pub fn plain(nest: &Path) -> PathBuf {
    Some(nest.join(UNLIMITED))
        .filter(|it| it.exists())
        .unwrap_or_else(|| nest.into())
}

/// Moves a process into a group, unless it has ended.
pub(crate) fn put(host: i32, group: &Path) -> io::Result<()> {
    match std::fs::write(group.join("cgroup.procs"), host.to_string()) {
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) => Ok(()),
        done => done,
    }
}

/// Like [`put`], but does nothing if the process is there already, as most of a tree are by their parents. The kernel
/// waits for a grace period of RCU even then.
pub(crate) fn enter(host: i32, group: &Path) -> io::Result<()> {
    /// Listing a larger group for each of its processes would take longer than the wait.
    const MAX_LISTED_BYTES: u64 = 4 << 10;
    let mut listed = String::new();
    let read =
        File::open(group.join("cgroup.procs")).and_then(|it| it.take(MAX_LISTED_BYTES).read_to_string(&mut listed));
    let own = format!("{host}\n");
    match read.is_ok() && listed.split_inclusive('\n').any(|line| line == own) {
        true => Ok(()),
        false => put(host, group),
    }
}

fn processes_in(group: &Path) -> io::Result<Vec<i32>> {
    match std::fs::read_to_string(group.join("cgroup.procs")) {
        // A group that is removed meanwhile was empty.
        Err(error) if error.kind() == io::ErrorKind::NotFound || !group.exists() => Ok(Vec::new()),
        text => Ok(text?.lines().filter_map(|line| line.parse().ok()).collect()),
    }
}

/// The processes in a group and below it, by their PIDs on this machine.
pub fn processes(group: &Path) -> io::Result<Vec<i32>> {
    let each: io::Result<Vec<_>> = tree(group).iter().map(|group| processes_in(group)).collect();
    Ok(each?.concat())
}

/// The mount point of cgroup2, and `dunlin/CLUSTER/NODE`.
fn parts<'a>(mountinfo: &'a str, cluster: &str, node: &str) -> Result<(&'a Path, PathBuf), String> {
    for name in [cluster, node] {
        if name.is_empty() || name.starts_with('.') || name.contains('/') {
            return Err(format!("{name:?} cannot be the name of a cgroup; hint: rename it"));
        }
    }
    let mount = mount_point(mountinfo)
        .ok_or("no cgroup2 file system is mounted; hint: mount -t cgroup2 none /sys/fs/cgroup")?;
    Ok((Path::new(mount), Path::new("dunlin").join(cluster).join(node)))
}

/// The group in which a controller limits the nest whose cgroup is `nest`.
fn group_in(hierarchy: &Hierarchy, nest: &Path) -> PathBuf {
    match hierarchy {
        Hierarchy::Unified(_) => nest.to_owned(),
        Hierarchy::Old(mount) => {
            let names: Vec<_> = nest.iter().collect();
            mount.join(names[names.len().saturating_sub(3)..].iter().collect::<PathBuf>())
        }
    }
}

/// The cgroup2 directory of a process. `None` if the process is not in a cgroup that dunlin made.
pub(crate) fn of_process(pid: i32) -> Option<PathBuf> {
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let below = cgroups.lines().find_map(|l| l.strip_prefix("0::"))?;
    let is_aside = below.split('/').nth_back(3) == Some("dunlin");
    let above = below.strip_suffix(UNLIMITED).and_then(|it| it.strip_suffix('/'));
    let below = above.filter(|_| is_aside).unwrap_or(below);
    // Neither the root nor a foreign cgroup may be returned, because the caller removes the directory.
    let ours = below.split('/').nth_back(2) == Some("dunlin");
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let mount = mount_point(&mountinfo)?;
    ours.then(|| Path::new(mount).join(below.trim_start_matches('/')))
}

/// The groups of version 1 that another process has and this one lacks. The arguments are the texts of their `/proc/PID/cgroup`.
pub(crate) fn missing_old(own: &str, others: &str) -> io::Result<Vec<(Hierarchy, PathBuf)>> {
    let lacking = others
        .lines()
        .filter(|line| !line.starts_with("0::") && own.lines().all(|it| it != *line));
    let lacking = Vec::from_iter(lacking.filter_map(|line| line.split_once(':')?.1.split_once(":/")));
    if lacking.is_empty() {
        return Ok(Vec::new());
    }
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo")?;
    let find = |(controllers, path): (&str, &str)| {
        let hierarchy = Hierarchy::of(&mountinfo, controllers.split(',').next()?)?;
        let group = hierarchy.mount().join(path);
        Some((hierarchy, group))
    };
    Ok(lacking.into_iter().filter_map(find).collect())
}

/// Removes a node's empty cgroup and those that limit it, and then their parent directories up to `dunlin`, as far as
/// they are empty too.
pub fn remove(path: &Path) {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let limits = ["cpu", "memory", "pids"]
        .into_iter()
        .filter_map(|controller| Hierarchy::of(&mountinfo, controller));
    let limits = limits.map(|hierarchy| group_in(&hierarchy, path));
    for group in limits.chain([path.to_owned()]) {
        for below in children(&group).flat_map(|child| tree(&child)) {
            // If it fails, so does the next step.
            let _ = std::fs::remove_dir(below);
        }
        for directory in group.ancestors().take(3) {
            if std::fs::remove_dir(directory).is_err() {
                break;
            }
        }
    }
}

/// Whether a group is a nest's, or one that dunlin makes below that.
fn is_own(group: &Path) -> bool {
    let is_fence = |it: &Path| it.ends_with(ENTANGLED);
    let is_service = group.parent().is_some_and(is_fence)
        && group
            .file_name()
            .is_some_and(|it| it.as_encoded_bytes().starts_with(b"service-"));
    group.iter().nth_back(2).is_some_and(|it| it == "dunlin")
        || group.ends_with(UNLIMITED)
        || is_fence(group)
        || is_service
        || quota_of(group).is_some()
}

/// The groups directly below a group.
pub(crate) fn children(group: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(group).into_iter().flatten().flatten();
    let below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    below.map(|entry| entry.path())
}

/// A group and all below it, children first.
fn tree(group: &Path) -> Vec<PathBuf> {
    children(group)
        .flat_map(|child| tree(&child))
        .chain([group.to_owned()])
        .collect()
}

/// One limit, which one controller keeps.
#[derive(Debug, Clone, Copy)]
enum Limit {
    CpuPercent(u32),
    MemoryBytes(u64),
    Tasks(u32),
}

impl Limit {
    fn each(limits: Limits) -> impl Iterator<Item = Limit> {
        let cpu = limits.cpu_percent.map(Limit::CpuPercent);
        cpu.into_iter()
            .chain(limits.memory_bytes.map(Limit::MemoryBytes))
            .chain(limits.tasks.map(Limit::Tasks))
    }

    fn controller(self) -> &'static str {
        match self {
            Limit::CpuPercent(_) => "cpu",
            Limit::MemoryBytes(_) => "memory",
            Limit::Tasks(_) => "pids",
        }
    }

    /// Makes a group with this limit.
    fn set(self, hierarchy: &Hierarchy, group: &Path) -> io::Result<()> {
        std::fs::create_dir_all(group)
            .map_err(|error| io::Error::new(error.kind(), format!("making {}: {error}", group.display())))?;
        if let Hierarchy::Unified(mount) = hierarchy {
            // A group has only the controllers that all groups above it pass on. Those above a unit are systemd's, which
            // has done so.
            let above = Vec::from_iter(group.ancestors().skip(1).take_while(|path| path.starts_with(mount)));
            for path in above.into_iter().rev() {
                if !self.is_listed(&path.join("cgroup.subtree_control")) {
                    write(path, "cgroup.subtree_control", format!("+{}", self.controller()))?;
                }
            }
        }
        match (self, hierarchy) {
            (Limit::Tasks(tasks), _) => write(group, "pids.max", tasks),
            (Limit::MemoryBytes(bytes), Hierarchy::Unified(_)) => write(group, "memory.max", bytes),
            (Limit::MemoryBytes(bytes), Hierarchy::Old(_)) => write(group, "memory.limit_in_bytes", bytes),
            (Limit::CpuPercent(percent), Hierarchy::Unified(_)) => {
                let (quota, period) = quota(percent);
                write(group, "cpu.max", format!("{quota} {period}"))
            }
            (Limit::CpuPercent(percent), Hierarchy::Old(_)) => {
                // Version 1 refuses a limit above that of the parent.
                let of_parent = |file| number(group.parent()?, file, "");
                let most = || (of_parent("cpu.cfs_quota_us")? * 100).checked_div(of_parent("cpu.cfs_period_us")?);
                let (quota, period) = quota(most().map_or(percent, |most| most.min(percent.into()) as u32));
                write(group, "cpu.cfs_period_us", period)?;
                write(group, "cpu.cfs_quota_us", quota)
            }
        }
    }

    /// Whether a list of controllers has that of this limit.
    fn is_listed(self, file: &Path) -> bool {
        let names = std::fs::read_to_string(file).unwrap_or_default();
        names.split_ascii_whitespace().any(|name| name == self.controller())
    }
}

fn write(group: &Path, file: &str, value: impl std::fmt::Display) -> io::Result<()> {
    let path = group.join(file);
    std::fs::write(&path, value.to_string())
        .map_err(|error| io::Error::new(error.kind(), format!("writing {value} to {}: {error}", path.display())))
}

/// The number in the line of a group's file that begins with `key`.
fn number(group: &Path, file: &str, key: &str) -> Option<u64> {
    let text = std::fs::read_to_string(group.join(file)).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key))?.parse().ok()
}

/// Makes the control groups that limit a nest, one for each controller, and moves the calling process into them.
pub(crate) fn limit(mountinfo: &str, nest: &Path, limits: Limits) -> Result<(), String> {
    for limit in Limit::each(limits) {
        let controller = limit.controller();
        let hierarchy = Hierarchy::of(mountinfo, controller).ok_or_else(|| {
            format!("this machine has no control groups for {controller}; hint: remove `limits` from the configuration")
        })?;
        let group = group_in(&hierarchy, nest);
        let joined = limit
            .set(&hierarchy, &group)
            .and_then(|()| write(&plain(&group), "cgroup.procs", 0));
        joined.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// The CPU time that a group gets in each period, both in microseconds. A short period keeps the pauses short.
fn quota(percent: u32) -> (u32, u32) {
    /// The kernel takes no quota below this.
    const LEAST: u32 = 1_000;
    const PERIOD: u32 = 10_000;
    const LONGEST_PERIOD: u32 = 1_000_000;
    let percent = percent.max(1);
    let period = PERIOD.max(LEAST.div_ceil(percent) * 100).min(LONGEST_PERIOD);
    ((period / 100).saturating_mul(percent), period)
}

/// The memory that a node's nest uses and cannot give back at once, in bytes. Only for a nest whose memory is limited.
pub fn memory_used(cluster: &str, node: &str) -> io::Result<u64> {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo")?;
    let missing = || io::Error::new(io::ErrorKind::NotFound, "there are no control groups for memory");
    let hierarchy = Hierarchy::of(&mountinfo, "memory").ok_or_else(missing)?;
    let group = group_in(&hierarchy, &path(&mountinfo, cluster, node).map_err(io::Error::other)?);
    usage::unreclaimable_bytes(&hierarchy, &group).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_one_that_the_kernel_takes() {
        assert_eq!(quota(10), (1_000, 10_000));
        assert_eq!(quota(250), (25_000, 10_000));
        assert_eq!(quota(1), (1_000, 100_000));
        assert!((1..100).all(|percent| quota(percent).0 >= 1_000));
    }

    #[test]
    fn the_cgroup_is_found_where_it_is_mounted() {
        let hybrid = "39 31 0:36 / /sys/fs/cgroup/pids rw,relatime - cgroup cgroup rw,pids\n\
                      41 31 0:38 / /sys/fs/cgroup/unified rw,relatime shared:9 - cgroup2 cgroup2 rw\n";
        let found = path(hybrid, "lab", "n1").unwrap();
        assert_eq!(found, Path::new("/sys/fs/cgroup/unified/dunlin/lab/n1"));
        assert!(path("", "lab", "n1").unwrap_err().contains("hint"));
        assert!(path(hybrid, "..", "n1").is_err());
        assert!(path(hybrid, "lab", "a/b").is_err());
    }
}
