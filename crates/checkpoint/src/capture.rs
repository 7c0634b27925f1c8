//! Captures a process on the source: a running process becomes a [`Plan`], a stopped one an
//! [`Essence`](dunlin_process::image::Essence).
//!
//! [`Source::prepare`] stops the first thread for a moment, to plant a foothold and to ask the process what /proc does
//! not tell. Everything else is read while the program runs, or in the [`freeze`].
//! All threads are [halted](dunlin_process::halts) while a copy of a descriptor is examined.
//! A program that keeps resizing its mappings has its running threads paused while those are read (`restless.rs`).
//! - The program can observe none of this.
//! - After each function, the program runs on. Or it is stopped, and the returned value has all that it needs to run
//!   on.
//! - Nothing in the freeze touches all pages of the memory.

pub mod abandoned;
mod ahead;
mod aim;
pub(crate) mod descriptors;
mod file_pages;
mod first_stop;
pub mod forked;
pub mod freeze;
mod guards;
mod handlers;
mod hot_pages;
mod locks;
mod mapped;
mod mapped_descriptions;
mod mapped_locks;
mod mappings;
mod questions;
mod reading;
mod relatives;
mod restless;
mod shared;
mod stop;
mod threads;
mod traits;

pub use ahead::{Watch, demanded};
pub use dunlin_process::memory::runs::Run;

use crate::capture::descriptors::{add_mapped, find_mapped};
use crate::identities::Subject;
use dunlin_process::confinement::landlock;
use dunlin_process::confinement::{self, filters, keys, rights, tasks};
use dunlin_process::descriptors::Files;
use dunlin_process::descriptors::glimpse::Glimpse;
use dunlin_process::descriptors::met::Met;
use dunlin_process::error::CaptureError;
use dunlin_process::files::sandbox::Sandbox;
use dunlin_process::image::{Lineage, MappedLock, Plan, ProcessImage, Traits};
use dunlin_process::machine::origin::FirstMachine;
use dunlin_process::machine::{Machine, xsave};
use dunlin_process::memory::listing::Lister;
use dunlin_process::memory::space;
use dunlin_process::namespaces::InnerPids;
use dunlin_process::numbering::FileNumbering;
use dunlin_process::space::Space;
use dunlin_process::surroundings::Surroundings;
use dunlin_process::tracee::clocks::{clock_offsets, clocks};
use dunlin_process::tracee::pause::Pause;
use dunlin_process::tracee::privileges;
use dunlin_process::tracee::sleep::Sleeps;
use dunlin_process::tracee::trap::Trap;
use dunlin_proto::ids::{Pid, RunId};
use dunlin_sys::PAGE;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::parse_timers;
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use dunlin_sys::refuge::Refuge;
use first_stop::{FirstAnswers, give_up, plant};
use reading::Readings;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Instant;
use stop::refuse_at_once;
use traits::{Tunables, placeholder, read_tids, read_traits};

/// Up to this size of resident memory, changed mappings are listed again with their flags during the freeze. That takes
/// a few milliseconds at most.
const MAX_LISTED_BYTES: u64 = 256 << 20;

/// A running process that is about to move away.
pub struct Source {
    /// The PID in the nest.
    pub pid: Pid,
    /// The PID on this machine.
    pub host: i32,
    /// The state that the destination prepares.
    pub plan: Plan,
    dir: ProcDir,
    time_namespace: PathBuf,
    clock_offsets: [i64; 2],
    memory: File,
    pagemap: File,
    foothold: Foothold,
    lister: Lister,
    relisted: Option<mappings::Relisted>,
    listing: Vec<(Mapping, VmFlags)>,
    glimpses: Vec<Glimpse>,
    mapped_locks: Vec<MappedLock>,
    readings: Readings,
    pages: file_pages::PlannedPages,
    /// The open fdinfo files of the first `glimpses`, if any.
    infos: Vec<File>,
    /// The table that the destination has, if the freeze has put another into `plan`.
    pub planned_files: Files,
    /// The threads' TIDs in the nest, by their TIDs on this machine.
    tids: BTreeMap<i32, Pid>,
    /// Whether the plan has found a thread with rights of its own.
    has_unequal_threads: bool,
    sleeps: Sleeps,
    /// When `sleeps` has looked at the threads.
    expected_at: Option<Instant>,
    nest_filters: usize,
    refuge: Option<Refuge>,
    writes: ahead::Writes,
    inherited: Vec<Run>,
    /// The addresses of the code of the kernel's vDSO.
    vdso_code: Option<(u64, u64)>,
    /// The stack pointer of the first thread when it was stopped for the plan.
    first_sp: u64,
    /// The destination's machine, if the threads may not fit it as they are.
    unlike: Option<Machine>,
}

