//! The form in which a descriptor table travels.
//!
//! It has the properties that all open file descriptions have. [`kinds`](crate::descriptors::kinds) has the others.
//! Descriptions refer to each other by their keys.

use crate::descriptors::DescriptionKind;
use crate::descriptors::fifo::Fifo;
use crate::descriptors::inotify::FileWatch;
use crate::descriptors::nameless::{Nameless, NamelessFile, Origin};
use crate::descriptors::socket::Socket;
use crate::descriptors::unix::SocketFile;
use crate::descriptors::unix::sockets::{Open, Sockets};
use crate::files::{FileId, FileRef};
use crate::tracee::Tracee;
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_sys::parted_offset::OffsetTicket;
use dunlin_sys::rights::Rights;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

/// The descriptor table of a process, and all that it refers to.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Files {
    /// The open file descriptions. A shared one is listed once.
    pub descriptions: Vec<Description>,
    /// The descriptors, ordered by number.
    pub table: Vec<Descriptor>,
    /// The nameless files that descriptions refer to. Each is listed once.
    pub nameless: Vec<NamelessFile>,
    /// What the fields above leave out. Only a table on its way to the destination has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_planned: Option<AsPlanned>,
}

/// The parts of a table that the destination takes from the plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AsPlanned {
    /// For each description: its index in the plan, its offset and its opening. `None` stands for the next one that is sent.
    pub(super) descriptions: Vec<Option<(u32, u64, Option<u64>)>>,
    pub(super) is_table_same: bool,
}

impl Files {
    /// The locks that must be handed over, each with the number of a descriptor. A description of the file root stays the same one, so its own
    /// locks are not among them.
    pub fn locks_to_hand_over(&self) -> Vec<(i32, FileLock)> {
        let (mut all, numbers) = (Vec::new(), std::cell::LazyCell::new(|| self.numbers()));
        for (index, description) in self.descriptions.iter().enumerate() {
            if description.locks.is_empty() && !matches!(description.kind, DescriptionKind::Served(_)) {
                continue;
            }
            let mut locks = description.locks.clone();
            if let DescriptionKind::Served(served) = &description.kind {
                let kind = LockKind::Process;
                locks.retain(|lock| lock.kind == kind);
                locks.extend(served.records.iter().map(|&(write, start, length)| FileLock {
                    kind,
                    write,
                    start,
                    length,
                }));
            }
            all.extend(locks.into_iter().filter_map(|lock| Some((numbers[index]?, lock))));
        }
        all
    }

    /// A copy without the content of files.
    pub fn outline(&self) -> Files {
        Files {
            descriptions: self.descriptions.clone(),
            table: self.table.clone(),
            nameless: self.nameless.iter().map(NamelessFile::outline).collect(),
            as_planned: None,
        }
    }

    /// Like [`Files::outline`], but without the TCP and UDP sockets, whose options are most of a server's plan.
    pub fn outline_of_files(&self) -> Files {
        let (mut files, mut places) = (Files::default(), Vec::new());
        for description in &self.descriptions {
            let is_kept = !matches!(description.kind, DescriptionKind::Socket(_));
            places.push(is_kept.then_some(files.descriptions.len() as u32));
            files.descriptions.extend(is_kept.then(|| description.clone()));
        }
        let placed =
            |it: &Descriptor| places[it.description as usize].map(|description| Descriptor { description, ..*it });
        files.table.extend(self.table.iter().filter_map(placed));
        files.nameless.extend(self.nameless.iter().map(NamelessFile::outline));
        files
    }

    /// The files of the root of this node that are open with O_RDWR, which a writable mapping needs. Each comes after the
    /// number of a descriptor.
    pub fn mappable(&self, root: Option<Slot>) -> impl Iterator<Item = (i32, &FileRef)> {
        self.table.iter().filter_map(move |descriptor| {
            let description = self.descriptions.get(descriptor.description as usize)?;
            let DescriptionKind::Served(served) = &description.kind else {
                return None;
            };
            let is_of_root = served.file.volume.is_none() && served.shared_at.is_none_or(|it| Some(it) == root);
            let can_map = OFlags::from_bits_retain(description.flags) & OFlags::ACCMODE == OFlags::RDWR;
            (is_of_root && can_map).then_some((descriptor.number, &served.file))
        })
    }

    /// The lowest descriptor number of each description. `None` for a description in flight.
    pub fn numbers(&self) -> Vec<Option<i32>> {
        let mut numbers = vec![None; self.descriptions.len()];
        for descriptor in &self.table {
            if let Some(number) = numbers.get_mut(descriptor.description as usize) {
                number.get_or_insert(descriptor.number);
            }
        }
        numbers
    }

    /// The key of each descriptor's description.
    pub fn keys(&self) -> impl Iterator<Item = u64> {
        self.table.iter().map(|d| self.descriptions[d.description as usize].key)
    }

    /// Whether a description of this nameless file was opened with O_TMPFILE.
    pub fn is_temporary(&self, file: FileId) -> bool {
        let of_it = |d: &&Description| d.kind == DescriptionKind::Nameless(Nameless(file));
        let mut descriptions = self.descriptions.iter().filter(of_it);
        descriptions.any(|d| OFlags::from_bits_retain(d.flags).contains(OFlags::TMPFILE))
    }

    /// Whether a description stays with a file service.
    pub fn has_served(&self) -> bool {
        self.descriptions
            .iter()
            .any(|it| matches!(it.kind, DescriptionKind::Served(_)))
    }

    /// The standard streams of runs, each as run and number.
    pub fn streams(&self) -> Vec<(RunId, u8)> {
        let stream = |description: &Description| match &description.kind {
            DescriptionKind::Stream(stream) => Some((stream.run, stream.stream)),
            _ => None,
        };
        self.descriptions.iter().filter_map(stream).collect()
    }

