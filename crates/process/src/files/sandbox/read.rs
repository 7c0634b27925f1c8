//! Reads the mounts of the calling thread's namespace.

use super::table::{AS_PATH, DEVICES, FileSystem, KERNEL_KINDS, Mount, MountTable, NestMounts, at, bind, open_below};
use super::tmpfs;
use dunlin_proto::containers::guarded_paths;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use rustix::fs::fstat;
use rustix::mount::MountFlags;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

const MAX_MOUNTS: usize = 256;

/// A table, and what tells quickly whether it still holds.
#[derive(Debug)]
pub(super) struct Reading {
    pub table: Arc<MountTable>,
    list: File,
    text: Vec<u8>,
    /// The device number of each file system of the table.
    devices: Vec<u64>,
    /// A mount of each tmpfs that can be written, by its place in the table.
    writable: BTreeMap<usize, OwnedFd>,
}

impl Reading {
    /// `list` is the namespace's mountinfo. An error names what cannot move.
    pub fn of(list: File, root: &OwnedFd, nest: &NestMounts<'_>) -> io::Result<Reading> {
        let text = whole(&list)?;
        let all = Vec::from_iter(mounts::parse(&text));
        if all.len() > MAX_MOUNTS {
            return Err(io::Error::other(format!("it has more than {MAX_MOUNTS} mounts")));
        }
        let (mut table, mut devices, mut writable) = (MountTable::default(), Vec::new(), BTreeMap::new());
        let nests_devices = fstat(open_below(nest.root, "dev", AS_PATH)?)?.st_dev;
        let mut left = Vec::from_iter(
            all.iter()
                .filter(|it| all.iter().all(|other| other.id != it.parent || other.id == it.id))
                .map(|it| (it, None)),
        );
        while let Some((mount, parent)) = left.pop() {
            let is_device = mount.device == nests_devices;
            let flags = flags_of(mount, is_device).map_err(at(&mount.point))?.bits();
            let system = devices
                .iter()
                .position(|it| *it == mount.device)
                .unwrap_or(devices.len());
            if system == devices.len() {
                let (kind, options) = (mount.kind.clone(), mount.options.clone());
                devices.push(mount.device);
                table
                    .systems
                    .push(match nest.volumes.iter().find(|it| it.1 == mount.device) {
                        Some((id, ..)) => FileSystem::Volume(*id),
                        None if is_device => FileSystem::Devices,
                        None if KERNEL_KINDS.contains(&&*kind) => FileSystem::Kernel { kind, options },
                        None if kind == "tmpfs" => {
                            let top = top_of(mount.device, &all, root).map_err(at(&mount.point))?;
                            let files = tmpfs::read(&top).map_err(at(&mount.point))?;
                            writable.extend(options.starts_with("rw").then_some((system, top)));
                            FileSystem::Tmpfs { options, files }
                        }
                        None => {
                            return Err(at(&mount.point)(io::Error::other(format!(
                                "it is of {kind}, and in no volume"
                            ))));
                        }
                    });
            }
            // A mount hides its deeper siblings, so those come first.
            let mut children = Vec::from_iter(all.iter().filter(|it| it.parent == mount.id && it.id != mount.id));
            children.sort_by_key(|it| &it.point);
            left.extend(children.into_iter().map(|it| (it, Some(table.mounts.len()))));
            table.mounts.push(Mount {
                system,
                top: mount.top.clone(),
                parent,
                point: mount.point.clone(),
                flags,
            });
        }
        let is_absent =
            |path: &&str| open_below(root, path, AS_PATH).is_err_and(|it| it.kind() == io::ErrorKind::NotFound);
        table.absent = guarded_paths().filter(is_absent).map(String::from).collect();
        Ok(Reading {
            table: Arc::new(table),
            list,
            text,
            devices,
            writable,
        })
    }

    /// Fails if one of these processes has mounted a file system that the destination would make anew.
    pub fn unless_shared(self, others: &[i32]) -> io::Result<Reading> {
        let lists = Vec::from_iter(
            others
                .iter()
                .filter_map(|host| ProcDir::process(*host).bytes("mountinfo").ok()),
        );
        let theirs = Vec::from_iter(lists.iter().flat_map(|it| mounts::parse(it)).map(|it| it.device));
        let is_shared = |mount: &&Mount| {
            let is_own = match &self.table.systems[mount.system] {
                FileSystem::Kernel { kind, .. } => kind == "proc" || kind == "devpts",
                system => matches!(system, FileSystem::Tmpfs { .. }),
            };
            is_own && theirs.contains(&self.devices[mount.system])
        };
        match self.table.mounts.iter().find(is_shared) {
            Some(mount) => Err(at(&mount.point)(io::Error::other("another mount namespace has it too"))),
            None => Ok(self),
        }
    }

    pub fn is_current(&self) -> io::Result<bool> {
        for (system, top) in &self.writable {
            if !matches!(&self.table.systems[*system], FileSystem::Tmpfs { files, .. } if *files == tmpfs::read(top)?) {
                return Ok(false);
            }
        }
        Ok(whole(&self.list)? == self.text)
    }
}

fn whole(mut file: &File) -> io::Result<Vec<u8>> {
    let mut text = Vec::with_capacity(8192);
    file.rewind()?;
    file.read_to_end(&mut text).map(|_| text)
}

/// A new mount of a whole file system.
fn top_of(device: u64, all: &[MountInfo], root: &OwnedFd) -> io::Result<OwnedFd> {
    let whole = all.iter().filter(|it| it.device == device && it.top == Path::new("/"));
    let found = whole
        .filter_map(|it| bind(root, &it.point).ok())
        .find(|it| fstat(it).is_ok_and(|it| it.st_dev == device));
    found.ok_or_else(|| io::Error::other("only a part of its tmpfs can be seen"))
}

/// Fails for a mount that cannot be made again, whatever its file system.
fn flags_of(mount: &MountInfo, is_device: bool) -> io::Result<MountFlags> {
    if mount.top.to_str().is_none_or(|it| it.ends_with("//deleted")) || mount.point.to_str().is_none() {
        return Err(io::Error::other("what it shows was deleted, or its path is not UTF-8"));
    }
    if is_device && !DEVICES.iter().any(|name| mount.top == Path::new("/").join(name)) {
        return Err(io::Error::other("it shows devices of this machine"));
    }
    let mut flags = MountFlags::empty();
    for word in mount.flags.split(',').chain(mount.options.split(',').take(1)) {
        flags |= match word {
            "rw" => MountFlags::empty(),
            "ro" => MountFlags::RDONLY,
            "nosuid" => MountFlags::NOSUID,
            "nodev" => MountFlags::NODEV,
            "noexec" => MountFlags::NOEXEC,
            "noatime" => MountFlags::NOATIME,
            "nodiratime" => MountFlags::NODIRATIME,
            "relatime" => MountFlags::RELATIME,
            "nosymfollow" => MountFlags::NOSYMFOLLOW,
            _ => return Err(io::Error::other(format!("it has the option {word}"))),
        };
    }
    flags.set(
        MountFlags::STRICTATIME,
        !flags.intersects(MountFlags::NOATIME | MountFlags::RELATIME),
    );
    Ok(flags)
}
