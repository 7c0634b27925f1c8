//! A move after its commit: the processes belong to the destination, and their images stay here.
//!
//! An image is served until the state machine says that no node needs it any more. It has a keeper, unless its process could
//! make none: then all its pages were fetched before the commit. If the kernel refuses a keeper, the old copy stays
//! parked in its place.

use crate::memory::keepers::Spent;
use crate::namespace;
use crate::records::Left;
use crate::source::Mover;
use crate::source::driver::Driver;
use crate::source::frozen::FrozenMove;
use crate::source::held::Held;
use crate::source::prepared::Context;
use dunlin_checkpoint::capture::Watch;
use dunlin_checkpoint::capture::freeze::{Frozen, LeftBehind};
use dunlin_nest::tasks::{children_of, has_ended};
use dunlin_peers::failure::log;
use dunlin_process::error::CaptureError;
use dunlin_process::files::FileId;
use dunlin_proto::ids::{Modulus, Pid};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::sysv;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// How long the cleanup waits for the resume, apart from the time for each thread.
const RESUMED_WITHIN: Duration = Duration::from_millis(10);
/// The same for a move without keepers. Its cleanup frees all memory.
const KEEPERLESS_WITHIN: Duration = Duration::from_millis(250);
/// How much longer it waits for each thread. After the resume, it waits four times as long for each further process, because a tree first
/// works off what has piled up in its freeze.
const PER_TASK: Duration = Duration::from_millis(1);
const MAX_TASKS: usize = 250;

/// What a committed move has left on its source.
pub(crate) struct DepartedMove {
    pub(crate) held: Held,
    /// The PIDs of the keepers on the machine.
    pub(crate) keepers: BTreeMap<Pid, i32>,
    /// The processes that could not be cleared away. The next daemon tries again.
    pub(crate) remains: Vec<Left>,
    /// Those of them that keep their own images, and whether each was stopped. They are cleared away with the image.
    pub(super) unkept: BTreeMap<Pid, (LeftBehind, bool)>,
    /// Closing these takes long, so it is done at the end of the move.
    watches: Vec<Watch>,
}

/// Who has the memory of a process that has left.
pub(super) enum Keeping {
    Nobody,
    /// A keeper, with its PID on the machine.
    Keeper(i32),
    /// Its old copy, which is still parked.
    OldCopy(Box<LeftBehind>),
}

impl DepartedMove {
    pub(crate) fn new(held: Held, remains: Vec<Left>) -> DepartedMove {
        DepartedMove {
            held,
            keepers: BTreeMap::new(),
            remains,
            unkept: BTreeMap::new(),
            watches: Vec::new(),
        }
    }