/// What was read about a process while it ran.
struct Observed {
    space: Space,
    origin: FirstMachine,
    files: Files,
    listing: Vec<(Mapping, VmFlags)>,
    glimpses: Vec<Glimpse>,
    mapped_locks: Vec<MappedLock>,
    threads: (BTreeMap<i32, Pid>, bool),
    traits: Traits,
    resident_bytes: u64,
    pagemap: File,
}

/// Gives access to the memory of a captured process, for its new node. Both files hold the address space, not the task,
/// so they work after the process has ended.
pub struct Memory {
    /// The content: `/proc/PID/mem`.
    pub memory: File,
    /// The state of each page: `/proc/PID/pagemap`.
    pub pagemap: File,
}

impl Source {
    /// Plants a foothold in a running process and reads everything that the destination needs to prepare.
    ///
    /// `lineage` comes from the caller's process table. `nest_filters` is the number of seccomp filters that every
    /// process of the nest has. `met` has the open file descriptions of the other processes of the same move. With
    /// `watch`, the program's writes can be [tracked](Source::watch_writes) until the freeze. After an error, the
    /// program runs on without a foothold.
    pub fn prepare(
        host: i32,
        lineage: Lineage,
        nest_filters: usize,
        around: &Surroundings<'_>,
        met: &mut Met,
        watch: bool,
    ) -> Result<Source, CaptureError> {
        let prepare = || Source::try_prepare(host, lineage, nest_filters, around, met, watch);
        let prepared = around.halts.while_running(prepare);
        prepared.map_err(|error| error.of_process(&ProcDir::process(host)))
    }

