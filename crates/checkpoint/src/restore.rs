//! Restores a process on the destination: a blank becomes the process that a [`Plan`] and an [`Essence`] describe.
//!
//! A *blank* is a process of the nest that already has the right PID, parent, group and session. It runs the surrogate
//! program.
//! - [`Blank::prepare`] does everything that can be done before the freeze.
//! - [`Blank::load_all`] corrects what has changed since the plan. What cannot be corrected is an error.
//! - Nothing of the program runs before [`Blank::resume_all`].
//! - Dropping a blank does not end its task. The caller decides about it, because it may have been a surrogate.

mod anew;
mod blank;
mod descriptors;
mod examine;
mod file_pages;
mod findable;
mod homecoming;
mod mappings;
mod namespaces;
mod paths;
mod rehearsal;
mod resume;
mod scripts;
mod signals;
mod sleeper;
mod stops;
mod threads;
mod traits;

pub use blank::{Blank, ThreadState};
pub use examine::{examine, examine_surrogate};
pub use findable::Findable;
pub use homecoming::take_files_home;
pub use mappings::{Forked, Remade};
pub use namespaces::{make_namespaces, make_pids_owner, open_file_systems};

use crate::digest::{self, Digest, kernel_areas};
use crate::identities::Translation;
use anew::{start_anew, stop_at_rest};
use dunlin_process::confinement::tasks;
use dunlin_process::descriptors::Kit;
use dunlin_process::descriptors::file::missing;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, Plan, SegmentContents};
use dunlin_process::labels;
use dunlin_process::locks::{self, Holder};
use dunlin_process::machine::vdso::Vdso;
use dunlin_process::memory::aio;
use dunlin_process::memory::{code, contents, ldt, protection};
use dunlin_process::semaphores::Adjuster;
use dunlin_process::steps;
use dunlin_process::tracee::install::Wanted;
use dunlin_process::tracee::note::Note;
use dunlin_process::tracee::pending::add_pending;
use dunlin_process::tracee::{SCRIPT_MASK, Tracee, add_take, clocks, parked};
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Running, Stopped};
use dunlin_sys::refuge::Refuge;
use dunlin_sys::script::{Held, Script};
use dunlin_sys::surrogate;
use dunlin_sys::uffd::Uffd;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;

/// The descriptor that has the program's file, by which the kernel names the process. No other descriptor is open then.
const EXE: i32 = 3;
const SIGCHLD: i32 = 17;
/// glibc would map a larger block apart from its heap.
const SPARE_BYTES: usize = 120 << 10;

/// What the freeze brings for one blank.
pub struct Load<'a> {
    /// The state of its process.
    pub essence: &'a Essence,
    /// The pages (first address, number of pages) that were sent before the freeze and then written again.
    pub stale: Vec<(u64, u64)>,
    /// Whether it will be compared with the original.
    pub is_compared: bool,
}

