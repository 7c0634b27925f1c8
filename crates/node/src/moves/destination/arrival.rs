//! Lets rebuilt processes run, after the commit. What a later daemon must know of a process is stored before it runs.

use crate::failure::log;
use crate::memory::arrivals::{Arrival, elsewhere};
use crate::moves::destination::rebuild::{RebuiltArrival, RebuiltProcess};
use crate::moves::destination::site::Site;
use crate::moves::mover::Mover;
use crate::surrogates::registry::Resident;
use dunlin_process::descriptors::Common;
use dunlin_process::error::RestoreError;
use dunlin_process::restore::Blank;
use dunlin_process::steps;
use dunlin_proto::control::Side;
use dunlin_proto::ids::MoveId;
use dunlin_sys::mutex::lock;
use std::time::{Duration, Instant};

/// How long a program runs before the drain and the cleanup begin. Its first page faults must not wait behind them.
pub(super) const QUIET: Duration = Duration::from_millis(3);

impl RebuiltArrival {
    /// Lets the processes run. From now on they belong to this node.
    pub(super) fn resume(&mut self, site: &mut Site) {
        let (mover, id) = (&*site.mover, site.id);
        steps::mark("asking the home");
        for process in &self.processes {
            mover.arrivals.remember(&process.record.arrival);
        }
        steps::mark("keeping the record of the arrival");
        site.sockets.speak(&mover.edge);
        // Enter all of them before any runs, so that a signal from one to another reaches the process and not a
        // surrogate.
        for process in &mut self.processes {
            process.enter(mover, id);
        }
        steps::mark("sockets and signals");
        let blanks = std::mem::take(&mut site.blanks);
        // Take all file locks before any process runs, because it could take a lock that another one has.
        let copies = blanks.iter().filter_map(Blank::holder);
        mover.takers.take(id, copies.collect());
        steps::mark("locks of files");
        for (blank, process) in blanks.iter().zip(&self.processes) {
            let pid = blank.tracee.pid;
            match blank.resume(&process.frozen.essence) {
                Ok(()) => {}
                // It was killed. Its end is reported like any other.
                Err(RestoreError::Died(_)) => tracing::debug!(%pid, "a granted process has ended before it ran"),
                Err(error) => tracing::error!(%pid, %error, "a granted process could not be resumed"),
            }
        }
        let resumed = Instant::now();
        let steps = steps::take(Side::Destination);
        site.common = Common::default();
        site.sockets.let_go();
        for target in site.targets.iter().filter(|target| target.task.was_surrogate) {
            log("unregistering a surrogate", mover.nest.unregister_surrogate(target.pid));
        }
        // The source holds the packets of sockets until it is told of the resume.
        if self.sockets.is_empty() {
            std::thread::sleep(QUIET.saturating_sub(resumed.elapsed()));
        }
        drop(blanks);
        for process in &self.processes {
            process.space.drain_from(resumed + QUIET);
        }
        for process in &self.processes {
            let (pid, moves) = (process.record.pid, process.record.arrival.moves);
            mover
                .streams
                .arrived(pid, &process.prepared.files(&process.frozen).streams());
            tracing::info!(%pid, from = %id.source, moves, "a process has arrived");
        }
        mover.finish(id, false);
        // The source is told next.
        let told_after_us = resumed.elapsed().as_secs_f64() * 1e6;
        for process in &self.processes {
            mover.arrivals.ran(process.record.pid, steps.clone(), told_after_us);
        }
    }
}

impl RebuiltProcess {
    /// Registers the process as being here. From now on its PID means the process, not the surrogate.
    fn enter(&mut self, mover: &Mover, by: MoveId) {
        let record = self.record.arrival.clone();
        let (pid, incarnation) = (record.pid, record.incarnation);
        let space = self.space.clone();
        let elsewhere = elsewhere(space.clone());
        mover.residents.insert(
            pid,
            Resident {
                moves: record.moves,
                command: record.command,
                incarnation,
                frozen: false,
                elsewhere,
            },
        );
        mover.arrivals.insert(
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
        lock(&mover.busy).insert(pid, by);
        mover.job_control.insert(pid, self.frozen.last_applied.clone());
        mover.hidden.remove(pid);
        // Watch it before its first instruction, so that its exit status is known.
        let pidfd = self
            .prepared
            .pidfd
            .take()
            .filter(|fd| dunlin_sys::pidfd::send(fd, 0, None).is_ok());
        match pidfd.map_or_else(|| mover.nest.pidfd(pid), |pidfd| Ok(Some(pidfd))) {
            Ok(Some(pidfd)) => {
                let watched = mover.exits.watch(pid, pidfd, record.uid);
                log("watching an arrived process", watched.map(|_| ()));
            }
            // It was killed. The kernel has told its parent here.
            Ok(None) => mover.ends.vanished(pid, mover),
            Err(error) => tracing::error!(%pid, %error, "an arrived process cannot be watched"),
        }
    }
}
