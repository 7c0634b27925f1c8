//! What the destination does after the decision: it lets the processes run, or removes what was made for them.
//!
//! This also applies to processes that an earlier daemon has rebuilt. What a later daemon must know of a process is
//! stored before the process runs. After an abort, a task that was made for the move is ended, and one that was a
//! surrogate becomes one again.

use crate::failure::log;
use crate::memory::arrivals::{Arrival, ArrivalRecord, elsewhere};
use crate::moves::destination::{Incoming, Target};
use crate::moves::payload::FrozenProcess;
use crate::moves::records::WaitingProcess;
use crate::surrogates::registry::{HiddenKind, Resident};
use dunlin_nest::tasks::children_of;
use dunlin_process::capture::abandoned::{Abandoned, Locker};
use dunlin_process::descriptors::{Common, Files};
use dunlin_process::error::RestoreError;
use dunlin_process::files::NestFiles;
use dunlin_process::image::Plan;
use dunlin_process::restore::Blank;
use dunlin_process::{locks, steps};
use dunlin_proto::control::Side;
use dunlin_proto::ids::{ImageId, MoveId};
use dunlin_sys::mutex::lock;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a program runs before the drain and the cleanup begin. Its first page faults must not wait behind them.
const QUIET: Duration = Duration::from_millis(3);

impl Incoming {
    /// Lets the processes run. From now on they belong to this node.
    pub(super) fn resume(&mut self) {
        let nest = NestFiles::new(self.mover.nest.root(), &self.mover.config.shared);
        for renaming in std::mem::take(&mut self.common.renamings).values() {
            if let Err(error) = nest.carry_out(renaming) {
                let path = String::from_utf8_lossy(&renaming.to);
                tracing::error!(%path, %error, "a file of a process that arrived could not get its name");
            }
        }
        self.resume_waiting();
        steps::mark("asking the home");
        for index in 0..self.frozen.len() {
            self.mover.arrivals.remember(&self.arrival_of(index));
        }
        steps::mark("keeping the record of the arrival");
        self.arriving.speak(&self.mover.edge);
        // Enter all of them before any runs, so that a signal from one to another reaches the process and not a
        // surrogate.
        for index in 0..self.frozen.len() {
            self.enter(index);
        }
        steps::mark("sockets and signals");
        let blanks = std::mem::take(&mut self.blanks);
        // Take all file locks before any process runs, because it could take a lock that another one has.
        let copies = blanks.iter().filter_map(Blank::holder);
        self.mover.take_locks(self.id, copies.collect());
        steps::mark("locks of files");
        for (blank, process) in blanks.iter().zip(&self.frozen) {
            let pid = blank.tracee.pid;
            match blank.resume(&process.essence) {
                Ok(()) => {}
                // It was killed. Its end is reported like any other.
                Err(RestoreError::Died(_)) => tracing::debug!(%pid, "a granted process has ended before it ran"),
                Err(error) => tracing::error!(%pid, %error, "a granted process could not be resumed"),
            }
        }
        let resumed = Instant::now();
        self.steps = steps::take(Side::Destination);
        self.common = Common::default();
        self.arriving.let_go();
        for target in self.targets.iter().filter(|target| target.task.was_surrogate) {
            log(
                "unregistering a surrogate",
                self.mover.nest.unregister_surrogate(target.pid),
            );
        }
        // The source holds the packets of sockets until it is told of the resume.
        if self.sockets.is_empty() {
            std::thread::sleep(QUIET.saturating_sub(resumed.elapsed()));
        }
        drop(blanks);
        self.spaces.values().for_each(|space| space.drain_from(resumed + QUIET));
        for index in 0..self.frozen.len() {
            self.arrive(index);
        }
        self.mover.finish(self.id, false);
        // The source is told next.
        let told_after_us = resumed.elapsed().as_secs_f64() * 1e6;
        for process in &self.frozen {
            let pid = process.essence.lineage.pid;
            self.mover.arrivals.ran(pid, self.steps.clone(), told_after_us);
        }
    }

