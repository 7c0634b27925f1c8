//! Lets the members of a tree change during its move. The freeze takes the processes that the tree has then, whether or not they
//! were planned.
//!
//! The move forgets a planned process that ends. A *latecomer* is a process without a plan. It is examined and stopped after the
//! planned ones, and its memory follows on demand. A process that executes another program loses its plan, and is a latecomer.

use super::{MAX_ROUNDS, ProcessSet};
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
use dunlin_process::suspects::Suspects;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::capacity::Memory;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A latecomer gets its own copy of the pages that it shares with its parent. All together may have this part of the memory that
/// is free, or of their limit.
const PART_OF_ROOM: u64 = 8;
/// A young child with more private memory gets a plan, which keeps its pages shared with its parent.
const SMALL_FORK_BYTES: u64 = 4 << 20;
/// If more children are young, the server is growing. They would all lengthen the freeze, so they get plans.
const MOST_UNPLANNED: usize = 32;
/// How long a latecomer may be in a state that passes, such as between vfork(2) and execve(2).
const SETTLES_WITHIN: Duration = Duration::from_millis(200);
/// How long a process may take from its exit(2) until its parent can wait for it. It frees its memory meanwhile.
const ENDS_WITHIN: Duration = Duration::from_secs(5);
/// How long a move may wait for large forks to end, and how often it looks.
const FORKS_END_WITHIN: Duration = Duration::from_secs(10);
const FORKS_POLL: Duration = Duration::from_millis(20);
/// More latecomers than these may be a backlog, which gets so much time for each.
const FEW_LATECOMERS: u32 = 4;
const BACKLOG_PER_WORKER: Duration = Duration::from_millis(100);
const POLL: Duration = Duration::from_micros(200);

/// The private memory of those processes that have executed no program, and so may share it with their parents.
fn forked_bytes(hosts: &[i32]) -> u64 {
    let dirs = hosts.iter().map(|host| ProcDir::process(*host));
    let forks = dirs.filter(|dir| dir.stat().is_ok_and(|stat| stat.is_only_forked()));
    private_bytes(&Vec::from_iter(forks))
}

