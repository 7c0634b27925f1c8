//! Answers the calls that open, read or map shared memory. The filter notifies some, and others wait at the [gate](super::gate).
//!
//! A read waits until its pages are here. A write cannot be made to wait. So a thread that opens the file for writing waits
//! until the segment has ended on this node, and the file is an ordinary one.

use super::gate::{Intent, Waiter, intent_of};
use super::names::lookup::{FindMemory, FoundMemory, MemoryKey};
use super::nest_shm::{Name, describe};
use super::records::{SegmentRecord, Stage};
use super::table::FOR_CALL;
use super::upkeep::{SegmentUsers, TidySegments};
use super::{ANSWER_WITHIN, PATIENCE, SharedMemory};
use dunlin_cluster::segment::Access;
use dunlin_nest::{Response, shm};
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::SegmentId;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use dunlin_sys::seccomp::Answerer;
use dunlin_sys::{PAGE, nr, placeholder};
use dunlin_tasks::calls::{Call, Handler};
use rustix::fs::OFlags;
use rustix::io::Errno;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How many pages are fetched together for a thread that opens a file.
const BATCH: u64 = 256;
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
const NO_PAGES: &str = "its pages do not come; hint: see whether a node is down";

/// Whether a waiter was allowed to go on. An error says why its call must fail.
type Served = Result<bool, &'static str>;

/// The handler of the calls in [`dunlin_nest::shm`].
pub fn handler(sharing: Arc<SharedMemory>) -> Handler {
    let take = move |call: Call| {
        // Where filters cannot be suspended, the calls that this daemon makes in a process come here, too.
        if sharing.programs.is_injected(call.tid()) {
            return;
        }
        let sharing = sharing.clone();
        call.answer_by(
            Response::Errno(Errno::NOMEM.raw_os_error()),
            move |call| match sharing.answer(call) {
                Ok(()) => Response::Continue,
                Err(errno) => Response::Errno(errno.raw_os_error()),
            },
        );
    };
    Handler {
        answerer: Answerer::Segments,
        take: Box::new(take),
    }
}

impl SharedMemory {
    /// `Ok` means that the call is answered, or that the kernel may carry it out.
    fn answer(&self, call: &Call) -> Result<(), Errno> {
        let host = call.host().map_err(|_| Errno::SRCH)?;
        match call.nr {
            nr::OPENAT => self.look_up_file(host, call.number(1), call.number(2) as u32),
            nr::LINK => self.look_up_file(host, call.number(1), (OFlags::CREATE | OFlags::EXCL).bits()),
            nr::SHMAT if !self.shm.has_namespace(host, "ipc") => Ok(()),
            nr::SHMAT => {
                let rights = call.rights().map_err(|_| Errno::SRCH)?;
                self.look_up(MemoryKey::SystemV(call.number(0) as i32), Some(rights), false)?;
                self.programs.answer(call, host)
            }
            _ => self.programs.answer(call, host),
        }
    }

    /// Prepares the openat(2) or link(2) of a task, if the path at `address` is in the nest's /dev/shm.
    fn look_up_file(&self, host: i32, address: u64, flags: u32) -> Result<(), Errno> {
        let (path, flags) = (shm::read_path(host, address), OFlags::from_bits_retain(flags));
        let directory = ProcDir::process(host).path(&format!("root{}", shm::DIRECTORY));
        let name = shm::name_in(&path).filter(|_| directory.metadata().is_ok_and(|it| it.dev() == self.shm.device));
        let Some(name) = name else { return Ok(()) };
        let is_exclusive = flags.contains(OFlags::CREATE | OFlags::EXCL);
        let rights = (!is_exclusive).then(|| self.shm.file_rights(host)).transpose()?;
        match self.look_up(MemoryKey::File(name.to_vec()), rights, flags.contains(OFlags::CREATE)) {
            Ok(None) => {
                let _changing = self.names.changing();
                self.names.free_name(name).map_err(|_| Errno::IO)
            }
            Err(Errno::ACCESS) if is_exclusive => Err(Errno::EXIST),
            // The size of a segment is fixed.
            Ok(Some(_)) if !is_exclusive && flags.contains(OFlags::TRUNC) => Err(Errno::BUSY),
            found => found.map(drop),
        }
    }

    fn look_up(&self, key: MemoryKey, rights: Option<Rights>, creates: bool) -> Result<Option<SegmentId>, Errno> {
        let wanted = FindMemory {
            key,
            rights,
            is_checked: false,
        };
        let find_here = || Ok(self.find_here(&wanted.key, false)?.map(|(memory, _)| memory));
        let join = |segment, manager| self.join(segment, manager, FOR_CALL, None);
        self.names.look_up(&wanted, creates, find_here, join)
    }