impl Blank {
    /// Does everything that can be done before the freeze. `host` is the PID on this machine of the surrogate or new
    /// blank.
    ///
    /// `clock_offsets_ns` are the lowest and the highest offset that each clock may have against this daemon's. With
    /// `expendable`, the task dies with this daemon until it is resumed. This must not be set for a surrogate whose
    /// process still runs on another node.
    pub fn prepare(
        host: i32,
        expendable: bool,
        plan: &Plan,
        (parent, forked): (Option<&Blank>, Forked<'_>),
        clock_offsets_ns: [(i64, i64); 2],
        kit: &mut Kit<'_>,
    ) -> Result<Blank, RestoreError> {
        let pid = plan.image.lineage.pid;
        check_sound(pid, plan)?;
        let options = Options {
            exit_kill: expendable,
            follow: true,
            suspend_seccomp: true,
        };
        kit.options = options;
        // It is woken hundreds of times, and would each time wait for the slice of a busy program.
        dunlin_sys::inspect::set_prompt(host, true);
        let running = Running::seize(host, options).during(pid, "tracing the blank")?;
        let thread = stop_at_rest(running).during(pid, "stopping the blank")?;
        thread.set_signal_mask(SCRIPT_MASK).during(pid, "blocking signals")?;
        let (exe, rights) = (&plan.image.space.exe, plan.image.traits.rights());
        descriptors::make_files(pid, &rights, &plan.image.files, kit)?;
        let exe = match exe.carried {
            Some(id) => kit
                .common
                .nameless
                .open_program(id)
                .during(pid, "opening its program")?,
            None => mappings::open_once(exe, &rights, kit)
                .map_err(|error| RestoreError::Obstacles(vec![missing(pid, exe, &error)]))?,
        };
        surrogate::secure(&thread, host).during(pid, "securing its entry")?;
        let exe = start_anew(
            plan,
            host,
            &thread,
            clock_offsets_ns,
            exe,
            !forked.areas.is_empty(),
            kit,
        )?;
        let forked = if exe.is_some() { forked } else { Forked::default() };
        surrogate::secure(&thread, host).during(pid, "securing its entry")?;
        let has = labels::of(&ProcDir::process(host)).during(pid, "reading its security labels")?;
        if let Some(changed) = examine::other_labels(plan, &has) {
            return Err(RestoreError::Obstacles(vec![changed]));
        }
        let mut ranges: Vec<(u64, u64)> = plan.image.space.mappings.iter().map(|m| (m.start, m.end)).collect();
        ranges.extend(plan.origin.vdso.as_ref().map(Vdso::range));
        let foothold = Foothold::plant(&thread, host, &ranges).during(pid, "planting the loop")?;
        let memory = OpenOptions::new()
            .read(true)
            .write(true)
            .open(ProcDir::process(host).path("mem"))
            .during(pid, "opening its memory")?;
        // If this daemon dies from now on, a former surrogate waits in the loop.
        Note::blank(&plan.image.signals.actions).leave(&foothold);
        let registers = thread.registers().during(pid, "reading registers")?;
        thread
            .set_registers(&parked(&foothold, &registers))
            .during(pid, "parking the blank")?;
        steps::mark("starting blanks anew");
        let mut missing = plan.image.space.mappings.clone();
        let file_pages = file_pages::planned(plan, parent)?;
        let inherited = mappings::inherit(pid, &thread, &foothold, (&plan.image.space, &file_pages), forked)?;
        missing.retain(|m| !inherited.overlaps(m.start, m.end));
        // Its old registers point into memory that is removed now. So after the script, the thread is parked again.
        let foothold = mappings::clear(pid, host, &thread, foothold, plan, &inherited)?;
        let tracee = Tracee {
            pid,
            host,
            leader: thread,
            foothold,
            options,
            stopped: Cell::new(None),
        };
        threads::attributes::reset_attributes(host);
        namespaces::enter_all(&tracee, &plan.image.traits, kit)?;
        let (thread, foothold) = (&tracee.leader, &tracee.foothold);
        protection::allocate(pid, thread, foothold, plan.image.traits.protection_keys)?;
        mappings::map_origin(pid, host, thread, foothold, &plan.origin, kit)?;
        mappings::map(pid, host, thread, foothold, &plan.image.space, &missing, &rights, kit)?;
        fill_segments(pid, &plan.segments, kit)?;
        let uffd = mappings::demand(pid, thread, foothold, &plan.image.space.mappings, kit)?;
        let segments = mappings::userfaultfds(pid, thread, foothold, &plan.image.space.mappings, kit)?;
        let mut blank = Blank {
            tracee,
            image: plan.image.clone(),
            xsave: (plan.xstate_bytes != 0).then(|| plan.xsave.clone()),
            file_pages,
            memory,
            inherited,
            clock_offsets: clocks::clock_offsets(&ProcDir::process(host)),
            uffd,
            segments,
            threads: BTreeMap::from([(pid, host)]),
            slept: BTreeMap::new(),
            limits: Vec::new(),
            loaded: BTreeMap::new(),
            refuge: None,
            installed: BTreeMap::new(),
            is_limited_last: tasks::is_tight(&plan.image.traits, plan.image.threads.len()),
            translation: Translation::default(),
            spare: Cell::new(vec![1; SPARE_BYTES]),
        };
        blank.refuge = Refuge::find(host, blank.tracee.foothold.syscall_at).during(pid, "looking for a refuge")?;
        steps::mark("mappings");
        blank.fill_file_pages(plan, forked)?;
        steps::mark("pages of file mappings");
        code::fetch(&blank.memory, &plan.code, &mut kit.common.fetched_for);
        steps::mark("page tables of code");
        let number = exe.is_some().then_some(EXE);
        if let Some(fd) = exe {
            let wanted = Wanted {
                fd: fd.into(),
                number: EXE,
                close_on_exec: true,
            };
            kit.install(&blank.tracee, vec![wanted])?;
        }
        mappings::describe(&blank, &plan.image.space, number)?;
        descriptors::install_all(&mut blank, &plan.image.files, kit)?;
        steps::mark("descriptors");
        signals::set_actions(&blank, None, &plan.image.signals.actions)?;
        signals::skip_timer_ids_early(&blank, &plan.image.signals)?;
        dunlin_sys::inspect::set_prompt(host, false);
        traits::set(&blank, &plan.image.traits, &plan.image.seccomp, kit)?;
        threads::prepare(&blank)?;
        threads::make(&mut blank, plan.image.threads.iter().map(|t| t.tid), kit)?;
        steps::mark("traits and threads");
        blank.translation = Translation::prepare(&blank.arriving(), &plan.numbering, kit)?;
        steps::mark("the numbers of files");
        Ok(blank)
    }

    /// Gives the blank the users, capabilities and filters that its process has taken since the plan. Call this before
    /// [`Blank::load_descriptors`], which opens files with those rights.
    pub fn load_rights(&mut self, essence: &Essence, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        kit.options = self.tracee.options;
        traits::changed::follow_rights(self, essence, kit)
    }

    /// Updates the descriptors of all processes of a move to the state in the freeze, and connects them with each
    /// other. Call this before [`Blank::load_all`].
    pub fn load_descriptors<'a>(
        blanks: &mut [Blank],
        essences: impl Iterator<Item = &'a Essence>,
        kit: &mut Kit<'_>,
    ) -> Result<(), RestoreError> {
        let essences: Vec<&Essence> = essences.collect();
        namespaces::make_objects(blanks, &essences, &kit.common)?;
        let each = blanks.iter().zip(&essences);
        let tables = each.map(|(blank, essence)| (&blank.tracee, essence.files.as_ref().unwrap_or(blank.files())));
        dunlin_process::descriptors::unix::call::connect_all(&dunlin_process::descriptors::unix_sockets(tables), kit)?;
        descriptors::correct_all(blanks, essences.iter().map(|it| it.files.as_ref()), kit)?;
        descriptors::connect_at_last(blanks, kit)?;
        blanks.iter().try_for_each(|blank| {
            locks::take_unshared(&blank.tracee, blank.files())?;
            locks::try_shared(&blank.tracee, blank.files())
        })
    }

