//! Serves the page faults of the processes that have a segment mapped.
//!
//! Each process is stopped for a moment and *attached*: a userfaultfd(2) reports its accesses from then on. All pages are here
//! meanwhile, so an attached process behaves like the others.
//!
//! The kernel refuses to register two kinds of mappings. They are replaced by mappings of the same memory:
//! - An attachment of System V memory becomes a mapping of the file behind it.
//! - A mapping that may never be written becomes one that may, with the same protection. The process needs that right.

use super::{Programs, file_at, window};
use crate::nest_shm::{Name, path_of};
use crate::records::{SegmentRecord, SpaceRecord, Stage};
use crate::table::FOR_CALL;
use dunlin_pager::segments::{Faults, Window, new_label};
use dunlin_process::error::CaptureError;
use dunlin_process::memory::shared::{Memory, Place};
use dunlin_process::memory::space;
use dunlin_process::surroundings::mappings::Unread;
use dunlin_process::tracee::injection::{Injection, refused};
use dunlin_process::tracee::pause::Pause;
use dunlin_process::tracee::shim;
use dunlin_proto::ids::{Pid, SegmentId};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, stat::Stat};
use dunlin_sys::stall::{StallError, Subject, Task};
use dunlin_sys::uffd::Uffd;
use dunlin_sys::{PAGE, nr};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::collections::btree_map::Entry;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

const MAP_SHARED_FIXED: u64 = 0x11;
const SHM_REMAP: u64 = 0o40_000;
/// How often to look for processes that were forked meanwhile.
const MAX_ROUNDS: usize = 100;
const CHECK_CHILD: Task = Task::per_call("lost children", Duration::from_secs(1));

impl Programs {
    /// Serves the address spaces that an earlier daemon has served. The engine must have their segments.
    pub fn restore(&self) -> io::Result<()> {
        for dunlin_nest::Entry { key, record, fds, .. } in self.tasks.nest.shelf::<SpaceRecord>().all()? {
            let fd = fds.into_iter().next().ok_or(io::ErrorKind::InvalidData.into());
            let uffd = fd.and_then(|fd| Uffd::from_fd(fd).map_err(io::Error::other));
            if let Err(error) = uffd.and_then(|uffd| self.engine.attach(record.segment, uffd, record.windows, key)) {
                tracing::error!(segment = %record.segment, %error, "a program cannot be served again, and waits for shared memory");
            }
        }
        self.alarm.processes_changed();
        Ok(())
    }

    /// Kills children that were forked just when the last daemon died. It had taken their userfaultfd from the kernel and not
    /// yet given it to init. Such a child reads zeros in place of pages that are elsewhere.
    pub(super) fn end_lost_children(self: &Arc<Self>) {
        // None may be refused, so the workers count for no user. A late one still does its work.
        let (all, this) = (self.all(), self.clone());
        let items = all
            .iter()
            .map(|&(pid, host)| (Subject::Object(host as u64), (pid, host)));
        let checks = CHECK_CHILD.each(items, move |(pid, host)| this.end_if_lost(pid, host));
        for ((pid, host), check) in all.into_iter().zip(checks) {
            if let Err(StallError::NoThread(_)) = check {
                self.end_if_lost(pid, host);
            }
        }
    }

    fn end_if_lost(&self, pid: Pid, host: i32) {
        let Some(stat) = ProcDir::process(host).stat().ok().filter(Stat::is_only_forked) else {
            return;
        };
        let is_lost = |place: &Place| {
            self.table.shared(place.memory).is_some()
                && self.places_of(stat.ppid, place.memory).contains(place)
                && is_attached(stat.ppid, place).unwrap_or(false)
                && !is_attached(host, place).unwrap_or(true)
                && self.places(host).contains(place)
        };
        if self.places(host).iter().any(is_lost)
            && let Ok(Some(process)) = self.tasks.nest.pidfd(pid)
        {
            tracing::error!(%pid, "forked when the daemon was killed, it has lost its shared memory: it is killed");
            let _ = rustix::process::pidfd_send_signal(process, rustix::process::Signal::KILL);
        }
    }

    /// Attaches all processes that have the memory mapped.
    pub fn attach_all(&self, record: &SegmentRecord) -> Result<(), CaptureError> {
        if let Memory::File(_) = record.memory {
            self.mark_holders(|file| file == record.memory);
        }
        self.in_each(record, |thread| {
            if shim::switch_on(thread)? {
                shim::restart_calls(thread)?;
            }
            self.attach_places(thread, record, &self.places_of(thread.host, record.memory))
        })
    }