    /// Turns each frozen process into an image with a keeper, and into a surrogate if one is needed here.
    pub(crate) fn leave(mut frozen: FrozenMove, context: &Context, driver: &mut Driver<'_>) -> DepartedMove {
        let (mover, to) = (&context.mover, context.plan.destination);
        let (is_awaited, is_keeperless) = (frozen.is_awaited(), frozen.prepared.process_set.is_keeperless);
        let stopped = std::mem::take(&mut frozen.prepared.process_set.stopped);
        let for_tasks = |count: usize| PER_TASK * count.saturating_sub(1).min(MAX_TASKS) as u32;
        let patience = if is_keeperless && is_awaited {
            KEEPERLESS_WITHIN
        } else {
            RESUMED_WITHIN
        };
        let deadline = Instant::now() + patience + for_tasks(stopped.iter().map(|it| it.tids().len()).sum());
        if !is_awaited {
            driver.resumes_by(deadline);
        }
        frozen.held.parts.iter_mut().for_each(|part| part.commit(&stopped));
        let each = |what, step: fn(&Frozen) -> Result<(), CaptureError>| {
            stopped
                .iter()
                .for_each(|process| log(what, step(process).map_err(io::Error::other)));
        };
        each("silencing old descriptors", Frozen::hush);
        let closed = Frozen::close_sockets(&stopped);
        log("closing old sockets", closed.map_err(io::Error::other));
        let mut parked: Vec<Left> = stopped.iter().map(|process| frozen.parked_as(process)).collect();
        let (mut removed, mut tried) = (BTreeSet::new(), BTreeMap::new());
        for left in &mut parked {
            left.segments.retain(|id| removed.insert(*id));
            let rights = Some(left.rights.clone());
            left.names
                .retain(|it| tried.insert(it.clone(), left.rights.clone()) != rights);
            mover.remove_carried(left);
        }
        // Held packets must not wait for the cleanup.
        let mut runs = driver.resumes_by(deadline);
        if runs {
            frozen.held.parts.iter_mut().for_each(|part| part.resumed());
            std::thread::sleep(for_tasks((4 * stopped.len()).saturating_sub(3)));
        }
        let needed = mover.relatives.needed(&frozen.prepared.process_set.members);
        for process in &stopped {
            frozen
                .held
                .parts
                .iter_mut()
                .for_each(|part| part.leaves(process.source.host));
        }
        each("detaching old segments", Frozen::detach_segments);
        // The first one is cleared away before any other ends.
        for process in stopped.iter().skip(1) {
            log(
                "clearing a death signal",
                process.clear_death_signal().map_err(io::Error::other),
            );
        }
        let mut this = DepartedMove::new(frozen.held, Vec::new());
        for (mut process, parked) in stopped.into_iter().zip(parked) {
            if !runs && driver.has_heard_of_resume() {
                runs = true;
                this.held.parts.iter_mut().for_each(|part| part.resumed());
            }
            let pid = process.source.pid;
            this.watches.push(process.source.take_watch());
            mover.tasks.exits.left(pid);
            tracing::debug!(%pid, stopped = process.is_stopped(), pending = ?process.pending(), "leaving");
            let task = (pid, process.source.host, process.is_stopped());
            let left = process.into_image(parked.is_keeperless);
            let remember = |number| this.held.keep_record(pid, number);
            match mover.leave_behind(task, || left, &needed, remember) {
                Ok(Keeping::Nobody) => {}
                Ok(Keeping::OldCopy(left)) => {
                    this.unkept.insert(pid, (*left, task.2));
                    this.remains.push(parked.clone());
                }
                Ok(Keeping::Keeper(keeper)) => {
                    this.keepers.insert(pid, keeper);
                    if let Some(image) = this.held.images.get(&pid) {
                        mover.tasks.images.set_keeper(*image, mover.keeper(keeper));
                    }
                }
                Err(error) => {
                    tracing::error!(%pid, %error, "a departed process was not cleared away: the next daemon tries again");
                    this.remains.push(parked.clone());
                }
            }
            tracing::info!(%pid, %to, "a process has left");
            mover.arrivals.remove(pid);
            mover.tasks.job_control.remove(pid);
        }
        mover.upkeep.sweep();
        this
    }

    /// Drops the image of a process, and ends its keeper.
    pub(crate) fn forget_image(&mut self, pid: Pid) {
        if let Some(image) = self.held.images.get(&pid) {
            self.held.mover.tasks.images.remove(*image);
        }
        if let Some((mut left, stopped)) = self.unkept.remove(&pid) {
            left.lacks_keeper = false;
            // A sweep ends the surrogate if nobody needs it.
            let (task, needed) = ((pid, left.leader.tid(), stopped), BTreeSet::from([pid]));
            match self.held.mover.leave_behind(task, || Ok(left), &needed, drop) {
                Ok(_) => self.remains.retain(|left| left.pid != pid),
                Err(error) => {
                    tracing::error!(%pid, %error, "a departed process was not cleared away: the next daemon tries again")
                }
            }
        }
        if let Some(keeper) = self.keepers.remove(&pid) {
            self.held.mover.keepers.end_keeper(Spent {
                by: self.held.plan.move_id,
                pid,
                host: keeper,
            });
        } else if !self.remains.iter().any(|left| left.pid == pid) {
            self.held.mover.keepers.forget_unused(self.held.plan.move_id, pid);
        }
    }

