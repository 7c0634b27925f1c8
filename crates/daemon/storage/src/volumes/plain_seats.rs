//! Opens the files in the plain directory that replace those which stopped processes have of the view.

use super::deleted::DeletedFiles;
use super::mapped_descriptions::is_left_mapped;
use super::natives::{Held, Search, Shown, User, is_deleted, is_pipe_end};
use super::seats::access_for;
use super::switch::place_of;
use crate::roots::VolumeMount;
use dunlin_checkpoint::reseat::{Places, Seat, Seats};
use dunlin_files::control::{GuardedLock, Order, VolumeOrder};
use dunlin_files::link::Link;
use dunlin_files::wire::RangeLock;
use dunlin_process::descriptors::{FileLock, LockKind};
use dunlin_process::files::sandbox::open_same;
use dunlin_process::files::{identify, mount_of, proc_fd, reopen};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::description_locks::{self, Range};
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::handle;
use dunlin_sys::holders::Descriptor;
use dunlin_sys::inspect::same_description;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::{self, FdInfo};
use rustix::fs::{self, FileType, FlockOperation, Mode, OFlags, RawDir, ResolveFlags, SeekFrom};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// What the stopped users of one volume have. The server guards their locks while this lasts.
pub(super) struct Reopener<'a> {
    id: VolumeId,
    volume: &'a VolumeMount,
    top: &'a OwnedFd,
    link: Link,
    /// The server's files (O_PATH), by their numbers in the view.
    nodes: BTreeMap<u64, OwnedFd>,
    /// The nodes whose mapped pages are written back.
    synced: BTreeSet<u64>,
    /// By their openings.
    descriptions: BTreeMap<u64, Description>,
    /// The opening and the record locks of each descriptor, by the PID on the machine and its number.
    descriptors: BTreeMap<(i32, i32), (u64, Vec<RangeLock>)>,
    /// The top of each new mount, by its namespace and its point.
    tops: BTreeMap<(PathBuf, PathBuf), OwnedFd>,
    pub deleted: DeletedFiles,
    /// The file of each end of a named pipe on its new mount (O_PATH), by the PID on the machine and the number of its descriptor.
    pub pipes: BTreeMap<(i32, i32), OwnedFd>,
}

struct Description {
    /// The server's, if it has locks of its own.
    locked: Option<(OwnedFd, Vec<fdinfo::Lock>)>,
    new: Option<OwnedFd>,
}

