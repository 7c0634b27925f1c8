//! Shows a container the control groups that have its limits, where programs such as the JVM look for them.

use dunlin_images::bundle::GROUPS;
use dunlin_nest::Nest;
use dunlin_proto::control::Quota;
use dunlin_sys::cgroup::{Hierarchy, mount_point};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// The JVM reads no limit of version 1 unless it finds the hierarchies of all of these.
const EXPECTED: [&str; 4] = ["cpu", "cpuacct", "cpuset", "memory"];

/// The directory that each mount point shows. A move puts the groups of its destination there.
pub(super) fn shown(nest: &Nest, quota: Option<Quota>) -> io::Result<BTreeMap<PathBuf, PathBuf>> {
    let Some(quota) = quota else {
        return Ok(BTreeMap::new());
    };
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo")?;
    let top = |controller| Some(Hierarchy::of(&mountinfo, controller)?.mount().to_owned());
    let mut all = BTreeMap::new();
    if quota.limits.memory_bytes.is_some() || quota.limits.cpu_percent.is_some() {
        all.extend(EXPECTED.into_iter().filter_map(top).map(|it| (it.clone(), it)));
    }
    let unified = mount_point(&mountinfo).map(PathBuf::from);
    let tops = Vec::from_iter(EXPECTED.into_iter().chain(["pids"]).filter_map(top).chain(unified));
    for group in nest.limited_group(quota)?.directories() {
        let above = tops.iter().filter(|top| group.starts_with(top)).max();
        all.extend(above.map(|top| (top.clone(), group.to_owned())));
    }
    all.retain(|point, _| point.starts_with(Path::new(GROUPS)));
    Ok(all)
}