    /// Those of the given processes that have left neither a keeper nor a parked process here.
    pub(crate) fn missing(&self, of: &BTreeSet<Pid>) -> Vec<Pid> {
        let is_here = |pid: &Pid| self.keepers.contains_key(pid) || self.remains.iter().any(|left| left.pid == *pid);
        of.iter().filter(|pid| !is_here(pid)).copied().collect()
    }
}

impl Mover {
    /// Clears away a process that runs on another node now.
    ///
    /// The process becomes a surrogate if this is its home, if its PID is among those that are `needed`
    /// here, or if signals for it still have to be passed on. Otherwise it ends.
    pub(super) fn leave_behind(
        &self,
        (pid, host, stopped): (Pid, i32, bool),
        into_image: impl FnOnce() -> Result<LeftBehind, CaptureError>,
        needed: &BTreeSet<Pid>,
        remember: impl FnOnce(Pid),
    ) -> io::Result<Keeping> {
        let title = dunlin_sys::surrogate::title::of(&ProcDir::process(host))?;
        let left = into_image().map_err(io::Error::other)?;
        let is_home = Modulus(self.tasks.config.modulus).home(pid) == Some(self.here);
        if left.lacks_keeper {
            tracing::info!(%pid, "no keeper could be made: the old copy stays until its pages have left");
            // No sweep ends either kind.
            self.tasks.hidden.insert(
                pid,
                if is_home {
                    HiddenKind::Departed
                } else {
                    HiddenKind::Keeper
                },
            );
            return Ok(Keeping::OldCopy(Box::new(left)));
        }
        let mut keeper = Keeping::Nobody;
        if let Some(number) = left.keeper {
            self.tasks.hidden.insert(number, HiddenKind::Keeper);
            keeper = Keeping::Keeper(self.tasks.nest.host_pid(number)?.ok_or(io::ErrorKind::NotFound)?);
            // A later daemon finds the keeper through the first thread while that exists. From here on it needs the record.
            remember(number);
        }
        let kind = if is_home {
            HiddenKind::Departed
        } else if needed.contains(&pid) || left.is_sent_more().map_err(io::Error::other)? {
            HiddenKind::Relative
        } else {
            // The process goes on elsewhere, so no other node must hear of this end when the surrogate of its parent
            // reports it.
            HiddenKind::Leaving
        };
        self.tasks.hidden.insert(pid, kind);
        self.tasks.hidden.set_stopped(pid, stopped);
        match kind {
            HiddenKind::Leaving => left.exit().map_err(io::Error::other)?,
            _ => {
                self.tasks
                    .surrogates
                    .replace_departed(left.into_parts(), pid, host, &title)?;
                self.look_for_ended_children(host);
            }
        }
        self.ends.end_if_ended(pid);
        Ok(keeper)
    }

    /// Makes a surrogate look for children that have ended. If a child ended while its parent was turned into the
    /// surrogate, nobody handled the SIGCHLD.
    pub(super) fn look_for_ended_children(&self, surrogate: i32) {
        let ended = children_of(surrogate)
            .into_iter()
            .any(|(child, host)| self.tasks.hidden.kind(child).is_none() && has_ended(host));
        if ended && let Some(surrogate) = rustix::process::Pid::from_raw(surrogate) {
            let told = rustix::process::kill_process(surrogate, rustix::process::Signal::CHILD);
            log(
                "having a surrogate look for its children",
                told.map_err(io::Error::from),
            );
        }
    }

    /// Removes what has travelled to another node with a process, and what others could still find here: files in /dev/shm
    /// and System V segments.
    pub(super) fn remove_carried(&self, left: &Left) {
        let files = self.files.in_nest();
        for (path, FileId(device, inode)) in &left.names {
            if let Some(rights) = &left.rights {
                log("removing a file", files.remove(path, (*device, *inode), rights));
            }
        }
        for id in &left.segments {
            let removed = namespace(&self.tasks.nest, "ipc").and_then(|namespace| sysv::remove(namespace.as_fd(), *id));
            // Another process of the move had it, too.
            let removed = removed.or_else(|error| match error.kind() {
                io::ErrorKind::InvalidInput => Ok(()),
                _ => Err(error),
            });
            log("removing a System V segment", removed);
        }
    }
}
