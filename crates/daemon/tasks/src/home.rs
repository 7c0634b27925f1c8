//! The home of the processes that were made on this node: it decides where each of them is, and which copy may run.
//!
//! [`Home`] drives the state machine [`dunlin_cluster::relocation::home`] and the outbox of notices to other nodes. It
//! stores their decisions in the nest, which outlives the daemon. A decision is handed to the nest before any message
//! that depends on it is sent.

pub mod introductions;

use dunlin_cluster::relocation::Now;
use dunlin_cluster::relocation::home::{self, Durable, HomeAction, HomeEvent, Ledger};
use dunlin_cluster::relocation::outbox::{Outbox, OutboxAction};
use dunlin_cluster::table::{Row, Table, Whereabouts};
use dunlin_nest::{Nest, Record, Shelf};
use dunlin_peers::failure::log;
use dunlin_peers::timers::{Condition, Watched};
use dunlin_proto::ids::{Modulus, Pid, Slot};
use dunlin_proto::relocation::{Ending, EntryChange, MoveMsg, Notice};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A decision about one row of the process table, or about one move.
#[derive(Debug, Serialize, Deserialize)]
struct Decision(Durable);

impl Record for Decision {
    const KIND: &'static str = "ledger";
    const VERSION: u16 = 1;
}

/// A notice that a node has not confirmed yet.
#[derive(Debug, Serialize, Deserialize)]
struct Posted {
    to: Slot,
    notice: Notice,
}

impl Record for Posted {
    const KIND: &'static str = "notice";
    const VERSION: u16 = 1;
}

/// Carries out the effects that a decision has outside the home.
pub trait Effects {
    /// Sends a message to a node, which may be this one. The message may be lost: the home repeats those that matter.
    fn send(&self, to: Slot, message: MoveMsg);
    /// Ends the surrogate here of a process of this home that has ended on the node `at`.
    fn entry_ended(&self, pid: Pid, at: Slot, ending: Ending);
}

/// The home's process table and decisions.
pub struct Home {
    nest: Nest,
    decisions: Shelf<Decision>,
    notices: Shelf<Posted>,
    machine: Watched<home::Home>,
    outbox: Watched<Outbox>,
    /// Locked while records of `machine` and `outbox` are stored, so that they are stored in the right order.
    turn: Mutex<()>,
    started: Instant,
}

impl Home {
    /// Restores the decisions and notices that an earlier daemon stored in the nest.
    pub fn recover(nest: Nest, modulus: Modulus, own: Slot) -> io::Result<Home> {
        let (decisions, notices) = (nest.shelf::<Decision>(), nest.shelf::<Posted>());
        let mut ledger = Ledger::default();
        for entry in decisions.all()? {
            ledger.apply(entry.record.0);
        }
        let posted = notices
            .all()?
            .into_iter()
            .map(|entry| (entry.record.to, entry.record.notice));
        let outbox = Outbox::restore(Duration::ZERO, posted.collect::<Vec<_>>());
        Ok(Home {
            nest,
            decisions,
            notices,
            machine: Watched::new(home::Home::restore(Duration::ZERO, modulus, own, ledger)),
            outbox: Watched::new(outbox),
            turn: Mutex::default(),
            started: Instant::now(),
        })
    }

    /// See [`home::Home::begin_anew`].
    pub fn begin_anew(&self) {
        self.machine.lock().begin_anew();
    }

    /// See [`home::Home::complete`].
    pub fn complete(&self) {
        self.machine.lock().complete();
    }

    /// See [`home::Home::inherit`].
    pub fn inherit(&self) {
        self.machine.lock().inherit();
    }

    /// See [`home::Home::has_inherited`].
    pub fn has_inherited(&self) -> bool {
        self.machine.lock().has_inherited()
    }

    /// See [`home::Home::has_lost`].
    pub fn has_lost(&self) -> bool {
        self.machine.lock().has_lost()
    }

    /// See [`home::Home::has_unconfirmed`].
    pub fn has_unconfirmed(&self) -> bool {
        self.machine.lock().has_unconfirmed()
    }

    /// See [`home::Home::entries_for`].
    pub fn entries_for(&self, keeper: Slot) -> Vec<EntryChange> {
        self.machine.lock().entries_for(keeper)
    }

    /// The notices that their receivers have not confirmed yet.
    pub fn unconfirmed_notices(&self) -> Vec<(Slot, Notice)> {
        self.outbox.lock().waiting().collect()
    }

    /// Where a process is, according to this home's table.
    pub fn whereabouts(&self, pid: Pid) -> Whereabouts {
        self.table(|table| table.whereabouts(pid))
    }

    /// Calls `read` with the process table, which is locked meanwhile.
    pub fn table<T>(&self, read: impl FnOnce(&Table) -> T) -> T {
        read(self.machine.lock().table())
    }

    /// Handles one event and carries out the actions that follow from it.
    pub fn decide(&self, event: HomeEvent, effects: &dyn Effects) {
        self.machine.lock().handle(self.now(), event);
        self.carry_out(effects);
    }

    /// Repeats messages and notices that have not been answered in time.
    pub fn tick(&self, effects: &dyn Effects) {
        let now = self.now();
        let due = self.machine.lock().next_timeout().is_some_and(|at| at <= now);
        if due {
            self.decide(HomeEvent::Tick, effects);
        }
        self.outbox.lock().tick(now);
        self.send_notices(effects);
    }