    /// Prepares the processes for the end of a segment. Those of System V memory get their attachments back. All pages are here.
    pub fn detach_all(&self, record: &SegmentRecord) -> Result<(), CaptureError> {
        self.wake_all(record.segment);
        self.switch_off_shims(record.segment);
        let Memory::SystemV(_) = record.memory else {
            return Ok(());
        };
        self.in_each(record, |thread| {
            for place in self.places_of(thread.host, record.memory) {
                // A process that has lost the right to attach the memory keeps its mapping.
                if let Err(error) = attach_natively(thread, record, &place) {
                    tracing::warn!(segment = %record.segment, %error, "shmdt(2) will fail in a process");
                }
            }
            Ok(())
        })
    }

    /// Switches off the shims of the processes whose last segment ends. A shim that stays on only costs priority inheritance.
    fn switch_off_shims(&self, segment: SegmentId) {
        let has_only_it = |host| {
            let used = self.segments_in(host);
            !used.is_empty() && used.iter().all(|(id, _)| *id == segment)
        };
        for (pid, host) in self.all().into_iter().filter(|(_, host)| has_only_it(*host)) {
            // This keeps the process from mapping another segment meanwhile.
            match lock(&self.injected).entry(host) {
                Entry::Vacant(place) => drop(place.insert(None)),
                Entry::Occupied(_) => continue,
            }
            if has_only_it(host)
                && let Err(error) = shim::switch_off(host)
            {
                tracing::debug!(%pid, %error, "a shim stays on");
            }
            lock(&self.injected).remove(&host);
        }
    }

