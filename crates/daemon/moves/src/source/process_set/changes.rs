//! Lets the members of an open tree change during its move. The plans are a head start, and no condition.
//!
//! A planned process that ends is forgotten. A *latecomer* has no plan when the freeze begins. It is examined and stopped after
//! the others, and its memory follows on demand. A process that executes another program is forgotten, and is a latecomer then.

use super::{MAX_ROUNDS, ProcessSet};
use crate::NEST_FILTERS;
use crate::outcome::MoveOutcome;
use crate::parts::SourceParts;
use crate::preflight::{Outsiders, Purpose};
use dunlin_checkpoint::capture::Source;
use dunlin_nest::tasks::{has_ended, is_zombie, task};
use dunlin_peers::timers;
use dunlin_process::error::CaptureError;
use dunlin_process::machine::Machine;
use dunlin_process::memory::working_set::private_bytes;
use dunlin_process::surroundings::is_younger;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::newcomers;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A latecomer gets its own copy of the pages that it shares with its parent. All together may have so many bytes.
const MOST_FORKED_BYTES: u64 = 128 << 20;
/// Under a limit of memory, they may have this part of the limit.
const PART_OF_LIMIT: u64 = 8;
/// A young child with more gets a plan, which keeps its pages shared.
const SMALL_FORK_BYTES: u64 = 4 << 20;
/// More young children are a server that grows. They would be in the freeze, and make it long.
const MOST_UNPLANNED: usize = 32;
/// How long a latecomer may be in a state that passes, such as between vfork(2) and execve(2).
const SETTLES_WITHIN: Duration = Duration::from_millis(200);
/// How long a process may take from its exit(2) until its parent can wait for it.
const ENDS_WITHIN: Duration = Duration::from_millis(200);
const POLL: Duration = Duration::from_micros(200);

/// Whether no tree with this process is open. The destination forks a latecomer from its parent's blank, and could not rebuild
/// it under a seccomp filter or in a PID namespace.
pub(crate) fn is_restricted(host: i32) -> bool {
    let status = ProcDir::process(host).status();
    status.is_ok_and(|it| it.inner_ids().is_some() || it.seccomp_filters > Some(NEST_FILTERS as u32))
}

/// The private memory of those processes that have executed no program, and so may share it with their parents.
fn forked_bytes(hosts: &[i32]) -> u64 {
    let dirs = hosts.iter().map(|host| ProcDir::process(*host));
    private_bytes(&Vec::from_iter(
        dirs.filter(|dir| dir.stat().is_ok_and(|it| it.is_only_forked())),
    ))
}

impl ProcessSet {
    /// Makes the tree open if it can be, and then plans no process that is younger than `young`. Most of those end before the
    /// freeze. A tree that has just started is planned whole.
    pub(crate) fn open(&mut self, young: Duration) -> Result<(), MoveOutcome> {
        self.is_open = !self.members.iter().any(|it| is_restricted(it.1));
        if !self.is_open || is_younger(self.members[0].1, young * 2) {
            return Ok(());
        }
        let (mut late, mut parents_of_planned) = (BTreeSet::new(), BTreeSet::new());
        for &(pid, host) in self.members[1..].iter().rev() {
            let is_small = || forked_bytes(&[host]) <= SMALL_FORK_BYTES;
            match is_younger(host, young)
                && !parents_of_planned.contains(&pid)
                && self.has_parent_of(host)
                && is_small()
            {
                true => drop(late.insert(host)),
                false => parents_of_planned.extend(task(host).map(|task| task.parent)),
            }
        }
        if !late.is_empty() && late.len() <= MOST_UNPLANNED {
            self.fence_relatives()?;
            self.members.retain(|(_, host)| !late.contains(host));
        }
        Ok(())
    }

    fn has_parent_of(&self, host: i32) -> bool {
        task(host).is_some_and(|task| self.members.iter().any(|it| it.0 == task.parent))
    }

    fn are_large_forks(&self, hosts: &[i32]) -> bool {
        let bytes = forked_bytes(hosts);
        if bytes <= SMALL_FORK_BYTES {
            return false;
        }
        let grouping = self.mover.tasks.nest.grouping_for_move(self.members[0].1);
        let limit = grouping.ok().and_then(|it| it.quota?.limits.memory_bytes);
        bytes > MOST_FORKED_BYTES.min(limit.unwrap_or(u64::MAX) / PART_OF_LIMIT)
    }

    /// Fails if the new processes share too much memory with their parents. The next attempt plans them, which keeps it shared.
    pub(super) fn refuse_large_forks(&self) -> Result<(), CaptureError> {
        let more = self.newcomers().map_err(|_| CaptureError::Gone)?;
        match self.are_large_forks(&Vec::from_iter(more.iter().map(|it| it.1))) {
            true => Err(CaptureError::Forked),
            false => Ok(()),
        }
    }

