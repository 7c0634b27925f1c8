//! Tells whether the watches of frozen processes have got a change.
//!
//! Their own queues do not: Linux cannot show an event without removing it, and a move itself opens and reads their files.

use super::{Inotify, search};
use crate::files::{FileRef, FileRoot, proc_fd};
use dunlin_sys::procfs::{ProcDir, special};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::{Errno, ioctl_fionread, read};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

const CHANGES: WatchFlags = WatchFlags::ALL_EVENTS
    .difference(WatchFlags::OPEN)
    .difference(WatchFlags::ACCESS)
    .difference(WatchFlags::CLOSE_NOWRITE);

/// An instance of this process that repeats watches of volumes. `T` names the instance of a program.
pub struct Witness<T> {
    queue: OwnedFd,
    /// By the number of the watch, each with the name of its file.
    watchers: BTreeMap<i32, (T, OsString)>,
    /// The names of the files whose IN_CLOSE_WRITE does not count.
    reopened: BTreeSet<OsString>,
}

impl<T: Copy> Witness<T> {
    /// One without watches.
    pub fn new() -> io::Result<Witness<T>> {
        Ok(Witness {
            queue: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?,
            watchers: BTreeMap::new(),
            reopened: BTreeSet::new(),
        })
    }

    /// Ignores IN_CLOSE_WRITE of these files, which the move itself opens and closes.
    pub fn overlook_closes<'a>(&mut self, files: impl Iterator<Item = &'a FileRef>) {
        let of_volumes = files.filter(|it| it.volume.is_some());
        self.reopened
            .extend(of_volumes.filter_map(|it| Some(it.as_path().file_name()?.into())));
    }

    /// Repeats the watches that an instance of this process has in volumes. `info` is the fdinfo of what has them in this kernel.
    pub fn add(
        &mut self,
        name: T,
        (instance, info): (&Inotify, &str),
        (process, file_root): (&ProcDir, Option<&dyn FileRoot>),
    ) -> io::Result<()> {
        let is_elsewhere = |number| {
            let planned = instance.watches.binary_search_by_key(&number, |it| it.number);
            planned.is_ok_and(|at| instance.watches[at].file.volume.is_none())
        };
        let mut marks = special::marks(info)?;
        marks.retain(|it| it.mask & CHANGES.bits() != 0 && !is_elsewhere(it.number));
        // The freeze refuses a watch whose file is not found.
        search::each(process, file_root, &marks, |mark, file| {
            let mask = WatchFlags::from_bits_retain(mark.mask) & CHANGES | WatchFlags::MASK_ADD;
            let number = inotify::add_watch(&self.queue, proc_fd(file), mask)?;
            let path = std::fs::read_link(proc_fd(file))?;
            self.watchers
                .entry(number)
                .or_insert((name, path.file_name().unwrap_or_default().into()));
            Ok(())
        })
        .map(drop)
    }

    /// Discards the changes so far.
    pub fn reset(&self) -> io::Result<()> {
        match ioctl_fionread(&self.queue)? as usize {
            0 => Ok(()),
            unread => Ok(read(&self.queue, &mut vec![0; unread][..]).map(drop)?),
        }
    }

    /// An instance that has got a change since the reset.
    pub fn changed(&self) -> io::Result<Option<T>> {
        let mut buffer = [MaybeUninit::uninit(); 512];
        let mut reader = Reader::new(&self.queue, &mut buffer);
        loop {
            let event = match reader.next() {
                Err(Errno::AGAIN) => return Ok(None),
                event => event?,
            };
            // An overflow is of no watch.
            let Some((watcher, own)) = self.watchers.get(&event.wd()).or(self.watchers.values().next()) else {
                return Ok(None);
            };
            let name = event.file_name().map_or(&**own, |it| OsStr::from_bytes(it.to_bytes()));
            if event.events() != ReadFlags::CLOSE_WRITE || !self.reopened.contains(name) {
                return Ok(Some(*watcher));
            }
        }
    }
}
