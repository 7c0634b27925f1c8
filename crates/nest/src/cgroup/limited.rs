//! The control group of a run with limits. Its name has the whole [`Quota`], so no daemon needs a record of it.

use super::usage::unreclaimable_bytes;
use super::{ENTANGLED, Limit, NEST_UNIT, UNLIMITED, group_in, number, processes, put, tree, vacate, write};
use dunlin_proto::control::{Limits, Quota};
use dunlin_sys::cgroup::Hierarchy;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// How the names of these groups begin.
pub(crate) const LIMITED: &str = "limited-";
/// The attribute of a group with the number of kills that a daemon has taken.
const TAKEN: &str = "trusted.dunlin.kills";

/// The quota of the group with this path.
pub fn quota_of(group: &Path) -> Option<Quota> {
    let mut parts = group.file_name()?.to_str()?.strip_prefix(LIMITED)?.split('-');
    let id = u64::from_str_radix(parts.next()?, 16).ok()?;
    let limits = Limits {
        cpu_percent: parts.next()?.parse().ok(),
        memory_bytes: parts.next()?.parse().ok(),
        tasks: parts.next().and_then(|it| it.parse().ok()),
        swap_bytes: parts.next().and_then(|it| it.parse().ok()),
        borrow_bytes: parts.next().and_then(|it| it.parse().ok()),
        needs_two_holders: parts.next() == Some("2"),
    };
    Some(Quota { id, limits })
}

/// The group of a run in the unified hierarchy, and in each hierarchy of version 1 that it needs. It may not exist.
#[derive(Debug)]
pub struct LimitedGroup {
    nest: PathBuf,
    path: PathBuf,
    limits: Vec<(Limit, Hierarchy, PathBuf)>,
    swap_bytes: u64,
}

impl LimitedGroup {
    /// Makes nothing. Fails if the nest cannot get a controller.
    pub(crate) fn find(mountinfo: &str, nest: &Path, quota: Quota) -> io::Result<LimitedGroup> {
        let (name, mut limits) = (Self::name(quota), Vec::new());
        for limit in Limit::each(quota.limits) {
            let lacks = |who| io::Error::other(format!("{who} has no cgroup controller for {}", limit.controller()));
            let hierarchy = Hierarchy::of(mountinfo, limit.controller()).ok_or_else(|| lacks("its kernel"))?;
            let unit = hierarchy.mount().join(NEST_UNIT);
            if nest.starts_with(&unit) && !limit.is_listed(&unit.join("cgroup.controllers")) {
                return Err(lacks("its dunlin-nest.service"));
            }
            let group = group_in(&hierarchy, nest).join(&name);
            limits.push((limit, hierarchy, group));
        }
        Ok(LimitedGroup {
            nest: nest.into(),
            path: nest.join(name),
            swap_bytes: quota.limits.swap_bytes.unwrap_or(0),
            limits,
        })
    }

    pub(crate) fn name(Quota { id, limits }: Quota) -> String {
        let word = |limit: Option<u64>| limit.map_or("max".into(), |it| it.to_string());
        let (cpu, memory) = (word(limits.cpu_percent.map(u64::from)), word(limits.memory_bytes));
        let rest = match limits.borrow_bytes {
            Some(borrow) => format!("-{}-{borrow}-{}", word(limits.swap_bytes), limits.holders()),
            None => limits.swap_bytes.map_or(String::new(), |it| format!("-{it}")),
        };
        format!(
            "{LIMITED}{id:x}-{cpu}-{memory}-{}{rest}",
            word(limits.tasks.map(u64::from))
        )
    }

    /// Makes what is missing of it.
    pub(crate) fn make(&self) -> io::Result<()> {
        vacate(&self.nest, UNLIMITED)?;
        fs::create_dir_all(self.path.join(ENTANGLED))?;
        for (limit, hierarchy, group) in &self.limits {
            limit.set(hierarchy, group)?;
            let (swap, most) = match (limit, hierarchy) {
                (Limit::CpuPercent(_) | Limit::Tasks(_), _) => continue,
                (Limit::MemoryBytes(_), Hierarchy::Unified(_)) => ("memory.swap.max", self.swap_bytes),
                (Limit::MemoryBytes(bytes), Hierarchy::Old(_)) => {
                    ("memory.memsw.limit_in_bytes", bytes.saturating_add(self.swap_bytes))
                }
            };
            if group.join(swap).exists() {
                write(group, swap, most)?;
            }
        }
        Ok(())
    }

    /// Its directories in all hierarchies, the unified one first.
    pub fn directories(&self) -> Vec<&Path> {
        std::iter::once(&*self.path).chain(self.old()).collect()
    }

