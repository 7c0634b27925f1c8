//! Gives the blanks the state that the source has captured in the freeze.
//!
//! No program runs here before the decision. A blank that has its state waits in the script loop, even if this daemon
//! dies.

use crate::moves::destination::preparation::family_not_made;
use crate::moves::destination::{Incoming, Target};
use crate::moves::payload::{self, Frozen, FrozenProcess};
use crate::network::sockets;
use crate::surrogates::registry::HiddenKind;
use dunlin_cluster::relocation::Limits;
use dunlin_process::descriptors::socket::FrozenSocket;
use dunlin_process::error::RestoreError;
use dunlin_process::restore::Blank;
use dunlin_process::{steps, verify};
use dunlin_proto::relocation::Reason;
use dunlin_sys::mutex::lock;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

impl Incoming {
    /// Reads what was captured in the freeze.
    fn read_essences(&mut self, sockets: u32) -> Result<(Vec<FrozenProcess>, Vec<FrozenSocket>), Reason> {
        let state = self.state.as_mut().ok_or("an essence came before its plan")?;
        state.set_patience(Limits::of(self.blanks.len()).parked);
        let mut processes: Vec<FrozenProcess> = Vec::with_capacity(self.blanks.len());
        for blank in &self.blanks {
            let process: FrozenProcess = state.read()?;
            if process.essence.lineage.pid != blank.tracee.pid {
                return Err("the essence is not of the processes that were prepared".into());
            }
            processes.push(process);
        }
        let sockets: Result<_, String> = (0..sockets).map(|_| state.read()).collect();
        Ok((processes, sockets?))
    }

    /// Rebuilds all processes of the move. After an error, [`destroy`](Incoming::destroy) removes what was made.
    pub(super) fn rebuild(&mut self, payload: &[u8]) -> Result<(), Reason> {
        steps::begin(Instant::now());
        let Frozen { sockets } = payload::decode(payload)?;
        let (processes, sockets) = self.read_essences(sockets)?;
        steps::mark("reading the essence");
        for blank in &self.blanks {
            if let Some(held) = self.mover.adjusted_here(blank.tracee.pid).map_err(|e| e.to_string())? {
                return Err(RestoreError::Obstacles(vec![held]).into());
            }
        }
        self.rebuild_sockets(sockets)?;
        steps::mark("sockets");
        self.with_kit(|this, kit| {
            let essences = processes.iter().map(|process| &process.essence);
            Blank::load_descriptors(&mut this.blanks, essences, kit)
        })?;
        steps::mark("descriptors");
        // Hold back news of its children until it has arrived.
        for blank in &self.blanks {
            self.mover.job_control.hold(blank.tracee.pid);
        }
        let unserved = |error| format!("the pager could not take its memory: {error}");
        let sharing: Vec<usize> = (0..processes.len())
            .filter(|index| !processes[*index].shared.is_empty())
            .collect();
        self.join_families(&sharing).map_err(unserved)?;
        for (index, process) in processes.iter().enumerate() {
            let came = self.stop_filling(index, process)?;
            let mut stale = process.ahead.as_ref().map_or(Vec::new(), |ahead| ahead.stale.clone());
            // Pages that have to be fetched again, and have not come yet, are here in an older version.
            let awaited = came.iter().flat_map(|came| came.map.runs_away());
            stale.extend(awaited.map(|(_, start, pages)| (start, pages)));
            let known = self.mover.hidden.job(self.blanks[index].tracee.pid);
            let known = known.is_some_and(|job| lock(&job).stopped);
            self.blanks[index].settle_stop(&process.essence, known)?;
            self.check_segments(index, process)?;
            let remade = self.with_kit(|this, kit| this.blanks[index].load(&process.essence, &stale, kit))?;
            let blank = &self.blanks[index];
            let ordered = self.mover.relays.order_by_segments(blank.files(), blank.space());
            ordered.map_err(|e| format!("its relayed descriptors: {e}"))?;
            self.make_children(index, process)?;
            steps::mark("children");
            self.make_page_map(index, process, came.map(|came| (came, remade)))?;
        }
        let holdings: Vec<_> = self.blanks.iter().map(Blank::holding).collect();
        let refreshed = self.refresh.finish(self.mover.nest.root(), &holdings);
        refreshed.map_err(|obstacle| RestoreError::Obstacles(vec![*obstacle]))?;
        steps::mark("caches of files");
        self.serve(processes.iter().any(FrozenProcess::needs_all_pages))
            .map_err(unserved)?;
        steps::mark("giving the memory to the pager");
        for (index, process) in processes.into_iter().enumerate() {
            self.await_all(index, &process)?;
            self.blanks[index].complete(&process.essence)?;
            steps::mark("rseq areas and clocks");
            self.verify(index, &process)?;
            self.frozen.push(process);
        }
        self.kept_sockets = self
            .blanks
            .iter()
            .map(|blank| sockets::recovery::kept(&self.arriving, &self.sockets, blank.files()))
            .collect();
        self.show_children()?;
        for (blank, process) in self.blanks.iter().zip(&self.frozen) {
            let lineage = &process.essence.lineage;
            // The settings of the terminal are known where the leader of its session is.
            if let Some((run, state)) = lineage.terminal.filter(|_| lineage.sid == lineage.pid) {
                let set = self.mover.streams.set_terminal(run, &state);
                set.map_err(|e| format!("the terminal of process {}: {e}", lineage.pid))?;
                blank.set_foreground(state.foreground).map_err(|e| e.to_string())?;
            }
        }
        self.with_kit(|this, kit| Blank::publish(&this.blanks, kit))?;
        for (blank, process) in self.blanks.iter().zip(&self.frozen) {
            blank.outlive(&process.essence).map_err(|e| e.to_string())?;
        }
        steps::mark("outliving the daemon");
        Ok(())
    }

