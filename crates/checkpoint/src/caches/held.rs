//! Lists the files that the processes of a move hold on file systems with a cache on each node.

use dunlin_process::descriptors::file::{Named, NamedKind};
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::files::{FileHandle, FileRef, reopen};
use dunlin_process::image::{ProcessImage, Traits};
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::space::{MappingKind, Space};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::rights::Rights;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

const O_ACCMODE: u32 = 0o3;
const PROT_WRITE: u32 = 2;

/// A process of a move on this node, or its blank, with what it holds.
#[derive(Clone, Copy)]
pub struct Holding<'a> {
    /// The PID in the nest.
    pub pid: Pid,
    /// The PID on this machine.
    pub host: i32,
    /// Its user and directories.
    pub traits: &'a Traits,
    /// Its descriptors.
    pub files: &'a Files,
    /// Its mappings.
    pub space: &'a Space,
}

/// How a process uses a file. Each use needs more care than the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Reads,
    /// It has a shared mapping that it cannot write to.
    Maps,
    Writes,
}

/// Where a process has a file.
#[derive(Clone, Copy)]
enum Place {
    Descriptor(i32),
    Address(u64),
}

impl<'a> Holding<'a> {
    /// The process with this image.
    pub fn of(host: i32, image: &'a ProcessImage) -> Holding<'a> {
        Holding {
            pid: image.lineage.pid,
            host,
            traits: &image.traits,
            files: &image.files,
            space: &image.space,
        }
    }

    /// Its files and its working directory, as far as they are on such a file system.
    pub(super) fn cached(self) -> impl Iterator<Item = &'a FileRef> {
        let cwd = Some(&self.traits.cwd).filter(|cwd| cwd.is_cached());
        self.uses().map(|(file, ..)| file).chain(cwd)
    }

    /// Private mappings are left out: Linux does not promise that they show changes.
    fn uses(self) -> impl Iterator<Item = (&'a FileRef, Access, Place)> {
        let open = self.files.table.iter().filter_map(move |descriptor| {
            let description = self.files.descriptions.get(descriptor.description as usize)?;
            let DescriptionKind::Named(Named { file, kind, .. }) = &description.kind else {
                return None;
            };
            let access = match (kind, description.flags & O_ACCMODE) {
                (NamedKind::Regular | NamedKind::Directory, 0) => Access::Reads,
                (NamedKind::Regular | NamedKind::Directory, _) => Access::Writes,
                (NamedKind::Kernel | NamedKind::Path | NamedKind::Device, _) => return None,
            };
            Some((file, access, Place::Descriptor(descriptor.number)))
        });
        let mapped = self.space.mappings.iter().filter_map(move |mapping| {
            let MappingKind::SharedFile { file, writable, .. } = mapping.kind else {
                return None;
            };
            let access = match writable || mapping.protection & PROT_WRITE != 0 {
                true => Access::Writes,
                false => Access::Maps,
            };
            let file = self.space.files.get(file as usize)?;
            Some((file, access, Place::Address(mapping.start)))
        });
        open.chain(mapped).filter(|(file, ..)| file.is_cached())
    }
}

/// A file, with the process that does the most with it.
pub(super) struct Held {
    pub(super) pid: Pid,
    pub(super) host: i32,
    pub(super) handle: FileHandle,
    pub(super) access: Access,
    pub(super) name: String,
    rights: Rights,
    /// The name of its link in the process's directory of /proc.
    link: String,
}

impl Held {
    /// Opens the file with O_PATH.
    pub(super) fn path(&self) -> io::Result<OwnedFd> {
        let link = ProcDir::process(self.host).path(&self.link);
        Ok(rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// Opens a description of our own through [`Held::path`]. The user comes first, because a server may take root for
    /// nobody.
    pub(super) fn open(&self, path: &OwnedFd, flags: OFlags) -> io::Result<OwnedFd> {
        match self.rights.lend(|| reopen(path, flags))? {
            Err(Errno::ACCESS | Errno::PERM) => Ok(reopen(path, flags)?),
            opened => Ok(opened?),
        }
    }
}

/// Each file once. The processes must be stopped.
pub(super) fn held(all: &[Holding<'_>]) -> Result<Vec<Held>, Box<Obstacle>> {
    let mut found: BTreeMap<&FileHandle, Held> = BTreeMap::new();
    for by in all.iter().copied() {
        let mut mappings = None;
        for (file, access, place) in by.uses() {
            let Some(handle) = &file.handle else { continue };
            if found.get(handle).is_some_and(|known| known.access >= access) {
                continue;
            }
            let link = match place {
                Place::Descriptor(number) => Ok(format!("fd/{number}")),
                Place::Address(address) => link_at(by.host, address, &mut mappings),
            };
            let link = link.map_err(|error| {
                let (name, why) = (
                    String::from_utf8_lossy(&file.path),
                    format!("it was not found: {error}"),
                );
                Box::new(passing(obstacle(by.pid, "file", name, why, "try again")))
            })?;
            let one = Held {
                pid: by.pid,
                host: by.host,
                handle: handle.clone(),
                access,
                name: String::from_utf8_lossy(&file.path).into_owned(),
                rights: by.traits.rights(),
                link,
            };
            found.insert(handle, one);
        }
    }
    Ok(found.into_values().collect())
}

/// The name of the link to the file that is mapped at an address. The kernel may have joined neighbouring mappings, so their
/// borders are read from /proc, once.
pub(super) fn link_at(host: i32, address: u64, mappings: &mut Option<Vec<maps::Mapping>>) -> io::Result<String> {
    let mappings = match mappings {
        Some(mappings) => mappings,
        None => mappings.insert(maps::parse(&ProcDir::process(host).bytes("maps")?)?),
    };
    let mapping = mappings.get(mappings.partition_point(|mapping| mapping.end <= address));
    let mapping = mapping.filter(|mapping| mapping.start <= address);
    let mapping = mapping.ok_or(io::ErrorKind::NotFound)?;
    Ok(format!("map_files/{:x}-{:x}", mapping.start, mapping.end))
}