    fn try_prepare(
        host: i32,
        lineage: Lineage,
        nest_filters: usize,
        around: &Surroundings<'_>,
        met: &mut Met,
        watch: bool,
    ) -> Result<Source, CaptureError> {
        let dir = ProcDir::process(host);
        let pid = lineage.pid;
        let status = dir.status()?;
        refuse_at_once(pid, host, &dir, &status, around)?;
        let timers_text = dir.text("timers")?;
        let timers = parse_timers(&timers_text).map_err(io::Error::from)?;

        let (time_namespace, clock_offsets) = (dir.link("ns/time")?, clock_offsets(&dir));
        let labels = around.labels()?.to_vec();
        let is_sandboxed = around.is_sandboxed(&dir)?;
        let mounts = around.files.sandbox().filter(|_| is_sandboxed).and_then(Sandbox::table);
        let comparison = around.comparison(&status, (status.uids[0], status.gids[0]))?;
        let sets = around.semaphores()?;
        let mut pause = Pause::begin(host)?;
        let (memory, refuge) = (pause.memory().try_clone()?, pause.refuge().cloned());
        let registers = pause.own().registers;
        let asked = filters::read(pid, &pause, nest_filters).and_then(|seccomp| {
            let trap = Trap::look(&dir)?;
            let check = |thread: &_, foothold: &_| sets.adjusted((pid, status.uids[1]), thread, foothold).map(drop);
            let asked = plant(&mut pause, (&timers, comparison, &check), trap, watch)?;
            Ok((seccomp, asked))
        });
        let ended = pause.end();
        let (seccomp, (foothold, answered)) = asked?;
        let FirstAnswers {
            answers,
            is_confined,
            key,
            watched,
            for_file_pages,
        } = answered;
        ended?;
        foothold.arena.release();

        let hole = foothold.range();
        // The program runs, so anything may disappear while we look at it. In that case, the foothold must be removed.
        let look = |met: &mut Met| -> Result<Observed, CaptureError> {
            let (listing, (carried, space, mut obstacles)) = restless::read((pid, host), &around.lister, |listing| {
                let (layout, mut obstacles) = (dir.stat()?.layout, Vec::new());
                let space = space::read(
                    pid,
                    &dir,
                    (&around.files, &around.mappings),
                    &|memory| around.segment(memory),
                    hole,
                    layout,
                    answers.brk,
                    listing,
                    &mut obstacles,
                )?;
                Ok((find_mapped(&dir, &space)?, space, obstacles))
            })?;
            let origin = FirstMachine::read(&dir, listing.iter().map(|(mapping, _)| mapping));
            obstacles.extend(origin.is_none().then(|| aim::origin_changed(pid)));
            shared::look(pid, &space, around, &mut obstacles);
            mapped::look((pid, &dir), &space, &listing, around, &mut obstacles);
            obstacles.extend(key.iter().map(|key| keys::refused(pid, key)));
            obstacles.extend(is_confined.then(|| landlock::refused(pid, pid)));

            let glimpses = met.glimpse_first(host, around.moving.len() > 1)?;
            let owner = descriptors::Owner { pid, host, around };
            let mut files = descriptors::read(&owner, &glimpses, None, met, &mut obstacles)?;
            locks::look(&owner, &glimpses, &files, &mut obstacles)?;
            obstacles.extend(dunlin_process::descriptors::without_counts(pid, &files));
            let mapped_locks = mapped_locks::look((pid, host), (&space, &listing), around, &mut obstacles)?;
            add_mapped(&owner, carried, &[], &mut files.nameless, met, &mut obstacles)?;
            obstacles.extend(relatives::beside_sandbox(around, pid, &dir, &files));
            let stat = dir.stat()?;
            let observed = Observed {
                files,
                origin: origin.unwrap_or_default(),
                threads: read_tids(pid, host, &dir, &status, &mut obstacles)?,
                traits: read_traits(
                    pid,
                    &dir,
                    &status,
                    (&answers, Tunables::read(&dir)?),
                    None,
                    around,
                    &mut obstacles,
                )?,
                resident_bytes: stat.rss_pages * PAGE,
                pagemap: File::open(dir.path("pagemap"))?,
                space,
                listing,
                glimpses,
                mapped_locks,
            };
            obstacles.extend(tasks::cannot_execute(pid, &observed.traits, stat.flags));
            if obstacles.is_empty() {
                Ok(observed)
            } else {
                Err(CaptureError::Obstacles(obstacles))
            }
        };
        let observed = around
            .halts
            .scope(|| look(met))
            .map_err(|error| give_up(host, &foothold, error))?;
        let vdso = observed.listing.iter().find(|(mapping, _)| mapping.name == b"[vdso]");
        let vdso_code = vdso.map(|(mapping, _)| (mapping.start, mapping.end));

        let mut source = Source {
            pid,
            host,
            plan: Plan {
                code: dunlin_process::memory::code::in_use(&observed.pagemap, &observed.space),
                image: ProcessImage {
                    lineage: Lineage {
                        own_terminal: around.own_terminal(&dir),
                        is_jailed: rights::is_jailed(&dir, &status, &observed.traits.root),
                        needs_new_task: !privileges::are_regained(&status, answers.securebits)
                            || status.inner_ids().is_some()
                            || observed.traits.is_enclosed()
                            || !privileges::may_unshare(&status) && around.has_namespaces()
                            || confinement::has_forbidden_code(&observed.space, &answers.settings),
                        inner: InnerPids::read(&dir, &status),
                        pids_owner: around.pids_owner(&dir, &status)?,
                        ..lineage
                    },
                    traits: observed.traits,
                    space: observed.space,
                    files: observed.files,
                    signals: answers.signals.clone(),
                    threads: Vec::new(),
                    seccomp,
                    stopped_by: None,
                },
                file_pages: Vec::new(),
                parents_pages: Vec::new(),
                hot_pages: Vec::new(),
                segments: Vec::new(),
                clocks_ns: clocks(clock_offsets),
                hole,
                resident_bytes: observed.resident_bytes,
                cpu_features: Vec::new(),
                xstate_bytes: xsave::length(xsave::here()) as u32,
                xsave: xsave::here().to_vec(),
                origin: observed.origin,
                labels: Some(labels),
                file_root: around.files.follows(),
                copied: around
                    .files
                    .file_root()
                    .map_or(Vec::new(), |root| root.copied().to_vec()),
                mounts,
                numbering: FileNumbering::default(),
            },
            dir,
            time_namespace,
            clock_offsets,
            memory,
            pagemap: observed.pagemap,
            foothold,
            lister: around.lister.clone(),
            relisted: None,
            listing: observed.listing,
            readings: Readings::of(host, &observed.glimpses),
            glimpses: observed.glimpses,
            mapped_locks: observed.mapped_locks,
            pages: file_pages::PlannedPages::new(for_file_pages, registers),
            infos: Vec::new(),
            planned_files: Files::default(),
            tids: observed.threads.0,
            has_unequal_threads: observed.threads.1,
            sleeps: Sleeps::default(),
            expected_at: None,
            nest_filters,
            refuge,
            writes: watched.map_or(ahead::Writes::Unwatched, ahead::Writes::Watchable),
            inherited: Vec::new(),
            vdso_code,
            first_sp: registers.rsp,
            unlike: None,
        };
        let living = source
            .tids
            .values()
            .filter(|tid| source.plan.image.lineage.inner.seen(**tid).is_some());
        source.plan.image.threads = living.copied().map(placeholder).collect();
        source.plan.image.threads.sort_by_key(|t| (t.tid != pid, t.tid));
        let numbering = crate::identities::read((host, &source.dir), &source.memory, &source.plan.image, &around.files);
        source.plan.numbering = numbering.map_err(|error| give_up(host, &source.foothold, error.into()))?;
        // If a mapping is removed meanwhile, the freeze will notice it.
        source.plan.segments =
            shared::read_segments(&source.dir, &source.plan.image.space, &[], met).unwrap_or_default();
        Ok(source)
    }