    /// Gives the sockets the state that the old ones have at the source.
    fn rebuild_sockets(&mut self, frozen: Vec<FrozenSocket>) -> Result<(), Reason> {
        if frozen.is_empty() && self.arriving.is_empty() {
            return Ok(());
        }
        let started = Instant::now();
        let network = self.mover.network().map_err(|e| e.to_string())?;
        self.arriving
            .rebuild(&self.mover.edge, network.as_fd(), &frozen, &mut self.common)
            .map_err(|e| e.to_string())?;
        if !frozen.is_empty() {
            tracing::debug!(
                sockets = frozen.len(),
                sockets_us = started.elapsed().as_micros(),
                "sockets"
            );
        }
        self.sockets = frozen;
        Ok(())
    }

    /// Lets each parent wait for the stops and continuations of its children in this move that it has not waited for
    /// yet.
    fn show_children(&self) -> Result<(), Reason> {
        let show = |parent: &Blank, process: &FrozenProcess, target: &Target| -> Result<(), RestoreError> {
            let children = &process.essence.lineage.children;
            for child in children.iter().filter(|child| child.along) {
                let is_stop = child.stop.as_ref().is_some_and(|stop| stop.waitable);
                if !is_stop && !child.continued {
                    continue;
                }
                let mut both = self.blanks.iter().zip(&self.frozen);
                match both.find(|(blank, _)| blank.tracee.pid == child.pid) {
                    Some((blank, process)) if is_stop => blank.show_stopped(&process.essence)?,
                    Some((blank, process)) => blank.show_continued(&process.essence)?,
                    None => {}
                }
            }
            match children.iter().any(|child| child.along) {
                true => parent.unhear_children(&process.essence, target.task.was_surrogate, false),
                false => Ok(()),
            }
        };
        let mut all = self.blanks.iter().zip(&self.frozen).zip(&self.targets);
        all.try_for_each(|((blank, process), target)| show(blank, process, target).map_err(Reason::from))
    }

    /// Makes surrogates of the children that do not move with the process, so that it can wait for them.
    fn make_children(&mut self, index: usize, process: &FrozenProcess) -> Result<(), Reason> {
        let mut children = process.essence.lineage.children.clone();
        children.retain(|child| !child.along);
        let blank = &self.blanks[index];
        if !children.is_empty() {
            self.mover
                .surrogates
                .make_children(blank.tracee.host, blank.scratch(), &children)
                .map_err(|e| family_not_made(blank.tracee.pid, "making surrogates of its children", &e))?;
        }
        let compared = self
            .mover
            .surrogates
            .compare_family(blank.tracee.host, &process.essence.lineage);
        let reaped = compared.map_err(|e| e.to_string())?;
        if children.is_empty() && !reaped {
            return Ok(());
        }
        // The children that move with it are dealt with when they are here.
        blank
            .unhear_children(&process.essence, self.targets[index].task.was_surrogate, reaped)
            .map_err(|e| format!("waiting for its children: {e}"))?;
        let made = children.iter().map(|c| c.pid);
        self.relatives[index].extend(made.filter(|pid| self.mover.hidden.kind(*pid) == Some(HiddenKind::Relative)));
        Ok(())
    }

    /// Compares the copy with the original, which is stopped at the source, if that was asked for.
    fn verify(&mut self, index: usize, process: &FrozenProcess) -> Result<(), Reason> {
        const PATIENCE: Duration = Duration::from_secs(240);
        let Some(source) = &process.digest else { return Ok(()) };
        let blank = &self.blanks[index];
        verify::compare_space(blank.tracee.host, blank.space(), blank.hole())?;
        verify::compare_threads(blank, &process.essence)?;
        verify::compare_files(blank.tracee.host, blank.files())?;
        self.arriving.verify(&self.sockets)?;
        if self.spaces[&index].wait_finished(PATIENCE).is_none() {
            return Err("the pages did not come in time to be compared".into());
        }
        let copy = blank.digest(&process.essence).map_err(|e| e.to_string())?;
        let pages = verify::compare_pages(source, &copy)?;
        tracing::debug!(pages, "verified");
        self.verified.insert(blank.tracee.pid, pages);
        Ok(())
    }
}
