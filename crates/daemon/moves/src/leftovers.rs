//! Finds the tasks that an earlier daemon has made or stopped, by looking at every process of the nest.
//!
//! A surrogate is recognised by the program that it runs. Processes that were stopped only for a moment continue. Tasks
//! that a record names are left to the recovery of their move.

use crate::Needs;
use crate::kept_images::parked;
use crate::records::{IncomingRecord, Left, OutgoingRecord};
use dunlin_checkpoint::capture::abandoned::{Abandoned, fetch_from_refuge, is_abandoned_clone};
use dunlin_nest::Nest;
use dunlin_pager::spaces::SpaceHandle;
use dunlin_peers::failure::log;
use dunlin_peers::timers;
use dunlin_process::error::CaptureError;
use dunlin_process::tracee::stop::{PATIENCE, stop_all};
use dunlin_proto::ids::{LAST_OWN_PID, Modulus, Pid, Slot};
use dunlin_shm::SharedMemory;
use dunlin_sys::inspect::{self, Sharing as Shared};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::as_tracer;
use dunlin_sys::{nr, surrogate};
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::neighbours;
use dunlin_tasks::surrogates::job_control::is_stopped;
use dunlin_tasks::surrogates::registry::HiddenKind;
use dunlin_tasks::surrogates::tasks::is_sentry;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The tasks that records name. The recovery of their moves deals with them.
pub(crate) struct ToldOf {
    /// The frozen processes, and the address of our arena in each. The address is not known before the freeze.
    left: Vec<(Pid, Option<u64>)>,
    /// The processes that have arrived or are arriving.
    arriving: BTreeSet<Pid>,
}

impl ToldOf {
    /// Collects the tasks that these records name.
    pub(crate) fn by(sources: &[OutgoingRecord], destinations: &[IncomingRecord]) -> ToldOf {
        let left = sources.iter().flat_map(|source| &source.left);
        let members = destinations.iter().flat_map(|kept| &kept.record.members);
        ToldOf {
            left: left.map(|left| (left.pid, left.arena)).collect(),
            arriving: members.map(|member| member.pid).collect(),
        }
    }

    /// Adds the processes of programs that were falling asleep or waking.
    pub(crate) fn add_sleepers(&mut self, pids: Vec<Pid>) {
        self.left.extend(pids.into_iter().map(|pid| (pid, None)));
    }

    /// Whether a record names this task. The record of a process that has left may be old: a process with the same PID
    /// may have come back since, with another arena.
    fn is_of(&self, pid: Pid, arena: Option<u64>) -> bool {
        let is_left = |(its, by): &(Pid, Option<u64>)| *its == pid && (by.is_none() || *by == arena);
        self.arriving.contains(&pid) || self.left.iter().any(is_left)
    }
}

/// Deals with the tasks of an earlier daemon that no move takes over.
pub(super) struct Leftovers {
    tasks: Arc<Tasks>,
    segments: Arc<SharedMemory>,
}

impl Leftovers {
    pub(super) fn new(tasks: &Arc<Tasks>, needs: &Needs) -> Arc<Leftovers> {
        Arc::new(Leftovers {
            tasks: tasks.clone(),
            segments: needs.segments.clone(),
        })
    }

    /// Adds the tasks of processes to a record from before the freeze, which does not have them.
    pub(crate) fn find_frozen(&self, source: &mut OutgoingRecord) -> io::Result<()> {
        for pid in parked(&source.record) {
            if source.left.iter().any(|left| left.pid == pid) {
                continue;
            }
            if let Some(host) = self.tasks.nest.host_pid(pid)? {
                source.left.push(Left::of(pid, host));
            }
        }
        Ok(())
    }

