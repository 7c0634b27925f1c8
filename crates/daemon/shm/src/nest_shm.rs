//! The names by which programs find shared memory: files in /dev/shm, and System V ids and keys.
//!
//! Each node that uses a segment has it under the same name, with the same owner and permissions. So each kernel checks
//! the rights of its own programs.

mod mounting;
mod service;

use dunlin_files::shm::store::{self, Store, StoreEntry};
use dunlin_nest::{Nest, shm};
use dunlin_process::files::{FileId, proc_fd};
use dunlin_process::memory::shared::Memory;
use dunlin_sys::ipc::{ObjectKind, listing::ListedObject};
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::procfs::{ProcDir, status::Ids};
use dunlin_sys::rights::Rights;
use dunlin_sys::sysv::{self, Attachment};
use mounting::Service;
use rustix::fs::{AtFlags, FileType, linkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{fmt, io};

const MAX_LAST_PATHS: usize = 4096;

/// A name, with the rights that belong to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Name {
    /// A file below /dev/shm. Only the shm service has them in directories. `owner` is its user and group.
    File {
        name: Vec<u8>,
        owner: (u32, u32),
        mode: u32,
    },
    SystemV(sysv::Segment),
}

impl Name {
    /// Whether the permissions let a process with these rights read and write the memory.
    pub(super) fn admits(&self, rights: &Rights) -> bool {
        const CAP_DAC_OVERRIDE: u32 = 1;
        const CAP_IPC_OWNER: u32 = 15;
        let ((user, group), mode, capability) = match self {
            Name::File { owner, mode, .. } => (*owner, *mode, CAP_DAC_OVERRIDE),
            Name::SystemV(segment) => (segment.owner, segment.mode, CAP_IPC_OWNER),
        };
        let shift = match () {
            () if rights.user == user => 6,
            () if rights.has_group(group) => 3,
            () => 0,
        };
        mode >> shift & 6 == 6 || rights.capabilities >> capability & 1 == 1
    }

    /// The path of a file below /dev/shm.
    pub(super) fn path(&self) -> Option<&[u8]> {
        match self {
            Name::File { name, .. } => Some(name),
            Name::SystemV(_) => None,
        }
    }

    /// Whether the memory stays when no process has it mapped.
    pub(super) fn lasts(&self) -> bool {
        !matches!(self, Name::SystemV(segment) if segment.is_removed())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::File { name, .. } => write!(f, "{}", path_of(name).escape_ascii()),
            Name::SystemV(segment) => write!(f, "System V segment {}", segment.id),
        }
    }
}

/// What users are told that memory is.
pub(super) fn describe(name: Option<&Name>) -> String {
    name.map_or("memory without a name".into(), Name::to_string)
}

pub(super) fn path_of(name: &[u8]) -> Vec<u8> {
    [shm::DIRECTORY.as_bytes(), name].concat()
}

/// Undoes [`path_of`].
pub(super) fn below(path: &[u8]) -> Option<&[u8]> {
    path.strip_prefix(shm::DIRECTORY.as_bytes())
}

/// Memory that this daemon has open for reading and writing.
pub(super) struct Opened {
    pub(super) memory: Memory,
    pub(super) file: File,
    pub(super) attachment: Option<Attachment>,
}

/// The nest's /dev/shm and its IPC namespace.
pub(super) struct NestShm {
    nest: Nest,
    pub(super) store: Store,
    service: Option<Service>,
    /// The device of /dev/shm, as programs see it.
    pub(super) device: u64,
    ipc: File,
    /// The segments of an earlier daemon that this one cannot serve.
    unrestored: Mutex<Vec<Memory>>,
    /// The inodes that a [`Departure`](crate::Departure) holds.
    pub(super) departing: Mutex<BTreeSet<u64>>,
    /// Where inodes were last seen.
    last_paths: Mutex<BTreeMap<u64, Vec<u8>>>,
}