    /// Prepares that other programs find what the processes have: files in /dev/shm and unix sockets. Their names are in
    /// `kit.common.renamings` after this.
    pub fn publish(blanks: &[Blank], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        for blank in blanks {
            let (files, rights) = (&blank.image.files, blank.image.traits.rights());
            let renamings = kit.common.nameless.renamings(&files.nameless, &rights, &kit.files);
            kit.common
                .renamings
                .extend(renamings.during(blank.tracee.pid, "naming files")?);
        }
        descriptors::listen(blanks)
    }

    /// Connects the descriptors of all prepared processes with each other.
    pub fn connect(blanks: &mut [Blank], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        kit.common.mapped.clear();
        namespaces::limit_users(blanks, &kit.common)?;
        descriptors::connect(blanks, kit)
    }

    /// Applies everything that travelled during the freeze to all processes of a move, and verifies it. Each step is done
    /// for all of them, so that their scripts run side by side. The pager must not serve their memory meanwhile.
    pub fn load_all(blanks: &mut [Blank], loads: &[Load<'_>], kit: &mut Kit<'_>) -> Result<Vec<Remade>, RestoreError> {
        for (blank, load) in blanks.iter_mut().zip(loads) {
            let mut translation = std::mem::take(&mut blank.translation);
            translation.review(&blank.arriving(), load.essence, load.is_compared)?;
            blank.translation = translation;
        }
        let changes = Vec::from_iter(loads.iter().map(|load| (load.essence.space.as_ref(), &load.stale[..])));
        let remade = mappings::correct_all(blanks, &changes, kit)?;
        for (blank, load) in blanks.iter().zip(loads) {
            kit.options = blank.tracee.options;
            mappings::rejoin(blank, &load.essence.mapped_descriptions, blanks, kit)?;
        }
        let essences = Vec::from_iter(loads.iter().map(|load| load.essence));
        mappings::relock(blanks, &essences, kit)?;
        steps::mark("correcting mappings");
        for (blank, essence) in blanks.iter_mut().zip(&essences) {
            blank.correct(essence, kit)?;
        }
        threads::load_all(blanks, &essences)?;
        Ok(remade)
    }

    /// Writes the pages of the essence, and corrects what seldom changes. Usually no script runs.
    fn correct(&mut self, essence: &Essence, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        kit.options = self.tracee.options;
        self.image.lineage.inner.clone_from(&essence.lineage.inner);
        if essence.traits != self.image.traits {
            traits::changed::correct(self, essence, kit)?;
        }
        steps::mark("correcting traits");
        for run in &essence.file_pages {
            self.write_file_pages(run)?;
        }
        mappings::drop_pages(self, &essence.file_pages_dropped)?;
        for part in &essence.shared {
            let memory = memory_of(self.tracee.pid, part.memory, kit)?;
            let filled = memory.write_all_at(&part.bytes, part.offset);
            filled.during(self.tracee.pid, "filling shared memory")?;
        }
        fill_segments(self.tracee.pid, &essence.segments, kit)?;
        let target = aio::Target {
            pid: self.tracee.pid,

            host: self.tracee.host,
            thread: &self.tracee.leader,
            foothold: &self.tracee.foothold,
            memory: &self.memory,
        };
        for context in &essence.aio {
            aio::restore(target, &self.image.space.mappings, context)?;
        }
        steps::mark("pages of file mappings");
        for run in &essence.hot_pages {
            self.check_pages(run)?;
            self.uffd
                .copy(run.address, &run.bytes)
                .during(self.tracee.pid, "installing hot pages")?;
        }
        mappings::guard(self, &essence.guards)?;
        steps::mark("hot pages");
        signals::set_actions(self, Some(&self.image.signals.actions), &essence.signals.actions)?;
        steps::mark("signal actions");
        threads::make(self, essence.threads.iter().map(|t| t.tid), kit)?;
        threads::end_others(self, essence.threads.iter().map(|thread| thread.tid))?;
        steps::mark("threads that came or went");
        traits::thread::set_all(self, essence, kit)?;
        protection::apply(&self.tracee, &essence.keyed)?;
        ldt::write(&self.tracee.leader, &self.tracee.foothold.arena, &essence.ldt)
            .during(self.tracee.pid, "filling its local descriptor table")
    }

    /// Does what may need pages from other nodes. The pager must already serve [`Blank::userfaultfd`]. The blank may be
    /// unable to make tasks afterwards.
    pub fn complete(&self, essence: &Essence) -> Result<(), RestoreError> {
        traits::limit_tasks(self, &essence.traits)?;
        threads::register_rest(self, essence)?;
        threads::reserve_time(self, essence)?;
        threads::wait_for_clocks(self, essence)
    }

    /// Lets its files keep their device and inode numbers. Its memory differs from the original's afterwards.
    pub fn keep_identities(&mut self, essence: &Essence) -> Result<(), RestoreError> {
        let mut translation = std::mem::take(&mut self.translation);
        translation.apply(&self.arriving(), essence)?;
        for (slot, thread) in essence.threads.iter().enumerate() {
            if let Some(&tid) = self.threads.get(&thread.tid)
                && let Some(registers) = self.loaded.get_mut(&tid)
                && let Some(twin) = translation.twin(registers.rip, registers.orig_rax as i64)
            {
                registers.rip = twin;
                let (mask, registers) = (thread.mask, *registers);
                self.tracee.foothold.arena.hold(slot, &Held { tid, mask, registers });
            }
        }
        // It is freed after the freeze.
        self.translation = translation;
        Ok(())
    }

    /// Lets the process outlive this daemon. It then waits for a decision. Call this before the home is asked for the
    /// commit.
    pub fn outlive(&self, essence: &Essence) -> Result<(), RestoreError> {
        Note::blank(&essence.signals.actions).leave(&self.tracee.foothold);
        let options = Options {
            exit_kill: false,
            ..self.tracee.options
        };
        for host in self.threads.values() {
            Stopped::find(*host)
                .and_then(|thread| thread.set_options(options))
                .during(self.tracee.pid, "letting it outlive this daemon")?;
        }
        Ok(())
    }

    /// The process as the holder of the file locks that it is to get. `None` if the original had none.
    pub fn holder(&self) -> Option<Holder<'_>> {
        let Tracee {
            pid, leader, foothold, ..
        } = &self.tracee;
        Holder::new(*pid, leader, foothold, self.image.files.locks_to_hand_over())
    }