    /// The conditions that [`Home::tick`] has messages, or notices, to repeat.
    pub fn when_unanswered(&self) -> [Condition; 2] {
        [
            self.machine.when(|it| it.next_timeout().is_some()),
            self.outbox.when(|it| it.next_timeout().is_some()),
        ]
    }

    /// The condition that processes are [lost](Home::has_lost) or [unconfirmed](Home::has_unconfirmed).
    pub fn when_in_doubt(&self) -> Condition {
        self.machine.when(|it| it.has_lost() || it.has_unconfirmed())
    }

    /// Blocks until `holds` is true of the process table, at most for `within`.
    pub fn wait_until(&self, within: Duration, holds: impl Fn(&Table) -> bool) {
        self.machine.wait_until(within, |it| holds(it.table()));
    }

    /// Sends a notice to a node, and repeats it until the node confirms it. If the node is dead, its heir gets it, too.
    pub fn post(&self, to: Slot, notice: Notice, effects: &dyn Effects) {
        self.post_to(to, notice, effects);
        let keeper = self.table(|table| table.keeper_of(to));
        if keeper != to && matches!(notice, Notice::Ended { .. }) {
            self.post_to(keeper, notice, effects);
        }
    }

    fn post_to(&self, to: Slot, notice: Notice, effects: &dyn Effects) {
        if let Err(error) = self.outbox.lock().post(self.now(), to, notice) {
            tracing::error!(%error, "a notice is lost");
        }
        self.send_notices(effects);
    }

    /// Records that a node has confirmed a notice.
    pub fn noted(&self, by: Slot, notice: Notice, effects: &dyn Effects) {
        self.outbox.lock().noted(by, notice);
        self.send_notices(effects);
    }

    /// Carries out the actions of the home's machine. One thread at a time stores records, in the order of the
    /// decisions: two threads could replace a newer record by an older one. Messages are sent after that, because they
    /// may lead back here.
    pub fn carry_out(&self, effects: &dyn Effects) {
        loop {
            let mut messages = Vec::new();
            let turn = lock(&self.turn);
            loop {
                let Some(action) = self.machine.lock().poll_action() else {
                    break;
                };
                match action {
                    HomeAction::Send { to, msg } => messages.push((to, msg)),
                    HomeAction::Persist(durables) => self.persist(&durables),
                    HomeAction::Reserve(pids) => log("reserving PIDs", self.nest.reserve_soon(&pids)),
                    HomeAction::Release(pids) => log("releasing PIDs", self.nest.release_soon(&pids)),
                    HomeAction::EndSurrogate(pid, at, ending) => effects.entry_ended(pid, at, ending),
                    HomeAction::TableFull(change) => {
                        tracing::error!(pid = %change.pid, "the process table is full: ids that are in use elsewhere may be given out again");
                    }
                }
            }
            drop(turn);
            if messages.is_empty() {
                return;
            }
            messages.into_iter().for_each(|(to, message)| effects.send(to, message));
        }
    }

    /// Carries out the actions of the outbox, in the same way as [`Home::carry_out`].
    pub fn send_notices(&self, effects: &dyn Effects) {
        loop {
            let mut messages = Vec::new();
            let turn = lock(&self.turn);
            loop {
                let Some(action) = self.outbox.lock().poll_action() else {
                    break;
                };
                match action {
                    OutboxAction::Send { to, msg } => messages.push((to, msg)),
                    OutboxAction::Persist(to, notice) => {
                        let kept = self
                            .notices
                            .keep_soon(notice_key(to, &notice), &Posted { to, notice }, &[]);
                        log("keeping a notice", kept);
                    }
                    OutboxAction::Forget(to, notice) => {
                        log("dropping a notice", self.notices.forget_soon(notice_key(to, &notice)));
                    }
                }
            }
            drop(turn);
            if messages.is_empty() {
                return;
            }
            messages.into_iter().for_each(|(to, message)| effects.send(to, message));
        }
    }

    fn persist(&self, durables: &[Durable]) {
        // Each row and each move has one record, which the next decision replaces. The records of a batch are stored
        // one by one. If the daemon dies in between, the question that led to them is repeated, and the rest is stored
        // then.
        for durable in durables {
            let key = decision_key(durable);
            if let Durable::MoveForgotten(_) | Durable::Row(Row::Absent(_)) = durable {
                log("dropping a decision", self.decisions.forget_soon(key));
            } else {
                let kept = self.decisions.keep_soon(key, &Decision(durable.clone()), &[]);
                log("keeping a decision", kept);
            }
        }
    }

    /// The monotonic time since the start, which the state machines count in.
    fn now(&self) -> Now {
        self.started.elapsed()
    }
}

fn notice_key(to: Slot, notice: &Notice) -> String {
    match notice {
        Notice::Drained { move_id, pid } => format!("{}/drained/{move_id}/{pid}", to.0),
        Notice::Ended { pid, incarnation, .. } => format!("{}/ended/{pid}/{}", to.0, incarnation.0),
    }
}

fn decision_key(durable: &Durable) -> String {
    match durable {
        Durable::Row(Row::Entry(pid, _) | Row::Grave(pid, _) | Row::Absent(pid)) => format!("row/{pid}"),
        Durable::Move(record) => format!("move/{}", record.move_id),
        Durable::MoveForgotten(id) => format!("move/{id}"),
    }
}