    /// Forgets the running members that have ended or executed another program.
    pub(crate) fn forget_ended(&mut self) -> Result<(), CaptureError> {
        let mut running = std::mem::take(&mut self.running);
        let ended = Vec::from_iter(running.extract_if(.., |source| self.may_forget(source)));
        self.running = running;
        ended.into_iter().for_each(|source| self.forget(source));
        self.refuse_bereaved()
    }

    /// A process that lives on must be found again, as the child of a member.
    pub(super) fn may_forget(&self, source: &Source) -> bool {
        self.is_open
            && source.pid != self.root
            && (!source.has_memory() || has_ended(source.host))
            && (self.has_parent_of(source.host) || has_ended(source.host))
    }

    pub(super) fn forget(&mut self, source: Source) {
        let pid = source.pid;
        if self.last_applied.remove(&pid).is_some() {
            self.mover.tasks.job_control.release(pid);
        }
        self.members.retain(|member| member.0 != pid);
        self.gone.push(pid);
    }

    /// Fails if a member has lost its parent, below which its blank is.
    fn refuse_bereaved(&self) -> Result<(), CaptureError> {
        let is_member = |pid: &Pid| self.members.iter().any(|it| it.0 == *pid);
        let lost = Vec::from_iter(self.gone.iter().filter(|pid| !is_member(pid)));
        match self.plans().any(|plan| lost.contains(&&plan.image.lineage.ppid)) {
            true => Err(CaptureError::Changed("the parent of one of its processes has ended")),
            false => Ok(()),
        }
    }

    /// Examines and stops the other processes of a tree whose planned members have stopped. Returns their number. They come last
    /// among the stopped ones.
    pub(crate) fn admit_latecomers(
        &mut self,
        parts: &mut SourceParts,
        there: (Slot, &Machine),
        outsiders: &Outsiders,
    ) -> Result<usize, CaptureError> {
        self.refuse_bereaved()?;
        let (planned, planned_gone) = (self.stopped.len(), self.gone.len());
        let deadline = Instant::now() + SETTLES_WITHIN;
        for _ in 0..MAX_ROUNDS {
            let more = self.latecomers()?;
            if more.is_empty() {
                self.gone.truncate(planned_gone);
                return Ok(self.stopped.len() - planned);
            }
            let known = self.members.len();
            match self.examine_latecomers(more, there, outsiders) {
                Ok(()) => {}
                Err(outcome) if outcome.is_passing() && Instant::now() < deadline => {
                    tracing::debug!(?outcome, "the new processes of a tree are examined again");
                    self.running.drain(..).for_each(Source::abandon);
                    self.members.truncate(known);
                    std::thread::sleep(SETTLES_WITHIN / MAX_ROUNDS as u32);
                    continue;
                }
                Err(outcome) => return Err(outcome.into()),
            }
            self.hold_signals();
            parts.iter_mut().try_for_each(|part| part.join(&self.running))?;
            self.stop_running()?;
            self.refuse_bereaved()?;
        }
        Err(CaptureError::Forked)
    }

    /// The living processes of the tree that are no members. Those that are ending have closed all that they had, afterwards.
    fn latecomers(&self) -> Result<Vec<(Pid, i32)>, CaptureError> {
        let others = self.other_children();
        if others.is_empty() && !newcomers::have_other_orphan(&self.hosts(), self.mover.tasks.nest.init_pid()) {
            return Ok(Vec::new());
        }
        let more = self.newcomers().map_err(|_| CaptureError::Gone)?;
        let is_ending = |host: &i32| has_ended(*host) && !is_zombie(*host);
        timers::wait_until(ENDS_WITHIN, POLL, || !others.iter().any(is_ending));
        Ok(more)
    }

    fn examine_latecomers(
        &mut self,
        more: Vec<(Pid, i32)>,
        there: (Slot, &Machine),
        outsiders: &Outsiders,
    ) -> Result<(), MoveOutcome> {
        let (mover, known) = (self.mover.clone(), self.members.len());
        self.asker.permit(&more).map_err(MoveOutcome::Refused)?;
        mover.preflight.reserve_latecomers(&more, self.by)?;
        mover.preflight.has_room_for(&[&self.members[..], &more].concat())?;
        self.members.extend(more);
        self.met.begin_for_more();
        self.examine_from(known, Purpose::Move(self.asker), outsiders.clone())?;
        let is_member = |pid: Pid| self.members.iter().any(|it| it.0 == pid);
        if !self.running.iter().all(|it| is_member(it.plan.image.lineage.ppid)) {
            return Err(self.not_stopped(CaptureError::Forked));
        }
        mover
            .preflight
            .examine_latecomers(self.running.iter_mut().collect(), there)
    }
}