    /// The undo list of the process.
    pub fn adjuster(&self) -> Adjuster<'_> {
        let (thread, foothold) = (&self.tracee.leader, &self.tracee.foothold);
        Adjuster { thread, foothold }
    }

    /// A copy of the userfaultfd that reports missing pages.
    pub fn userfaultfd(&self) -> Result<Uffd, RestoreError> {
        self.uffd.try_clone().during(self.tracee.pid, "copying its userfaultfd")
    }

    /// The memory that is registered with the userfaultfd, as first and last address (exclusive).
    pub fn regions(&self) -> Vec<(u64, u64)> {
        mappings::demanded(&self.image.space.mappings)
    }

    /// Removes events about children that the process has already handled.
    ///
    /// Rebuilding the children, or their surrogates, made them stop, continue or end. The kernel reports each of these
    /// to the parent, as a SIGCHLD and by wait(2). `has_past` tells that the task may have received such reports before
    /// the process arrived. `reaped` tells that a child for which the process has already waited has ended here.
    pub fn unhear_children(&self, essence: &Essence, has_past: bool, reaped: bool) -> Result<(), RestoreError> {
        const P_PID: u64 = 1;
        /// WSTOPPED, WCONTINUED, WNOHANG.
        const HEAR: u64 = 2 | 8 | 1;
        let mut script = Script::new(&self.tracee.foothold.arena);
        let mut any = reaped;
        for child in essence.lineage.children.iter().filter(|child| child.ended.is_none()) {
            any |= has_past || child.stop.is_some() || child.continued;
            let waitable = child.stop.as_ref().map_or(child.continued, |stop| stop.waitable);
            if !waitable && (has_past || child.stop.is_some()) {
                script.attempt(
                    "waitid",
                    nr::WAITID,
                    &[P_PID, essence.lineage.inner.own(child.pid).0 as u64, 0, HEAR, 0],
                );
            }
        }
        any |= essence.lineage.children.iter().any(|child| child.ended.is_some());
        let tells = |info: &&Vec<u8>| info.starts_with(&SIGCHLD.to_le_bytes());
        if any && !essence.threads.iter().flat_map(|t| &t.pending).any(|info| tells(&info)) {
            // Only one SIGCHLD can be pending. The one of this task would hide the one that the process had.
            add_take(&mut script, SIGCHLD);
            let told: Vec<Vec<u8>> = essence.signals.pending.iter().filter(tells).cloned().collect();
            add_pending(&mut script, essence.lineage.inner.own(self.tracee.pid), None, &told);
        }
        self.tracee.run(self.tracee.host, script, "waiting for children")
    }

    /// Discards the SIGCHLD of a child that the process has never had. Call this before [`Blank::load_all`].
    pub fn discard_child_signal(&self) -> Result<(), RestoreError> {
        let mut script = Script::new(&self.tracee.foothold.arena);
        add_take(&mut script, SIGCHLD);
        self.tracee.run(self.tracee.host, script, "waiting for children")
    }

    /// Hashes all private pages. None of them may be missing.
    pub fn digest(&self, essence: &Essence) -> std::io::Result<Digest> {
        let areas = kernel_areas(&essence.threads);
        let pagemap = File::open(ProcDir::process(self.tracee.host).path("pagemap"))?;
        digest::digest(&self.memory, &pagemap, &self.image.space.mappings, &areas)
    }
}

