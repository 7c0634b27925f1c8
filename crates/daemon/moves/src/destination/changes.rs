//! Adds and removes blanks, if a tree has other processes in its freeze than in its plans.
//!
//! The blank of a process that has ended becomes a surrogate, which its parent finds like any child that does not move. The
//! task of a *latecomer*, a process that had no plan before the freeze, is forked from the blank of its parent. So it inherits
//! the namespaces, filters and rights that the process has inherited, and gets the rest as the process has got it.

use crate::destination::forks::Forks;
use crate::destination::preparation::PreparedProcess;
use crate::destination::site::Site;
use crate::error::{ArrivalError, during, family_not_made};
use crate::payload::{FrozenProcess, MemberChanges, Prepared};
use crate::transfer::StateReader;
use dunlin_checkpoint::restore::Blank;
use dunlin_nest::tasks::{children_of, is_zombie, task};
use dunlin_peers::timers;
use dunlin_process::descriptors::Files;
use dunlin_process::descriptors::nameless::bulk::FilePart;
use dunlin_process::image::{Child, Lineage};
use dunlin_process::namespaces::InnerPids;
use dunlin_process::steps;
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use dunlin_proto::relocation::MAX_MEMBERS;
use dunlin_sys::procfs::memory_available;
use dunlin_tasks::surrogates::registry::HiddenKind;
use dunlin_tasks::surrogates::tasks::KnownRelatives;
use std::collections::BTreeSet;
use std::time::Duration;
use std::{io, slice};

/// How long a surrogate may take to end, and how often to look.
const ENDS_WITHIN: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_micros(100);
const ENDING: &str = "giving up a process that has ended";
const NO_MAKER: ArrivalError = ArrivalError::Protocol("no member can make the task of a new process");

/// The plan of a process that has no blank yet, and the content of its large files.
pub(super) struct Latecomer {
    pub(super) prepared: Prepared,
    parts: Vec<FilePart>,
}

/// A planned process that is no member any more, and whose blank has become a surrogate.
pub(super) struct FormerMember {
    pid: Pid,
    host: i32,
    parent: Pid,
}

/// How the processes of the freeze differ from those of the plans.
#[derive(Default)]
pub(super) struct Changes {
    /// Children come first.
    pub(super) former: Vec<FormerMember>,
    pub(super) latecomers: Vec<Latecomer>,
}

impl Site {
    /// Reads how the members have changed, and gives up the blanks of those that are gone.
    pub(super) fn read_changes(
        &mut self,
        state: &mut StateReader,
        processes: &mut Vec<PreparedProcess>,
    ) -> Result<Changes, ArrivalError> {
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
        let needed: u64 = latecomers.iter().map(|it| it.prepared.plan.resident_bytes).sum();
        if needed > 0 && memory_available().is_some_and(|free| free < needed) {
            return Err(ArrivalError::NoRoom(needed >> 20));
        }
        Blank::note_descriptions(&self.blanks, &mut self.common);
        let mut former = Vec::new();
        // The first process never goes.
        for index in (1..processes.len()).rev() {
            if gone.contains(&processes[index].target.pid) {
                let PreparedProcess { target, plan, .. } = processes.remove(index);
                self.give_up(index)?;
                former.push(FormerMember {
                    pid: target.pid,
                    host: target.task.host,
                    parent: plan.image.lineage.ppid,
                });
            }
        }
        for Latecomer { prepared, .. } in &latecomers {
            for part in &mut self.parts {
                part.expect(&prepared.plan, &mut self.common)?;
            }
        }
        steps::mark("processes that have ended");
        Ok(Changes { former, latecomers })
    }

    /// Turns a blank into a surrogate.
    fn give_up(&mut self, index: usize) -> Result<(), ArrivalError> {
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
        self.destination.relatives.sweep_soon();
        released?;
        restored.map_err(during(ENDING))
    }

