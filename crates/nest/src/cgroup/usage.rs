//! Tells how much memory a control group cannot do without.

use super::number;
use dunlin_sys::cgroup::Hierarchy;
use std::path::Path;

/// The keys of `memory.stat` for what the kernel reclaims before it kills. A file page is active once it was read twice. A dirty
/// one is written back first. Files in tmpfs and locked pages are on other lists. Version 1 does not count its slab.
const RECLAIMABLE: &[&str] = &["inactive_file", "active_file", "slab_reclaimable"];
const RECLAIMABLE_OF_VERSION_1: &[&str] = &["total_inactive_file", "total_active_file"];

/// The bytes that a group and those below it use, without their caches.
pub(super) fn unreclaimable_bytes(hierarchy: &Hierarchy, group: &Path) -> Option<u64> {
    let (usage, keys) = match hierarchy {
        Hierarchy::Unified(_) => ("memory.current", RECLAIMABLE),
        Hierarchy::Old(_) => ("memory.usage_in_bytes", RECLAIMABLE_OF_VERSION_1),
    };
    // One read, so that no page counts twice while it changes lists. A cache that grows after it only counts as used.
    let stat = std::fs::read_to_string(group.join("memory.stat")).unwrap_or_default();
    let lines = stat.lines().filter_map(|line| line.split_once(' '));
    let caches = lines.filter(|(key, _)| keys.contains(key));
    let cached: u64 = caches.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum();
    Some(number(group, usage, "")?.saturating_sub(cached))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroup::write;

    #[test]
    fn caches_count_as_free_in_both_versions() {
        let group = std::env::temp_dir().join(format!("dunlin-usage-{}", std::process::id()));
        std::fs::create_dir_all(&group).unwrap();
        write(&group, "memory.current", 1000).unwrap();
        write(&group, "memory.usage_in_bytes", 1000).unwrap();
        let stat = "anon 100\nfile 850\nshmem 50\ninactive_file 200\nactive_file 600\nslab_reclaimable 30\nslab 50\n";
        write(&group, "memory.stat", stat).unwrap();
        assert_eq!(
            unreclaimable_bytes(&Hierarchy::Unified(group.clone()), &group),
            Some(170)
        );
        let stat = "inactive_file 1\nactive_file 2\ntotal_cache 850\ntotal_inactive_file 200\ntotal_active_file 600\n";
        write(&group, "memory.stat", stat).unwrap();
        assert_eq!(unreclaimable_bytes(&Hierarchy::Old(group.clone()), &group), Some(200));
        std::fs::remove_dir_all(group).unwrap();
    }
}