impl NestShm {
    pub(super) fn of(nest: &Nest, exe: &Path, state_dir: &Path) -> io::Result<NestShm> {
        let (store, service) = mounting::open(nest, exe, state_dir)?;
        Ok(NestShm {
            nest: nest.clone(),
            device: match &service {
                Some(service) => service.mount.device()?,
                None => rustix::fs::fstat(&store.0)?.st_dev,
            },
            store,
            service,
            ipc: File::open(ProcDir::process(nest.init_pid()).path("ns/ipc"))?,
            unrestored: Mutex::default(),
            departing: Mutex::default(),
            last_paths: Mutex::default(),
        })
    }

    /// Whether the nest has the shm service.
    pub(super) fn is_served(&self) -> bool {
        self.service.is_some()
    }

    /// Whether memory is a file of the shm service.
    pub(super) fn serves(&self, memory: Memory) -> bool {
        self.is_served() && matches!(memory, Memory::File(FileId(device, _)) if device == self.device)
    }

    /// The memory that an inode of the store is.
    pub(super) fn memory(&self, inode: u64) -> Memory {
        Memory::File(FileId(self.device, inode))
    }

    pub(super) fn memory_of(&self, file: &impl AsFd) -> io::Result<Memory> {
        Ok(self.memory(rustix::fs::fstat(file)?.st_ino))
    }

    /// The path by which this daemon reaches a name in /dev/shm.
    pub(super) fn path(&self, name: &[u8]) -> PathBuf {
        proc_fd(&self.store.0).join(OsStr::from_bytes(name))
    }

    /// The regular file with this name in /dev/shm.
    pub(super) fn file(&self, name: &[u8]) -> Option<(Memory, Name)> {
        let name = Some(name).filter(|name| self.is_served() || shm::is_name(name))?;
        let stat = self.store.open(name).and_then(rustix::fs::fstat).ok()?;
        let mut last_paths = lock(&self.last_paths);
        if last_paths.len() >= MAX_LAST_PATHS {
            last_paths.pop_first();
        }
        last_paths.insert(stat.st_ino, name.to_vec());
        let name = Name::File {
            name: name.to_vec(),
            owner: (stat.st_uid, stat.st_gid),
            mode: stat.st_mode & 0o777,
        };
        let is_regular = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        is_regular.then_some((self.memory(stat.st_ino), name))
    }

    /// All memory with a name.
    pub(super) fn all(&self) -> io::Result<Vec<(Memory, Name)>> {
        let files = self.entries().filter_map(|entry| self.file(&entry.name));
        let objects = in_ipc(self.ipc.as_fd(), || ListedObject::all(ObjectKind::Memory, None))?;
        let objects = objects.iter().map(|object| Memory::SystemV(object.id));
        Ok(files
            .chain(objects.filter_map(|memory| Some((memory, self.name_of(memory)?))))
            .collect())
    }

    /// The name that memory has now.
    pub(super) fn name_of(&self, memory: Memory) -> Option<Name> {
        match memory {
            Memory::SystemV(id) => Some(Name::SystemV(sysv::stat(self.ipc.as_fd(), id).ok()?.0)),
            // /proc does not tell the name: sem_open(3) maps a file before it links it to its name.
            Memory::File(FileId(device, inode)) if device == self.device => {
                let at = |path: Vec<u8>| {
                    self.file(&path)
                        .filter(|(found, _)| *found == memory)
                        .map(|(_, name)| name)
                };
                let last = lock(&self.last_paths).get(&inode).cloned();
                last.and_then(at)
                    .or_else(|| match self.in_use(inode).map(|file| self.store.path_of(&file)) {
                        Ok(Err(Errno::NOENT)) => None,
                        shown => shown.into_iter().flatten().chain(self.search(inode)).find_map(at),
                    })
            }
            Memory::File(_) | Memory::Anonymous(_) => None,
        }
    }

    fn entries(&self) -> impl Iterator<Item = StoreEntry> {
        self.store
            .walk()
            .flatten()
            .take_while(|entry| self.is_served() || shm::is_name(&entry.name))
    }

    fn search(&self, inode: u64) -> impl Iterator<Item = Vec<u8>> {
        self.entries()
            .filter(move |entry| entry.inode == inode)
            .map(|entry| entry.name)
    }

