//! Agrees on who is a member of the cluster.
//!
//! The table of members is the *view* of the cluster, and has a number. A few nodes, the [`voters`], decide on the next
//! view by a majority. So no two nodes ever get the same slot, and no two halves of a cluster call each other dead. All
//! other nodes take the view that a voter tells them.
//!
//! omnipaxos decides. Each view has an instance of its own, which decides one value: the next view. The library calls that
//! value a stop sign, because it ends the instance. So there is no log that grows, and no traffic while nothing changes:
//! whoever proposes a view makes itself the leader. A proposal that gets no majority is repeated, after a pause that
//! differs from node to node.
//!
//! What a voter has promised must be on disk before any message that follows from it is sent ([`ViewAction::Store`]). A
//! voter that forgets a promise could vote twice.

mod instance;

use crate::lease::Plan;
use dunlin_proto::form;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, Members};
use instance::Instance;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

pub use instance::{Promises, Round};

/// The monotonic time since any fixed moment.
pub type Now = Duration;

/// How long a proposal may take before it is repeated.
const RETRY: Duration = Duration::from_millis(300);
/// That time doubles up to this while voters answer too late. A repetition voids their answers, so a large register or a slow
/// disk would otherwise let no vote end.
const SLOWEST_RETRY: Duration = Duration::from_millis(2400);
/// The most that is added to [`RETRY`] so that two proposers do not hinder each other for ever.
const JITTER_MS: u64 = 600;
/// How long a voter waits for a decision about a view that it has accepted before it proposes that view itself.
const UNDECIDED: Duration = Duration::from_secs(1);

/// A message between two voters, or from a voter to a node whose view is old.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "few of these exist at a time")]
pub enum ViewMsg {
    /// A step of the vote on the view after `view`.
    Vote {
        /// The number of the sender's view.
        view: u64,
        /// How often the sender has started, and how many messages it has sent since. The receiver drops what is not newer
        /// than the last message, because the library relies on the order.
        order: (u64, u64),
        /// The library's message, encoded.
        body: Vec<u8>,
    },
    /// This view was decided.
    Decided(Members),
}

/// For the caller to carry out, in order. If it cannot, it must stop as if it had crashed.
#[derive(Debug, Clone, PartialEq)]
pub enum ViewAction {
    /// Make the promises durable. They replace the ones before.
    Store(Promises),
    /// Send a message. It may be lost.
    Send(Slot, ViewMsg),
    /// A view was decided: store it, and tell all members.
    Decided(Members),
}

/// The nodes that decide on the view after this one, ordered by slot: one, three or five.
///
/// An even number would not survive more deaths than the next lower one. With fewer than three living members there is one
/// voter, and nobody can be voted dead.
pub fn voters(view: &Members) -> Vec<Slot> {
    let living: Vec<Slot> = view.all().filter(|n| !n.is_away).map(|n| n.slot).collect();
    let count = match living.len() {
        0..3 => 1,
        3..5 => 3,
        _ => 5,
    };
    living.into_iter().take(count).collect()
}

/// Where a node takes beats: the UDP port after the one on which its daemon listens. That one itself may belong to the tunnels
/// between the nests.
pub fn beat_address(daemon: SocketAddr) -> SocketAddr {
    let port = daemon.port();
    SocketAddr::new(daemon.ip(), port.checked_add(1).unwrap_or(port - 1))
}

/// Whether it is certain that a living node stops its processes without leases, because it was let in when they were needed
/// already, or was the one that made them necessary.
pub fn is_bound(view: &Members, node: Slot) -> bool {
    let node = view.all().find(|known| known.slot == node);
    view.leased_since != 0 && node.is_some_and(|node| node.entered >= view.leased_since)
}

/// What the nodes of a view must know about leases.
pub fn plan(view: &Members) -> Plan {
    let voters = voters(view);
    let living = view.all().filter(|node| !node.is_away);
    Plan {
        view: view.number,
        leased_since: view.leased_since,
        voters: living
            .clone()
            .filter(|node| voters.contains(&node.slot))
            .map(|node| (node.slot, beat_address(node.address)))
            .collect(),
        living: living.map(|node| node.slot).collect(),
    }
}

/// The view that follows `view` when these nodes and witnesses are the members.
pub fn successor(view: &Members, members: Vec<ClusterNode>) -> Members {
    let (witnesses, nodes) = members.into_iter().partition(|member| member.slot.is_witness());
    let mut next = Members {
        number: view.number + 1,
        nodes,
        witnesses,
        ..view.clone()
    };
    crate::register::tidy(&mut next.register, &next.nodes);
    next.leased_since = match (voters(&next).len() > 1, view.leased_since) {
        (false, _) => 0,
        (true, 0) => next.number,
        (true, since) => since,
    };
    next
}

/// The part of one node in the votes.
#[derive(Debug)]
pub struct Views {
    here: Slot,
    view: Members,
    /// How often this node has started.
    start: u64,
    /// The state of the vote on the next view. `None` if this node is no voter, or the only one.
    instance: Option<Instance>,
    /// The view that this node proposes.
    proposal: Option<Members>,
    /// When to propose again.
    retry_at: Option<Now>,
    /// How long a proposal of this vote may take, and whether a voter has spoken since the last repetition.
    patience: Duration,
    has_heard: bool,
    /// The number of the last message to each voter.
    sent: BTreeMap<Slot, u64>,
    /// The order of the last message from each voter.
    received: BTreeMap<Slot, (u64, u64)>,
    /// The state of a small random number generator.
    random: u64,
    actions: VecDeque<ViewAction>,
}

