//! Asks the threads of stopped processes for their state, and reads their signals and children.

use super::leaders::LeaderAnswers;
use crate::capture::freeze::Frozen;
use crate::capture::freeze::children::{Along, children, note_late_end};
use crate::capture::questions::{ProcessAnswers, ThreadAnswers, ThreadQuestions};
use crate::capture::threads::{self, FrozenThread, ThreadAttributes};
use dunlin_process::confinement::filters;
use dunlin_process::error::CaptureError;
use dunlin_process::image::{Lineage, Signals, ThreadImage};
use dunlin_process::memory::aio::AioContext;
use dunlin_process::namespaces::{CarriedKind, InnerPids};
use dunlin_process::steps;
use dunlin_process::surroundings::Surroundings;
use dunlin_process::tracee::ended;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_proto::ids::Pid;
use dunlin_sys::batch::Batch;
use dunlin_sys::ptrace::registers::to_words;
use std::io;

const SIGCONT: i32 = 18;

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
        let mut along = Along::from_iter(
            all.iter()
                .map(|it| (it.source.host, it.as_child(it.status.name.as_bytes()))),
        );
        let mut found = Vec::with_capacity(all.len());
        let probe = |it: &mut Frozen| it.probe(around).map_err(|error| error.of_process(&it.source.dir));
        let contexts = all.iter_mut().map(probe).collect::<Result<Vec<_>, _>>()?;
        let leaders = Frozen::ask_leaders(all, around)?;
        steps::mark("questions to the first thread");
        for ((frozen, leader), aio) in all.iter_mut().zip(leaders).zip(contexts).rev() {
            let tasks = frozen.ask(leader, aio, around, &along);
            let tasks = tasks.map_err(|error| error.of_process(&frozen.source.dir))?;
            along.insert(frozen.source.host, frozen.as_child(&tasks.images[0].comm));
            found.push(tasks);
        }
        found.reverse();
        Ok(found)
    }

    /// Runs the scripts that come before the questions.
    fn probe(&mut self, around: &Surroundings<'_>) -> Result<Vec<AioContext>, CaptureError> {
        let who = (self.source.pid, self.status.uids[1]);
        if self.source.plan.image.traits.own(CarriedKind::Ipc).is_none() {
            self.adjusted = around
                .semaphores()?
                .adjusted(who, self.leader()?, &self.source.foothold)?;
        }
        // A request that completes writes to memory and signals an eventfd. Both are read later.
        self.aio_contexts()
    }

    fn ask(
        &mut self,
        earlier: Option<LeaderAnswers>,
        aio: Vec<AioContext>,
        around: &Surroundings<'_>,
        along: &Along,
    ) -> Result<Tasks, CaptureError> {
        let mut images = Vec::with_capacity(self.threads.len());
        let all_cpus = dunlin_sys::inspect::affinity(0).unwrap_or_default();
        let first = self.threads.first().ok_or(CaptureError::Gone)?;
        // Use `stopped_by` of the last script, because a SIGSTOP may take effect in any of them.
        let LeaderAnswers {
            thread,
            mut process,
            comparison,
            is_childless,
            mut stopped_by,
            clocks_ns,
            ..
        } = self.leaders_answers(earlier, around)?;
        let asked_ns = monotonic_ns();
        let attributes = threads::read_attributes(first.thread.tid(), &all_cpus)?;
        let mut confined = None;
        let mut image = |frozen: &FrozenThread, attributes, answers: ThreadAnswers| {
            confined = confined.or(answers.is_confined.then_some(frozen.tid));
            threads::image(frozen, attributes, answers)
        };
        images.push(image(first, attributes, thread)?);
        steps::mark("state of the first thread");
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
        let others = Vec::from_iter(self.threads[1..].iter().map(|it| it.thread.tid()));
        let mut inner = InnerPids::of(&self.status, &others);
        let children = match is_childless {
            true => Vec::new(),
            false => children(&self.source.dir, along, &mut inner)?,
        };
        let mut lineage = Lineage {
            pgid,
            sid,
            inner,
            children,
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
        // A signal without an entry in a queue shows only in `status`.
        let is_any_shared = (self.status.pending | self.status.process_pending) != 0
            || !self
                .leader()
                .is_ok_and(|it| it.pending_signals(true).is_ok_and(|all| all.is_empty()));
        for (thread, image) in self.threads.iter_mut().zip(images) {
            let may_fail = thread.is_ended && (is_any_shared || !image.pending.is_empty());
            let own = thread.thread.own_mut();
            if may_fail && ended::is_signalled(host, own.tid, own.mask, leader_mask) {
                own.registers = ended::interrupted(&own.registers);
                image.registers = to_words(&own.registers);
                (thread.sleep, thread.is_ended, image.sleep) = (None, false, None);
            }
        }
    }
}
