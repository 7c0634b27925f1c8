//! Makes the descriptions of a view that replace those of stopped processes. The server gets the old ones, with their locks.

use super::natives::{Held, User};
use crate::roots::VolumeMount;
use dunlin_checkpoint::reseat::{Seat, Seats, rights_of};
use dunlin_files::control::{GuardedLock, Order};
use dunlin_files::link::Link;
use dunlin_files::mount::{Mounted, handle_of};
use dunlin_files::wire::RangeLock;
use dunlin_process::descriptors::{FileLock, LockKind};
use dunlin_process::files::reopen;
use dunlin_process::files::sandbox::{enter, open_same};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::Descriptor;
use dunlin_sys::inspect::same_description;
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use dunlin_sys::procfs::{ProcDir, fdinfo};
use rustix::fs::{self, Mode, OFlags, SeekFrom};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// What the server has got of the stopped users of one volume. It keeps that, and guards their locks, while the link lasts.
pub(super) struct Usher<'a> {
    id: VolumeId,
    volume: &'a VolumeMount,
    top: &'a OwnedFd,
    link: Link,
    /// The number of each file, by its link in /proc.
    nodes: BTreeMap<PathBuf, u64>,
    /// Each description once, with its opening and what replaces it.
    openings: Vec<(Descriptor, u64, Option<OwnedFd>)>,
    /// The files of the view, by the mount namespace, the path and the number. The workers of a server have the same ones.
    found: BTreeMap<(u64, PathBuf, u64), OwnedFd>,
    /// Whether this node shares any offset with another, and the new blanks that are to do so.
    has_offsets: bool,
    shared: Vec<OwnedFd>,
}