    /// Continues all processes that the last daemon had stopped, for example to prepare a move. Processes that a record
    /// names stay as they are. A keeper that was just made is recognised because its parent has the same arena. Threads
    /// that were in the refuge are brought back.
    pub(crate) fn free_the_abandoned(self: &Arc<Self>, told_of: &ToldOf) {
        let found = |pid: Pid, host: i32| match Abandoned::find(pid, host) {
            Ok(found) => found,
            Err(CaptureError::Gone) => None,
            Err(error) => {
                tracing::warn!(%pid, %error, "whether the last daemon held a process is not known");
                None
            }
        };
        for (host, pid) in neighbours(&self.tasks.nest) {
            if self.tasks.hidden.kind(pid).is_none() && is_abandoned_clone(host).unwrap_or(false) {
                self.end_unborn(pid, host);
            }
        }
        for (host, pid) in neighbours(&self.tasks.nest) {
            if self.tasks.hidden.kind(pid).is_some() {
                continue;
            }
            // Any thread may have been mapping a segment.
            if self.segments.is_forwarding() {
                let threads = ProcDir::process(host).threads().unwrap_or_default();
                for tid in threads.into_iter().filter(|tid| *tid != host) {
                    if let Err(error) = fetch_from_refuge(tid) {
                        tracing::debug!(%pid, tid, %error, "whether a thread spins for the last daemon is not known");
                    }
                }
            }
            let Some(abandoned) = found(pid, host) else {
                match fetch_from_refuge(host) {
                    Ok(_) | Err(CaptureError::Gone) => {}
                    Err(error) => tracing::warn!(%pid, %error, "whether it spins for the last daemon is not known"),
                }
                continue;
            };
            if told_of.is_of(pid, abandoned.arena().ok()) {
                continue;
            }
            let parent = ProcDir::process(host).status().map_or(0, |status| status.ppid);
            let arena = |of: &Abandoned| of.arena().ok();
            if found(Pid(0), parent).is_some_and(|parents| arena(&parents) == arena(&abandoned)) {
                match abandoned.is_blank() {
                    // A blank was making the entry of a child.
                    true => self.end_unborn(pid, host),
                    false => self.tasks.hidden.insert(pid, HiddenKind::Keeper),
                }
            } else if abandoned.is_blank() {
                // This needs the events of the nest, which are not handled yet, so do it in a thread.
                self.tasks.hidden.insert(pid, HiddenKind::Blank);
                let leftovers = self.clone();
                let comm = ProcDir::process(host).bytes("comm").unwrap_or_default();
                let comm = comm.trim_ascii_end().to_vec();
                // This is the name that exec gives a surrogate at first.
                let comm = if comm.starts_with(b"memfd:") {
                    b"dunlin-relative".to_vec()
                } else {
                    comm
                };
                let work = move || leftovers.stand_for(pid, host, &comm);
                if let Err(error) = dunlin_sys::threads::spawn("stand again", work) {
                    tracing::error!(%pid, %error, "what was to become a process waits where it is");
                }
            } else {
                let space = self.tasks.pager.space_at(host);
                log(
                    "continuing a process",
                    as_tracer("run on", || let_borrower_run_on(pid, host, PATIENCE, space)),
                );
            }
        }
    }

    /// Turns a blank that will not become a process into a surrogate. If no process here needs it, it is ended later.
    pub(crate) fn stand_for(&self, pid: Pid, host: i32, comm: &[u8]) {
        self.tasks.hidden.insert(pid, HiddenKind::Blank);
        let stop = || -> Result<(), CaptureError> {
            for thread in stop_all(host)? {
                // The exec ends the other threads, but waits for them while they are traced.
                if thread.tid() != host {
                    thread.detach(0)?;
                }
            }
            Ok(())
        };
        let done = stop()
            .map_err(io::Error::other)
            .and_then(|()| self.tasks.surrogates.become_surrogate_again(pid, host, comm));
        self.tasks.hidden.insert(pid, self.surrogate_kind(pid));
        log("making a surrogate stand again", done);
    }

    fn surrogate_kind(&self, pid: Pid) -> HiddenKind {
        match Modulus(self.tasks.config.modulus).home(pid) == Some(Slot(self.tasks.config.slot)) {
            true => HiddenKind::Departed,
            false => HiddenKind::Relative,
        }
    }

