//! The part of this node in the votes on the table of members: drives [`Views`].
//!
//! A voter whose disk fails *abstains*. It follows the decisions of the others, and sends no vote until its table and its
//! promises are stored. To the others, its messages are lost.

use super::HeartbeatThread;
use crate::config::NodeConfig;
use crate::members::{MEMBERS, PROMISES, REFUSED, read_optional, twins, write};
use crate::patience::Patience;
use crate::timers::{self, Next, Timer, Trigger};
use crate::{Peers, RequestHandlers, request};
use dunlin_cluster::views::{Now, Promises, ViewAction, ViewMsg, Views, plan, voters};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_sys::mutex::{lock, lock_after};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::{Duration, Instant};

/// How long a voter may take to receive a message, unless it is only slow. If it fails, the message counts as lost.
const SEND_WITHIN: Duration = Duration::from_secs(1);
/// How many messages may wait for one voter. More are dropped.
const MAX_WAITING: usize = 64;
/// How long a thread waits for the next message to its voter.
const IDLE: Duration = Duration::from_secs(5);
/// The pause after the disk has failed.
const STORE_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// A message between voters.
#[derive(Debug, Serialize, Deserialize)]
struct Vote(ViewMsg);

request!(Vote, "vote", ());

/// Why a proposal has no result.
pub(super) enum Undecided {
    /// It may still be decided later.
    NoMajority,
    /// This node's disk has this error. Another voter can propose it.
    Abstains(String),
}

/// What a proposal does if this node has made another one for the same view.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Precedence {
    /// It takes the place of that one, and begins the vote anew.
    Replaces,
    /// It waits for the decision on that one. Each new beginning voids the answers so far.
    Yields,
}

struct Standing {
    /// The number of the view that this node proposes, and how many threads wait for its decision.
    proposed: (u64, usize),
    /// The number of the last table that was adopted.
    adopted: u64,
    /// The error of the disk, while this node abstains.
    abstention: Option<String>,
}

/// This node's machine for the votes.
pub(super) struct Votes {
    peers: Arc<Peers>,
    leases: Arc<HeartbeatThread>,
    file: PathBuf,
    machine: Mutex<Views>,
    /// Fires when the machine may have another timeout, or the disk may lack something.
    has_acted: Trigger,
    /// Locked while actions are carried out, so that they are carried out in order.
    /// It has the promises that are not stored yet.
    turn: Mutex<Option<Promises>>,
    standing: Mutex<Standing>,
    standing_changed: Condvar,
    senders: Mutex<BTreeMap<Slot, SyncSender<ViewMsg>>>,
    started: Instant,
}

impl Votes {
    pub(super) fn open(config: &NodeConfig, peers: Arc<Peers>, leases: Arc<HeartbeatThread>) -> io::Result<Arc<Votes>> {
        let file = config.disk_dir.join(PROMISES);
        let promises = read_optional::<Promises>(&file)?;
        let table = peers.members.table();
        let machine = Views::restore(peers.own(), Members::clone(&table), promises, peers.boot());
        Ok(Arc::new(Votes {
            leases,
            file,
            machine: Mutex::new(machine),
            has_acted: Trigger::default(),
            turn: Mutex::default(),
            standing: Mutex::new(Standing {
                proposed: (0, 0),
                adopted: table.number,
                abstention: None,
            }),
            standing_changed: Condvar::new(),
            senders: Mutex::default(),
            started: Instant::now(),
            peers,
        }))
    }

    /// Starts to repeat what has got no majority.
    pub(super) fn start(self: &Arc<Self>) -> io::Result<()> {
        self.carry_out();
        let mut reserved = 0;
        self.reserve(&mut reserved);
        let timer = Timer::new("votes").woken_by(&self.has_acted);
        timer.woken_by(&self.peers.members.changed).start(self, move |votes| {
            let has_room = votes.reserve(&mut reserved);
            votes.store(&mut lock(&votes.turn));
            lock(&votes.machine).tick(votes.now());
            votes.perform_actions();
            let retry = (!has_room || votes.abstention().is_some()).then_some(STORE_AGAIN_AFTER);
            let timeout = lock(&votes.machine).next_timeout();
            let left = timeout.map(|at| at.saturating_sub(votes.now()));
            left.into_iter().chain(retry).min().map_or(Next::Idle, Next::After)
        })
    }

    /// Reserves room for the votes, if the table is longer than `reserved`. Returns whether there is room.
    fn reserve(&self, reserved: &mut u64) -> bool {
        let path = |name: &str| self.file.with_file_name(name);
        let length = path(MEMBERS).metadata().map_or(0, |it| it.len());
        let all = [(MEMBERS, length), (PROMISES, length), (REFUSED, 0)];
        let reserve = |(name, length): &(&str, u64)| twins::reserve(&path(name), *length).is_ok();
        if length > *reserved && all.iter().all(reserve) {
            *reserved = length;
        }
        length <= *reserved
    }

    /// The error of the disk, while this node abstains.
    pub(super) fn abstention(&self) -> Option<String> {
        lock(&self.standing).abstention.clone()
    }