    /// The memory with this name on this node, unless a program has removed the name on another one. `is_settled` if such
    /// a removal has reached all nodes at once.
    fn find_here(&self, key: &MemoryKey, is_settled: bool) -> Result<Option<(Memory, Name)>, FoundMemory> {
        let find = || match key {
            MemoryKey::File(name) => self.shm.file(name).filter(|_| !self.shm.is_placeholder(name)),
            MemoryKey::SystemV(id) => Some(Memory::SystemV(*id)).zip(self.shm.name_of(Memory::SystemV(*id))),
        };
        let changing = self.names.changing();
        let found = find();
        let Some(record) = found.as_ref().and_then(|(memory, _)| self.table.of_memory(*memory)) else {
            return Ok(found);
        };
        drop(changing);
        // A replica that was a placeholder has its name before the node has joined.
        if let (Stage::Joining, MemoryKey::File(_)) = (record.stage, key) {
            return Ok(None);
        }
        if let Some(Stage::Ending) | None = self.table.pin(record.segment, FOR_CALL) {
            // The name stays only where all pages are.
            let is_whole = self.engine.is_whole(record.segment);
            return is_whole.then_some(found).ok_or(FoundMemory::Busy);
        }
        if !is_settled && let Some(members) = self.poll(record.segment) {
            self.spread_removal(record.segment, &members);
        }
        Ok(find())
    }

    /// Answers the lookup of another node.
    pub(super) fn offer(self: &Arc<Self>, wanted: &FindMemory) -> FoundMemory {
        // A node with a stub has seen the claims itself.
        let is_coming = !wanted.is_checked && self.names.is_reserved(&wanted.key);
        let (memory, name) = match self.find_here(&wanted.key, wanted.is_checked && self.shm.is_served()) {
            Ok(Some(found)) => found,
            Ok(None) if is_coming => return FoundMemory::Busy,
            Ok(None) => return FoundMemory::Nothing,
            Err(busy) => return busy,
        };
        // Only a user who may write the memory can have its processes stopped.
        let is_harmless = || wanted.is_checked && self.shm.is_served() && !self.programs.have_mapped(memory);
        if !wanted.rights.as_ref().is_some_and(|rights| name.admits(rights)) && !is_harmless() {
            return FoundMemory::Denied;
        }
        if self.shm.serves(memory) && self.segment_of(memory).is_none() {
            let adopted = self
                .shm
                .open(memory, &name)
                .and_then(|opened| self.adopt_soon(opened, &name));
            let adopted = adopted.inspect_err(|why| tracing::info!(%name, %why, "another node cannot use this file"));
            return adopted.map_or(FoundMemory::Busy, |segment| FoundMemory::Segment(segment, self.here));
        }
        // The file is watched first, so that nobody opens it unseen after the check.
        let open = || {
            let opened = self.gate.watch(self.shm.open(memory, &name)?)?;
            self.programs.may_offer(&opened, &name).map_err(|why| {
                self.gate.unwatch(&opened.file);
                std::io::Error::other(why)
            })?;
            Ok(opened)
        };
        if self.segment_of(memory).is_none()
            && let Err(why) = self.adopt(memory, open, FOR_CALL)
        {
            tracing::info!(%name, %why, "another node cannot use this memory");
        }
        let found = |(segment, manager, _)| FoundMemory::Segment(segment, manager);
        self.segment_of(memory).map_or(FoundMemory::Busy, found)
    }

    pub(super) fn serve_waiter(&self, waiter: &Waiter) {
        let served = self.await_file(waiter);
        self.gate.want(waiter, false);
        if let Err(why) = served {
            let file = describe(self.shm.name_of(waiter.memory).as_ref());
            tracing::warn!(file, why, "a program cannot open or read a file of another node");
        }
    }

