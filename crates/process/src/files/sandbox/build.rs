//! Makes a mount namespace from a table.

use super::loose::{self, Loose};
use super::outer::Outer;
use super::paths::{AS_PATH, at, bind, copy_of, open_below};
use super::renames::find_point;
use super::table::{DEVICES, FileSystem, KERNEL_KINDS, Mount, MountTable, NestMounts, VolumeTop};
use super::tmpfs;
use crate::files::cached_type;
use dunlin_proto::containers::guarded_paths;
use dunlin_sys::namespace::users::give_mounts;
use dunlin_sys::namespace::{attach_mount, detached_mount, in_copy_of_mounts, in_mounts};
use dunlin_sys::rights::Rights;
use rustix::fs::{self, FileType, Mode, OFlags};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::process::{fchdir, pivot_root};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// What a mount cannot have less of than the one that it is bound from. statvfs(3) has the same bits.
const INHERITED: MountFlags = MountFlags::RDONLY
    .union(MountFlags::NOSUID)
    .union(MountFlags::NODEV)
    .union(MountFlags::NOEXEC);

/// Where the mounts are while the namespace is made.
const STAGE: &str = "/dev";

/// A mount of each tmpfs that was made for a table, by its place there.
pub(super) type Copies = BTreeMap<usize, OwnedFd>;

/// Returns the namespace first. `rights` are those of a member. `owner` is its user namespace.
pub(super) fn namespace(
    table: &MountTable,
    nest: &NestMounts<'_>,
    rights: &Rights,
    mut contexts: Vec<Option<OwnedFd>>,
    owner: Option<&File>,
) -> io::Result<(OwnedFd, Copies)> {
    let (outer, mut table) = (Outer::of(nest)?, table.clone());
    outer.complete(&mut table)?;
    loose::narrow(&mut table, owner.is_some());
    contexts.resize_with(table.systems.len(), || None);
    let mut tops = BTreeMap::new();
    for (mount, file) in table.mounts.iter().filter_map(|it| Some((it, table.outer(it)?))) {
        tops.extend(
            outer
                .find(file, mount, rights)
                .map_err(at(&mount.point))?
                .map(|top| (mount.system, top)),
        );
    }
    let mut bound: BTreeMap<usize, OwnedFd> = in_mounts(outer.namespace, || {
        tops.iter().map(|(system, top)| Ok((*system, copy_of(top)?))).collect()
    })?;
    // The nest's /proc does not show the daemon.
    let (descriptors, own) = (
        fs::open("/proc/self/fd", AS_PATH, Mode::empty())?,
        (nest.root, &[&nest.plain_tops[..], &nest.volumes].concat()[..]),
    );
    let (systems, null) = in_mounts(nest.namespace, || {
        let systems = table
            .systems
            .iter()
            .zip(contexts)
            .map(|(system, context)| whole(system, context, own).transpose());
        Ok((systems.collect::<io::Result<Vec<_>>>()?, bind(own.0, "dev")?))
    })?;
    let mut staged = Vec::new();
    let (namespace, root) = in_copy_of_mounts(nest.namespace, || {
        // Only what is mounted in this namespace can be bound. The stage leaves with the old root.
        let stage = detached_mount("tmpfs")?;
        attach_mount(&stage, fs::open(STAGE, AS_PATH, Mode::empty())?)?;
        let new_place = |name: String| {
            fs::mkdirat(&stage, &name, Mode::RWXU).and_then(|()| fs::openat(&stage, name, AS_PATH, Mode::empty()))
        };
        fchdir(&descriptors)?;
        for (index, system) in systems.iter().flatten().chain([&null]).enumerate() {
            attach(system, &new_place(index.to_string())?)?;
        }
        let mut made: Vec<Option<OwnedFd>> = Vec::new();
        for mount @ Mount {
            system,
            top,
            parent,
            point,
            flags,
            is_loose,
            directory,
        } in &table.mounts
        {
            let mut make = || {
                let mut flags = MountFlags::from_bits_truncate(*flags);
                let tree = match (
                    table.systems.get(*system).ok_or(ErrorKind::InvalidData)?,
                    &systems[*system],
                ) {
                    (FileSystem::Devices, _) if !DEVICES.iter().any(|name| top.ends_with(name)) => {
                        return Err(ErrorKind::InvalidData.into());
                    }
                    (system, Some(whole)) => {
                        if matches!(system, FileSystem::Volume(_)) {
                            flags |= MountFlags::NODEV;
                        }
                        bind(whole, top)?
                    }
                    (_, None) => {
                        let Some(tree) = bound.remove(system) else {
                            return Ok(None);
                        };
                        flags |= MountFlags::from_bits_truncate(fs::fstatvfs(&tree)?.f_flag.bits() as u32) & INHERITED;
                        // A device number may mean another device here.
                        if table.outer(mount).is_some_and(|it| !it.is_in_kernel_tree()) {
                            flags |= MountFlags::NODEV;
                        }
                        tree
                    }
                };
                let place = match *parent {
                    None => new_place("root".into())?,
                    Some(_) if *is_loose => {
                        let name = format!("loose-{}", staged.len());
                        staged.push((Path::new(STAGE).join(&name), &**point, *directory));
                        match cached_type(tree.as_fd())? {
                            FileType::Directory => new_place(name)?,
                            _ => fs::openat(&stage, name, OFlags::CREATE | OFlags::CLOEXEC, Mode::empty())?,
                        }
                    }
                    Some(parent) => {
                        let below = made.get(parent).and_then(Option::as_ref).ok_or(ErrorKind::NotFound)?;
                        match point
                            .strip_prefix(&table.mounts[parent].point)
                            .map_err(io::Error::other)?
                        {
                            rest if rest == Path::new("") => below.try_clone()?,
                            rest => find_point(below, rest, *directory)?,
                        }
                    }
                };
                put(tree, &place, flags).map(Some)
            };
            let is_of_kernel = || {
                guarded_paths().any(|it| Path::new(it) == point)
                    || table
                        .outer(mount)
                        .is_some_and(|it| it.is_in_kernel_tree() && it.as_path() == point)
            };
            let mount = match make() {
                Err(error) if error.kind() == ErrorKind::NotFound && is_of_kernel() => None,
                mount => mount.map_err(at(point))?,
            };
            made.push(mount);
        }
        let root = open_below(&stage, "root", AS_PATH)?;
        for place in table
            .absent
            .iter()
            .filter_map(|path| open_below(&root, path, AS_PATH).ok())
        {
            let mask = match cached_type(place.as_fd())? {
                FileType::Directory => detached_mount("tmpfs")?,
                _ => bind(&null, "null")?,
            };
            put(mask, &place, MountFlags::RDONLY)?;
        }
        Ok(root)
    })?;
    let loose = owner
        .filter(|_| !staged.is_empty())
        .map(|owner| Loose::take(namespace.as_fd(), owner, &staged))
        .transpose()?;
    in_mounts(namespace.as_fd(), || {
        fchdir(&root)?;
        pivot_root(".", ".")?;
        Ok(mount::unmount(".", UnmountFlags::DETACH)?)
    })?;
    let each = systems.into_iter().enumerate();
    let copies = Copies::from_iter(each.filter_map(|(system, top)| Some((system, table.tmpfs(system).and(top)?))));
    let Some(owner) = owner else {
        return Ok((namespace, copies));
    };
    let given = give_mounts(owner, namespace.as_fd())?;
    loose.map(|it| it.attach(given.as_fd())).transpose()?;
    Ok((given.into(), copies))
}

