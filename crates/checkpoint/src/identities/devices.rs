//! Pairs the file systems that a process has on two nodes by their mount points, and makes the rules for its shim.

use dunlin_process::files::{FileRoot, KERNEL_TREES, identify, proc_fd, relative};
use dunlin_process::numbering::{FileSystems, MountedDevice, VolumeWay};
use dunlin_sys::procfs::{ProcDir, mounts};
use dunlin_sys::stat_shim::table::{Numbers, Rule, rule_for, shown};
use dunlin_sys::stat_shim::tags;
use rustix::fs::{self, Mode, OFlags, ResolveFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

/// Each can take seven rules.
const MAX_MOUNTS: usize = 512;
/// How many descriptors are searched for subvolumes.
const MAX_DESCRIPTORS: usize = 64;
pub(super) const VIEW: &str = "fuse.dunlin";
/// How the types begin of file systems that can show the same files on two nodes.
const SPANNING: [&str; 10] = [
    "fuse", "nfs", "cifs", "smb", "9p", "ceph", "virtiofs", "gfs2", "ocfs2", "lustre",
];
/// Local file systems, with their types in statfs(2), and whether each inode number of a mount is unique.
const LOCAL: [(&str, u64, bool); 10] = [
    ("ext2", 0xef53, true),
    ("ext3", 0xef53, true),
    ("ext4", 0xef53, true),
    ("xfs", 0x5846_5342, true),
    ("f2fs", 0xf2f5_2010, true),
    ("zfs", 0x2fc1_2fc1, true),
    ("tmpfs", 0x0102_1994, true),
    ("btrfs", 0x9123_683e, false),
    ("bcachefs", 0xca45_1a4e, false),
    ("overlay", 0x794c_7630, false),
];
/// How the types of file systems begin, with the usual inode number of their top directory.
const TOP_INODES: [(&str, u64); 6] = [
    ("tmpfs", 1),
    ("ext", 2),
    ("f2fs", 3),
    ("zfs", 34),
    ("xfs", 128),
    ("btrfs", 256),
];
/// The bits of a tag, and those that the small inode number of a file system's root lacks.
const TOP_BITS: u64 = !(2 * tags::LAST_ROOT - 1);

/// No file server is asked. What each node has for itself is left out.
pub(super) fn read(dir: &ProcDir, file_root: Option<&dyn FileRoot>) -> io::Result<FileSystems> {
    let [root, cwd] = ["root", "cwd"].map(|link| identify(dir.path(link)));
    let all = Vec::from_iter(mounts::parse(&dir.bytes("mountinfo")?));
    let is_own = |it: &mounts::MountInfo| KERNEL_TREES.iter().any(|top| it.point.starts_with(top));
    let covered = BTreeSet::from_iter(all.iter().map(|it| (it.parent, &it.point)));
    let is_visible = |it: &mounts::MountInfo| it.parent == it.id || !covered.contains(&(it.id, &it.point));
    let is_volume = |it: &mounts::MountInfo| file_root.is_some_and(|root| root.volume_at(it).is_some());
    let volumes = file_root.map_or(Vec::new(), |root| ways(root, &all, is_visible));
    let visible = all.iter().filter(|it| !is_own(it) && is_visible(it) && !is_volume(it));
    let mut mounts = Vec::from_iter(visible.map(|it| MountedDevice {
        point: it.point.as_os_str().as_encoded_bytes().into(),
        id: it.id,
        device: it.device,
        kind: it.kind.clone(),
        top: match it.kind == VIEW {
            true => 0,
            false if LOCAL.iter().any(|local| local.0 == it.kind) && it.point != Path::new("/") => {
                top_of(dir, it.point.as_os_str().as_encoded_bytes()).map_or(0, |it| it.1)
            }
            false => 0,
        },
    }));
    // After chroot(2), the mount of the root directory is not listed.
    if let Some((device, _)) = root.filter(|_| all.iter().all(|it| it.point != Path::new("/"))) {
        mounts.push(MountedDevice {
            point: b"/".into(),
            device,
            ..MountedDevice::default()
        });
    }
    mounts.sort_by_key(|it| (it.point.len(), it.kind == VIEW));
    mounts.truncate(MAX_MOUNTS);
    for mount in mounts.iter_mut().filter(|it| it.kind == "btrfs") {
        // Each subvolume has a device number of its own, which mountinfo does not show.
        mount.device = top_of(dir, &mount.point).map_or(mount.device, |it| it.0);
    }
    let views = BTreeSet::from_iter(mounts.iter().filter(|it| it.kind == VIEW).map(|it| it.device));
    let open = (0..MAX_DESCRIPTORS).filter(|_| !views.is_empty());
    let held = open
        .filter_map(|number| identify(dir.path(&format!("fd/{number}"))))
        .chain(cwd);
    let tagged = held.filter(|it| views.contains(&it.0) && tags::subvolume_in(it.1).is_some());
    let subvolumes = Vec::from_iter(BTreeSet::from_iter(tagged.map(|it| (it.0, it.1 & tags::BITS))));
    // The files of volumes have rules of their own.
    let is_in_volume = |link| {
        let mount = fs::statx(
            fs::CWD,
            dir.path(link),
            fs::AtFlags::STATX_DONT_SYNC,
            fs::StatxFlags::MNT_ID,
        );
        mount.is_ok_and(|found| all.iter().any(|it| it.id == found.stx_mnt_id && is_volume(it)))
    };
    Ok(FileSystems {
        mounts,
        root: root.filter(|_| volumes.is_empty() || !is_in_volume("root")),
        cwd: cwd.filter(|_| volumes.is_empty() || !is_in_volume("cwd")),
        volumes,
        subvolumes,
    })
}

/// How a process with these mounts reaches each volume. The plain directory of an arriving one is still covered.
fn ways(
    root: &dyn FileRoot,
    all: &[mounts::MountInfo],
    is_visible: impl Fn(&mounts::MountInfo) -> bool,
) -> Vec<VolumeWay> {
    let mut ways = BTreeMap::new();
    for mount in all {
        let Some((volume, is_plain)) = root.volume_at(mount) else {
            continue;
        };
        let is_used = match root.arriving().is_some() && root.copied().contains(&volume) {
            true => {
                is_plain
                    && all
                        .iter()
                        .all(|above| above.parent != mount.id || above.point != mount.point || is_visible(above))
            }
            false => is_visible(mount),
        };
        if !is_used {
            continue;
        }
        let way = ways.entry(volume).or_insert_with(|| {
            let top = root
                .plain_top(volume, mount.device)
                .and_then(|(top, _)| identify(proc_fd(&top)));
            VolumeWay {
                volume,
                // Each subvolume of Btrfs has a device number of its own, which mountinfo does not show.
                device: top.map_or(mount.device, |(device, _)| device),
                mounts: Vec::new(),
                magic: LOCAL
                    .iter()
                    .find(|local| local.0 == mount.kind)
                    .map_or(0, |local| local.1),
            }
        });
        way.mounts.extend(is_plain.then_some(mount.id));
    }
    ways.into_values().collect()
}

fn top_of(dir: &ProcDir, point: &[u8]) -> Option<Numbers> {
    let how = OFlags::PATH | OFlags::CLOEXEC;
    let root = fs::open(dir.path("root"), how, Mode::empty()).ok()?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    let top = dunlin_sys::cached_path::open(root, relative(point), OFlags::empty(), resolve).ok()?;
    identify(proc_fd(&top))
}

/// What a move makes of the devices of a process. Each pair has the source's part first.
#[derive(Debug, Default)]
pub(super) struct Pairing {
    pairs: Vec<(MountedDevice, MountedDevice)>,
    root: Option<(Numbers, Numbers)>,
    /// The working directory, if its inode numbers differ at most by a tag.
    cwd: Option<(Numbers, Numbers)>,
    /// All mounts of the source.
    mounts: Vec<MountedDevice>,
    /// See [`FileSystems::subvolumes`].
    subvolumes: Vec<Numbers>,
    /// The devices of the destination in which mounts with different devices meet.
    merged: BTreeSet<u64>,
}

impl Pairing {
    pub fn new(there: &FileSystems, here: &FileSystems) -> Pairing {
        let mut pairs: Vec<(MountedDevice, MountedDevice)> = Vec::new();
        let mut merged = BTreeSet::new();
        for new in &here.mounts {
            let Some(old) = there.mounts.iter().find(|it| it.point == new.point) else {
                continue;
            };
            // Two devices may have equal inode numbers, so they must not be shown as one.
            let is_taken = |it: &(MountedDevice, MountedDevice)| {
                it.1.device == new.device
                    || it.0.device == old.device && old.device != new.device && (new.kind != VIEW || old.top == 0)
            };
            if !pairs.iter().any(is_taken) {
                pairs.push((old.clone(), new.clone()));
            } else if pairs
                .iter()
                .any(|it| it.1.device == new.device && it.0.device != old.device)
            {
                merged.insert(new.device);
            }
        }
        let cwd = there
            .cwd
            .zip(here.cwd)
            .filter(|(old, new)| (old.1 ^ new.1) & !tags::BITS == 0);
        // A view can show several devices as one. Then the one keeps its number on which the process works.
        if let Some((old, new)) = cwd
            && (tags::subvolume_in(new.1) != Some(old.0) || merged.contains(&new.0))
            && pairs.iter().all(|it| it.0.device != old.0)
            && let Some(pair) = pairs.iter_mut().find(|it| it.1.device == new.0 && it.1.kind == VIEW)
        {
            let mount = there.mounts.iter().find(|it| it.device == old.0).unwrap_or(&pair.0);
            pair.0 = MountedDevice {
                device: old.0,
                id: 0,
                ..mount.clone()
            };
        }
        Pairing {
            pairs,
            root: there.root.zip(here.root),
            cwd,
            mounts: there.mounts.clone(),
            subvolumes: there.subvolumes.clone(),
            merged,
        }
    }

    /// Whether the process meets the same files under another device number.
    pub fn changes_numbers(&self) -> bool {
        let spans = |it: &MountedDevice| it.kind.is_empty() || SPANNING.iter().any(|kind| it.kind.starts_with(kind));
        self.pairs
            .iter()
            .any(|(old, new)| old.device != new.device && (spans(old) || spans(new)))
    }

    /// The rules by which the process sees here what it has seen by its `earlier` ones.
    pub fn rules(&self, earlier: &[Rule]) -> Vec<Rule> {
        let pairs = &self.pairs;
        let mut rules = Vec::from_iter(
            pairs
                .iter()
                .flat_map(|(old, new)| rules_of(old, new, &self.mounts, earlier)),
        );
        // Another device of this node may have a number that is shown.
        let taken = BTreeSet::from_iter(rules.iter().map(|it| it.shown));
        let others = taken
            .iter()
            .filter(|it| self.pairs.iter().all(|pair| pair.1.device != **it));
        rules.extend(
            others
                .zip(spare_devices().filter(|it| !taken.contains(it)))
                .map(|(it, spare)| Rule::of_device(*it, spare)),
        );
        rules.retain(|it| *it != Rule::of_device(it.device, it.device));
        // The top of a view has the inode number 1.
        let root = self.root.map(|(old, new)| (new, shown(earlier, old)));
        let root = root.filter(|(new, seen)| new.1 != seen.1 && shown(&rules, *new).0 == seen.0);
        let root = root.filter(|(new, seen)| new.1 == 1 || seen.1 == 1);
        let mut all: Vec<Rule> = root
            .map(|(new, seen)| Rule::of_file(new, seen))
            .into_iter()
            .chain(pairs.iter().filter_map(|(old, new)| rule_of_top(old, new, earlier)))
            .chain(
                pairs
                    .iter()
                    .flat_map(|(old, new)| self.rules_of_subvolumes(old, new, earlier)),
            )
            .chain(rules)
            .collect();
        if let Some((old, new)) = self
            .cwd
            .filter(|(old, new)| old.1 != new.1 || rule_for(earlier, *old).is_some_and(|it| it.mask == u64::MAX))
            && let (seen, now) = (shown(earlier, old), shown(&all, new))
            && now.0 == seen.0
            && now.1 != seen.1
        {
            all.insert(0, Rule::of_file(new, seen));
        }
        all
    }

    /// A process that was executed in a view knows the files of subvolumes with their tags, and any other without.
    fn rules_of_subvolumes(&self, old: &MountedDevice, new: &MountedDevice, earlier: &[Rule]) -> Vec<Rule> {
        let was_untagged = earlier.contains(&Rule::of_subvolumes(old.device));
        if new.kind == "btrfs" {
            let held = self.subvolumes.iter().filter(|it| it.0 == old.device && !was_untagged);
            let tagged = |it: &Numbers| {
                let plain = Rule::of_device(tags::subvolume_in(it.1)?, shown(earlier, *it).0);
                Some(Rule { change: it.1, ..plain })
            };
            return held.filter_map(tagged).collect();
        }
        let knows_tags = earlier.iter().any(|it| it.mask == 0 && it.change != 0);
        // After chroot(2), only the root directory tells.
        let is_root = self
            .root
            .is_some_and(|(_, root)| root.0 == new.device && tags::subvolume_in(root.1) == Some(old.device));
        let untags =
            was_untagged && [VIEW, ""].contains(&&*new.kind) || is_root || (&*old.kind, &*new.kind) == ("btrfs", VIEW);
        // The rule for a merged device may show the number of a subvolume too.
        let is_exact = !knows_tags && !self.merged.contains(&new.device);
        Vec::from_iter((untags && is_exact).then(|| Rule::of_subvolumes(new.device)))
    }
}

/// Linux gives no block device a major number above 511.
fn spare_devices() -> impl Iterator<Item = u64> {
    (0..u32::MAX).map(|minor| fs::makedev(4095, minor))
}

/// A view tags the inode number of a mount's top directory by its name.
fn rule_of_top(old: &MountedDevice, new: &MountedDevice, earlier: &[Rule]) -> Option<Rule> {
    let tag = tag_of_top(&new.point)?;
    let inode = match (old.kind.as_str(), new.kind.as_str()) {
        (VIEW, VIEW) => {
            let is_of_top = |it: &&Rule| (it.device, it.mask, it.inode & tags::BITS) == (old.device, u64::MAX, tag);
            earlier.iter().find(is_of_top)?.inode ^ tag
        }
        (VIEW, kind) | (kind, VIEW) => TOP_INODES.iter().find(|it| kind.starts_with(it.0))?.1,
        _ => return None,
    };
    let top = |it: &MountedDevice| (it.device, if it.kind == VIEW { inode | tag } else { inode });
    let seen = shown(earlier, top(old));
    (seen.1 != top(new).1).then(|| Rule::of_file(top(new), seen))
}

/// `mounts` are all those of the source.
fn rules_of(old: &MountedDevice, new: &MountedDevice, mounts: &[MountedDevice], earlier: &[Rule]) -> Vec<Rule> {
    let known = |mask: u64| {
        earlier
            .iter()
            .filter(move |it| (it.device, it.mask) == (old.device, mask))
    };
    let whole = known(0).next();
    let plain = Rule::of_device(new.device, whole.map_or(old.device, |it| it.shown));
    if new.kind != VIEW {
        return vec![plain];
    }
    let tag = tags::of_device(old.device);
    let (magic, of_files) = match LOCAL.iter().find(|it| it.0 == old.kind) {
        // A file has the tag twice if another mount of it has taken that number too.
        Some(&(kind, magic, has_tags)) if old.id != 0 && (has_tags || kind == "btrfs") => (magic, vec![tag, 2 * tag]),
        Some(&(_, magic, _)) => (magic, Vec::new()),
        None => (
            whole.map_or(0, |it| it.magic),
            known(tags::BITS).map(|it| it.inode).collect(),
        ),
    };
    let same = mounts.iter().filter(|it| it.device == old.device).chain([old]);
    let of_tops: BTreeSet<u64> = match old.kind == VIEW {
        true => known(TOP_BITS).map(|it| it.inode).collect(),
        false => same.filter_map(|it| tag_of_top(&it.point)).collect(),
    };
    let untagged = |mask, tag| Rule {
        mask,
        inode: tag,
        change: tag,
        ..plain
    };
    let of_tops = of_tops.into_iter().map(|tag| untagged(TOP_BITS, tag));
    let of_files = of_files.into_iter().map(|tag| untagged(tags::BITS, tag));
    of_tops.chain(of_files).chain([Rule { magic, ..plain }]).collect()
}

fn tag_of_top(point: &[u8]) -> Option<u64> {
    Some(tags::of_top(relative(point).file_name()?.as_encoded_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(root: Numbers, mounts: &[(&str, u64, &str)]) -> FileSystems {
        let mount = |&(point, device, kind): &(&str, u64, &str)| MountedDevice {
            point: point.into(),
            id: device,
            device,
            kind: kind.into(),
            top: 0,
        };
        FileSystems {
            mounts: mounts.iter().map(mount).collect(),
            root: Some(root),
            ..FileSystems::default()
        }
    }

    #[test]
    fn numbers_stay_over_a_round_trip_and_no_two_devices_become_one() {
        let home = node((8, 2), &[("/", 8, "ext4"), ("/tmp", 40, "tmpfs")]);
        let second = node((40, 1), &[("/", 40, VIEW), ("/tmp", 41, VIEW), ("/state", 8, "ext4")]);
        let third = node((41, 1), &[("/", 41, VIEW), ("/tmp", 50, VIEW), ("/state", 8, "ext4")]);
        let mut rules = Vec::new();
        for (from, to, top, tmp) in [(&home, &second, 40, 41), (&second, &third, 41, 50)] {
            rules = Pairing::new(from, to).rules(&rules);
            let seen = [(top, 1), (top, 7), (tmp, 7 | tags::of_device(40))].map(|it| shown(&rules, it));
            assert_eq!(seen, [(8, 2), (8, 7), (40, 7)]);
            assert!(![8, 40].contains(&shown(&rules, (8, 7)).0));
        }
        assert_eq!(Pairing::new(&third, &home).rules(&rules), []);
    }

    #[test]
    fn the_disks_of_another_node_need_no_shim() {
        let changes =
            |kind| Pairing::new(&node((8, 2), &[("/", 8, kind)]), &node((9, 2), &[("/", 9, kind)])).changes_numbers();
        assert_eq!((changes("ext4"), changes("nfs4")), (false, true));
    }
}