/// Checks data of a peer before any of it is used.
fn check_sound(pid: Pid, plan: &Plan) -> Result<(), RestoreError> {
    let image = &plan.image;
    let unsound = |why| Err(RestoreError::Unsound { pid, why });
    if let Some(why) = image.space.unsound() {
        return unsound(why);
    }
    if plan.origin.vdso.as_ref().is_some_and(|vdso| !vdso.is_sound()) {
        return unsound("its vDSO is not whole pages");
    }
    if !image.files.is_sound() {
        return unsound("a descriptor of a description that is not listed");
    }
    if image.signals.actions.len() != 64 || image.traits.limits.len() != 16 || image.threads.is_empty() {
        return unsound("a part of it is missing");
    }
    Ok(())
}

/// Writes the content of System V shared memory that one process has brought for all.
fn fill_segments(pid: Pid, all: &[SegmentContents], kit: &Kit<'_>) -> Result<(), RestoreError> {
    for segment in all {
        let filled = contents::write_memory(memory_of(pid, segment.memory, kit)?, &segment.contents);
        filled.during(pid, "filling System V shared memory")?;
    }
    Ok(())
}

fn memory_of<'a>(pid: Pid, memory: u64, kit: &'a Kit<'_>) -> Result<&'a File, RestoreError> {
    kit.common.shared.get(&memory).ok_or(RestoreError::Unsound {
        pid,
        why: "the content of shared memory that it does not have",
    })
}
