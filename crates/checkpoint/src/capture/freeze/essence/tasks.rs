//! Asks the threads of stopped processes for their state, and reads their signals and children.

use crate::capture::freeze::Frozen;
use crate::capture::freeze::children::{children, note_late_end};
use crate::capture::questions::{ProcessAnswers, ProcessQuestions, ThreadAnswers, ThreadQuestions};
use crate::capture::threads::{self, FrozenThread, ThreadAttributes};
use dunlin_process::confinement::filters;
use dunlin_process::error::CaptureError;
use dunlin_process::image::{Lineage, Signals, ThreadImage};
use dunlin_process::memory::aio::AioContext;
use dunlin_process::namespaces::{CarriedKind, InnerPids};
use dunlin_process::steps;
use dunlin_process::surroundings::Surroundings;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_process::tracee::{clocks, ended};
use dunlin_proto::ids::Pid;
use dunlin_sys::batch::Batch;
use dunlin_sys::procfs::fdinfo::parse_timers;
use dunlin_sys::ptrace::registers::to_words;
use dunlin_sys::script::Script;
use std::collections::BTreeMap;
use std::io;

const SIGCONT: i32 = 18;
/// The result ECHILD.
const ECHILD: i64 = -10;

/// The part of an essence that only the tracer can read.
pub(super) struct Tasks {
    pub images: Vec<ThreadImage>,
    pub process: ProcessAnswers,
    pub lineage: Lineage,
    pub signals: Signals,
    pub seccomp: Vec<Vec<u8>>,
    pub aio: Vec<AioContext>,
    /// A thread that is in a Landlock domain.
    pub confined: Option<Pid>,
    pub clocks_ns: [i64; 2],
}

impl Frozen {
    /// Children are asked before their parents, because a child may still be stopped by a signal until then.
    pub(super) fn ask_all(all: &mut [Frozen], around: &Surroundings<'_>) -> Result<Vec<Tasks>, CaptureError> {
        let mut along = BTreeMap::from_iter(all.iter().map(|it| (it.source.pid, it.is_stopped())));
        let mut found = Vec::with_capacity(all.len());
        for frozen in all.iter_mut().rev() {
            found.push(
                frozen
                    .ask(around, &along)
                    .map_err(|error| error.of_process(&frozen.source.dir))?,
            );
            along.insert(frozen.source.pid, frozen.is_stopped());
        }
        found.reverse();
        Ok(found)
    }

    /// `along` has the processes of the move, and whether each is stopped by a signal.
    fn ask(&mut self, around: &Surroundings<'_>, along: &BTreeMap<Pid, bool>) -> Result<Tasks, CaptureError> {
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
        let attributes = threads::read_attributes(first.thread.tid(), &all_cpus)?;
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
                    .map(|t| threads::read_attributes(t.thread.tid(), &all_cpus))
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
            inner: match childless {
                true => InnerPids::of(
                    &self.status,
                    &Vec::from_iter(self.threads[1..].iter().map(|it| it.thread.tid())),
                ),
                false => InnerPids::read(&self.source.dir, &self.status),
            },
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
        self.has_death_signal = images.iter().any(|it| it.parent_death_signal != 0);
        Ok(Tasks {
            images,
            process,
            lineage,
            signals,
            seccomp,
            aio,
            confined,
            clocks_ns,
        })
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
