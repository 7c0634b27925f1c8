//! Reads the control groups that a container's runtime has made, so that a move can keep their limits.

use super::number;
use dunlin_proto::control::{Limits, Quota};
use dunlin_sys::cgroup::{Hierarchy, mount_point};
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

/// The files of weights and reservations, with their defaults.
const SHARES: [(&str, &str); 9] = [
    ("cpu.weight", "100"),
    ("cpu.shares", "1024"),
    ("io.weight", "default 100"),
    ("io.bfq.weight", "default 100"),
    ("blkio.bfq.weight", "100"),
    ("memory.low", "0"),
    ("memory.min", "0"),
    ("memory.soft_limit_in_bytes", "9223372036854771712"),
    ("cpu.idle", "0"),
];

/// The groups of a process and their ancestors, but for those of its nest.
#[derive(Debug)]
pub struct ForeignGroups(Vec<PathBuf>);

impl ForeignGroups {
    /// The arguments are the texts of `/proc/self/mountinfo`, and of `/proc/PID/cgroup` for the process and for init.
    pub(crate) fn of(mountinfo: &str, own: &str, inits: &str) -> ForeignGroups {
        fn fields(line: &str) -> Option<(&str, &str)> {
            line.split_once(':')?.1.split_once(":/")
        }
        let mut all = Vec::new();
        for ((controllers, path), (_, usual)) in own.lines().filter_map(fields).zip(inits.lines().filter_map(fields)) {
            let mount = || match controllers.split(',').next() {
                Some("") | None => mount_point(mountinfo).map(PathBuf::from),
                Some(controller) => Hierarchy::of(mountinfo, controller).map(|it| it.mount().into()),
            };
            let is_foreign = |it: &&Path| !Path::new(usual).starts_with(it) && !super::is_own(it);
            all.extend(
                Path::new(path)
                    .ancestors()
                    .take_while(is_foreign)
                    .filter_map(|it| Some(mount()?.join(it))),
            );
        }
        ForeignGroups(all)
    }

    /// Whether the process has none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The lowest limits of these groups and of the process's run.
    pub(crate) fn narrow(&self, of_run: Option<Quota>) -> Option<Quota> {
        let own = of_run.map(|it| it.limits).unwrap_or_default();
        let lowest =
            |own: Option<u64>, read: fn(&Path) -> Option<u64>| self.0.iter().filter_map(|it| read(it)).chain(own).min();
        let memory = lowest(own.memory_bytes, |it| {
            number(it, "memory.max", "").or(number(it, "memory.limit_in_bytes", ""))
        });
        let memory = memory.filter(|it| it <= Limits::MEMORY_BYTES.end());
        let swap = lowest(own.memory_bytes.map(|_| own.swap_bytes.unwrap_or(0)), |it| {
            let both = || {
                number(it, "memory.memsw.limit_in_bytes", "")?
                    .checked_sub(number(it, "memory.limit_in_bytes", "").filter(|it| it <= Limits::MEMORY_BYTES.end())?)
            };
            number(it, "memory.swap.max", "").or_else(both)
        });
        let limits = Limits {
            swap_bytes: memory
                .map(|_| swap.unwrap_or(u64::MAX).min(*Limits::MEMORY_BYTES.end()))
                .filter(|it| *it > 0),
            cpu_percent: lowest(own.cpu_percent.map(u64::from), cpu_percent).and_then(|it| it.max(1).try_into().ok()),
            memory_bytes: memory,
            borrow_bytes: own.borrow_bytes,
            needs_two_holders: own.needs_two_holders,
            tasks: lowest(own.tasks.map(u64::from), |it| number(it, "pids.max", "")).and_then(|it| it.try_into().ok()),
        };
        let mut id = DefaultHasher::new();
        self.0.hash(&mut id);
        if limits == own {
            of_run
        } else {
            Some(Quota {
                id: id.finish(),
                limits,
            })
        }
    }

    /// The file of a limit that no [`Quota`] has.
    pub fn other_limit(&self) -> Option<&'static str> {
        const FILES: [&str; 8] = [
            "io.max",
            "memory.high",
            "cpuset.cpus",
            "cpuset.mems",
            "blkio.throttle.read_bps_device",
            "blkio.throttle.write_bps_device",
            "blkio.throttle.read_iops_device",
            "blkio.throttle.write_iops_device",
        ];
        let text = |group: &Path, file: &str| fs::read_to_string(group.join(file)).unwrap_or_default();
        // A set of version 1 repeats that of its parent.
        let has = |group: &PathBuf, file: &str| {
            !["", "\n", "max\n", &text(&group.join(".."), file)].contains(&&*text(group, file))
        };
        // The share of a slice is the machine's matter.
        let own = || self.0.iter().filter(|it| it.extension().is_none_or(|it| it != "slice"));
        let share = SHARES
            .into_iter()
            .find(|(file, usual)| own().any(|group| !["", usual].contains(&text(group, file).trim())));
        FILES
            .into_iter()
            .find(|file| self.0.iter().any(|group| has(group, file)))
            .or(share.map(|it| it.0))
    }
}

fn cpu_percent(group: &Path) -> Option<u64> {
    let (quota, period) = match fs::read_to_string(group.join("cpu.max")) {
        Ok(text) => text
            .trim()
            .split_once(' ')
            .and_then(|(quota, period)| quota.parse().ok().zip(period.parse().ok()))?,
        Err(_) => number(group, "cpu.cfs_quota_us", "").zip(number(group, "cpu.cfs_period_us", ""))?,
    };
    u64::checked_mul(quota, 100)?.checked_div(period)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_of_a_scope_and_of_its_slice_count_and_those_of_the_nest_do_not() {
        let mount = std::env::temp_dir().join(format!("dunlin-foreign-{}", std::process::id()));
        fs::create_dir_all(mount.join("slice/scope")).unwrap();
        let set = |file, text| fs::write(mount.join(file), text).unwrap();
        for (file, text) in [
            ("slice/memory.max", "5000\n"),
            ("slice/scope/memory.max", "max\n"),
            ("slice/scope/cpu.max", "25000 50000\n"),
            ("slice/scope/pids.max", "9\n"),
            ("slice/scope/memory.swap.max", "700\n"),
            ("slice/scope/cpu.weight", "100\n"),
            ("slice/scope/cpuset.cpus", "\n"),
        ] {
            set(file, text);
        }
        let of = |own| {
            ForeignGroups::of(
                &format!("1 1 0:1 / {} rw - cgroup2 cgroup2 rw", mount.display()),
                own,
                "0::/dunlin/c/n/unlimited",
            )
        };
        assert!(of("0::/dunlin/c/n/limited-1-2-3-4/entangled").is_empty());
        assert!(!of("0::/dunlin/c/n/entangled/libpod").is_empty());
        let found = of("0::/slice/scope");
        assert_eq!(
            found.narrow(None).unwrap().limits,
            Limits {
                cpu_percent: Some(50),
                memory_bytes: Some(5000),
                tasks: Some(9),
                swap_bytes: Some(700),
                borrow_bytes: None,
                needs_two_holders: false,
            }
        );
        assert_eq!(found.other_limit(), None);
        set("slice/scope/cpu.weight", "20\n");
        assert_eq!(found.other_limit(), Some("cpu.weight"));
        set("slice/scope/cpuset.cpus", "1\n");
        assert_eq!(found.other_limit(), Some("cpuset.cpus"));
        fs::remove_dir_all(mount).unwrap();
    }
}