    /// Its directories in hierarchies of version 1.
    pub(crate) fn old(&self) -> impl Iterator<Item = &Path> {
        let old = self
            .limits
            .iter()
            .filter(|(_, hierarchy, _)| matches!(hierarchy, Hierarchy::Old(_)));
        old.map(|(.., group)| &**group)
    }

    /// Its processes, by their PIDs on this machine.
    pub fn processes(&self) -> io::Result<Vec<i32>> {
        processes(&self.path)
    }

    /// Whether it has a process.
    pub fn is_populated(&self) -> bool {
        number(&self.path, "cgroup.events", "populated ") == Some(1)
    }

    /// Frees a process from the limits, and puts it behind the nest's fence.
    pub fn release(&self, host: i32) -> io::Result<()> {
        self.old()
            .filter_map(Path::parent)
            .try_for_each(|above| put(host, above))?;
        put(host, &self.nest.join(ENTANGLED))
    }

    /// Fails if it has a process.
    pub fn remove(&self) -> io::Result<()> {
        let all = self.old().chain([&*self.path]).flat_map(tree);
        all.filter(|group| group.exists()).try_for_each(fs::remove_dir)
    }

    /// The private memory of its processes.
    pub fn anonymous_bytes(&self) -> u64 {
        let bytes = self.memory().and_then(|(_, hierarchy, group)| match hierarchy {
            Hierarchy::Unified(_) => number(group, "memory.stat", "anon "),
            Hierarchy::Old(_) => number(group, "memory.stat", "rss "),
        });
        bytes.unwrap_or(0)
    }

    /// Its memory limit, and how much of that is free or only caches files.
    pub fn memory_left(&self) -> Option<(u64, u64)> {
        let (bytes, hierarchy, group) = self.memory()?;
        Some((bytes, bytes.saturating_sub(unreclaimable_bytes(hierarchy, group)?)))
    }

    /// How many processes the kernel has killed at its memory limit, since the last call of any daemon.
    pub fn take_kills(&self) -> io::Result<u64> {
        let Some(kills) = self.kills().filter(|kills| *kills > 0) else {
            return Ok(0);
        };
        let mut stored = [0; 8];
        let taken = getxattr(&self.path, TAKEN, &mut stored[..]).map_or(0, |_| u64::from_le_bytes(stored));
        setxattr(&self.path, TAKEN, &kills.to_le_bytes(), XattrFlags::empty())?;
        Ok(kills.saturating_sub(taken))
    }

    /// The kernel also counts the victims of a full machine. So this is `None` unless the group has reached its own limit.
    fn kills(&self) -> Option<u64> {
        let (bytes, hierarchy, group) = self.memory()?;
        let (file, was_full) = match hierarchy {
            Hierarchy::Unified(_) => ("memory.events", number(group, "memory.events", "oom ")? > 0),
            Hierarchy::Old(_) => (
                "memory.oom_control",
                number(group, "memory.max_usage_in_bytes", "")? >= bytes / 10 * 9,
            ),
        };
        was_full.then(|| number(group, file, "oom_kill "))?
    }

    fn memory(&self) -> Option<(u64, &Hierarchy, &Path)> {
        self.limits.iter().find_map(|(limit, hierarchy, group)| match limit {
            Limit::MemoryBytes(bytes) => Some((*bytes, hierarchy, &**group)),
            Limit::CpuPercent(_) | Limit::Tasks(_) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_controller_that_the_kernel_or_the_unit_lacks_is_named() {
        let mount = std::env::temp_dir().join(format!("dunlin-limited-{}", std::process::id()));
        let (unit, mountinfo) = (
            mount.join(NEST_UNIT),
            format!("1 1 0:1 / {} rw - cgroup2 cgroup2 rw", mount.display()),
        );
        fs::create_dir_all(&unit).unwrap();
        let limits = Limits {
            cpu_percent: Some(50),
            memory_bytes: Some(1 << 30),
            tasks: None,
            swap_bytes: Some(7),
            borrow_bytes: Some(1 << 31),
            needs_two_holders: true,
        };
        let quota = Quota { id: 0xab, limits };
        let find = |of_kernel, of_unit| {
            write(&mount, "cgroup.controllers", of_kernel).unwrap();
            write(&unit, "cgroup.controllers", of_unit).unwrap();
            LimitedGroup::find(&mountinfo, &unit.join("dunlin/c/n"), quota).map_err(|error| error.to_string())
        };
        assert_eq!(
            find("cpu", "cpu").unwrap_err(),
            "its kernel has no cgroup controller for memory"
        );
        assert_eq!(
            find("cpu memory", "cpuset memory").unwrap_err(),
            "its dunlin-nest.service has no cgroup controller for cpu"
        );
        assert_eq!(quota_of(&find("cpu memory", "cpu memory").unwrap().path), Some(quota));
        fs::remove_dir_all(mount).unwrap();
    }
}