    /// Proposes the view with this number, which `next` makes, and waits until one is decided.
    pub(super) fn decide(
        self: &Arc<Self>,
        number: u64,
        next: impl FnOnce() -> Members,
        precedence: Precedence,
        deadline: Instant,
    ) -> Result<(), Undecided> {
        let table = self.peers.members.table();
        if table.number >= number {
            return Ok(());
        }
        if voters(&table) == [self.peers.own()] {
            return self.decide_alone(&next());
        }
        if self.join(number) || precedence == Precedence::Replaces {
            let next = next();
            let mut machine = lock(&self.machine);
            // It may not have heard yet what another thread has decided alone.
            machine.learn(&table);
            machine.propose(self.now(), next);
            drop(machine);
            self.carry_out();
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let is_open = |it: &Standing| it.adopted < number && it.abstention.is_none();
        let mut standing = lock_after(&self.standing, &self.standing_changed, left, is_open);
        if standing.adopted >= number {
            return Ok(());
        }
        if let (proposed, waiting) = &mut standing.proposed
            && *proposed == number
        {
            *waiting -= 1;
            if *waiting == 0 {
                lock(&self.machine).withdraw();
            }
        }
        Err(standing
            .abstention
            .clone()
            .map_or(Undecided::NoMajority, Undecided::Abstains))
    }

    /// Counts a thread that waits for the view with this number. Returns whether it is the only one.
    fn join(&self, number: u64) -> bool {
        let (proposed, waiting) = &mut lock(&self.standing).proposed;
        if *proposed < number {
            *proposed = number;
            *waiting = 0;
        }
        *waiting += usize::from(*proposed == number);
        *waiting == 1
    }

    /// Decides without a vote. No other disk has the view, so it counts only when it is stored here.
    pub(super) fn decide_alone(self: &Arc<Self>, next: &Members) -> Result<(), Undecided> {
        let adopted = self.peers.members.adopt(next);
        adopted.map_err(|error| Undecided::Abstains(error.to_string()))?;
        self.learn(&self.peers.members.table());
        Ok(())
    }

    /// Takes a table that another member has.
    pub(super) fn learn(self: &Arc<Self>, view: &Members) {
        lock(&self.machine).learn(view);
        self.carry_out();
    }

    fn carry_out(self: &Arc<Self>) {
        self.perform_actions();
        self.has_acted.fire();
    }

    fn perform_actions(self: &Arc<Self>) {
        let mut turn = lock(&self.turn);
        loop {
            let Some(action) = lock(&self.machine).poll_action() else {
                break;
            };
            match action {
                ViewAction::Store(promises) => {
                    *turn = Some(promises);
                    self.store(&mut turn);
                }
                ViewAction::Send(_, ViewMsg::Vote { .. }) if self.abstention().is_some() => {}
                ViewAction::Send(to, message) => self.send(to, message),
                ViewAction::Decided(view) => {
                    self.peers.members.follow(&view);
                    let table = self.peers.members.table();
                    if let Err(error) = self.leases.adopt(plan(&table)) {
                        tracing::error!(%error, "the leases do not follow the new members");
                    }
                    lock(&self.standing).adopted = table.number;
                    self.standing_changed.notify_all();
                }
            }
        }
    }

    /// Stores what the disk lacks. This node abstains while that fails.
    fn store(&self, unstored: &mut Option<Promises>) {
        // The table comes first. A reboot would otherwise find an older one, without the promises about its successor.
        let stored = self.peers.members.store().and_then(|()| {
            let Some(promises) = &*unstored else { return Ok(()) };
            if promises.accepted.is_some() && promises.view == self.peers.members.table().number {
                self.leases.accepted_view()?;
            }
            write(&self.file, promises)
        });
        if stored.is_ok() {
            *unstored = None;
        }
        let abstention = stored.err().map(|error| error.to_string());
        let before = std::mem::replace(&mut lock(&self.standing).abstention, abstention.clone());
        self.standing_changed.notify_all();
        match (before, abstention) {
            (None, Some(error)) => {
                tracing::error!(error, file = %self.file.display(), "this node abstains until it can store its votes");
            }
            (Some(_), None) => tracing::info!("this node stores its votes again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }

    /// Hands a message to the thread that sends to its receiver, one after the other.
    fn send(self: &Arc<Self>, to: Slot, message: ViewMsg) {
        let mut senders = lock(&self.senders);
        // A message that does not fit is lost. The vote is repeated.
        if let Some(sender) = senders.get(&to)
            && !matches!(sender.try_send(message.clone()), Err(TrySendError::Disconnected(_)))
        {
            return;
        }
        let (sender, messages) = sync_channel(MAX_WAITING);
        // The channel is new, so there is room.
        let _ = sender.try_send(message);
        let peers = Arc::downgrade(&self.peers);
        match timers::spawn("vote", move || send_all(&peers, to, &messages)) {
            Ok(()) => drop(senders.insert(to, sender)),
            Err(error) => tracing::warn!(%error, "a vote was not sent"),
        }
    }

    fn now(&self) -> Now {
        self.started.elapsed()
    }
}

fn send_all(peers: &Weak<Peers>, to: Slot, messages: &Receiver<ViewMsg>) {
    // A request that fails costs its connection, and the new handshake would keep a busy voter busier.
    let _patience = Patience::lasting();
    while let Ok(message) = messages.recv_timeout(IDLE) {
        let Some(peers) = peers.upgrade() else { return };
        if let Err(error) = peers.ask_within(to, &Vote(message), SEND_WITHIN) {
            tracing::debug!(node = %peers.name(to), %error, "a vote was lost");
        }
    }
}

pub(super) fn serve(votes: &Arc<Votes>, handlers: &mut RequestHandlers) {
    handlers.add(votes, |votes, from, Vote(message)| {
        lock(&votes.machine).receive(votes.now(), from, message);
        votes.carry_out();
        Ok(())
    });
}