    /// The record of a process that waits for the decision.
    pub(super) fn waiting_process(&self, index: usize) -> WaitingProcess {
        let Target { pid, task, comm, .. } = &self.targets[index];
        WaitingProcess {
            pid: *pid,
            host: task.host,
            comm: comm.clone(),
            arrival: self.arrival_of(index),
            sockets: self.kept_sockets[index].clone(),
            locks: locks::of(files_of(&self.frozen[index], &self.prepared[index].plan)),
        }
    }

    /// Lets the processes run that an earlier daemon has rebuilt.
    fn resume_waiting(&mut self) {
        /// The daemon of the node that has the pages may have to be restarted, too.
        const PATIENCE: Duration = Duration::from_secs(60);
        let (mover, mut spaces) = (&self.mover, BTreeMap::new());
        let (mut waiting, mut wanted) = (Vec::new(), Vec::new());
        for (process, space) in std::mem::take(&mut self.waiting) {
            let pid = process.pid;
            // If the earlier daemon was about to resume the process, it is known already, and its pages are served.
            let is_known = mover.arrivals.get(pid).is_some();
            mover.arrivals.remember(&process.arrival);
            mover.hidden.remove(pid);
            let arrived = match is_known {
                true => Ok(None),
                false => mover.arrivals.restore_one(process.arrival),
            };
            spaces.extend(space.map(|space| (pid, space)));
            wanted.extend((!process.locks.is_empty()).then_some((pid, process.host, process.locks)));
            waiting.push((pid, process.host, process.sockets, arrived));
        }
        mover.arrivals.serve_spaces_again(spaces);
        let stop = |(pid, host, locks)| mover.locker(pid, host, |_: &Abandoned| Ok(locks));
        let lockers: Vec<Locker> = wanted.into_iter().filter_map(stop).collect();
        mover.take_locks(self.id, lockers.iter().filter_map(Locker::holder).collect());
        drop(lockers);
        for (pid, host, sockets, arrived) in waiting {
            log("unregistering a surrogate", mover.nest.unregister_surrogate(pid));
            let spoken = crate::network::sockets::recovery::speak(&mover.edge, host, &sockets);
            log("letting sockets of an earlier daemon go on", spoken);
            mover.let_run_on_within(pid, host, PATIENCE);
            match arrived {
                Ok(None) => {}
                Ok(Some(ended)) => mover.ends.vanished(ended, &**mover),
                Err(error) => tracing::error!(%pid, %error, "an arrived process cannot be watched"),
            }
        }
    }

    /// The record of an arriving process for later daemons. It is stored before the process runs.
    fn arrival_of(&self, index: usize) -> ArrivalRecord {
        let process = &self.frozen[index];
        let lineage = &process.essence.lineage;
        let member = self.members.iter().find(|m| m.pid == lineage.pid);
        let mut images: BTreeMap<ImageId, MoveId> = process.images.iter().copied().collect();
        images.insert(self.prepared[index].image, self.id);
        if !process.shared.is_empty() {
            // The images of the other processes have some of its shared memory.
            let serves = |process: &FrozenProcess| process.shared.iter().any(|place| place.is_served);
            let others = self.frozen.iter().zip(&self.prepared);
            images.extend(
                others
                    .filter(|(other, _)| serves(other))
                    .map(|(_, its)| (its.image, self.id)),
            );
        }
        ArrivalRecord {
            pid: lineage.pid,
            moves: lineage.moves + 1,
            command: lineage.command.clone(),
            incarnation: member.map(|m| m.incarnation.after_commit()).unwrap_or_default(),
            ids: member.map(|m| m.ids.clone()).unwrap_or_default(),
            images: images.into_iter().collect(),
            relatives: self.relatives[index].clone(),
            uid: process.essence.traits.uids[0],
        }
    }

