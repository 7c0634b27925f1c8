//! Decides when a thread may open or read a file whose pages can be on other nodes.
//!
//! A read waits until its pages are here. A write cannot be made to wait. So a thread that opens the file for writing waits
//! until the segment has ended on this node, and the file is an ordinary one.

use super::PATIENCE;
use super::gate::Waiter;
use super::nest_shm::{Name, describe};
use super::records::{KeptSegment, Stage};
use super::table::FOR_CALL;
use super::upkeep::{SegmentUsers, TidySegments};
use super::{ANSWER_WITHIN, Sharing};
use dunlin_proto::ids::SegmentId;
use dunlin_sys::fanotify::AccessKind;
use dunlin_sys::mutex::lock;
use dunlin_sys::placeholder;
use dunlin_sys::procfs::{ProcDir, fdinfo::FdInfo};
use dunlin_sys::{PAGE, nr};
use rustix::fs::OFlags;
use std::ops::Range;
use std::time::{Duration, Instant};

/// How many pages are fetched together for a thread that opens a file.
const BATCH: u64 = 256;
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
const NO_PAGES: &str = "its pages do not come; hint: see whether a node is down";

/// What a waiting thread is about to do.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Intent {
    /// It reads at most these bytes.
    Read(Range<u64>),
    /// It opens the file as shm_open(3) does.
    OpenToMap,
    OpenToRead,
    /// It opens the file with O_RDWR, or in an unknown way. It may map the file, or write it.
    OpenToUpdate,
    /// It opens the file with O_WRONLY, O_APPEND or O_TRUNC.
    OpenToWrite,
}

/// Whether a waiter was allowed to go on. An error says why its call must fail.
type Served = Result<bool, &'static str>;

impl Sharing {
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
        let changing = lock(&self.changing);
        let record = self.table.of_memory(waiter.memory);
        if record.is_none() && !placeholder::is(&waiter.access.file) {
            // The file is ordinary. It is watched already while it is about to become a segment.
            let adopting = self.adopting.try_lock();
            if adopting.is_ok() {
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
        match (
            self.look_up_original(waiter.access.tid, &name, new_mode.is_some()),
            new_mode,
        ) {
            (Ok(Some(_)), _) => Ok(()),
            (Ok(None), _) if !placeholder::is(&waiter.access.file) => Ok(()),
            (Ok(None), Some(mode)) => self.create_over_placeholder(waiter, mode).map_err(|_| GONE),
            (Ok(None), None) => Err(GONE),
            (Err(_), _) => {
                Err("its node does not share it; hint: the user needs the permission to write it; see that node's log")
            }
        }
    }

    fn serve_from_segment(&self, waiter: &Waiter, record: &KeptSegment, intent: &Intent, is_late: bool) -> Served {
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
        if let (Intent::Read(_), Some(name)) = (intent, &record.name)
            && !self
                .file_rights(waiter.access.tid)
                .is_ok_and(|rights| name.admits(&rights))
            && self.users_elsewhere(segment) == Some(SegmentUsers::Mappings)
        {
            return Err("another node has it mapped; hint: the user needs the permission to write it");
        }
        if !self.keeps(segment) {
            return Ok(false);
        }
        match intent {
            Intent::Read(bytes) if bytes.start < bytes.end.min(record.bytes) => {
                let pages = bytes.start / PAGE..bytes.end.min(record.bytes).div_ceil(PAGE);
                let read = self
                    .engine
                    .with_pages(segment, pages, PATIENCE, || self.gate.let_read(waiter));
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
    fn fetch_copy(&self, waiter: &Waiter, record: &KeptSegment) -> Result<(), &'static str> {
        let goes_on = |_: &u64| self.keeps(record.segment) && !ProcDir::process(waiter.access.tid).is_ending();
        let firsts = (0..record.bytes.div_ceil(PAGE)).step_by(BATCH as usize);
        let fetch = |first| {
            self.engine
                .with_pages(record.segment, first..first + BATCH, PATIENCE, || ())
        };
        self.gate.want(waiter, true);
        firsts.take_while(goes_on).try_for_each(fetch).ok_or(NO_PAGES)
    }
}

/// What a thread is about to do, and the mode of the file that it would create. `None` if the thread does not sleep.
fn intent_of(waiter: &Waiter) -> Option<(Intent, Option<u32>)> {
    let dir = ProcDir::process(waiter.access.tid);
    let (number, [first, second, third, fourth, ..]) = dir.call()?;
    if waiter.access.kind == AccessKind::Reads {
        let info = || FdInfo::parse(&dir.text(&format!("fdinfo/{}", first as u32)).ok()?).ok();
        let start = match number {
            nr::READ => info().map(|info| info.position),
            nr::PREAD64 => Some(fourth),
            _ => None,
        };
        let bytes = start.map_or(0..u64::MAX, |start| start..start.saturating_add(third));
        return Some((Intent::Read(bytes), None));
    }
    let (flags, mode) = match number {
        nr::OPEN => (OFlags::from_bits_retain(second as u32), third),
        nr::OPENAT => (OFlags::from_bits_retain(third as u32), fourth),
        nr::CREAT => (OFlags::CREATE | OFlags::WRONLY | OFlags::TRUNC, second),
        _ => (OFlags::RDWR, 0),
    };
    let intent = match () {
        () if flags.intersects(OFlags::WRONLY | OFlags::APPEND | OFlags::TRUNC) => Intent::OpenToWrite,
        () if !flags.contains(OFlags::RDWR) && !is_shm_open(flags) => Intent::OpenToRead,
        () if flags.contains(OFlags::NOFOLLOW) => Intent::OpenToMap,
        () => Intent::OpenToUpdate,
    };
    Some((intent, flags.contains(OFlags::CREATE).then_some(mode as u32)))
}

/// cp(1) and tar(1) use O_NOFOLLOW, too. The first has no O_CLOEXEC, and the second has O_NOCTTY.
fn is_shm_open(flags: OFlags) -> bool {
    flags.contains(OFlags::NOFOLLOW | OFlags::CLOEXEC) && !flags.contains(OFlags::NOCTTY)
}
