//! Reads the essence: everything that travels during the freeze.
//!
//! It consists of the state of all threads, the changes since the plan, and the few pages that the program will
//! certainly touch at once.

mod aio;
mod memory;

use crate::capture::freeze::Frozen;
use crate::capture::freeze::children::{children, note_late_end};
use crate::capture::questions::{ProcessQuestions, ThreadAnswers, ThreadQuestions};
use crate::capture::relatives;
use crate::capture::threads::{FrozenThread, ThreadAttributes};
use crate::capture::{mapped, read_traits, shared, threads};
use crate::identities::Subject;
use dunlin_process::confinement::{filters, landlock};
use dunlin_process::descriptors::met::Met;
use dunlin_process::error::CaptureError;
use dunlin_process::image::{Essence, Lineage, ThreadImage};
use dunlin_process::memory::aio::rings;
use dunlin_process::memory::{ldt, protection};
use dunlin_process::namespaces::{CarriedKind, InnerPids, objects};
use dunlin_process::steps;
use dunlin_process::surroundings::Surroundings;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_process::tracee::{clocks, ended};
use dunlin_proto::ids::Pid;
use dunlin_sys::batch::Batch;
use dunlin_sys::ipc::saved::{ObjectId, SavedObject};
use dunlin_sys::ipc::undo::SetAdjustments;
use dunlin_sys::procfs::fdinfo::parse_timers;
use dunlin_sys::ptrace::registers::to_words;
use dunlin_sys::script::Script;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;

const SIGCONT: i32 = 18;
/// The size of the largest structure that a repeated call reads. It may extend over two pages.
const TIMESPEC_BYTES: u64 = 16;
/// The result ECHILD.
const ECHILD: i64 = -10;

impl Frozen {
    /// Reads everything that travels during the freeze. `along` has the other processes of the move, and whether each
    /// is stopped by a signal. Children are read before their parents, because a child may still be stopped until then.
    pub fn essence(
        &mut self,
        around: &Surroundings<'_>,
        met: &mut Met,
        along: &BTreeMap<Pid, bool>,
    ) -> Result<Essence, CaptureError> {
        let essence = self.read_essence(around, met, along);
        essence.map_err(|error| error.of_process(&self.source.dir))
    }