    /// All paths of a file of the store.
    pub(super) fn paths_of(&self, file: &File) -> io::Result<Vec<Vec<u8>>> {
        let meta = file.metadata()?;
        Ok(match meta.nlink() {
            1 => self
                .name_of(self.memory(meta.ino()))
                .iter()
                .filter_map(Name::path)
                .map(Vec::from)
                .collect(),
            links => self.search(meta.ino()).take(links as usize).collect(),
        })
    }

    /// Opens memory by its name. Fails if the name means other memory by now.
    pub(super) fn open(&self, memory: Memory, name: &Name) -> io::Result<Opened> {
        let (attachment, file) = match name {
            Name::SystemV(segment) => {
                let (attachment, file) = Attachment::new(self.ipc.as_fd(), segment.id)?;
                (Some(attachment), file)
            }
            Name::File { name, .. } => {
                let found = self.store.open(name)?;
                if self.memory_of(&found)? != memory {
                    return Err(io::ErrorKind::NotFound.into());
                }
                (None, store::open_content(&found)?.into())
            }
        };
        Ok(Opened {
            memory,
            file,
            attachment,
        })
    }

    /// Makes the memory of a replica that is no file of the shm service.
    pub(super) fn make(&self, name: Option<&Name>, bytes: u64) -> io::Result<Opened> {
        let (memory, file) = match name {
            None => {
                let file = dunlin_sys::shared::make(bytes)?;
                (Memory::Anonymous(file.metadata()?.ino()), file)
            }
            Some(Name::File { .. }) => return Err(io::ErrorKind::Unsupported.into()),
            Some(name @ Name::SystemV(segment)) => {
                sysv::make(self.ipc.as_fd(), segment)?;
                let opened = self.open(Memory::SystemV(segment.id), name);
                if opened.is_err() || segment.is_removed() {
                    sysv::remove(self.ipc.as_fd(), segment.id)?;
                }
                return opened;
            }
        };
        Ok(Opened {
            memory,
            file,
            attachment: None,
        })
    }

    /// Gives a replica a name, unless it has it. Fails with `AlreadyExists` if another file has the name.
    pub(super) fn publish(&self, path: &[u8], file: &File) -> io::Result<()> {
        let ((directory, name), memory) = (self.store.place(path)?, self.memory_of(file)?);
        let linked = store::keeping_time(&directory, || linkat(file, "", &directory, name, AtFlags::EMPTY_PATH));
        match linked {
            _ if self.file(path).is_some_and(|(found, _)| found == memory) => Ok(()),
            // It has had its name, and a program has removed that.
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn unlink(&self, path: &[u8]) -> io::Result<()> {
        let (directory, name) = self.store.place(path)?;
        Ok(store::keeping_time(&directory, || {
            rustix::fs::unlinkat(&directory, name, AtFlags::empty())
        })?)
    }

    /// Removes the name of memory on this node, if it has one. Its processes keep the memory.
    pub(super) fn remove(&self, memory: Memory) -> io::Result<()> {
        match self.name_of(memory) {
            Some(Name::SystemV(segment)) => sysv::remove(self.ipc.as_fd(), segment.id),
            Some(Name::File { name, .. }) => self.unlink(&name),
            None => Ok(()),
        }
    }

    /// How many mappings the kernel counts for System V memory.
    pub(super) fn attachments(&self, id: i32) -> io::Result<u64> {
        Ok(sysv::stat(self.ipc.as_fd(), id)?.1)
    }

    /// The rights with which a task opens files.
    pub(super) fn file_rights(&self, host: i32) -> Result<Rights, Errno> {
        let status = ProcDir::process(host).status().map_err(|_| Errno::SRCH)?;
        Ok(status.rights(Ids::FileSystem, self.has_namespace(host, "user")))
    }

    /// Whether a task is in the nest's namespace of a kind, such as "ipc".
    pub(super) fn has_namespace(&self, host: i32, kind: &str) -> bool {
        let of = |host| ProcDir::process(host).link(&format!("ns/{kind}")).ok();
        of(host).is_some_and(|own| Some(own) == of(self.nest.init_pid()))
    }
}