    /// Does something in each process that has the memory mapped, also in those that are forked meanwhile.
    fn in_each(
        &self,
        record: &SegmentRecord,
        work: impl Fn(&mut Injection<'_>) -> Result<(), CaptureError> + Sync,
    ) -> Result<(), CaptureError> {
        let mut done = BTreeSet::new();
        let has_it = |host| !self.places_of(host, record.memory).is_empty();
        let open = || {
            self.engine
                .with_memory(record.segment, |memory| memory.file().try_clone())?
                .ok()
        };
        for _ in 0..MAX_ROUNDS {
            let (mut left, mut more) = (self.all(), Vec::new());
            left.retain(|(_, host)| !done.contains(host));
            for ((pid, host), places) in self.search(left) {
                let places = places.or_else(|unread| match Unread::that_may_map(&[unread], open) {
                    Some(unread) => Err(CaptureError::Obstacles(vec![unread.obstacle(pid)])),
                    None => Ok(Vec::new()),
                })?;
                if places
                    .iter()
                    .any(|place| place.is_shared && place.memory == record.memory)
                {
                    more.push((pid, host));
                }
            }
            if more.is_empty() {
                return Ok(());
            }
            for (pid, host) in more {
                self.table.pin(record.segment, FOR_CALL);
                match self.inject(pid, host, || (), &work) {
                    Err(error) if has_it(host) && !ProcDir::process(host).is_ending() => return Err(error),
                    Ok(()) | Err(_) => drop(done.insert(host)),
                }
            }
        }
        Err(CaptureError::Forked)
    }

    /// Stops a thread and lets `work` make calls in it. `tid` and `host` are its TIDs in the nest and on this machine.
    /// See [`Pause::begin_with`] for `release`. Only one thread of a process is used at a time.
    pub(super) fn inject(
        &self,
        tid: Pid,
        host: i32,
        release: impl FnOnce() + Send,
        work: impl FnOnce(&mut Injection<'_>) -> Result<(), CaptureError> + Send,
    ) -> Result<(), CaptureError> {
        let status = ProcDir::process(host).status()?;
        match lock(&self.injected).entry(status.tgid) {
            Entry::Vacant(place) if dunlin_sys::ptrace::escort::other_tracer(&status).is_none() => {
                place.insert(None);
            }
            _ => return Err(CaptureError::Changed("a process that has the memory was traced")),
        }
        let work = |thread: &mut Injection<'_>| {
            lock(&self.injected).insert(status.tgid, Some(tid));
            let done = work(thread);
            lock(&self.injected).insert(status.tgid, None);
            done
        };
        let run = || Injection::run(Pause::begin_with(host, release)?, tid, &self.tasks.installer, work);
        let done = dunlin_sys::ptrace::as_tracer(dunlin_sys::ptrace::BRIEF_TRACER, run)
            .unwrap_or_else(|error| Err(refused(error)));
        lock(&self.injected).remove(&status.tgid);
        done
    }

    /// Serves the page faults of these mappings of a stopped thread's process.
    pub(super) fn attach_places(
        &self,
        thread: &Injection<'_>,
        record: &SegmentRecord,
        places: &[Place],
    ) -> Result<(), CaptureError> {
        let uffd = thread.userfaultfd()?;
        Faults::negotiate(&uffd).map_err(refused)?;
        // All calls come first. Once a mapping is registered, they may wait for a message that nobody reads yet.
        let mut windows = Vec::new();
        for place in places {
            if place.is_shared && !place.may_write(thread.host) {
                make_writable(thread, record, self.shm.name_of(record.memory), place)?;
            }
            if let Memory::SystemV(_) = record.memory
                && !is_attached(thread.host, place)?
            {
                let number = thread.install(place.open(thread.host)?.into())?;
                thread.closing(number, || map_over(thread, place, number))?;
            }
        }
        for place in places {
            match faults_of(record.memory).register(&uffd, &window(place)) {
                Ok(()) => windows.push(window(place)),
                Err(error) if error.errno().0 != Errno::BUSY.raw_os_error() => return Err(refused(error)),
                // It was forked by a process that is attached, and is attached with it.
                Err(_) if is_attached(thread.host, place)? => {}
                Err(_) => return Err(CaptureError::Changed("pages of an earlier move were still coming")),
            }
        }
        Ok(self.serve_space(record.segment, uffd, windows)?)
    }

    /// Serves the page faults of a process that arrives and does not run yet.
    pub fn attach(&self, segment: SegmentId, uffd: Uffd, windows: Vec<Window>) -> io::Result<()> {
        let is_shared = self.table.pin(segment, FOR_CALL) == Some(Stage::Shared);
        let record = self
            .table
            .get(segment)
            .filter(|_| is_shared)
            .ok_or(io::ErrorKind::NotFound)?;
        Faults::negotiate(&uffd).map_err(io::Error::other)?;
        for window in &windows {
            faults_of(record.memory)
                .register(&uffd, window)
                .map_err(io::Error::other)?;
        }
        self.serve_space(segment, uffd, windows)?;
        self.table.unpin(segment);
        Ok(())
    }

    fn serve_space(&self, segment: SegmentId, uffd: Uffd, windows: Vec<Window>) -> io::Result<()> {
        if windows.is_empty() {
            return Ok(());
        }
        let (label, kept, shelf) = (new_label(), SpaceRecord { segment, windows }, self.tasks.nest.shelf());
        shelf.keep(&label, &kept, &[uffd.as_fd()])?;
        let attached = self.engine.attach(segment, uffd, kept.windows, label.clone());
        self.alarm.processes_changed();
        attached.or_else(|error| shelf.forget(&label).and(Err(error)))
    }
}

fn faults_of(memory: Memory) -> Faults {
    match memory {
        Memory::Anonymous(_) => Faults::Holes,
        Memory::SystemV(_) | Memory::File(_) => Faults::All,
    }
}

/// Whether a mapping is served as a segment. The pager of a move does not ask for write protection.
pub(super) fn is_attached(host: i32, place: &Place) -> io::Result<bool> {
    let listing = space::listing(&ProcDir::process(host))?;
    let found = listing.iter().find(|(mapping, _)| mapping.start == place.start);
    Ok(found.is_some_and(|(_, flags)| flags.contains(b"um") && flags.contains(b"uw")))
}

/// Maps the memory again, with the right to write. The kernel checks that the process has it.
fn make_writable(
    thread: &Injection<'_>,
    record: &SegmentRecord,
    name: Option<Name>,
    place: &Place,
) -> Result<(), CaptureError> {
    let Some(Name::File { name, .. }) = &name else {
        return attach_natively(thread, record, place);
    };
    let number = thread.open(&path_of(name))?;
    thread.closing(number, || {
        match file_at(thread.host, number as i32) == Some(record.memory) {
            true => map_over(thread, place, number),
            false => Err(refused("another file has its name")),
        }
    })
}

fn map_over(thread: &Injection<'_>, place: &Place, number: u64) -> Result<(), CaptureError> {
    let arguments = [
        place.start,
        place.end - place.start,
        place.protection,
        MAP_SHARED_FIXED,
        number,
        place.offset,
    ];
    thread.call(nr::MMAP, &arguments).map(drop)
}

/// Replaces a mapping of whole System V memory by an attachment, see shmat(2).
fn attach_natively(thread: &Injection<'_>, record: &SegmentRecord, place: &Place) -> Result<(), CaptureError> {
    let bytes = record.bytes.next_multiple_of(PAGE);
    let (Memory::SystemV(id), true) = (record.memory, (place.offset, place.end - place.start) == (0, bytes)) else {
        return Err(refused("a mapping cannot be made again"));
    };
    thread.call(nr::SHMAT, &[id as u64, place.start, SHM_REMAP])?;
    thread
        .call(nr::MPROTECT, &[place.start, bytes, place.protection])
        .map(drop)
}
