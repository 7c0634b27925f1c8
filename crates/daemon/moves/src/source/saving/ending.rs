//! Ends the processes of a program whose checkpoint is committed, also after a restart of the daemon.

use crate::leftovers::{await_ends, kill, let_run_on};
use crate::parts::SourceParts;
use crate::records::{Left, SavingRecord};
use crate::source::Mover;
use crate::source::frozen::FrozenMove;
use dunlin_checkpoint::capture::abandoned::Abandoned;
use dunlin_checkpoint::capture::freeze::{Frozen, LeftBehind};
use dunlin_peers::failure::log;
use dunlin_process::error::CaptureError;
use dunlin_process::tracee::stop::PATIENCE;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::io;

impl Mover {
    /// The checkpoint has taken the place of these processes.
    pub(super) fn end_saved(&self, mut frozen: FrozenMove) {
        let left = frozen.parked();
        let stopped = std::mem::take(&mut frozen.prepared.process_set.stopped);
        for image in frozen.held.images.values() {
            self.tasks.images.remove(*image);
        }
        frozen.held.parts.iter_mut().for_each(|part| part.commit(&stopped));
        for step in [Frozen::hush, Frozen::detach_segments, Frozen::clear_death_signal] {
            for process in &stopped {
                log(
                    "readying an old process for its end",
                    step(process).map_err(io::Error::other),
                );
            }
        }
        log(
            "closing old sockets",
            Frozen::close_sockets(&stopped).map_err(io::Error::other),
        );
        let all = left
            .iter()
            .zip(stopped)
            .map(|(left, process)| (left, || process.into_image(true)));
        self.clear_away(&mut frozen.held.parts, all.collect());
    }

    /// Finishes what an earlier daemon has begun. The calling thread becomes the tracer.
    pub(crate) fn settle_saving(&self, SavingRecord { id, left }: SavingRecord, is_asleep: bool) {
        let mut parts = self.parts.at_source(&self.plan_of_sleep(id));
        parts.iter_mut().for_each(|part| part.recover(&left));
        if is_asleep {
            parts.iter_mut().for_each(|part| part.commit(&[]));
            let is_here = |it: &&Left| self.tasks.nest.host_pid(it.pid).is_ok_and(|host| host == Some(it.host));
            let parked = |it: &Left| Abandoned::find(it.pid, it.host).ok()?;
            let clear = |it: Abandoned| it.clear_death_signal().map_err(io::Error::other);
            for one in left.iter().filter(is_here).filter_map(parked) {
                log("clearing a death signal", clear(one));
            }
            let remaining = left.iter().filter(is_here).map(|one| {
                let into_image = || {
                    parked(one)
                        .ok_or(CaptureError::Gone)?
                        .into_image(Vec::new(), None, true)
                };
                (one, into_image)
            });
            self.clear_away(&mut parts, remaining.collect());
        } else {
            parts.iter_mut().for_each(|part| part.abort());
            left.iter().for_each(|one| let_run_on(one.pid, one.host, PATIENCE));
            parts.iter_mut().rev().for_each(|part| part.thawed());
        }
        self.end_saving(id);
    }

    /// Ends the processes of a program that sleeps, so that nobody hears of their end. Returns when they are gone.
    fn clear_away(
        &self,
        parts: &mut SourceParts,
        all: Vec<(&Left, impl FnOnce() -> Result<LeftBehind, CaptureError>)>,
    ) {
        let pids = Vec::from_iter(all.iter().map(|(left, _)| left.pid));
        for (left, _) in &all {
            self.remove_carried(left);
            parts.iter_mut().for_each(|part| part.leaves(left.host));
            self.tasks.exits.left(left.pid);
            self.tasks.hidden.insert(left.pid, HiddenKind::Leaving);
        }
        // The end of a container's PID 1 waits for those of all others.
        for (left, into_image) in all.into_iter().rev() {
            if let Err(error) = into_image().and_then(LeftBehind::exit) {
                tracing::debug!(pid = %left.pid, %error, "an old process is killed");
                log("killing an old process", kill(&self.tasks.nest, left.pid));
            }
            self.arrivals.remove(left.pid);
            self.tasks.job_control.remove(left.pid);
        }
        await_ends(&self.tasks.nest, &pids);
    }
}
