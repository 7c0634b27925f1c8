//! Lets the members of a tree change during its move. Such a tree is *open*: the freeze takes the processes that the tree has
//! then, whether or not they were planned.
//!
//! The move forgets a planned process that ends. A *latecomer* is a process without a plan. It is examined and stopped after the
//! planned ones, and its memory follows on demand. A process that executes another program loses its plan, and is a latecomer.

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
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A latecomer gets its own copy of the pages that it shares with its parent. All together may have so many bytes.
const MOST_FORKED_BYTES: u64 = 128 << 20;
/// Under a limit of memory, they may have this part of the limit.
const PART_OF_LIMIT: u64 = 8;
/// A young child with more private memory gets a plan, which keeps its pages shared with its parent.
const SMALL_FORK_BYTES: u64 = 4 << 20;
/// If more children are young, the server is growing. They would all lengthen the freeze, so they get plans.
const MOST_UNPLANNED: usize = 32;
/// How long a latecomer may be in a state that passes, such as between vfork(2) and execve(2).
const SETTLES_WITHIN: Duration = Duration::from_millis(200);
/// How long a process may take from its exit(2) until its parent can wait for it.
const ENDS_WITHIN: Duration = Duration::from_millis(200);
const POLL: Duration = Duration::from_micros(200);

/// Whether a process has a seccomp filter or a PID namespace, which keeps its tree from being open. A latecomer would inherit
/// that from its parent's blank, and could not be rebuilt.
pub(crate) fn is_restricted(host: i32) -> bool {
    let status = ProcDir::process(host).status();
    status.is_ok_and(|status| status.inner_ids().is_some() || status.seccomp_filters > Some(NEST_FILTERS as u32))
}

/// The private memory of those processes that have executed no program, and so may share it with their parents.
fn forked_bytes(hosts: &[i32]) -> u64 {
    let dirs = hosts.iter().map(|host| ProcDir::process(*host));
    let forks = dirs.filter(|dir| dir.stat().is_ok_and(|stat| stat.is_only_forked()));
    private_bytes(&Vec::from_iter(forks))
}

impl ProcessSet {
    /// Makes the tree open if it can be, and then plans no process that is younger than `young`. Most of those end before the
    /// freeze. A tree that has just started is planned whole.
    pub(crate) fn open(&mut self, young: Duration) -> Result<(), MoveOutcome> {
        self.is_open = !self.members.iter().any(|(_, host)| is_restricted(*host));
        if !self.is_open || is_younger(self.members[0].1, young * 2) {
            return Ok(());
        }
        let mut late = BTreeSet::new();
        let mut parents_of_planned = BTreeSet::new();
        // Children come first, because a planned process needs a planned parent.
        for &(pid, host) in self.members[1..].iter().rev() {
            let may_be_late = is_younger(host, young) && !parents_of_planned.contains(&pid) && self.has_parent_of(host);
            if may_be_late && forked_bytes(&[host]) <= SMALL_FORK_BYTES {
                late.insert(host);
            } else {
                parents_of_planned.extend(task(host).map(|task| task.parent));
            }
        }
        if !late.is_empty() && late.len() <= MOST_UNPLANNED {
            self.fence_relatives()?;
            self.members.retain(|(_, host)| !late.contains(host));
        }
        Ok(())
    }

    fn has_parent_of(&self, host: i32) -> bool {
        task(host).is_some_and(|task| self.is_member(task.parent))
    }

    fn are_large_forks(&self, hosts: &[i32]) -> bool {
        let bytes = forked_bytes(hosts);
        if bytes <= SMALL_FORK_BYTES {
            return false;
        }
        let grouping = self.mover.tasks.nest.grouping_for_move(self.members[0].1);
        let limit = grouping.ok().and_then(|grouping| grouping.quota?.limits.memory_bytes);
        bytes > MOST_FORKED_BYTES.min(limit.unwrap_or(u64::MAX) / PART_OF_LIMIT)
    }

    /// Fails if the new processes share too much memory with their parents. The next attempt plans them, which keeps it shared.
    pub(super) fn refuse_large_forks(&self) -> Result<(), CaptureError> {
        let more = self.newcomers().map_err(|_| CaptureError::Gone)?;
        match self.are_large_forks(&Vec::from_iter(more.iter().map(|(_, host)| *host))) {
            true => Err(CaptureError::Forked),
            false => Ok(()),
        }
    }

    /// Forgets the running members that have ended or executed another program.
    pub(crate) fn forget_ended(&mut self) -> Result<(), CaptureError> {
        if !self.is_open {
            return Ok(());
        }
        let mut running = std::mem::take(&mut self.running);
        let ended = Vec::from_iter(running.extract_if(.., |source| self.may_forget(source)));
        self.running = running;
        ended.into_iter().for_each(|source| self.forget(source));
        self.refuse_bereaved()
    }

    /// Whether the move can do without the plan of this process. One that has executed another program must be the child of a
    /// member, so that the freeze finds it again.
    pub(super) fn may_forget(&self, source: &Source) -> bool {
        self.is_open
            && source.pid != self.root
            && (has_ended(source.host) || !source.has_memory() && self.has_parent_of(source.host))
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
        let lost = Vec::from_iter(self.gone.iter().filter(|pid| !self.is_member(**pid)));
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
        let planned = self.stopped.len();
        let planned_gone = self.gone.len();
        let deadline = Instant::now() + SETTLES_WITHIN;
        for _ in 0..MAX_ROUNDS {
            let more = self.latecomers()?;
            if more.is_empty() {
                // The destination knows nothing of the latecomers that have gone again.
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

    /// The living processes of the tree that are no members. Also waits until the children that are exiting have closed their
    /// descriptors, which they would otherwise share with the captured processes.
    fn latecomers(&self) -> Result<Vec<(Pid, i32)>, CaptureError> {
        let others = self.other_children();
        let more = self.strays(&others)?;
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
        let mover = self.mover.clone();
        let known = self.members.len();
        self.asker.permit(&more).map_err(MoveOutcome::Refused)?;
        mover.preflight.reserve_latecomers(&more, self.by)?;
        mover.preflight.has_room_for(&[&self.members[..], &more].concat())?;
        self.members.extend(more);
        self.met.begin_for_more();
        self.examine_from(known, Purpose::Move(self.asker), outsiders.clone())?;
        let has_parent = |source: &Source| self.is_member(source.plan.image.lineage.ppid);
        if !self.running.iter().all(has_parent) {
            return Err(self.not_stopped(CaptureError::Forked));
        }
        mover
            .preflight
            .examine_latecomers(self.running.iter_mut().collect(), there)
    }
}
