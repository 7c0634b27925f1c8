//! Makes a mount namespace from a table.

use super::table::{AS_PATH, DEVICES, FileSystem, KERNEL_KINDS, Mount, MountTable, NestMounts, at, bind, open_below};
use super::tmpfs;
use crate::files::cached_type;
use dunlin_proto::containers::guarded_paths;
use dunlin_sys::namespace::{attach_mount, detached_mount, in_copy_of_mounts, in_mounts};
use rustix::fs::{self, FileType, Mode};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::process::{fchdir, pivot_root};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

/// Returns the namespace and its root directory.
pub(super) fn namespace(
    table: &MountTable,
    nest: &NestMounts<'_>,
    mut contexts: Vec<Option<OwnedFd>>,
) -> io::Result<(OwnedFd, OwnedFd)> {
    contexts.resize_with(table.systems.len(), || None);
    // The nest's /proc does not show the daemon.
    let descriptors = fs::open("/proc/self/fd", AS_PATH, Mode::empty())?;
    let (systems, null) = in_mounts(nest.namespace, || {
        let systems = table
            .systems
            .iter()
            .zip(contexts)
            .map(|(system, context)| whole(system, context, nest));
        Ok((systems.collect::<io::Result<Vec<_>>>()?, bind(nest.root, "dev")?))
    })?;
    in_copy_of_mounts(nest.namespace, || {
        // Only what is mounted in this namespace can be bound. The stage leaves with the old root.
        let stage = detached_mount("tmpfs")?;
        attach_mount(&stage, fs::open("/dev", AS_PATH, Mode::empty())?)?;
        let new_place = |name: String| {
            fs::mkdirat(&stage, &name, Mode::RWXU).and_then(|()| fs::openat(&stage, name, AS_PATH, Mode::empty()))
        };
        fchdir(&descriptors)?;
        for (index, system) in systems.iter().chain([&null]).enumerate() {
            attach_mount(system, new_place(index.to_string())?)?;
            mount::mount_change(system.as_raw_fd().to_string(), MountPropagationFlags::PRIVATE)?;
        }
        let mut made: Vec<Option<OwnedFd>> = Vec::new();
        for Mount {
            system,
            top,
            parent,
            point,
            flags,
        } in &table.mounts
        {
            let make = || {
                let place = match *parent {
                    None => new_place("root".into())?,
                    Some(parent) => {
                        let below = made.get(parent).and_then(Option::as_ref).ok_or(ErrorKind::NotFound)?;
                        open_below(
                            below,
                            point
                                .strip_prefix(&table.mounts[parent].point)
                                .map_err(io::Error::other)?,
                            AS_PATH,
                        )?
                    }
                };
                let is_allowed =
                    |it: &&FileSystem| **it != FileSystem::Devices || DEVICES.iter().any(|name| top.ends_with(name));
                table
                    .systems
                    .get(*system)
                    .filter(is_allowed)
                    .ok_or(ErrorKind::InvalidData)?;
                put(
                    bind(&systems[*system], top)?,
                    &place,
                    MountFlags::from_bits_truncate(*flags),
                )
            };
            let mount = match make() {
                Err(error)
                    if error.kind() == ErrorKind::NotFound && guarded_paths().any(|it| Path::new(it) == point) =>
                {
                    None
                }
                mount => Some(mount.map_err(at(point))?),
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
        fchdir(&root)?;
        pivot_root(".", ".")?;
        mount::unmount(".", UnmountFlags::DETACH)?;
        Ok(root)
    })
}

/// The working directory must be that of the daemon's descriptors.
fn put(tree: OwnedFd, place: &OwnedFd, flags: MountFlags) -> io::Result<OwnedFd> {
    attach_mount(&tree, place)?;
    mount::mount_remount(tree.as_raw_fd().to_string(), flags | MountFlags::BIND, "")?;
    Ok(tree)
}

/// A mount of a whole file system, which is in no directory yet.
fn whole(system: &FileSystem, context: Option<OwnedFd>, nest: &NestMounts<'_>) -> io::Result<OwnedFd> {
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
    match system {
        FileSystem::Volume(id) => {
            let volume = nest.volumes.iter().find(|it| it.0 == *id);
            bind(
                volume
                    .ok_or_else(|| io::Error::other("a volume is not mounted on this node"))?
                    .2,
                "",
            )
        }
        FileSystem::Devices => bind(nest.root, "dev"),
        FileSystem::Kernel { kind, options } if KERNEL_KINDS.contains(&&**kind) => new(kind, options),
        FileSystem::Kernel { .. } => Err(ErrorKind::InvalidData.into()),
        FileSystem::Tmpfs { options, files } => {
            new("tmpfs", options).and_then(|top| tmpfs::write(&top, files).map(|()| top))
        }
    }
}