    fn await_file(&self, waiter: &Waiter) -> Result<(), &'static str> {
        let (deadline, mut pause) = (Instant::now() + PATIENCE, Duration::from_micros(50));
        let mut call = None;
        while !ProcDir::process(waiter.access.tid).is_ending() {
            let is_late = Instant::now() > deadline;
            // The thread may not sleep yet.
            call = call.or_else(|| intent_of(waiter));
            if let Some((intent, new_mode)) = &call
                && self.try_to_serve(waiter, intent, *new_mode, is_late)?
            {
                break;
            }
            if is_late {
                return Err("the file has not come to this node in time; hint: close it on the other nodes");
            }
            // Waiters on several nodes must not keep step.
            std::thread::sleep(pause + pause * (dunlin_sys::random() % 16) as u32 / 16);
            pause = LONGEST_PAUSE.min(pause * 2);
        }
        Ok(())
    }

    fn try_to_serve(&self, waiter: &Waiter, intent: &Intent, new_mode: Option<u32>, is_late: bool) -> Served {
        let changing = self.names.changing();
        let record = self.table.of_memory(waiter.memory);
        if record.is_none() && !placeholder::is(&waiter.access.file) {
            // The file is ordinary. It is watched already while it is about to become a segment.
            let adopting = self.adopting.try_take(waiter.memory);
            if adopting.is_some() {
                self.gate.unwatch(&waiter.access.file);
            } else if !is_late && *intent != Intent::OpenToMap {
                return Ok(false);
            }
            waiter.allow();
            return Ok(true);
        }
        drop(changing);
        match record.as_ref().map(|record| (record.stage, record)) {
            None | Some((Stage::Joining, _)) => self.find_original(waiter, new_mode).map(|()| false),
            Some((Stage::Adopting | Stage::Shared, record)) => self.serve_from_segment(waiter, record, intent, is_late),
            Some((Stage::Ending, _)) => Ok(false),
        }
    }

    /// Makes a replica of a placeholder. If the original is gone, it becomes the file that the thread creates.
    fn find_original(&self, waiter: &Waiter, new_mode: Option<u32>) -> Result<(), &'static str> {
        const GONE: &str = "it has just been removed or replaced; hint: try again";
        let Some(Name::File { name, .. }) = self.shm.name_of(waiter.memory) else {
            return Err(GONE);
        };
        let look_up = |rights| self.look_up(MemoryKey::File(name), Some(rights), new_mode.is_some());
        match (self.shm.file_rights(waiter.access.tid).and_then(look_up), new_mode) {
            (Ok(Some(_)), _) => Ok(()),
            (Ok(None), _) if !placeholder::is(&waiter.access.file) => Ok(()),
            (Ok(None), Some(mode)) => self.names.create_over_placeholder(waiter, mode).map_err(|_| GONE),
            (Ok(None), None) => Err(GONE),
            (Err(_), _) => {
                Err("its node does not share it; hint: the user needs the permission to write it; see that node's log")
            }
        }
    }

    fn serve_from_segment(&self, waiter: &Waiter, record: &SegmentRecord, intent: &Intent, is_late: bool) -> Served {
        let segment = record.segment;
        if let Intent::OpenToUpdate | Intent::OpenToWrite = intent {
            let users = self.users_elsewhere(segment);
            // A move that adopts the file has to stop this thread.
            let stays_shared = users == Some(SegmentUsers::Mappings) || record.stage == Stage::Adopting;
            if *intent == Intent::OpenToWrite && users == Some(SegmentUsers::Mappings) {
                return Err("another node has it mapped, and would miss a write(2); hint: use O_RDWR and mmap(2)");
            }
            if *intent == Intent::OpenToWrite || !(stays_shared || is_late) {
                self.gate.want(waiter, users == Some(SegmentUsers::Nobody));
                if let Some(state) = self.state_of(segment) {
                    let _ = self.peers.ask_within(state.manager, &TidySegments {}, ANSWER_WITHIN);
                }
                return Ok(false);
            }
        }
        // A reader can hold up the writers of other nodes. So it must have their rights.
        let rights = || self.shm.file_rights(waiter.access.tid);
        if let (Intent::Read(_), Some(name)) = (intent, &record.name)
            && !rights().is_ok_and(|rights| name.admits(&rights))
            && self.users_elsewhere(segment) == Some(SegmentUsers::Mappings)
        {
            return Err("another node has it mapped; hint: the user needs the permission to write it");
        }
        if !self.keeps(segment) {
            return Ok(false);
        }
        if !matches!(intent, Intent::Read(_)) {
            self.programs.mark(waiter.access.tid);
        }
        match intent {
            Intent::Read(bytes) if bytes.start < bytes.end.min(record.bytes) => {
                let pages = bytes.start / PAGE..bytes.end.min(record.bytes).div_ceil(PAGE);
                let read = self
                    .engine
                    .with_pages(segment, pages, Access::Read, PATIENCE, || self.gate.let_read(waiter));
                return Ok(read.is_some());
            }
            Intent::OpenToRead => self.fetch_copy(waiter, record)?,
            Intent::Read(_) | Intent::OpenToMap | Intent::OpenToUpdate | Intent::OpenToWrite => {}
        }
        let is_kept = self.keeps(segment);
        if is_kept {
            waiter.allow();
        }
        Ok(is_kept)
    }

    /// Keeps a segment from ending until a call is made. Returns `false` if that is too late.
    fn keeps(&self, segment: SegmentId) -> bool {
        matches!(self.table.pin(segment, FOR_CALL), Some(Stage::Adopting | Stage::Shared))
    }

    /// Fetches each page once. Private mappings and SEEK_DATA do not pass the gate, and would find holes.
    fn fetch_copy(&self, waiter: &Waiter, record: &SegmentRecord) -> Result<(), &'static str> {
        let goes_on = |_: &u64| self.keeps(record.segment) && !ProcDir::process(waiter.access.tid).is_ending();
        let firsts = (0..record.bytes.div_ceil(PAGE)).step_by(BATCH as usize);
        let fetch = |first| {
            self.engine
                .with_pages(record.segment, first..first + BATCH, Access::Read, PATIENCE, || ())
        };
        self.gate.want(waiter, true);
        firsts.take_while(goes_on).try_for_each(fetch).ok_or(NO_PAGES)
    }
}
