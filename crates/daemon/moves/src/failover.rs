//! Follows the deaths and returns of nodes: the heir of a dead node takes over its process table, and gives it back.
//!
//! The table is not copied while the node lives. Each process is known where it runs, so the heir asks all living nodes for
//! the processes whose entries it keeps from now on. Whatever only the dead node knew is found by a second question some time
//! later: a process that no node has is lost.

mod reboot;

use crate::memory::Arrivals;
use crate::relatives::Relatives;
use crate::{Commits, Router, TICK};
use dunlin_cluster::relocation::home::{AUDIT_AFTER, HomeEvent, Recollection};
use dunlin_cluster::succession::Succession;
use dunlin_peers::events::What;
use dunlin_peers::failure::not_yet;
use dunlin_peers::timers::{Next, Timer};
use dunlin_peers::{Request, RequestHandlers, request};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long a node may take to tell what it has. After a reboot, no program starts before that.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// Asks a node which processes it has whose entries the caller keeps.
#[derive(Debug, Serialize, Deserialize)]
struct ListKept {
    /// The number of the caller's table of members. A node with an older one does not answer, because moves that a dead node
    /// has decided may still begin there.
    number: u64,
}

request!(ListKept, "kept processes", Recollection);

#[derive(Debug, Default)]
struct State {
    succession: Succession,
    /// The nodes whose entries this one takes over, and has not told of yet.
    inherits: BTreeSet<Slot>,
    /// The nodes that have not told yet what they have.
    to_ask: BTreeSet<Slot>,
    /// When all nodes are asked for the last time, and whether that is now.
    audit_at: Option<Instant>,
    is_audit: bool,
}

/// Follows the deaths, returns and reboots of nodes, for the home of this one.
pub struct Failover {
    tasks: Arc<Tasks>,
    here: Slot,
    arrivals: Arc<Arrivals>,
    relatives: Arc<Relatives>,
    /// Carries the messages of the home.
    router: Arc<Router>,
    /// Decides the moves that wait for a dead home.
    commits: Arc<Commits>,
    /// How far this node has followed the changes of the living nodes.
    state: Mutex<State>,
    /// The number of the last table of members that the home follows.
    number: AtomicU64,
    /// Locked while an introduction is answered.
    turn: Mutex<()>,
}

impl Failover {
    /// Starts nothing yet.
    pub fn new(
        tasks: &Arc<Tasks>,
        arrivals: Arc<Arrivals>,
        relatives: Arc<Relatives>,
        router: Arc<Router>,
        commits: Arc<Commits>,
    ) -> Arc<Failover> {
        Arc::new(Failover {
            tasks: tasks.clone(),
            here: Slot(tasks.config.slot),
            arrivals,
            relatives,
            router,
            commits,
            state: Mutex::default(),
            number: AtomicU64::default(),
            turn: Mutex::default(),
        })
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        self.serve_introductions(handlers);
        handlers.add(self, |failover, from, ListKept { number }| {
            failover.is_up_to_date(number)?;
            Ok(failover.remembered(from))
        });
    }

    /// Checks that the home here follows at least the table of members with this number.
    fn is_up_to_date(&self, number: u64) -> Result<(), Failure> {
        match self.number.load(Ordering::Relaxed) >= number {
            true => Ok(()),
            false => Err(not_yet("it does not know the present members yet")),
        }
    }

    /// Starts the timer that does what follows from deaths.
    pub fn start(self: &Arc<Self>) -> std::io::Result<()> {
        let timer = Timer::new("failover").woken_by(&self.tasks.peers.members.changed);
        let conditions = self
            .router
            .when_moving()
            .into_iter()
            .chain([self.tasks.home.when_in_doubt()]);
        let timer = conditions.fold(timer, |timer, it| timer.polls(TICK, it));
        timer.start(self, |failover| {
            failover.follow_deaths();
            failover.commits.decide_orphans();
            let state = lock(&failover.state);
            match state.to_ask.is_empty() && state.audit_at.is_none() {
                true => Next::Idle,
                false => Next::Within(TICK),
            }
        })
    }