impl<'a> Reopener<'a> {
    pub fn new(id: VolumeId, volume: &'a VolumeMount, top: &'a OwnedFd, link: Link) -> Reopener<'a> {
        let (nodes, synced, descriptions, descriptors, tops, deleted, pipes) = Default::default();
        Reopener {
            id,
            volume,
            top,
            link,
            nodes,
            synced,
            descriptions,
            descriptors,
            tops,
            deleted,
            pipes,
        }
    }

    /// A file of the plain directory (O_PATH).
    pub fn node(&self, number: u64) -> io::Result<OwnedFd> {
        self.link
            .reclaim(&Order::Volume(self.id, VolumeOrder::ReclaimNode(number)))
    }

    /// The present path of such a file, from the top of the volume.
    pub fn within(&self, file: &OwnedFd) -> io::Result<PathBuf> {
        let (path, top) = (
            std::fs::read_link(proc_fd(file))?,
            std::fs::read_link(proc_fd(self.top))?,
        );
        Ok(Path::new("/").join(path.strip_prefix(top).map_err(io::Error::other)?))
    }

    /// The directory of such a file (O_PATH) on a mount that has the path which this user knows, and the name in it.
    pub fn place_for(&mut self, user: &User, file: &OwnedFd, search: &Search<'_>) -> io::Result<(OwnedFd, OsString)> {
        let within = self.within(file)?;
        let (above, name) = within.parent().zip(within.file_name()).ok_or(io::ErrorKind::NotFound)?;
        let (top, part) = match user.mounts.iter().find(|it| above.starts_with(&it.part)) {
            Some(mount) => (self.top_of(mount, search)?, &*mount.part),
            None if search.is_sandbox(&user.namespace) => return Err(io::Error::other("no path leads to it")),
            None => (self.top, Path::new("/")),
        };
        let (rest, resolve) = (
            Path::new(".").join(above.strip_prefix(part).map_err(io::Error::other)?),
            ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV,
        );
        let directory = fs::openat2(top, rest, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)?;
        Ok((directory, name.into()))
    }

    /// Changes nothing for the process. An error completes the sentence "it uses the view, and".
    pub fn examine(&mut self, user: &User, search: &Search<'_>) -> io::Result<()> {
        for file in user.files() {
            if !self.nodes.contains_key(&file.inode) {
                self.nodes.insert(file.inode, self.node(file.inode)?);
            }
            let is_of_sandbox = search.is_sandbox(&file.mount.namespace);
            self.deleted.examine(file, &self.nodes[&file.inode], is_of_sandbox)?;
        }
        for (mapping, flags, file) in &user.mappings {
            if access_for(mapping, flags) == OFlags::RDWR && self.synced.insert(file.inode) {
                std::fs::File::open(&file.link)?.sync_data()?;
            }
        }
        for (it, info, file) in &user.descriptors {
            match info.flags & OFlags::PATH.bits() {
                0 if it.kind != FileType::Fifo => self.examine_description(user, it, info)?,
                _ if is_deleted(&proc_fd(&self.nodes[&file.inode])) => {
                    return Err(io::Error::other(
                        "names a deleted file there, or has a deleted pipe open",
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn examine_description(&mut self, user: &User, it: &Descriptor, info: &FdInfo) -> io::Result<()> {
        let taken = take_descriptor(it.process, it.number)?;
        let (opening, records) = self.volume.mounted.opening_of(&self.link, taken.as_fd(), user.host)?;
        if it.kind == FileType::Directory && info.position != 0 && !is_at_end(&taken)? {
            return Err(io::Error::other("is listing a directory"));
        }
        let mut guarded = records.clone();
        if let Entry::Vacant(place) = self.descriptions.entry(opening) {
            let old = self
                .link
                .reclaim(&Order::Volume(self.id, VolumeOrder::ReclaimOpening(opening)))?;
            let locks = FdInfo::parse(&ProcDir::own().text(&format!("fdinfo/{}", old.as_raw_fd()))?)?.locks;
            guarded.extend(
                locks
                    .iter()
                    .map(range_of)
                    .map(|Range { write, start, length }| RangeLock { write, start, length }),
            );
            let (locked, new) = ((!locks.is_empty()).then_some((old, locks)), None);
            place.insert(Description { locked, new });
        }
        if self.descriptions[&opening]
            .locked
            .as_ref()
            .is_some_and(|it| is_left_mapped(user, [&taken, &it.0]))
        {
            return Err(io::Error::other("has a private mapping that keeps a lock there"));
        }
        for lock in guarded {
            let (volume, pid, is_leaving) = (Some(self.id), user.pid.0, false);
            self.link.tell(
                &Order::Guard(GuardedLock {
                    opening,
                    volume,
                    pid,
                    lock,
                    is_leaving,
                }),
                None,
            )?;
        }
        self.descriptors.insert((user.host, it.number), (opening, records));
        Ok(())
    }

    /// Makes the mount that is to take the place of one of the view, whose top is this node. It is in no directory yet.
    pub fn prepare_mount(&mut self, mount: &Shown, node: u64) -> io::Result<OwnedFd> {
        let tree = self.volume.mounted.copy_of(&self.node(node)?)?;
        self.tops
            .insert((mount.namespace.clone(), mount.point.clone()), tree.try_clone()?);
        Ok(tree)
    }

    /// Each mount of the view must be [prepared](Reopener::prepare_mount) for, or else the plain directory be on top there.
    pub fn seats(&mut self, user: &User, search: &Search<'_>) -> io::Result<(Seats, Places)> {
        let (mut seats, mut places) = (Seats::default(), Places::default());
        for mount in search.mounts_in(&user.namespace) {
            places.mounts.insert(mount_of(self.top_of(&mount, search)?)?);
        }
        for (it, info, file) in &user.descriptors {
            let (flags, found) = (
                OFlags::from_bits_retain(info.flags),
                self.find(file, search, &mut places)?,
            );
            if is_pipe_end(it, info) {
                self.pipes.insert((it.process, it.number), found);
                continue;
            }
            let seat = match self.descriptors.get(&(user.host, it.number)).cloned() {
                // The process opens it by its path, which another node may have given to another file.
                None if self.at_path(file, &file.within, search)?.is_none() => {
                    return Err(io::Error::other(format!("{} was renamed", file.path.display())));
                }
                None => Seat::Path(file.path.as_os_str().as_bytes().into()),
                Some((opening, records)) => {
                    seats.locks.extend(records.iter().map(|lock| (it.number, record(lock))));
                    let known = self.descriptions.get_mut(&opening).ok_or(io::ErrorKind::NotFound)?;
                    let new = known.new.take().map_or_else(|| open_like(&found, it.kind, info), Ok)?;
                    Seat::Open(known.new.insert(new).try_clone()?)
                }
            };
            seats
                .descriptors
                .push((it.number, flags.contains(OFlags::CLOEXEC), seat));
        }
        for (mapping, flags, file) in &user.mappings {
            let new = reopen(&self.find(file, search, &mut places)?, access_for(mapping, flags))?;
            seats.mappings.push((mapping.clone(), flags.clone(), new));
        }
        if let Some(directory) = &user.directory {
            seats.directory = Some(reopen(&self.find(directory, search, &mut places)?, OFlags::DIRECTORY)?);
        }
        if let Some(executable) = &user.executable {
            seats.executable = Some(reopen(&self.find(executable, search, &mut places)?, OFlags::RDONLY)?);
        }
        Ok((seats, places))
    }

    fn top_of(&mut self, mount: &Shown, search: &Search<'_>) -> io::Result<&OwnedFd> {
        Ok(match self.tops.entry((mount.namespace.clone(), mount.point.clone())) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => place.insert(place_of(mount, search.namespace(&mount.namespace)?)?),
        })
    }

    /// The file on the new mount at the point of its old one (O_PATH), if this path from the top of the volume leads to it.
    fn at_path(&mut self, file: &Held, within: &Path, search: &Search<'_>) -> io::Result<Option<OwnedFd>> {
        let own = self.nodes[&file.inode].try_clone()?;
        let top = self.top_of(&file.mount, search)?;
        Ok(match within.strip_prefix(&file.mount.part) {
            // A mount may show a single file.
            Ok(rest) if rest.as_os_str().is_empty() => {
                Some(top.try_clone()?).filter(|it| identify(proc_fd(it)) == identify(proc_fd(&own)))
            }
            rest => rest.ok().and_then(|rest| open_same(top, rest, &own)),
        })
    }

    /// The same under any name, because another node may have renamed it. A deleted file is a copy, or found by its handle,
    /// or on the server's mount.
    fn find(&mut self, file: &Held, search: &Search<'_>, places: &mut Places) -> io::Result<OwnedFd> {
        let (own, mut found) = (
            self.nodes[&file.inode].try_clone()?,
            self.at_path(file, &file.within, search)?,
        );
        if found.is_none()
            && let Ok(present) = self.within(&own)
        {
            found = self.at_path(file, &present, search)?;
        }
        if found.is_none() && self.deleted.needs_copy(file.inode) {
            let top = self.top_of(&file.mount, search)?.try_clone()?;
            found = Some(self.deleted.copy(file.inode, &own, &top)?);
        } else if found.is_none() && !search.is_sandbox(&file.mount.namespace) {
            // linkat(2) gives a file of O_TMPFILE a name only on its own mount.
            let top = reopen(self.top_of(&file.mount, search)?, OFlags::DIRECTORY)?;
            found = handle::of(own.as_fd())
                .and_then(|it| handle::open(top.as_fd(), &it))
                .ok();
        }
        if let Some(found) = found {
            places.mounts.insert(mount_of(&found)?);
            return Ok(found);
        }
        if search.is_sandbox(&file.mount.namespace) {
            return Err(io::Error::other(format!("no path leads to {}", file.path.display())));
        }
        places.deleted.insert(fs::fstat(&own)?.st_ino);
        Ok(own)
    }

    /// Each opening with locks of its own, with its old description and its new one.
    fn locked(&self) -> impl Iterator<Item = (u64, [&OwnedFd; 2], &[fdinfo::Lock])> {
        self.descriptions.iter().filter_map(|(opening, it)| {
            let (old, locks) = it.locked.as_ref()?;
            Some((*opening, [old, it.new.as_ref()?], &locks[..]))
        })
    }

    /// Gives the new descriptions the locks of the old ones.
    pub fn pass_locks(&self) {
        self.locked().for_each(|(_, [old, new], locks)| pass(locks, old, new));
    }

    /// Undoes that for the new descriptions that no process has got.
    pub fn return_unused_locks(&self) {
        let own = std::process::id() as i32;
        for (opening, [old, new], locks) in self.locked() {
            let has_new =
                |&(host, number): &(i32, i32)| same_description((host, own), (number, new.as_raw_fd())) == Ok(true);
            if !self
                .descriptors
                .iter()
                .any(|(descriptor, it)| it.0 == opening && has_new(descriptor))
            {
                pass(locks, new, old);
            }
        }
    }
}

/// One of the two has each lock at all times, at least as a shared one.
fn pass(locks: &[fdinfo::Lock], from: &OwnedFd, to: &OwnedFd) {
    for lock in locks {
        // A write-only description cannot share a lock of fcntl(2).
        let _ = set(from, lock, Some(false)).and_then(|()| set(to, lock, Some(false)));
        if let Err(error) = set(from, lock, None).and_then(|()| set(to, lock, Some(lock.write))) {
            tracing::error!(%error, "a process outside the nest has taken the lock of a file in a volume");
        }
    }
}

/// A listing that has begun is at its end, because its offset means nothing to the disk.
fn open_like(found: &OwnedFd, kind: FileType, info: &FdInfo) -> io::Result<OwnedFd> {
    let new = reopen(found, OFlags::from_bits_retain(info.flags) - OFlags::LARGEFILE)?;
    if kind != FileType::Directory {
        fs::seek(&new, SeekFrom::Start(info.position))?;
    } else if info.position != 0 {
        let mut room = vec![MaybeUninit::uninit(); 32 << 10];
        let mut entries = RawDir::new(&new, &mut room);
        while entries.next().is_some_and(|it| it.is_ok()) {}
    }
    Ok(new)
}

fn is_at_end(directory: &OwnedFd) -> io::Result<bool> {
    let (offset, mut room) = (fs::tell(directory)?, [MaybeUninit::uninit(); 1024]);
    let has_more = RawDir::new(directory, &mut room).next().is_some_and(|it| it.is_ok());
    fs::seek(directory, SeekFrom::Start(offset))?;
    Ok(!has_more)
}

fn record(&RangeLock { write, start, length }: &RangeLock) -> FileLock {
    let (kind, write) = (LockKind::Process, write == Some(true));
    FileLock {
        kind,
        write,
        start,
        length,
    }
}

fn range_of(lock: &fdinfo::Lock) -> Range {
    let (write, start, length) = (
        Some(lock.write),
        lock.start,
        lock.last.map_or(0, |last| last - lock.start + 1),
    );
    Range { write, start, length }
}

/// `write` is `None` to release the lock.
fn set(file: &OwnedFd, lock: &fdinfo::Lock, write: Option<bool>) -> io::Result<()> {
    if lock.kind != fdinfo::LockKind::Flock {
        return Ok(description_locks::set(
            file.as_fd(),
            Range {
                write,
                ..range_of(lock)
            },
        )?);
    }
    let how = match write {
        Some(true) => FlockOperation::NonBlockingLockExclusive,
        Some(false) => FlockOperation::NonBlockingLockShared,
        None => FlockOperation::Unlock,
    };
    Ok(fs::flock(file, how)?)
}
