//! The control group of a node: `dunlin/CLUSTER/NODE` below the mount point of cgroup2. See cgroups(7).
//!
//! The nest of the packaged daemon has that path below the group of `dunlin-nest.service` instead, because systemd
//! leaves only the groups below a unit with `Delegate=yes` to others.

use crate::wire::Limits;
use dunlin_sys::cgroup::{Hierarchy, mount_point};
use std::io;
use std::path::{Path, PathBuf};

/// The name of the group, below that of the node, with the processes that other nodes know of.
pub(crate) const ENTANGLED: &str = "entangled";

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
    vacate(&unit).map_err(|error| format!("moving the process of {}: {error}", unit.display()))?;
    Ok(unit.join(below))
}

/// Moves the unit's own process into a group below it. A group with processes cannot pass controllers on.
fn vacate(unit: &Path) -> io::Result<()> {
    let aside = unit.join("unit");
    std::fs::create_dir_all(&aside)?;
    let processes = std::fs::read_to_string(unit.join("cgroup.procs"))?;
    processes
        .lines()
        .try_for_each(|pid| std::fs::write(aside.join("cgroup.procs"), pid))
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
    // Neither the root nor a foreign cgroup may be returned, because the caller removes the directory.
    let ours = below.split('/').nth_back(2) == Some("dunlin");
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let mount = mount_point(&mountinfo)?;
    ours.then(|| Path::new(mount).join(below.trim_start_matches('/')))
}

/// Removes a node's empty cgroup and those that limit it, and then their parent directories up to `dunlin`, as far as
/// they are empty too.
pub fn remove(path: &Path) {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let limits = ["cpu", "memory"]
        .into_iter()
        .filter_map(|controller| Hierarchy::of(&mountinfo, controller));
    let limits = limits.map(|hierarchy| group_in(&hierarchy, path));
    for group in with_children(&path.join(ENTANGLED)) {
        // It fails if there is none.
        let _ = std::fs::remove_dir(group);
    }
    for group in limits.chain([path.to_owned()]) {
        for directory in group.ancestors().take(3) {
            if std::fs::remove_dir(directory).is_err() {
                break;
            }
        }
    }
}

/// The groups directly below a group, and then that one.
pub(crate) fn with_children(group: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(group).into_iter().flatten().flatten();
    let below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    below.map(|entry| entry.path()).chain([group.to_owned()]).collect()
}

/// The control groups that limit a nest: one for each controller, in its own hierarchy.
pub(crate) fn limit(mountinfo: &str, nest: &Path, limits: Limits) -> Result<(), String> {
    if let Some(percent) = limits.cpu_percent {
        let (quota, period) = quota(percent);
        let unified = [("cpu.max", format!("{quota} {period}"))];
        let old = [
            ("cpu.cfs_period_us", period.to_string()),
            ("cpu.cfs_quota_us", quota.to_string()),
        ];
        set(mountinfo, "cpu", nest, &unified, &old)?;
    }
    if let Some(bytes) = limits.memory_bytes {
        let unified = [("memory.max", bytes.to_string())];
        let old = [("memory.limit_in_bytes", bytes.to_string())];
        set(mountinfo, "memory", nest, &unified, &old)?;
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
    let period = PERIOD.max(LEAST * 100 / percent).min(LONGEST_PERIOD);
    ((period / 100).saturating_mul(percent), period)
}

/// Makes the group of one controller with these settings, and moves the calling process into it.
fn set(
    mountinfo: &str,
    controller: &str,
    nest: &Path,
    unified: &[(&str, String)],
    old: &[(&str, String)],
) -> Result<(), String> {
    let hierarchy = Hierarchy::of(mountinfo, controller).ok_or_else(|| {
        format!("this machine has no control groups for {controller}; hint: remove `limits` from the configuration")
    })?;
    let group = group_in(&hierarchy, nest);
    let write = |path: PathBuf, value: &str| {
        std::fs::write(&path, value).map_err(|error| format!("writing {value} to {}: {error}", path.display()))
    };
    std::fs::create_dir_all(&group).map_err(|error| format!("making {}: {error}", group.display()))?;
    let settings = match &hierarchy {
        Hierarchy::Unified(mount) => {
            // A group has only the controllers that all groups above it pass on.
            let above: Vec<&Path> = group
                .ancestors()
                .skip(1)
                .take_while(|path| path.starts_with(mount))
                .collect();
            for path in above.into_iter().rev() {
                // The groups above a unit are systemd's, which has passed the controllers on.
                let control = path.join("cgroup.subtree_control");
                let passed = std::fs::read_to_string(&control).unwrap_or_default();
                if !passed.split_ascii_whitespace().any(|name| name == controller) {
                    write(control, &format!("+{controller}"))?;
                }
            }
            unified
        }
        Hierarchy::Old(_) => old,
    };
    for (name, value) in settings {
        write(group.join(name), value)?;
    }
    write(group.join("cgroup.procs"), "0")
}

/// The memory that a node's nest uses and cannot give back at once, in bytes. Only for a nest whose memory is limited.
pub fn memory_used(cluster: &str, node: &str) -> io::Result<u64> {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo")?;
    let missing = || io::Error::new(io::ErrorKind::NotFound, "there are no control groups for memory");
    let hierarchy = Hierarchy::of(&mountinfo, "memory").ok_or_else(missing)?;
    let group = group_in(&hierarchy, &path(&mountinfo, cluster, node).map_err(io::Error::other)?);
    let (used, cached) = match hierarchy {
        Hierarchy::Unified(_) => ("memory.current", "inactive_file "),
        Hierarchy::Old(_) => ("memory.usage_in_bytes", "total_inactive_file "),
    };
    let number = |text: &str| text.trim().parse::<u64>().map_err(io::Error::other);
    let used = number(&std::fs::read_to_string(group.join(used))?)?;
    let stat = std::fs::read_to_string(group.join("memory.stat"))?;
    let cached = stat
        .lines()
        .find_map(|line| line.strip_prefix(cached))
        .map_or(Ok(0), number)?;
    Ok(used.saturating_sub(cached))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_one_that_the_kernel_takes() {
        assert_eq!(quota(10), (1_000, 10_000));
        assert_eq!(quota(250), (25_000, 10_000));
        assert_eq!(quota(1), (1_000, 100_000));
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
