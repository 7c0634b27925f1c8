//! The names by which programs find shared memory: files in /dev/shm, and System V ids and keys.
//!
//! Each node that uses a segment has it under the same name, with the same owner and permissions. So each kernel checks
//! the rights of its own programs.

use dunlin_nest::{Nest, shm};
use dunlin_process::files::{FileId, NestFiles, proc_fd};
use dunlin_process::memory::shared::Memory;
use dunlin_sys::ipc::{ObjectKind, listing::ListedObject};
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::procfs::{ProcDir, status::Ids};
use dunlin_sys::rights::Rights;
use dunlin_sys::sysv::{self, Attachment};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, linkat, openat, openat2, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::{fmt, io};

/// A name, with the rights that belong to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Name {
    /// A file directly in /dev/shm. `owner` is its user and group.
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

fn rights_of((user, group): (u32, u32)) -> Rights {
    Rights {
        user,
        group,
        groups: Vec::new(),
        capabilities: 0,
    }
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
    directory: OwnedFd,
    /// The device of /dev/shm.
    pub(super) device: u64,
    ipc: File,
}

impl NestShm {
    pub(super) fn of(nest: &Nest) -> io::Result<NestShm> {
        let how = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = openat2(nest.root(), shm::DIRECTORY, how, Mode::empty(), ResolveFlags::IN_ROOT)?;
        Ok(NestShm {
            nest: nest.clone(),
            device: rustix::fs::fstat(&directory)?.st_dev,
            directory,
            ipc: File::open(ProcDir::process(nest.init_pid()).path("ns/ipc"))?,
        })
    }

    /// The path by which this daemon reaches a name in /dev/shm.
    pub(super) fn path(&self, name: &[u8]) -> PathBuf {
        proc_fd(&self.directory).join(OsStr::from_bytes(name))
    }

    /// Whether the file with this name is a placeholder.
    pub(super) fn is_placeholder(&self, name: &[u8]) -> bool {
        shm::is_name(name) && dunlin_sys::placeholder::is_at(&self.path(name))
    }

    /// Renames a file with the rights of its owner.
    pub(super) fn rename(&self, from: &[u8], to: &[u8], owner: (u32, u32)) -> io::Result<()> {
        let rename = || rustix::fs::renameat(&self.directory, from, &self.directory, to);
        Ok(rights_of(owner).lend(rename)??)
    }

    /// The regular file with this name in /dev/shm.
    pub(super) fn file(&self, name: &[u8]) -> Option<(Memory, Name)> {
        let name = Some(name).filter(|name| shm::is_name(name))?;
        let stat = statat(&self.directory, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
        let name = Name::File {
            name: name.to_vec(),
            owner: (stat.st_uid, stat.st_gid),
            mode: stat.st_mode & 0o777,
        };
        let is_regular = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_dev == self.device;
        is_regular.then_some((Memory::File(FileId(stat.st_dev, stat.st_ino)), name))
    }

    /// All memory with a name, except placeholders.
    pub(super) fn all(&self) -> io::Result<Vec<(Memory, Name)>> {
        let entries = Dir::read_from(&self.directory)?.map_while(Result::ok);
        let entries = entries.filter(|entry| !self.is_placeholder(entry.file_name().to_bytes()));
        let files = entries.filter_map(|entry| self.file(entry.file_name().to_bytes()));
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
                let mut entries = Dir::read_from(&self.directory).ok()?.map_while(Result::ok);
                let entry = entries.find(|entry| entry.ino() == inode)?;
                self.file(entry.file_name().to_bytes())
                    .filter(|(found, _)| *found == memory)
                    .map(|(_, name)| name)
            }
            Memory::File(_) | Memory::Anonymous(_) => None,
        }
    }

    /// Opens memory by its name. Fails if the name means other memory by now.
    pub(super) fn open(&self, memory: Memory, name: &Name) -> io::Result<Opened> {
        let (attachment, file) = match name {
            Name::SystemV(segment) => {
                let (attachment, file) = Attachment::new(self.ipc.as_fd(), segment.id)?;
                (Some(attachment), file)
            }
            Name::File { name, .. } => {
                let how = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
                let file = File::from(openat(&self.directory, name.as_slice(), how, Mode::empty())?);
                if Memory::of_file(&file.metadata()?) != memory {
                    return Err(io::ErrorKind::NotFound.into());
                }
                (None, file)
            }
        };
        Ok(Opened {
            memory,
            file,
            attachment,
        })
    }

    /// Makes the memory of a replica. A file gets its name later, by [`NestShm::publish`].
    pub(super) fn make(&self, name: Option<&Name>, bytes: u64) -> io::Result<Opened> {
        let (memory, file) = match name {
            None => {
                let file = dunlin_sys::shared::make(bytes)?;
                (Memory::Anonymous(file.metadata()?.ino()), file)
            }
            Some(Name::File { owner, mode, .. }) => {
                let how = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
                let file = File::from(openat(&self.directory, ".", how, Mode::empty())?);
                file.set_len(bytes)?;
                std::os::unix::fs::fchown(&file, Some(owner.0), Some(owner.1))?;
                rustix::fs::fchmod(&file, Mode::from_raw_mode(mode & 0o777))?;
                (Memory::of_file(&file.metadata()?), file)
            }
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

    /// Gives a replica its name, unless it has it. Fails with `AlreadyExists` if another file has the name.
    pub(super) fn publish(&self, name: &Name, file: &File) -> io::Result<()> {
        match name {
            Name::File { name, .. } if !shm::is_name(name) => Err(io::ErrorKind::InvalidData.into()),
            Name::File { name, .. } if file.metadata()?.nlink() == 0 => {
                match linkat(file, "", &self.directory, name.as_slice(), AtFlags::EMPTY_PATH) {
                    // It has had its name, and a program has removed that.
                    Ok(()) | Err(Errno::NOENT) => Ok(()),
                    Err(error) => Err(error.into()),
                }
            }
            Name::File { .. } | Name::SystemV(_) => Ok(()),
        }
    }

    /// Removes the name of memory on this node, if it has one. Its processes keep the memory.
    pub(super) fn remove(&self, memory: Memory) -> io::Result<()> {
        match (self.name_of(memory), memory) {
            (Some(Name::SystemV(segment)), _) => sysv::remove(self.ipc.as_fd(), segment.id),
            (Some(Name::File { name, owner, .. }), Memory::File(FileId(device, inode))) => {
                NestFiles::new(self.nest.root(), &[]).remove(&path_of(&name), (device, inode), &rights_of(owner))
            }
            _ => Ok(()),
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
