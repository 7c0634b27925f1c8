//! Lets rebuilt processes run, after the commit. What a later daemon must know of a process is stored before it runs.

use crate::destination::Destination;
use crate::destination::rebuild::{RebuiltArrival, RebuiltProcess};
use crate::destination::site::Site;
use crate::memory::arrivals::{Arrival, elsewhere};
use dunlin_checkpoint::restore::Blank;
use dunlin_peers::failure::log;
use dunlin_process::descriptors::Common;
use dunlin_process::error::RestoreError;
use dunlin_process::steps;
use dunlin_proto::control::Side;
use dunlin_proto::ids::MoveId;
use dunlin_sys::mutex::lock;
use dunlin_tasks::surrogates::registry::Resident;
use std::time::{Duration, Instant};

/// How long a program runs before post-copy and the cleanup begin. Its first page faults must not wait behind them.
pub(super) const QUIET: Duration = Duration::from_millis(3);
/// The same for the few pages that a pre-copy has left of one process. A server first answers the requests that were held.
const QUIET_AFTER_PRE_COPY: Duration = Duration::from_millis(20);

impl RebuiltArrival {
    /// Lets the processes run. From now on they belong to this node.
    pub(super) fn resume(&mut self, site: &mut Site) {
        self.enter(site);
        self.let_run(site);
    }

    /// The first half of [`RebuiltArrival::resume`]: commands and signals find the processes from now on.
    pub(super) fn enter(&mut self, site: &Site) {
        let (destination, id) = (&*site.destination, site.id);
        steps::mark("asking the home");
        for process in &self.processes {
            destination.arrivals.remember(&process.record.arrival);
        }
        steps::mark("keeping the record of the arrival");
        // Enter all of them before any runs, so that a signal from one to another reaches the process and not a
        // surrogate.
        for process in &mut self.processes {
            process.enter(destination, id);
        }
        steps::mark("entering the processes");
    }

    /// The second half.
    pub(super) fn let_run(&mut self, site: &mut Site) {
        let (destination, id) = (&*site.destination, site.id);
        let blanks = std::mem::take(&mut site.blanks);
        site.parts.iter_mut().for_each(|part| part.commit(&blanks));
        site.parts
            .iter_mut()
            .for_each(|part| part.committed(site.file_root.as_ref()));
        let essences = self.processes.iter().map(|process| &process.frozen.essence);
        Blank::resume_all(blanks.iter().zip(essences), |pid, error| match error {
            // It was killed. Its end is reported like any other.
            RestoreError::Died(_) => tracing::debug!(%pid, "a granted process has ended before it ran"),
            error => tracing::error!(%pid, %error, "a granted process could not be resumed"),
        });
        let resumed = Instant::now();
        let steps = steps::take(Side::Destination);
        site.common = Common::default();
        site.parts.iter_mut().for_each(|part| part.running());
        // A new blank has begun as a surrogate, too.
        let pids = site.targets.iter().map(|target| target.pid).collect();
        log(
            "unregistering surrogates",
            destination.tasks.nest.unregister_surrogates(pids),
        );
        if !site.parts.iter().any(|part| part.is_awaited()) {
            std::thread::sleep(QUIET.saturating_sub(resumed.elapsed()));
        }
        site.resumed = blanks;
        match &self.processes[..] {
            [only] if only.frozen.ahead.is_some() => only.space.post_copy_from(resumed + QUIET_AFTER_PRE_COPY),
            all => all.iter().for_each(|it| it.space.post_copy_from(resumed + QUIET)),
        }
        site.parts.iter_mut().for_each(|part| part.settled());
        for process in &self.processes {
            let (pid, moves) = (process.record.pid, process.record.arrival.moves);
            tracing::info!(%pid, from = %id.source, moves, "a process has arrived");
        }
        destination.finish(id, false);
        // The source is told next.
        let told_after_us = resumed.elapsed().as_secs_f64() * 1e6;
        for process in &self.processes {
            destination
                .arrivals
                .ran(process.record.pid, steps.clone(), told_after_us);
        }
    }
}

impl RebuiltProcess {
    /// Registers the process as being here. From now on its PID means the process, not the surrogate.
    fn enter(&mut self, destination: &Destination, by: MoveId) {
        let record = self.record.arrival.clone();
        let (pid, incarnation) = (record.pid, record.incarnation);
        let space = self.space.clone();
        let elsewhere = elsewhere(space.clone());
        destination.tasks.residents.insert(
            pid,
            Resident {
                moves: record.moves,
                command: record.command,
                incarnation,
                frozen: false,
                reaped: None,
                elsewhere,
            },
        );
        destination.arrivals.insert(
            pid,
            Arrival {
                ids: record.ids,
                images: record.images.into_iter().collect(),
                space: Some(space),
                relatives: record.relatives,
                verified_pages: self.verified_pages,
                by: Some(by),
                steps: Vec::new(),
                told_after_us: 0.0,
            },
        );
        lock(&destination.tasks.busy).insert(pid, by);
        destination
            .tasks
            .job_control
            .insert(pid, self.frozen.last_applied.clone());
        destination.tasks.hidden.remove(pid);
        // Watch it before its first instruction, so that its exit status is known.
        let pidfd = self
            .prepared
            .pidfd
            .take()
            .filter(|fd| dunlin_sys::pidfd::send(fd, 0, None).is_ok());
        match pidfd.map_or_else(|| destination.tasks.nest.pidfd(pid), |pidfd| Ok(Some(pidfd))) {
            Ok(Some(pidfd)) => {
                let watched = destination.tasks.exits.watch(pid, pidfd, record.uid);
                log("watching an arrived process", watched.map(|_| ()));
            }
            // It was killed. The kernel has told its parent here.
            Ok(None) => destination.tasks.exits.vanished(pid),
            Err(error) => tracing::error!(%pid, %error, "an arrived process cannot be watched"),
        }
    }
}
