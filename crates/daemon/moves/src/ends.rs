//! The ends of processes that have moved: reports them to their homes, and ends the surrogates there.

use crate::memory::Arrivals;
use crate::relatives::Relatives;
use dunlin_cluster::relocation::home::HomeEvent;
use dunlin_peers::events::What;
use dunlin_peers::failure::log;
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::{Incarnation, Pid, Slot};
use dunlin_proto::relocation::{Ending, EntryChange, Notice};
use dunlin_runs::catalog::Catalog;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::home::Effects;
use dunlin_tasks::processes::program;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The IDs of a process, its incarnation, and its exit status.
type EarlyEnd = (Vec<Pid>, Incarnation, ExitStatus);

/// What [`ExitForwarder`] needs of the moves on this node.
pub trait Moves: Effects {
    /// Whether a process came by a move that the table here does not know yet.
    fn is_arriving(&self, pid: Pid) -> bool;
}

/// Passes on the ends of processes that have moved.
pub struct ExitForwarder {
    tasks: Arc<Tasks>,
    here: Slot,
    catalog: Arc<Catalog>,
    arrivals: Arc<Arrivals>,
    relatives: Arc<Relatives>,
    /// Processes that have arrived and ended before the table here knew of their arrival.
    early_ends: Mutex<BTreeMap<Pid, EarlyEnd>>,
    /// Processes that have ended elsewhere before their surrogates here were ready.
    ends: Mutex<BTreeMap<Pid, ExitStatus>>,
}

impl ExitForwarder {
    /// Knows of no end yet.
    pub fn new(
        tasks: &Arc<Tasks>,
        catalog: Arc<Catalog>,
        arrivals: Arc<Arrivals>,
        relatives: Arc<Relatives>,
    ) -> Arc<ExitForwarder> {
        Arc::new(ExitForwarder {
            tasks: tasks.clone(),
            here: Slot(tasks.config.slot),
            catalog,
            arrivals,
            relatives,
            early_ends: Mutex::default(),
            ends: Mutex::default(),
        })
    }

    /// See [`Effects::entry_ended`].
    pub(crate) fn entry_ended(&self, pid: Pid, at: Slot, ending: Ending) {
        if let Ending::Lost = ending {
            // It is on that node's disk, and its wake makes a new entry.
            if dunlin_cluster::sleep::foreign_ids(&self.tasks.peers.members.table().register).any(|id| id == pid) {
                return self.end_departed(pid, ExitStatus::Unknown);
            }
            self.tasks
                .events
                .record(&What::Lost(program(&self.tasks.nest, pid), self.tasks.peers.name(at)));
        }
        self.catalog.end(pid, status_of(ending), at);
        self.end_departed(pid, status_of(ending));
    }

    /// A process has ended on this node. If it came by a move, this tells the homes of its IDs, and removes what was
    /// stored for it.
    pub fn ended(&self, pid: Pid, status: ExitStatus, moves: &impl Moves) {
        let Some((resident, arrival)) = self.arrivals.remove(pid) else {
            return;
        };
        let status = resident
            .reaped
            .filter(|_| status == ExitStatus::Unknown)
            .unwrap_or(status);
        self.catalog.ended(pid, status);
        self.relatives.sweep_soon();
        self.ended_here(pid, &arrival.ids, resident.incarnation, status, moves);
    }

    /// A process that came by a move has ended here. Tells all nodes that have an entry of it.
    fn ended_here(&self, pid: Pid, ids: &[Pid], incarnation: Incarnation, status: ExitStatus, moves: &impl Moves) {
        let mut early = lock(&self.early_ends);
        let (nodes, known) = self
            .tasks
            .home
            .table(|table| (table.to_be_told_of_end(pid, ids), table.incarnation(pid)));
        // If the arrival is not in the table yet, wait for that. A PID that has left this node before has no entry
        // until then, and would count as a new process.
        if (known < incarnation || nodes.is_empty()) && moves.is_arriving(pid) {
            early.insert(pid, (ids.to_vec(), incarnation, status));
            return;
        }
        drop(early);
        tracing::info!(%pid, ?status, ?incarnation, told = ?nodes, "a process from elsewhere has ended here");
        let ending = Ending::Exited(status);
        self.tasks.peers.await_caches();
        for to in nodes.iter().copied().filter(|to| *to != self.here) {
            let notice = Notice::Ended {
                pid,
                incarnation,
                ending,
            };
            self.tasks.home.post(to, notice, moves);
        }
        // Do this last, because the table then forgets which other nodes have to be told.
        if nodes.contains(&self.here) {
            self.tasks
                .home
                .decide(HomeEvent::Ended(self.here, pid, incarnation, ending), moves);
        }
    }

    /// Enters processes that came by a move in the table. If one has ended since, its end is reported now.
    pub(crate) fn learned(&self, changes: Vec<EntryChange>, moves: &impl Moves) {
        let pids: Vec<Pid> = changes.iter().map(|change| change.pid).collect();
        self.tasks.home.decide(HomeEvent::Learn(changes), moves);
        for pid in pids {
            // A node may have died before the process was known here.
            if let Some(resident) = self.tasks.residents.get(pid) {
                self.arrivals
                    .end_if_incomplete(pid, &resident, |node| self.tasks.peers.is_dead(node));
            }
            let early = lock(&self.early_ends).remove(&pid);
            if let Some((ids, incarnation, status)) = early {
                self.ended_here(pid, &ids, incarnation, status, moves);
            }
        }
    }

    /// Ends the surrogate, at the home, of a process that has ended on another node, and records the exit status.
    fn end_departed(&self, pid: Pid, status: ExitStatus) {
        self.tasks.exits.record(pid, status, program(&self.tasks.nest, pid).uid);
        if self.tasks.hidden.kind(pid).is_none() {
            // The old copy may still be stopped here, because the source does not know of the commit yet. It becomes a
            // surrogate first.
            if lock(&self.tasks.busy).contains_key(&pid) {
                lock(&self.ends).insert(pid, status);
            }
            return;
        }
        let surrogates = self.tasks.surrogates.clone();
        // Only the thread that attached to a process may make ptrace(2) calls for it, so use a new one.
        let span = tracing::Span::current();
        let ended = dunlin_sys::threads::spawn("end-surrogate", move || {
            let _in_span = span.entered();
            log("ending a surrogate", surrogates.end_after_keepers(pid, status));
        });
        if let Err(error) = ended {
            tracing::error!(%pid, %error, "a surrogate was not ended");
        }
    }

    /// Ends a surrogate that is ready now, if its process has already ended.
    pub(crate) fn end_if_ended(&self, pid: Pid) {
        let status = lock(&self.ends).remove(&pid);
        if let Some(status) = status {
            self.end_departed(pid, status);
        }
    }

    /// Forgets an end that waits for a surrogate, because the process runs on here.
    pub fn forget(&self, pid: Pid) {
        lock(&self.ends).remove(&pid);
    }
}

fn status_of(ending: Ending) -> ExitStatus {
    match ending {
        Ending::Exited(status) => status,
        // The process died with the only copy of its memory.
        Ending::Lost => ExitStatus::Signal { signal: 9, core: false },
    }
}