    /// Whether each descriptor has a listed description, and no number occurs twice.
    pub fn is_sound(&self) -> bool {
        let listed = |d: &Descriptor| d.number >= 0 && (d.description as usize) < self.descriptions.len();
        self.table.iter().all(listed) && self.table.is_sorted_by(|a, b| a.number < b.number)
    }

    /// The TCP and UDP sockets, with their keys.
    pub fn sockets(&self) -> impl Iterator<Item = (u64, &Socket)> {
        self.descriptions.iter().filter_map(|it| match &it.kind {
            DescriptionKind::Socket(socket) => Some((it.key, &**socket)),
            _ => None,
        })
    }

    /// The processes of which it has pidfds.
    pub fn processes(&self) -> impl Iterator<Item = Pid> {
        self.descriptions
            .iter()
            .filter_map(|description| match &description.kind {
                DescriptionKind::Process(process) => Some(process.pid),
                _ => None,
            })
    }

    /// The descriptions of named pipes.
    pub fn fifos(&self) -> impl Iterator<Item = &Fifo> {
        self.descriptions
            .iter()
            .filter_map(|description| match &description.kind {
                DescriptionKind::Fifo(fifo) => Some(fifo),
                _ => None,
            })
    }

    /// The watches of inotify instances.
    pub fn file_watches(&self) -> impl Iterator<Item = &FileWatch> {
        self.descriptions
            .iter()
            .flat_map(|description| match &description.kind {
                DescriptionKind::Inotify(instance) => &instance.watches[..],
                _ => &[],
            })
    }

    /// The files of unix sockets.
    pub(crate) fn socket_files(&self) -> impl Iterator<Item = &SocketFile> {
        self.descriptions
            .iter()
            .filter_map(|description| match &description.kind {
                DescriptionKind::Unix(socket) => socket.name.as_ref()?.file.as_ref(),
                _ => None,
            })
    }

    /// The paths of what travels and can be found by name: files in /dev/shm and unix sockets.
    pub fn names(&self) -> Vec<(Vec<u8>, FileId)> {
        let sockets = self.socket_files().map(|file| (file.path.clone(), file.id));
        let name = |file: &NamelessFile| match &file.origin {
            Origin::Shm(path) => Some((path.clone(), file.id)),
            Origin::Deleted(_) | Origin::Memory { .. } => None,
        };
        sockets.chain(self.nameless.iter().filter_map(name)).collect()
    }

    /// The description of a descriptor.
    pub fn at(&self, number: i32) -> Option<&Description> {
        let at = self.table.binary_search_by_key(&number, |d| d.number).ok()?;
        self.descriptions.get(self.table[at].description as usize)
    }
}

/// A process that gets descriptors.
#[derive(Clone, Copy)]
pub struct Recipient<'a> {
    /// The process that gets the descriptors.
    pub tracee: &'a Tracee,
    /// The user's rights, with which files are opened for the process.
    pub rights: &'a Rights,
    /// Its captured descriptors.
    pub files: &'a Files,
}

/// The unix sockets in the tables of these blanks.
pub fn unix_sockets<'a>(blanks: impl Iterator<Item = (&'a Tracee, &'a Files)>) -> Sockets<'a> {
    let mut sockets = Sockets::default();
    for (tracee, files) in blanks {
        sockets.blanks.push(tracee);
        let mut numbers = None;
        for (index, description) in files.descriptions.iter().enumerate() {
            if let DescriptionKind::Unix(socket) = &description.kind {
                sockets.open.push(Open {
                    tracee,
                    key: description.key,
                    number: numbers.get_or_insert_with(|| files.numbers())[index],
                    socket,
                });
            }
        }
    }
    sockets
}

impl Description {
    /// Its inode on the source, if it is a unix listener that has an original on the node of its file root.
    pub fn acceptor(&self) -> Option<u64> {
        match &self.kind {
            DescriptionKind::Unix(socket) => socket.name.as_ref()?.original.map(|_| socket.inode),
            _ => None,
        }
    }
}

/// An entry of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Descriptor {
    /// The descriptor's number.
    pub number: i32,
    /// The index in [`Files::descriptions`].
    pub description: u32,
    /// Whether FD_CLOEXEC is set.
    pub close_on_exec: bool,
}

/// An open file description, see open(2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// Identifies the description in all processes of the move.
    pub key: u64,
    /// The kind, with the state that is particular to it.
    pub kind: DescriptionKind,
    /// The open flags without O_CLOEXEC.
    pub flags: u32,
    /// The file offset.
    pub position: u64,
    /// With O_ASYNC: who gets which signal. These are the type and PID of F_GETOWN_EX, and the signal of F_GETSIG.
    pub owner: Option<(i32, Pid, i32)>,
    /// The locks that belong to this process or to this description.
    pub locks: Vec<FileLock>,
    /// Set if an earlier move has [parted its offset](dunlin_sys::parted_offset).
    #[serde(default)]
    pub parted: Option<OffsetTicket>,
}

/// A lock of a file or of a part of it. See fcntl(2) and flock(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLock {
    /// The owner of the lock.
    pub kind: LockKind,
    /// Whether the lock is exclusive. Otherwise, it is shared with other readers.
    pub write: bool,
    /// The offset of the first locked byte.
    pub start: u64,
    /// The number of locked bytes. 0 means up to the end of the file, however long it becomes.
    pub length: u64,
}

/// The owner of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockKind {
    /// The process, by F_SETLK.
    Process,
    /// The open file description, by F_OFD_SETLK.
    Description,
    /// The open file description, for the whole file, by flock(2).
    Whole,
}