    /// Registers a process as being here. From now on its PID means the process, not the surrogate.
    fn enter(&mut self, index: usize) {
        let record = self.arrival_of(index);
        let (pid, incarnation) = (record.pid, record.incarnation);
        let mover = &self.mover;
        let space = self.spaces[&index].clone();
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
                verified_pages: self.verified.get(&pid).copied(),
                by: Some(self.id),
                steps: Vec::new(),
                told_after_us: 0.0,
            },
        );
        lock(&mover.busy).insert(pid, self.id);
        mover.job_control.insert(pid, self.frozen[index].last_applied.clone());
        mover.hidden.remove(pid);
        // Watch it before its first instruction, so that its exit status is known.
        let pidfd = self.targets[index]
            .pidfd
            .take()
            .filter(|fd| dunlin_sys::pidfd::send(fd, 0, None).is_ok());
        match pidfd.map_or_else(|| mover.nest.pidfd(pid), |pidfd| Ok(Some(pidfd))) {
            Ok(Some(pidfd)) => {
                let uid = self.frozen[index].essence.traits.uids[0];
                let watched = mover.exits.watch(pid, pidfd, uid);
                log("watching an arrived process", watched.map(|_| ()));
            }
            // It was killed. The kernel has told its parent here.
            Ok(None) => mover.ends.vanished(pid, &**mover),
            Err(error) => tracing::error!(%pid, %error, "an arrived process cannot be watched"),
        }
    }

    /// Finishes the arrival of a process that runs.
    fn arrive(&self, index: usize) {
        let process = &self.frozen[index];
        let lineage = &process.essence.lineage;
        let (pid, mover) = (lineage.pid, &self.mover);
        let streams = files_of(process, &self.prepared[index].plan).streams();
        mover.streams.arrived(pid, &streams);
        tracing::info!(%pid, from = %self.id.source, moves = lineage.moves + 1, "a process has arrived");
    }

    /// Removes everything that was made for the move.
    pub(super) fn destroy(&mut self) {
        self.families.clear();
        for (process, space) in std::mem::take(&mut self.waiting) {
            self.mover.stand_for(process.pid, process.host, &process.comm);
            if let Some(space) = space {
                self.mover
                    .arrivals
                    .hand_over(BTreeMap::from([(process.pid, space)]), None);
            }
        }
        let nest = NestFiles::new(self.mover.nest.root(), &self.mover.config.shared);
        log("removing files and shared memory", self.common.remove(&nest));
        // After a failure, one task is half restored. Those after it are still as they were found or made.
        let touched = std::mem::take(&mut self.blanks).len() + 1;
        for (index, Target { pid, task, comm, .. }) in std::mem::take(&mut self.targets).into_iter().enumerate() {
            self.mover.job_control.remove(pid);
            if let Some(space) = self.mover.ahead.remove(self.id, pid) {
                // The result does not matter: no page is installed after this.
                drop(space.withdraw());
            }
            if !task.was_surrogate {
                // The surrogate of its parent will report its end, which must not be passed on.
                self.mover.hidden.insert(pid, HiddenKind::Leaving);
                // Its children are surrogates that were made for this move. They would keep its PID in use.
                for (child, _) in children_of(task.host) {
                    self.mover.surrogates.discard(child);
                }
                if let Some(host) = rustix::process::Pid::from_raw(task.host) {
                    let _ = rustix::process::kill_process(host, rustix::process::Signal::KILL);
                }
            } else if index < touched {
                let restored = self.mover.surrogates.become_surrogate_again(pid, task.host, &comm);
                log("making a surrogate stand again", restored);
            }
        }
        self.relatives.clear();
        self.spaces.clear();
        self.common = Common::default();
        self.mover.finish(self.id, true);
    }
}

/// The descriptors of a process in the freeze.
fn files_of<'a>(process: &'a FrozenProcess, plan: &'a Plan) -> &'a Files {
    process.essence.files.as_ref().unwrap_or(&plan.image.files)
}