impl<'a> Usher<'a> {
    pub fn new(id: VolumeId, volume: &'a VolumeMount, top: &'a OwnedFd, link: Link, has_offsets: bool) -> Usher<'a> {
        let (nodes, openings, found, shared) = Default::default();
        Usher {
            id,
            volume,
            top,
            link,
            nodes,
            openings,
            found,
            has_offsets,
            shared,
        }
    }

    fn place_of(&self, it: &Descriptor) -> Option<usize> {
        let is_it = |known: &Descriptor| {
            known.file == it.file && same_description((known.thread, it.thread), (known.number, it.number)) == Ok(true)
        };
        self.openings.iter().position(|known| is_it(&known.0))
    }

    /// Changes nothing for the process.
    pub fn lend(&mut self, user: &User) -> io::Result<()> {
        let set = self.volume.mounted.set;
        for Held { link, within, .. } in user.files() {
            let file = fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            let file = open_same(self.top, within, &file).unwrap_or(file);
            self.nodes
                .insert(link.clone(), self.link.lend(&Order::LendNode(set), file.as_fd())?);
        }
        for (it, info, file) in user
            .descriptors
            .iter()
            .filter(|it| it.1.flags & OFlags::PATH.bits() == 0)
        {
            let at = match self.place_of(it) {
                Some(at) => at,
                None => {
                    let order = Order::LendOpening(set, self.nodes[&file.link]);
                    let opening = self
                        .link
                        .lend(&order, take_descriptor(it.process, it.number)?.as_fd())?;
                    self.openings.push((*it, opening, None));
                    self.openings.len() - 1
                }
            };
            for FileLock {
                write, start, length, ..
            } in records(info)
            {
                let guarded = GuardedLock {
                    opening: self.openings[at].1,
                    volume: Some(self.id),
                    pid: user.pid.0,
                    lock: RangeLock {
                        write: Some(write),
                        start,
                        length,
                    },
                    is_leaving: true,
                };
                self.link.tell(&Order::Guard(guarded), None)?;
            }
        }
        Ok(())
    }

    /// The view must be on top in the mount namespace of the process.
    pub fn seats(&mut self, user: &User) -> io::Result<Seats> {
        let namespace = File::open(ProcDir::process(user.host).path("ns/mnt"))?;
        let view = self
            .volume
            .mounted
            .seen_from(namespace.as_fd(), enter(namespace.as_fd())?.0.as_fd())?;
        let (view, rights) = ((&view, fs::fstat(&namespace)?.st_ino), rights_of(user.host)?);
        let (mut seats, mut blanks) = (Seats::default(), Vec::new());
        // Other processes may share the blanks, so those are bound also after an error.
        let opened = self.open(view, user, &mut seats, &mut blanks);
        let blanks = Vec::from_iter(blanks.into_iter().map(|(handle, opening)| (handle, opening, &rights)));
        view.0.bind_openings(&self.link, &blanks).and(opened)?;
        for blank in std::mem::take(&mut self.shared) {
            // The view would take any other copy than 0 for a seek.
            fs::seek(&blank, SeekFrom::Start(0))?;
            view.0.share_offset(&self.link, blank.as_fd(), false)?;
        }
        for (mapping, flags, file) in &user.mappings {
            let access = access_for(mapping, flags);
            seats
                .mappings
                .push((mapping.clone(), flags.clone(), reopen(&self.find(view, file)?, access)?));
        }
        if let Some(directory) = &user.directory {
            seats.directory = Some(reopen(&self.find(view, directory)?, OFlags::DIRECTORY)?);
        }
        Ok(seats)
    }

    /// Adds the descriptors, and each new blank with its opening.
    fn open(
        &mut self,
        view: (&Mounted, u64),
        user: &User,
        seats: &mut Seats,
        blanks: &mut Vec<(u64, u64)>,
    ) -> io::Result<()> {
        for (it, info, file) in &user.descriptors {
            let flags = OFlags::from_bits_retain(info.flags);
            let seat = match self.place_of(it) {
                None => Seat::Path(file.path.as_os_str().as_bytes().into()),
                Some(at) if self.openings[at].2.is_some() => Seat::Open(self.copy_of(at)?),
                Some(at) => {
                    let found = self.find(view, file)?;
                    let blank = view.0.open_blank(&self.link, &found, flags - OFlags::LARGEFILE)?;
                    blanks.push((handle_of(blank.as_fd())?, self.openings[at].1));
                    fs::seek(&blank, SeekFrom::Start(info.position))?;
                    if self.has_offsets && self.is_offset_shared(it)? {
                        self.shared.push(blank.try_clone()?);
                    }
                    self.openings[at].2 = Some(blank);
                    Seat::Open(self.copy_of(at)?)
                }
            };
            seats
                .descriptors
                .push((it.number, flags.contains(OFlags::CLOEXEC), seat));
            seats.locks.extend(records(info).map(|lock| (it.number, lock)));
        }
        Ok(())
    }

    fn is_offset_shared(&self, it: &Descriptor) -> io::Result<bool> {
        let native = take_descriptor(it.process, it.number)?;
        Ok(self.link.lend(&Order::IsOffsetShared, native.as_fd())? == 1)
    }

    fn copy_of(&self, at: usize) -> io::Result<OwnedFd> {
        self.openings[at].2.as_ref().ok_or(io::ErrorKind::NotFound)?.try_clone()
    }

    fn find(&mut self, (view, namespace): (&Mounted, u64), file: &Held) -> io::Result<OwnedFd> {
        let (node, path) = (self.nodes[&file.link], file.path.as_os_str().as_bytes());
        match self.found.entry((namespace, file.path.clone(), node)) {
            Entry::Occupied(known) => known.get().try_clone(),
            Entry::Vacant(place) => place.insert(view.find_at(&self.link, node, path)?).try_clone(),
        }
    }
}

/// How the file of a mapping must be open.
pub(super) fn access_for(mapping: &Mapping, flags: &VmFlags) -> OFlags {
    match mapping.shared && flags.contains(b"mw") {
        true => OFlags::RDWR,
        false => OFlags::RDONLY,
    }
}

/// The locks that belong to the process, and not to the description.
fn records(info: &fdinfo::FdInfo) -> impl Iterator<Item = FileLock> {
    info.locks
        .iter()
        .filter(|it| it.kind == fdinfo::LockKind::Posix)
        .map(|it| FileLock {
            kind: LockKind::Process,
            write: it.write,
            start: it.start,
            length: it.last.map_or(0, |last| last - it.start + 1),
        })
}
