//! Adds and removes blanks, if a tree has other processes in its freeze than in its plans.
//!
//! The blank of a process that has ended becomes a surrogate, which its parent finds like any child that does not move. The
//! task of a *latecomer*, a process that had no plan before the freeze, is forked from the blank of its parent.

use crate::destination::forks::Forks;
use crate::destination::preparation::PreparedProcess;
use crate::destination::site::Site;
use crate::error::{ArrivalError, during, family_not_made};
use crate::payload::{FrozenProcess, MemberChanges, Prepared};
use crate::transfer::StateReader;
use dunlin_checkpoint::restore::Blank;
use dunlin_process::descriptors::Files;
use dunlin_process::descriptors::nameless::bulk::FilePart;
use dunlin_process::image::{Child, Lineage};
use dunlin_process::namespaces::InnerPids;
use dunlin_process::steps;
use dunlin_proto::ids::Pid;
use dunlin_proto::relocation::MAX_MEMBERS;
use dunlin_tasks::surrogates::registry::HiddenKind;
use dunlin_tasks::surrogates::tasks::KnownRelatives;

/// The plan of a process that has no blank yet, and the content of its large files.
pub(super) struct Latecomer {
    pub(super) prepared: Prepared,
    parts: Vec<FilePart>,
}

impl Site {
    /// Reads how the members have changed, and gives up the blanks of those that are gone.
    pub(super) fn read_changes(
        &mut self,
        state: &mut StateReader,
        processes: &mut Vec<PreparedProcess>,
    ) -> Result<Vec<Latecomer>, ArrivalError> {
        let MemberChanges { gone, latecomers } = state.read()?;
        let count = processes.len().saturating_sub(gone.len()) + latecomers as usize;
        if count > MAX_MEMBERS {
            return Err(ArrivalError::Count(count));
        }
        let read = |_| {
            let prepared: Prepared = state.read()?;
            let parts = (0..prepared.parts).map(|_| state.read()).collect::<Result<_, _>>()?;
            Ok(Latecomer { prepared, parts })
        };
        let latecomers = (0..latecomers).map(read).collect::<Result<Vec<_>, ArrivalError>>()?;
        Blank::note_descriptions(&self.blanks, &mut self.common);
        // Children go first. The first process never goes.
        for index in (1..processes.len()).rev() {
            if gone.contains(&processes[index].target.pid) {
                let parent = processes.remove(index).plan.image.lineage.ppid;
                self.give_up(index, gone.contains(&parent))?;
            }
        }
        for Latecomer { prepared, .. } in &latecomers {
            for part in &mut self.parts {
                part.expect(&prepared.plan, &mut self.common)?;
            }
        }
        steps::mark("processes that have ended");
        Ok(latecomers)
    }

    /// Turns a blank into a surrogate. Its parent ends or reaps that, unless the parent is gone too.
    fn give_up(&mut self, index: usize, is_parent_gone: bool) -> Result<(), ArrivalError> {
        let tasks = &self.destination.tasks;
        let target = self.targets.remove(index);
        let pid = target.pid;
        self.stop_fetching(pid);
        let released = self.blanks.remove(index).give_up(&mut self.common);
        if !target.task.was_surrogate {
            tasks.hidden.insert(pid, HiddenKind::Relative);
        }
        let restored = tasks
            .surrogates
            .become_surrogate_again(pid, target.task.host, &target.comm);
        if is_parent_gone {
            tasks.surrogates.discard(pid);
        }
        self.destination.relatives.sweep_soon();
        released?;
        restored.map_err(during("giving up a process that has ended"))
    }

    /// Makes the blank of a latecomer, with an empty descriptor table. The descriptors are installed with those of all other
    /// blanks, so this puts the whole table into the essence.
    pub(super) fn add_latecomer(
        &mut self,
        Latecomer { mut prepared, parts }: Latecomer,
        frozen: &mut FrozenProcess,
    ) -> Result<PreparedProcess, ArrivalError> {
        let lineage = Lineage {
            // The task is new in any case. It must not be replaced, because only its parent's blank can fork it.
            needs_new_task: false,
            is_jailed: false,
            pgid: frozen.essence.lineage.pgid,
            sid: frozen.essence.lineage.sid,
            ..prepared.plan.image.lineage.clone()
        };
        self.fork(
            lineage.ppid,
            [lineage.pid, lineage.pgid, lineage.sid],
            b"dunlin-blank",
            &lineage.inner,
        )?;
        let mut known = KnownRelatives::default();
        self.parts
            .iter_mut()
            .try_for_each(|part| part.place(&lineage, &mut known))?;
        let (target, pidfd, relatives) = self.make_place(&lineage, &mut known)?;
        steps::mark("making tasks");
        let files = &mut prepared.plan.image.files;
        frozen.essence.files.get_or_insert_with(|| files.outline());
        *files = Files {
            nameless: std::mem::take(&mut files.nameless),
            ..Files::default()
        };
        self.prepare_one(&target, &mut prepared, &Forks::none(self))?;
        let Prepared { plan, image, .. } = prepared;
        parts.iter().try_for_each(|part| self.write_part(&plan, part))?;
        let blank = self.blanks.last().ok_or(NO_PARENT)?;
        blank.expand_pages(&plan, &mut frozen.essence)?;
        Ok(PreparedProcess {
            target,
            pidfd,
            relatives,
            plan,
            image,
        })
    }

    /// Makes a running surrogate as the child of a blank.
    pub(super) fn fork(
        &self,
        parent: Pid,
        [pid, pgid, sid]: [Pid; 3],
        comm: &[u8],
        inner: &InnerPids,
    ) -> Result<(), ArrivalError> {
        let parent = self
            .blanks
            .iter()
            .find(|blank| blank.tracee.pid == parent)
            .ok_or(NO_PARENT)?;
        let child = Child {
            pid,
            pgid,
            sid,
            along: false,
            continued: false,
            ended: None,
            stop: None,
            comm: comm.to_vec(),
        };
        let surrogates = &self.destination.tasks.surrogates;
        let made = surrogates.make_children(parent.tracee.host, parent.scratch(), &[child], inner);
        made.map_err(|error| family_not_made(pid, "making its entry", error))
    }
}

const NO_PARENT: ArrivalError = ArrivalError::Protocol("a new process is not the child of a member");