    fn follow_deaths(&self) {
        let table = self.tasks.peers.members.table();
        let living = Succession::of(&table);
        if !living.is_living(self.here) {
            // The others have called this node dead. It keeps nothing until it has returned.
            return;
        }
        let state = &mut *lock(&self.state);
        if living != state.succession {
            let known = std::mem::replace(&mut state.succession, living.clone());
            let all: Vec<Slot> = table.nodes.iter().map(|node| node.slot).collect();
            let has_died = |slot: &Slot| known.is_living(*slot) && !living.is_living(*slot);
            let inherits = |slot: &Slot| living.keeper(*slot) == self.here && known.keeper(*slot) != self.here;
            // A dead node may return before its processes are found to be lost. The search then begins anew.
            let is_searching = self.tasks.home.has_lost() || self.tasks.home.has_unconfirmed();
            let must_ask = is_searching || all.iter().any(|slot| has_died(slot) || inherits(slot));
            // A daemon that was just started takes over nothing new.
            if known != Succession::default() {
                state.inherits.extend(all.iter().filter(|slot| inherits(slot)));
            }
            self.router.decide(HomeEvent::Succeed {
                living: living.clone(),
                has_died: must_ask,
            });
            // What waits for dead nodes goes to their heirs, too.
            for (to, notice) in self.tasks.home.unconfirmed_notices() {
                self.tasks.home.post(to, notice, &*self.router);
            }
            state.audit_at = None;
            state.to_ask = all
                .into_iter()
                .filter(|slot| must_ask && living.is_living(*slot))
                .collect();
            if !must_ask {
                self.tasks.home.inherit();
            }
        }
        self.number.store(table.number, Ordering::Relaxed);
        if state.to_ask.is_empty() {
            if state.audit_at.is_none() && self.tasks.home.has_unconfirmed() {
                state.audit_at = Some(Instant::now() + AUDIT_AFTER);
            }
            state.is_audit = state.audit_at.take_if(|at| *at <= Instant::now()).is_some();
            if !state.is_audit && !self.tasks.home.has_lost() {
                return;
            }
            let all = table.nodes.iter().map(|node| node.slot);
            state.to_ask = all.filter(|slot| living.is_living(*slot)).collect();
        }
        self.ask_for_kept(&mut state.to_ask, table.number);
        if !state.to_ask.is_empty() {
            return;
        }
        let is_audit = std::mem::take(&mut state.is_audit);
        self.router.decide(HomeEvent::Asked { is_audit });
        let is_new = !self.tasks.home.has_inherited();
        if is_new || is_audit && self.tasks.home.has_unconfirmed() {
            self.tasks.home.inherit();
            state.audit_at = Some(Instant::now() + AUDIT_AFTER);
        }
        if !is_new {
            return;
        }
        let inherited = std::mem::take(&mut state.inherits).into_iter();
        let dead = inherited.filter(|slot| !living.is_living(*slot));
        let dead: Vec<String> = dead.map(|slot| self.tasks.peers.name(slot)).collect();
        if !dead.is_empty() {
            self.tasks.events.record(&What::Heir(dead.join(", ")));
        }
    }

    /// Asks nodes for the processes whose entries are kept here. Removes those that have answered.
    fn ask_for_kept(&self, to_ask: &mut BTreeSet<Slot>, number: u64) {
        if to_ask.remove(&self.here) {
            self.router
                .decide(HomeEvent::Recalled(self.here, self.remembered(self.here)));
        }
        let slots: Vec<Slot> = to_ask.iter().copied().collect();
        for (node, _) in self.collect(&slots, &ListKept { number }) {
            to_ask.remove(&node);
        }
    }

    /// Has the home take what these nodes know. Returns those that have answered, each with the number of its processes.
    fn collect<R>(&self, nodes: &[Slot], request: &R) -> Vec<(Slot, usize)>
    where
        R: Request<Reply = Recollection> + Sync,
    {
        let mut answered = Vec::new();
        for (node, answer) in self.tasks.peers.ask_each(nodes, request, ANSWER_WITHIN) {
            match answer {
                Ok(known) => {
                    answered.push((node, known.entries.len()));
                    self.router.decide(HomeEvent::Recalled(node, known));
                }
                Err(error) => {
                    tracing::debug!(node = %self.tasks.peers.name(node), %error, "a node has not told what it has");
                }
            }
        }
        answered
    }
}