    /// Finds the files of /proc and /sys that running processes only keep open. The freeze refuses all others that they have
    /// begun to read. This takes time only if there are such files.
    pub fn watch_readings(all: &mut [Source]) {
        Readings::watch(all.iter_mut().map(|source| &mut source.readings).collect());
    }

    /// Gives the processes that were seen reading such files a moment to finish. Call it just before the freeze.
    pub fn await_readers(all: &[Source]) {
        Readings::await_gap(all.iter().map(|source| &source.readings).collect());
    }

    /// Removes the foothold from a process that will not move after all.
    pub fn abandon(self) {
        let _ = give_up(self.host, &self.foothold, CaptureError::Gone);
    }

    /// The files through which the memory can be read, for as long as the address space exists.
    pub fn memory(&self) -> io::Result<Memory> {
        Ok(Memory {
            memory: self.memory.try_clone()?,
            pagemap: self.pagemap.try_clone()?,
        })
    }

    /// The number of the process's arena. If this daemon dies, the next one recognizes the process by it, see
    /// [`abandoned::Abandoned::arena`].
    pub fn arena(&self) -> io::Result<u64> {
        self.foothold.arena.number()
    }

    /// Whether a userfaultfd serves some of the memory, apart from segments.
    pub fn is_watched(&self) -> bool {
        let mappings = &self.plan.image.space.mappings;
        let is_segment = |start| mappings.iter().any(|m| m.start == start && m.kind.segment().is_some());
        let mut watched = self.listing.iter().filter(|(_, flags)| flags.contains(b"um"));
        watched.any(|(mapping, _)| !is_segment(mapping.start))
    }

    /// The standard streams of runs that the process has open, each as run and number.
    pub fn streams(&self) -> Vec<(RunId, u8)> {
        self.plan.image.files.streams()
    }

    fn subject(&self) -> Subject<'_> {
        Subject {
            host: self.host,
            space: &self.plan.image.space,
            files: &self.plan.image.files,
            had_database: self.plan.numbering.had_database,
        }
    }

    /// Whether the process holds file locks that must be handed over.
    pub fn has_locks(&self) -> bool {
        !self.plan.image.files.locks_to_hand_over().is_empty()
    }

    /// How far the clocks of the process's time namespace are ahead of this daemon's, in nanoseconds.
    pub fn clock_offsets(&self) -> [i64; 2] {
        self.clock_offsets
    }
}