impl ProcessSet {
    /// Leaves the processes without plans that are younger than `young`, because most of those end before the freeze. A tree
    /// that has just started is planned whole.
    pub(crate) fn leave_out_young(&mut self, young: Duration) -> Result<(), MoveOutcome> {
        if !self.is_open() || is_younger(self.members[0].1, young * 2) {
            return Ok(());
        }
        let mut late = BTreeSet::new();
        let mut parents_of_planned = BTreeSet::new();
        // Children come first, because a planned process needs a planned parent.
        for &(pid, host) in self.members[1..].iter().rev() {
            let may_be_late =
                is_younger(host, young) && !parents_of_planned.contains(&pid) && self.is_found_again(host);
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

    /// Whether the search for latecomers finds this process: as the child of a member, or as an orphan in the session of one.
    fn is_found_again(&self, host: i32) -> bool {
        task(host).is_some_and(|task| match task.parent {
            Pid(1) => {
                self.is_member(task.session) && dunlin_sys::inspect::session(host).is_ok_and(|leader| leader != host)
            }
            parent => self.is_member(parent),
        })
    }

    fn are_large_forks(&self, hosts: &[i32]) -> bool {
        let bytes = forked_bytes(hosts);
        if bytes <= SMALL_FORK_BYTES {
            return false;
        }
        let grouping = self.mover.tasks.nest.grouping_for_move(self.members[0].1);
        let limit = grouping.ok().and_then(|grouping| grouping.quota?.limits.memory_bytes);
        let free = Memory::of(&self.mover.tasks.config).map_or(0, |memory| memory.available);
        bytes > limit.map_or(free, |limit| limit.min(free)) / PART_OF_ROOM
    }

    /// Lets a server work off the backlog that the sending of its memory has caused, because each worker would lengthen the freeze.
    /// The wait is in proportion to their number.
    pub(crate) fn await_backlog(&self) {
        let count = || self.newcomers().map_or(0, |more| more.len() as u32);
        if self.is_open() {
            let patience = (BACKLOG_PER_WORKER * count()).min(FORKS_END_WITHIN);
            timers::wait_until(patience, FORKS_POLL, || count() <= FEW_LATECOMERS);
        }
    }

    /// Fails if the new processes keep sharing too much memory with their parents. The next attempt plans them, which keeps it
    /// shared. That sends all memory again, so a short wait for their end is cheaper.
    pub(crate) fn await_large_forks(&self) -> Result<(), CaptureError> {
        let are_small = || {
            let more = self.newcomers().unwrap_or_default();
            !self.are_large_forks(&Vec::from_iter(more.iter().map(|(_, host)| *host)))
        };
        let patience = (self.began.elapsed() / 2).min(FORKS_END_WITHIN);
        match !self.is_open() || timers::wait_until(patience, FORKS_POLL, are_small) {
            true => Ok(()),
            false => Err(CaptureError::Forked),
        }
    }

    /// Forgets the running members that have ended or executed another program.
    pub(crate) fn forget_ended(&mut self) {
        let mut running = std::mem::take(&mut self.running);
        let ended = Vec::from_iter(running.extract_if(.., |source| self.may_forget(source)));
        self.running = running;
        ended.into_iter().for_each(|source| self.forget(source));
    }

    /// Whether the move can do without the plan of this process. The freeze must find one again that has executed another program.
    pub(super) fn may_forget(&self, source: &Source) -> bool {
        self.is_open()
            && source.pid != self.root
            && (has_ended(source.host) || !source.has_memory() && self.is_found_again(source.host))
    }

    pub(super) fn forget(&mut self, source: Source) {
        let pid = source.pid;
        if self.last_applied.remove(&pid).is_some() {
            self.mover.tasks.job_control.release(pid);
        }
        self.members.retain(|member| member.0 != pid);
        self.gone.push(pid);
    }

    /// Gives the plans of the members whose parents have ended the parents that have adopted them.
    pub(crate) fn follow_adoptions(&mut self) -> Result<(), CaptureError> {
        let ended = BTreeSet::from_iter(self.gone.iter().copied().filter(|pid| !self.is_member(*pid)));
        let is_orphan = |source: &&mut Source| ended.contains(&source.plan.image.lineage.ppid);
        for orphan in self.examined_mut().filter(is_orphan) {
            let parent = || task(orphan.host).map(|task| task.parent);
            let is_ending = |parent: &Option<Pid>| parent.is_none_or(|parent| ended.contains(&parent));
            let is_awaited = |parent: &Option<Pid>| is_ending(parent) && !has_ended(orphan.host);
            match timers::retry(ENDS_WITHIN, POLL, parent, is_awaited) {
                Some(parent) if !ended.contains(&parent) => orphan.plan.image.lineage.ppid = parent,
                _ if has_ended(orphan.host) => {}
                _ => return Err(CaptureError::Changed("the parent of one of its processes has ended")),
            }
        }
        Ok(())
    }

    /// Examines and stops the other processes of a tree whose planned members have stopped. Returns their number. They come last
    /// among the stopped ones.
    pub(crate) fn admit_latecomers(
        &mut self,
        parts: &mut SourceParts,
        there: (Slot, &Machine),
        outsiders: &Outsiders,
    ) -> Result<usize, CaptureError> {
        let planned = self.stopped.len();
        let planned_gone = self.gone.len();
        let deadline = Instant::now() + SETTLES_WITHIN;
        for _ in 0..MAX_ROUNDS {
            let more = self.latecomers()?;
            if more.is_empty() {
                self.follow_adoptions()?;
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
        }
        Err(CaptureError::Forked)
    }

    /// The living processes of the tree that are no members. Also waits until the children that are exiting have closed their
    /// descriptors, which they would otherwise share with the captured processes.
    pub(super) fn latecomers(&self) -> Result<Vec<(Pid, i32)>, CaptureError> {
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
        self.examine_from(known, Purpose::Move(self.asker), outsiders.clone(), Suspects::none())?;
        mover
            .preflight
            .examine_latecomers(self.running.iter_mut().collect(), there)
    }
}