impl Views {
    /// Continues with the stored view and promises. `seed` makes the pauses of this node differ from those of others.
    pub fn restore(here: Slot, view: Members, promises: Option<Promises>, seed: u64) -> Views {
        let promises = promises.unwrap_or_default();
        let mut this = Views {
            here,
            view,
            start: promises.start + 1,
            instance: None,
            proposal: None,
            retry_at: None,
            patience: RETRY,
            has_heard: false,
            sent: BTreeMap::new(),
            received: BTreeMap::new(),
            random: seed | 1,
            actions: VecDeque::new(),
        };
        this.begin(promises);
        this
    }

    /// The present view.
    pub fn view(&self) -> &Members {
        &self.view
    }

    /// Whether this node votes on the next view.
    pub fn is_voter(&self) -> bool {
        voters(&self.view).contains(&self.here)
    }

    /// The next action to carry out.
    pub fn poll_action(&mut self) -> Option<ViewAction> {
        self.actions.pop_front()
    }

    /// When to call [`Views::tick`].
    pub fn next_timeout(&self) -> Option<Now> {
        self.retry_at
    }

    /// Whether this voter has accepted a view of which it does not know whether it was decided.
    pub fn is_undecided(&self) -> bool {
        self.instance.as_ref().is_some_and(Instance::has_accepted)
    }

    /// Proposes the next view. Another one may be decided instead: the caller compares, and proposes again. Has no effect
    /// unless this node is a voter and `next` follows the present view.
    pub fn propose(&mut self, now: Now, next: Members) {
        if next.number != self.view.number + 1 || !self.is_voter() {
            return;
        }
        if self.instance.is_none() {
            return self.decided(next);
        }
        self.proposal = Some(next);
        self.lead(now);
    }

    /// Withdraws a proposal. It may be decided nevertheless.
    pub fn withdraw(&mut self) {
        self.proposal = None;
    }

    /// Repeats what has got no majority.
    pub fn tick(&mut self, now: Now) {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            if self.proposal.is_some() || self.is_undecided() {
                if std::mem::take(&mut self.has_heard) {
                    self.patience = SLOWEST_RETRY.min(self.patience * 2);
                }
                self.lead(now);
            }
        }
    }

    /// Takes a view that another member has learned of, if it is newer.
    pub fn learn(&mut self, view: &Members) {
        if view.number > self.view.number {
            self.decided(view.clone());
        }
    }

    /// Takes a message from another member.
    pub fn receive(&mut self, now: Now, from: Slot, message: ViewMsg) {
        let (view, order, body) = match message {
            ViewMsg::Decided(view) => return self.learn(&view),
            ViewMsg::Vote { view, order, body } => (view, order, body),
        };
        if view < self.view.number {
            let decided = ViewMsg::Decided(self.view.clone());
            return self.actions.push_back(ViewAction::Send(from, decided));
        }
        // A newer view comes to this node by `Decided`: whoever has it tells all members.
        let voters = voters(&self.view);
        let last = self.received.entry(from).or_default();
        if view > self.view.number || !voters.contains(&from) || order <= *last {
            return;
        }
        let is_next = order == (last.0, last.1 + 1) || *last == (0, 0) && order.1 == 1;
        *last = order;
        self.has_heard = true;
        let Some(instance) = &mut self.instance else { return };
        if !is_next {
            instance.reconnected(from);
        }
        instance.receive(from, &body);
        self.carry_out();
        if self.retry_at.is_none() && self.is_undecided() {
            self.retry_at = Some(now + UNDECIDED + self.pause());
        }
    }

    /// Makes this node the leader of the vote, with a higher round than any that it has seen.
    fn lead(&mut self, now: Now) {
        let Some(instance) = &mut self.instance else { return };
        instance.lead(self.proposal.as_ref());
        self.retry_at = Some(now + self.patience + self.pause());
        self.carry_out();
    }

    fn pause(&mut self) -> Duration {
        // Marsaglia's xorshift.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        Duration::from_millis(self.random % JITTER_MS)
    }

    /// Turns what the library has done into actions: first what must be durable, then the messages.
    fn carry_out(&mut self) {
        let Some(instance) = &mut self.instance else { return };
        if let Some(promises) = instance.take_changed(self.start) {
            self.actions.push_back(ViewAction::Store(promises));
        }
        for (to, body) in instance.take_messages() {
            let number = self.sent.entry(to).or_default();
            *number += 1;
            let message = ViewMsg::Vote {
                view: self.view.number,
                order: (self.start, *number),
                body,
            };
            self.actions.push_back(ViewAction::Send(to, message));
        }
        if let Some(next) = instance.decided() {
            self.decided(next);
        }
    }

    fn decided(&mut self, next: Members) {
        self.view = next.clone();
        self.proposal = None;
        self.retry_at = None;
        (self.patience, self.has_heard) = (RETRY, false);
        self.actions.push_back(ViewAction::Decided(next));
        self.begin(Promises::default());
    }

    /// Begins the vote on the view after the present one, or continues it if there are promises about it.
    fn begin(&mut self, promises: Promises) {
        let voters = voters(&self.view);
        self.instance = None;
        if voters.len() > 1 && voters.contains(&self.here) {
            let known = (promises.view == self.view.number).then_some(promises);
            let view = self.view.number;
            let promises = known.unwrap_or(Promises {
                view,
                ..Promises::default()
            });
            self.instance = Some(Instance::new(self.here, voters, promises));
            if self.is_undecided() {
                self.retry_at = Some(Now::ZERO);
            }
        }
        // The number of starts is stored before the first message.
        self.carry_out();
    }
}

/// Encodes a message of the library.
fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    form::encode(message).expect("messages of the library can be encoded")
}
