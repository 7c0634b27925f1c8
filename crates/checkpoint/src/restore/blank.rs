//! A blank: a stopped process that is being turned into another one. The steps are in the files beside this one.

use crate::identities::{Arriving, Translation};
use crate::restore::rehearsal::Rehearsal;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Pages, ProcessImage, ThreadImage};
use dunlin_process::machine::xsave::{self, Misfit};
use dunlin_process::memory::edits::{PageEdit, PageStore, twins};
use dunlin_process::memory::forked::Inherited;
use dunlin_process::memory::runs::Run;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::tracee::{Tracee, clocks, parked};
use dunlin_proto::ids::{Pid, SegmentId};
use dunlin_sys::cpu::Component;
use dunlin_sys::ptrace::registers::to_words;
use dunlin_sys::ptrace::{Registers, Stopped};
use dunlin_sys::refuge::Refuge;
use dunlin_sys::uffd::Uffd;
use dunlin_sys::{PAGE, PAGE_BYTES};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The installed descriptors by number. Each has the key of its description, the counter of that description's making,
/// and whether it is close-on-exec.
pub type Installed = BTreeMap<i32, (u64, u64, bool)>;

/// A process that is being restored.
pub struct Blank {
    /// The task, as a stopped tracee.
    pub tracee: Tracee,
    pub(crate) image: ProcessImage,
    /// The layout of the source's XSAVE areas, if it has told it.
    pub(crate) xsave: Option<Vec<Component>>,
    pub(crate) file_pages: PageStore,
    pub(crate) memory: File,
    pub(crate) inherited: Inherited,
    /// How far its clocks are ahead of this daemon's, in nanoseconds.
    pub(crate) clock_offsets: [i64; 2],
    pub(crate) uffd: Uffd,
    pub(crate) segments: BTreeMap<SegmentId, Uffd>,
    /// The threads by TID, with their TIDs on this machine. All are stopped and traced by this OS thread.
    pub(crate) threads: BTreeMap<Pid, i32>,
    /// What has become of the sleeps of its threads, by TID on this machine.
    pub(crate) slept: BTreeMap<i32, Rehearsal>,
    /// The timeouts that select(2) and similar calls read from memory: the address, the call's number, and the end in
    /// CLOCK_MONOTONIC.
    pub(crate) limits: Vec<(u64, i64, u64)>,
    /// The registers that each thread gets when it may run, by TID on this machine.
    pub(crate) loaded: BTreeMap<i32, Registers>,
    /// Where the first thread waits while the loop is removed.
    pub(crate) refuge: Option<Refuge>,
    /// The content of the descriptor table.
    pub(crate) installed: Installed,
    /// Whether it gets its RLIMIT_NPROC only when all its tasks are made.
    pub(crate) is_limited_last: bool,
    pub(crate) translation: Translation,
    /// Is freed for the pages of its essence. A heap that grows costs a system call and a fault for each page.
    pub(crate) spare: Cell<Vec<u8>>,
}

/// The registers (27 words) and the extended state of a thread.
pub type ThreadState = (Vec<u64>, Vec<u8>);