    fn read_essence(
        &mut self,
        around: &Surroundings<'_>,
        met: &mut Met,
        along: &BTreeMap<Pid, bool>,
    ) -> Result<Essence, CaptureError> {
        let who = (self.source.pid, self.status.uids[1]);
        if self.source.plan.image.traits.own(CarriedKind::Ipc).is_none() {
            self.adjusted = around
                .semaphores()?
                .adjusted(who, self.leader()?, &self.source.foothold)?;
        }
        // A request that completes writes to memory and signals an eventfd. Both are read later.
        let aio = self.aio_contexts()?;
        let timers = parse_timers(&self.source.dir.text("timers")?).map_err(io::Error::from)?;
        let all_cpus = dunlin_sys::inspect::affinity(0).unwrap_or_default();
        steps::mark("list of timers");
        let mut images = Vec::with_capacity(self.threads.len());
        let host = self.source.host;
        // The first thread answers alone, because the remaining times of timers count from its answer.
        let first = self.threads.first().ok_or(CaptureError::Gone)?;
        let mut script = Script::new(&self.source.foothold.arena);
        let comparison = around.comparison(&self.status, (self.status.uids[0], self.status.gids[0]))?;
        let questions = ThreadQuestions::ask(&mut script, comparison);
        let more = ProcessQuestions::ask(&mut script, &timers);
        let of_children = self.ask_for_children(&mut script);
        let answers = script.run(&first.thread)?;
        let (clocks_ns, asked_ns) = (clocks::clocks(self.source.clock_offsets), monotonic_ns());
        // Use the answer of the last script, because a SIGSTOP may take effect in any of them.
        let mut stopped_by = answers.stopped_by();
        let mut process = more.read(&answers);
        more.keep_phases(
            &answers,
            &mut process.signals,
            host,
            (clocks_ns[0], self.source.clock_offsets[0]),
        );
        let childless = of_children.is_some_and(|asked| answers.of(asked) == ECHILD);
        let attributes = threads::read_attributes(host, first.thread.tid(), &all_cpus)?;
        let mut confined = None;
        let mut image = |frozen: &FrozenThread, attributes, answers: ThreadAnswers| {
            confined = confined.or(answers.is_confined.then_some(frozen.tid));
            threads::image(frozen, attributes, answers)
        };
        images.push(image(first, attributes, questions.read(&answers))?);
        steps::mark("questions to the first thread");
        while images.len() < self.threads.len() {
            let mut batch = Batch::new(&self.source.foothold.arena);
            let mut asked = Vec::new();
            for frozen in &self.threads[images.len()..] {
                if !batch.has_room() {
                    break;
                }
                let own = frozen
                    .rights
                    .as_ref()
                    .map(|it| around.comparison(&self.status, (it.uids[0], it.gids[0])));
                let comparison = own.unwrap_or(Ok(comparison))?;
                asked.push(ThreadQuestions::ask(batch.lane(frozen.thread.tid()), comparison));
            }
            let some = &self.threads[images.len()..][..asked.len()];
            let attributes = || -> io::Result<Vec<ThreadAttributes>> {
                some.iter()
                    .map(|t| threads::read_attributes(host, t.thread.tid(), &all_cpus))
                    .collect()
            };
            let (answers, attributes) = batch.run_beside(attributes);
            let (answers, attributes) = (answers?, attributes?);
            stopped_by = answers.stopped_by();
            steps::mark("questions to threads");
            for ((frozen, attributes), questions) in some.iter().zip(attributes).zip(asked) {
                images.push(image(frozen, attributes, questions.read(&answers))?);
            }
            steps::mark("threads from outside");
        }
        self.fail_interrupted_calls(&mut images);
        for (thread, image) in self.threads.iter().zip(&mut images) {
            if let Some(sleep) = &mut image.sleep {
                sleep.remaining_ns = sleep.remaining_ns.saturating_sub(asked_ns - thread.settled_ns);
            }
        }
        self.trap.correct(&mut process.signals.actions);
        self.source
            .plan
            .image
            .signals
            .actions
            .clone_from(&process.signals.actions);
        let own = images
            .iter_mut()
            .map(|it| it.rights.as_mut().map(|(it, _)| &mut it.seccomp));
        let threads = self.threads.iter().map(|thread| &*thread.thread).zip(own);
        let seccomp = filters::of_all(self.source.pid, threads, self.source.nest_filters)?;
        let [_, pgid, sid] = self.status.nest_ids().map(Pid);
        let mut lineage = Lineage {
            pgid,
            sid,
            inner: InnerPids::read(&self.source.dir, &self.status),
            children: match childless {
                true => Vec::new(),
                false => children(&self.source.dir, along)?,
            },
            relatives: Vec::new(),
            ..self.source.plan.image.lineage.clone()
        };
        if let Some(now) = self.ask_of_children(&mut lineage)? {
            stopped_by = now;
        }
        steps::mark("children");
        let mut signals = process.signals.clone();
        signals.pending = self
            .leader()?
            .pending_signals(true)?
            .into_iter()
            .map(|s| s.to_vec())
            .collect();
        note_late_end(&self.source.dir, &mut lineage.children, &signals.pending)?;
        for (timer, host) in signals.timers.iter_mut().zip(&process.timer_threads) {
            timer.thread = self.source.tids.get(host).map(|tid| lineage.inner.own(*tid));
        }
        let leaders = images.first().map_or(&[][..], |image| &image.pending);
        let number = |info: &Vec<u8>| info.first_chunk::<4>().map(|word| i32::from_le_bytes(*word));
        self.pending = leaders.iter().chain(&signals.pending).filter_map(number).collect();
        // A pending SIGCONT has already taken effect: the process continues when it may run.
        self.stopped_by = stopped_by.filter(|_| !self.pending.contains(&SIGCONT));
        steps::mark("signals");
        let mut obstacles = Vec::new();
        obstacles.extend(confined.map(|tid| landlock::refused(self.source.pid, tid)));
        let space = self.space_now(process.brk, around, &mut obstacles)?;
        let planned = rings(&self.source.plan.image.space.mappings);
        if space.as_ref().is_some_and(|now| rings(&now.mappings).ne(planned)) {
            return Err(CaptureError::Changed("it has made or destroyed an AIO context"));
        }
        obstacles.extend(self.source.unfit(&images, space.as_ref())?);
        obstacles.extend(around.labelled(self.source.pid, host, self.threads.iter().map(|t| t.thread.tid()))?);
        let (source, now) = (&self.source, space.as_ref().unwrap_or(&self.source.plan.image.space));
        shared::look(source.pid, now, around, &mut obstacles);
        let used_by_others = mapped::look((source.pid, &source.dir), now, &source.listing, around, &mut obstacles);
        // The process may have entered a sandbox since the plan.
        obstacles.extend(around.own_namespaces(&self.source.dir, &self.status)?);
        if around.have_mounts_changed() {
            return Err(CaptureError::Changed("its mounts have changed"));
        }
        if self.source.dir.link("ns/time")? != self.source.time_namespace {
            return Err(CaptureError::Changed("it has entered another time namespace"));
        }
        obstacles.extend(around.partner(self.source.pid, self.source.host));
        steps::mark("mappings");
        let files = self.files_now(space.as_ref(), around, met, &mut obstacles)?;
        self.source.look_at_locks(around, &mut obstacles)?;
        obstacles.extend(
            files
                .as_ref()
                .and_then(|files| relatives::beside_sandbox(around, self.source.pid, &self.source.dir, files)),
        );
        steps::mark("descriptors");
        let (pid, dir) = (self.source.pid, &self.source.dir);
        let traits = read_traits(pid, dir, &self.status, &process, around, &mut obstacles)?;
        let (planned, was_sandboxed) = (&self.source.plan.image.traits, self.source.plan.mounts.is_some());
        if (&traits.namespaces, &traits.users, traits.for_children)
            != (&planned.namespaces, &planned.users, planned.for_children)
            || around.is_sandboxed(dir)? != was_sandboxed
        {
            return Err(CaptureError::Changed("its namespaces have changed"));
        }
        if traits.protection_keys != self.source.plan.image.traits.protection_keys {
            return Err(CaptureError::Changed("it has taken or freed a protection key"));
        }
        let keyed = protection::read(pid, dir, traits.protection_keys, &self.source.listing, &mut obstacles)?;
        steps::mark("traits");
        if !obstacles.is_empty() {
            return Err(CaptureError::Obstacles(obstacles));
        }
        if let Some(space) = &space {
            self.source.plan.image.space = space.clone();
        }
        let (objects, adjustments) = self.own_objects(around, met)?;
        let hot_pages = self.hot_pages(&images);
        steps::mark("hot pages");
        let pages = self.source.search_pages()?;
        steps::mark("pages of file mappings");
        let (dir, plan) = (&self.source.dir, &self.source.plan);
        let shared = shared::read(dir, &plan.image.space, met)?;
        let segments = shared::read_segments(dir, &plan.image.space, &plan.segments, met)?;
        steps::mark("shared memory");
        // The plan has no pages if a mapping was removed while they were read.
        let changed = || BTreeMap::from_iter(pages.changed.iter().map(|it| (it.address, it.bytes.clone())));
        let unplanned = self.source.file_pages.is_empty().then(changed);
        let subject = Subject {
            host,
            space: &plan.image.space,
            files: files.as_ref().unwrap_or(&plan.image.files),
            file_pages: unplanned.as_ref().unwrap_or(&self.source.file_pages),
            had_database: plan.numbering.had_database,
        };
        Ok(Essence {
            identities: subject.read(),
            objects,
            adjustments,
            used_by_others,
            keyed,
            ldt: match dunlin_process::settings::PROCESS.has_segments(&traits.settings) {
                true => ldt::read(self.leader()?, &self.source.foothold.arena)?,
                false => Vec::new(),
            },
            lineage,
            traits,
            space,
            files,
            signals,
            seccomp,
            stopped_by: self.stopped_by,
            file_pages: pages.changed,
            file_pages_dropped: pages.dropped,
            guards: pages.guards,
            hot_pages,
            shared,
            segments,
            aio,
            threads: images,
            clocks_ns,
        })
    }