    /// Hides all surrogates of the nest, which are recognised by the program that they run.
    pub(crate) fn hide_surrogates(&self) {
        for (host, pid) in neighbours(&self.tasks.nest) {
            // A surrogate that is becoming a process still has the surrogate's program. It is none any more if it waits
            // in the script loop.
            let in_loop = || Abandoned::find(pid, host).is_ok_and(|found| found.is_some_and(|found| found.waits()));
            if surrogate::is_one(host) && !in_loop() {
                // Surrogates with low PIDs, except sentries, were needed only to make others, and must end.
                if is_unborn(host) || pid.0 <= LAST_OWN_PID && !is_sentry(pid, host) {
                    self.end_unborn(pid, host);
                    continue;
                }
                self.tasks.hidden.insert(pid, self.surrogate_kind(pid));
                self.tasks.hidden.set_stopped(pid, is_stopped(host) == Some(true));
            }
        }
    }

    /// Ends a task that was to become a surrogate. Its parent is PID 1 or a surrogate, which do not report its end:
    /// programs make siblings, unless the entry of a child was lost.
    fn end_unborn(&self, pid: Pid, host: i32) {
        self.tasks.hidden.insert(pid, HiddenKind::Leaving);
        if let Some(host) = rustix::process::Pid::from_raw(host) {
            let ended = rustix::process::kill_process(host, rustix::process::Signal::KILL);
            log("ending what was to become a surrogate", ended.map_err(io::Error::from));
        }
    }
}

/// Whether this is a child of a surrogate that the last daemon had not finished. It shares the memory of its maker and
/// waits in pause(2), which no surrogate calls. Its end is not reported.
fn is_unborn(host: i32) -> bool {
    if matches!(ProcDir::process(host).call(), Some((nr::PAUSE, _))) {
        return true;
    }
    let status = ProcDir::process(host).status();
    status.is_ok_and(|status| inspect::shares((host, status.ppid), Shared::Memory).unwrap_or(false))
}

/// Continues a process that an earlier daemon has stopped. Does nothing if it runs already. `patience` limits the wait for
/// its pages.
pub(super) fn let_run_on(pid: Pid, host: i32, patience: Duration) {
    let_borrower_run_on(pid, host, patience, None);
}

/// The same for a process that may have been stopped to lend pages of this address space.
fn let_borrower_run_on(pid: Pid, host: i32, patience: Duration, space: Option<SpaceHandle>) {
    let end_lending = space.map(|it| move || it.end_lending());
    match dunlin_network::sockets::recovery::put_back(host) {
        Ok(0) => {}
        Ok(sockets) => tracing::info!(%pid, sockets, "sockets of a process that was held go on"),
        Err(error) => tracing::error!(%pid, %error, "sockets of a process that was held"),
    }
    let done = Abandoned::find(pid, host).and_then(|found| match found {
        Some(abandoned) => abandoned.run_on(patience, end_lending.as_ref().map(|it| it as &dyn Fn())),
        None => Ok(()),
    });
    match done {
        Ok(()) | Err(CaptureError::Gone) => {}
        Err(error) => tracing::error!(%pid, %error, "a process that was held could not be let run on"),
    }
}

/// Kills the task with this PID, if there is one.
pub(crate) fn kill(nest: &Nest, pid: Pid) -> io::Result<()> {
    if let Some(task) = nest.pidfd(pid)? {
        // It fails only if the task has ended.
        let _ = dunlin_sys::pidfd::send(&task, rustix::process::Signal::KILL.as_raw(), None);
    }
    Ok(())
}

/// Waits until tasks that are ending have freed their memory and their PIDs.
pub(crate) fn await_ends(nest: &Nest, pids: &[Pid]) {
    const ENDED_WITHIN: Duration = Duration::from_secs(30);
    let is_gone = |pid: &Pid| !matches!(nest.host_pid(*pid), Ok(Some(_)));
    timers::wait_until(ENDED_WITHIN, Duration::from_millis(1), || pids.iter().all(is_gone));
}