    /// Ends the surrogates of former members that are in the way of the `present` ones. The kernel then gives their children to
    /// the process that has adopted them on the source. Any other surrogate is left to its parent.
    pub(super) fn end_former(&self, former: &[FormerMember], present: &[&Lineage]) -> Result<(), ArrivalError> {
        let surrogates = &self.destination.tasks.surrogates;
        let members = BTreeSet::from_iter(present.iter().map(|lineage| lineage.pid));
        for &FormerMember { pid, host, parent } in former.iter().filter(|one| !members.contains(&one.pid)) {
            let has_orphan = children_of(host).iter().any(|(child, _)| members.contains(child));
            let is_parent_former = former.iter().any(|other| other.pid == parent);
            if has_orphan && (members.contains(&parent) || is_parent_former) {
                let mut children = present.iter().flat_map(|lineage| &lineage.children);
                // Without a zombie, the parent has had the status already.
                let status = children.find(|child| child.pid == pid).and_then(|child| child.ended);
                let ended = surrogates.end(pid, status.map_or(ExitStatus::Unknown, dunlin_nest::status::decode));
                ended.map_err(during(ENDING))?;
            } else if has_orphan || is_parent_former {
                // This spares the surrogate at the home of the process, which gets the status from the source.
                surrogates.discard(pid);
            }
            if has_orphan && !timers::wait_until(ENDS_WITHIN, POLL, || is_zombie(host)) {
                return Err(during(ENDING)(io::Error::from(io::ErrorKind::TimedOut)));
            }
        }
        Ok(())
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
            inner: frozen.essence.lineage.inner.clone(),
            ..prepared.plan.image.lineage.clone()
        };
        self.make_task(&lineage)?;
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
        let blank = self.blanks.last().ok_or(NO_MAKER)?;
        blank.expand_pages(&plan, &mut frozen.essence)?;
        Ok(PreparedProcess {
            target,
            pidfd,
            relatives,
            plan,
            image,
        })
    }

    /// Makes the running surrogate of a latecomer, in its session and below its parent.
    fn make_task(&self, lineage: &Lineage) -> Result<(), ArrivalError> {
        let tasks = &self.destination.tasks;
        let child = Child {
            pid: lineage.pid,
            pgid: lineage.pgid,
            sid: lineage.sid,
            along: false,
            continued: false,
            ended: None,
            stop: None,
            comm: b"dunlin-blank".to_vec(),
        };
        let parent = self.blank_of(lineage.ppid);
        let is_in_session = |blank: &&Blank| task(blank.tracee.host).is_some_and(|task| task.session == lineage.sid);
        if lineage.sid == lineage.pid || parent.as_ref().is_some_and(is_in_session) {
            return self.fork(lineage.ppid, &child, &lineage.inner);
        }
        if tasks.nest.host_pid(lineage.pid)?.is_some() {
            return Ok(());
        }
        // It is an orphan. Parents come first, and have the most rights.
        let maker = self.blanks.iter().find(is_in_session).or(parent).ok_or(NO_MAKER)?;
        let made = tasks
            .surrogates
            .make_grandchild(maker.tracee.host, maker.scratch(), &child, &lineage.inner);
        made.map_err(|error| family_not_made(lineage.pid, "making its entry", error))?;
        Ok(maker.discard_child_signal()?)
    }

    /// Makes a running surrogate as the child of a blank.
    pub(super) fn fork(&self, parent: Pid, child: &Child, inner: &InnerPids) -> Result<(), ArrivalError> {
        let parent = self.blank_of(parent).ok_or(NO_MAKER)?;
        let surrogates = &self.destination.tasks.surrogates;
        let made = surrogates.make_children(parent.tracee.host, parent.scratch(), slice::from_ref(child), inner);
        made.map_err(|error| family_not_made(child.pid, "making its entry", error))
    }

    fn blank_of(&self, pid: Pid) -> Option<&Blank> {
        self.blanks.iter().find(|blank| blank.tracee.pid == pid)
    }
}