impl Blank {
    pub(super) fn arriving(&self) -> Arriving<'_> {
        Arriving {
            tracee: &self.tracee,
            memory: &self.memory,
            image: &self.image,
        }
    }

    /// The TID of a thread on this machine.
    pub(super) fn host_of(&self, thread: &ThreadImage) -> Result<i32, RestoreError> {
        self.threads.get(&thread.tid).copied().ok_or(RestoreError::Unsound {
            pid: self.tracee.pid,
            why: "a thread that was never made",
        })
    }

    /// The time since the process's monotonic clock showed `then_ns`. It passes while the process is frozen, too.
    pub(super) fn ns_since(&self, then_ns: i64) -> u64 {
        let [now, _] = clocks::clocks(self.clock_offsets);
        u64::try_from(now.saturating_sub(then_ns)).unwrap_or(0)
    }

    /// Makes a thread wait in the loop if its tracer disappears.
    pub(crate) fn park(&self, thread: &Stopped) -> Result<(), RestoreError> {
        let registers = thread.registers().during(self.tracee.pid, "reading registers")?;
        thread
            .set_registers(&parked(&self.tracee.foothold, &registers))
            .during(self.tracee.pid, "parking a thread")
    }

    /// The extended state of a thread, laid out for this machine's CPU.
    pub(crate) fn xstate_of(&self, thread: &ThreadImage) -> Result<Vec<u8>, RestoreError> {
        let from = self.xsave.as_deref().unwrap_or(xsave::here());
        xsave::convert(&thread.xstate, from, xsave::here()).map_err(|misfit| {
            let what = format_args!("thread {}", thread.tid);
            let refused = |hint| obstacle(self.tracee.pid, "cpu", what, misfit.to_string(), hint);
            RestoreError::Obstacles(vec![match misfit {
                Misfit::Layout => refused("install this version of dunlin on the source"),
                Misfit::Lacking(_) => refused("move it to a node whose CPU has them"),
                Misfit::Tiles => passing(refused("try again when the program has released them")),
            }])
        })
    }

    /// The memory, for writing pages before the process runs.
    pub fn memory(&self) -> std::io::Result<File> {
        self.memory.try_clone()
    }

    /// Applies edits to pages that were sent ahead, and takes those out of the stale ones.
    pub fn edit_all<'a>(all: impl Iterator<Item = (&'a Blank, &'a [PageEdit], &'a mut Vec<(u64, u64)>)>) {
        let all = all.filter(|(_, edits, _)| !edits.is_empty());
        dunlin_process::parallel::map(
            all.map(|(blank, edits, stale)| (&blank.memory, blank.regions(), edits, stale)),
            |(memory, regions, edits, stale)| twins::edit_in_place(memory, &regions, edits, stale),
        );
        dunlin_process::steps::mark("editing pages");
    }

    /// The registers (27 words) and the extended state of one thread. `None` if there is no such thread.
    pub fn read_thread(&self, tid: Pid) -> Result<Option<ThreadState>, RestoreError> {
        let Some(host) = self.threads.get(&tid) else {
            return Ok(None);
        };
        let thread = Stopped::find(*host).during(self.tracee.pid, "reading registers")?;
        let registers = match self.loaded.get(host) {
            Some(registers) => *registers,
            None => thread.registers().during(self.tracee.pid, "reading registers")?,
        };
        let mut xstate = Vec::new();
        thread
            .xstate(&mut xstate)
            .during(self.tracee.pid, "reading the extended state")?;
        Ok(Some((to_words(&registers), xstate)))
    }

    /// The pages that it has kept of its forked memory. They count as sent ahead.
    pub fn inherited(&self) -> &[Run] {
        &self.inherited.pages
    }

    /// The descriptors that the process has.
    pub fn files(&self) -> &dunlin_process::descriptors::Files {
        &self.image.files
    }

    /// The address space that the process should have.
    pub fn space(&self) -> &dunlin_process::space::Space {
        &self.image.space
    }

    /// The userfaultfds of the segments that the process has mapped. Must be used before the process runs.
    pub fn take_segments(&mut self) -> BTreeMap<SegmentId, Uffd> {
        std::mem::take(&mut self.segments)
    }

    /// The address range of the foothold.
    pub fn hole(&self) -> (u64, u64) {
        self.tracee.foothold.range()
    }

    /// The address of memory that may be overwritten.
    pub fn scratch(&self) -> u64 {
        self.tracee.foothold.range().1 - PAGE
    }

    /// Writes pages of private file mappings, even if they are write-protected.
    pub(super) fn write_file_pages(&mut self, run: &Pages) -> Result<(), RestoreError> {
        self.check_pages(run)?;
        self.memory
            .write_all_at(&run.bytes, run.address)
            .during(self.tracee.pid, "writing pages of file mappings")?;
        for (i, bytes) in run.bytes.chunks(PAGE_BYTES).enumerate() {
            self.file_pages.insert(run.address + i as u64 * PAGE, bytes.into());
        }
        Ok(())
    }

    pub(super) fn check_pages(&self, run: &Pages) -> Result<(), RestoreError> {
        let sound =
            run.address.is_multiple_of(PAGE) && run.bytes.len().is_multiple_of(PAGE_BYTES) && !run.bytes.is_empty();
        let end = run.address.checked_add(run.bytes.len() as u64);
        let inside = end.is_some_and(|end| end <= 0x7fff_ffff_f000);
        if sound && inside {
            Ok(())
        } else {
            Err(RestoreError::Unsound {
                pid: self.tracee.pid,
                why: "a page outside",
            })
        }
    }
}
