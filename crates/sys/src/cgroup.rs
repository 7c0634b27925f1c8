//! Finds the mount points of the control groups, see cgroups(7).

use std::path::{Path, PathBuf};

/// The mount point of a controller's groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hierarchy {
    /// The unified hierarchy (cgroup2), which several controllers share.
    Unified(PathBuf),
    /// A hierarchy of version 1.
    Old(PathBuf),
}

impl Hierarchy {
    /// The hierarchy of a controller such as `cpu`. `mountinfo` is the text of `/proc/PID/mountinfo`. `None` if the
    /// kernel does not have the controller, or its hierarchy is not mounted.
    pub fn of(mountinfo: &str, controller: &str) -> Option<Hierarchy> {
        let unified = mount_point(mountinfo).map(Path::new);
        let has = |mount: &&Path| {
            let controllers = std::fs::read_to_string(mount.join("cgroup.controllers")).unwrap_or_default();
            controllers.split_ascii_whitespace().any(|name| name == controller)
        };
        if let Some(mount) = unified.filter(has) {
            return Some(Hierarchy::Unified(mount.into()));
        }
        let old = mountinfo.lines().find_map(|line| {
            let (fields, rest) = line.split_once(" - cgroup ")?;
            let options = rest.rsplit(' ').next()?;
            let point = fields.split(' ').nth(4)?;
            options.split(',').any(|option| option == controller).then_some(point)
        });
        old.map(|point| Hierarchy::Old(point.into()))
    }

    /// Its mount point.
    pub fn mount(&self) -> &Path {
        match self {
            Hierarchy::Unified(mount) | Hierarchy::Old(mount) => mount,
        }
    }
}

/// The mount point of the unified hierarchy (cgroup2), from the text of `/proc/PID/mountinfo`.
pub fn mount_point(mountinfo: &str) -> Option<&str> {
    mountinfo.lines().find_map(|line| {
        // See proc_pid_mountinfo(5): the file system's type follows a lone hyphen. Field 4 is the mounted part of the
        // file system, field 5 the mount point.
        let (fields, rest) = line.split_once(" - ")?;
        let mut fields = fields.split(' ').skip(3);
        let (root, point) = (fields.next()?, fields.next()?);
        (root == "/" && rest.starts_with("cgroup2 ")).then_some(point)
    })
}

/// The directory of this process's group in the unified hierarchy.
pub fn own() -> Option<PathBuf> {
    let [groups, mounts] = ["/proc/self/cgroup", "/proc/self/mountinfo"].map(std::fs::read_to_string);
    let (groups, mounts) = (groups.ok()?, mounts.ok()?);
    let below = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(Path::new(mount_point(&mounts)?).join(below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unified_hierarchy_is_told_from_the_old_ones() {
        let hybrid = "30 31 0:29 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      41 31 0:38 / /sys/fs/cgroup/unified rw,relatime shared:9 - cgroup2 cgroup2 rw\n";
        assert_eq!(mount_point(hybrid), Some("/sys/fs/cgroup/unified"));
        assert_eq!(
            Hierarchy::of(hybrid, "cpu"),
            Some(Hierarchy::Old("/sys/fs/cgroup/cpu".into()))
        );
        assert_eq!(Hierarchy::of(hybrid, "cpuset"), None);
        assert_eq!(mount_point("41 31 0:38 /a /b rw - cgroup2 cgroup2 rw\n"), None);
        assert_eq!(mount_point("30 31 0:29 / /x rw - tmpfs tmpfs rw"), None);
    }
}