    /// See [`Essence::objects`] and [`Essence::adjustments`].
    fn own_objects(
        &self,
        around: &Surroundings<'_>,
        met: &mut Met,
    ) -> Result<(Vec<SavedObject>, Vec<SetAdjustments>), CaptureError> {
        let Some(own) = self.source.plan.image.traits.own(CarriedKind::Ipc) else {
            return Ok(Default::default());
        };
        let ids = around.own_objects(&self.source.dir)?;
        if ids.is_empty() {
            return Ok(Default::default());
        }
        let saved = match met.is_first_in(own) {
            true => objects::save(&File::open(CarriedKind::Ipc.path(&self.source.dir))?, &ids)?,
            false => Vec::new(),
        };
        let sets = ids.iter().filter_map(|id| match id {
            ObjectId::Semaphores(id) => Some(*id),
            ObjectId::Queue(_) => None,
        });
        let sets = Vec::from_iter(sets);
        Ok((saved, self.adjuster()?.permitted(&sets, |list| list.read(&sets))?))
    }

    /// If a signal for a thread has arrived meanwhile, its call is not repeated but fails with EINTR.
    fn fail_interrupted_calls(&mut self, images: &mut [ThreadImage]) {
        let host = self.source.host;
        let leader_mask = self.threads.first().map_or(0, |leader| leader.thread.own().mask);
        for (thread, image) in self.threads.iter_mut().zip(images) {
            let own = thread.thread.own_mut();
            if thread.is_ended && ended::is_signalled(host, own.tid, own.mask, leader_mask) {
                own.registers = ended::interrupted(&own.registers);
                image.registers = to_words(&own.registers);
                (thread.sleep, thread.is_ended, image.sleep) = (None, false, None);
            }
        }
    }
}