/// The working directory must be that of the daemon's descriptors.
fn attach(tree: &OwnedFd, place: &OwnedFd) -> io::Result<()> {
    attach_mount(tree, place)?;
    Ok(mount::mount_change(
        tree.as_raw_fd().to_string(),
        MountPropagationFlags::PRIVATE,
    )?)
}

fn put(tree: OwnedFd, place: &OwnedFd, flags: MountFlags) -> io::Result<OwnedFd> {
    attach(&tree, place)?;
    mount::mount_remount(tree.as_raw_fd().to_string(), flags | MountFlags::BIND, "")?;
    Ok(tree)
}

/// A mount of a whole file system, which is in no directory yet. The files around the sandbox have none.
fn whole(
    system: &FileSystem,
    context: Option<OwnedFd>,
    (root, volumes): (BorrowedFd<'_>, &[VolumeTop<'_>]),
) -> Option<io::Result<OwnedFd>> {
    let new = |kind: &str, options: &str| {
        let context = context.map_or_else(|| mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC), Ok)?;
        mount::fsconfig_set_string(&context, "source", kind)?;
        // The first option is `ro` or `rw`, which each mount has among its flags.
        for option in options.split(',').skip(1) {
            let set = match option.split_once('=') {
                Some((key, value)) => mount::fsconfig_set_string(&context, key, value),
                None => mount::fsconfig_set_flag(&context, option),
            };
            set.map_err(|error| io::Error::other(format!("the option {option} of {kind}: {error}")))?;
        }
        mount::fsconfig_create(&context)?;
        io::Result::Ok(mount::fsmount(
            &context,
            FsMountFlags::FSMOUNT_CLOEXEC,
            MountAttrFlags::empty(),
        )?)
    };
    Some(match system {
        FileSystem::Outer(_) => return None,
        FileSystem::Volume(id) => volumes
            .iter()
            .find(|it| it.0 == *id)
            .ok_or_else(|| io::Error::other("a volume is not mounted on this node"))
            .and_then(|it| bind(it.2, "")),
        FileSystem::Devices => bind(root, "dev"),
        FileSystem::Kernel { kind, options } if KERNEL_KINDS.contains(&&**kind) => new(kind, options),
        FileSystem::Kernel { .. } => Err(ErrorKind::InvalidData.into()),
        FileSystem::Tmpfs { options, files } => {
            new("tmpfs", options).and_then(|top| tmpfs::write(&top, &[], files).map(|()| top))
        }
    })
}
