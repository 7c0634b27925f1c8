//! The part of this node in the votes on the table of members: drives [`Views`].

use super::BeatThread;
use crate::config::NodeConfig;
use crate::members::{PROMISES, read, read_optional, write};
use crate::peers::{Peers, Services, request};
use crate::ticker;
use dunlin_cluster::views::{Now, Promises, ViewAction, ViewMsg, Views, plan};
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

/// How long a voter may take to receive a message. If it fails, the message counts as lost.
const SEND_WITHIN: Duration = Duration::from_secs(1);
/// How many messages may wait for one voter. More are dropped.
const MAX_WAITING: usize = 64;
/// How long a thread waits for the next message to its voter.
const IDLE: Duration = Duration::from_secs(5);
/// The longest that a thread holds on to a daemon that is ending.
const TURN: Duration = Duration::from_secs(1);

/// A message between voters.
#[derive(Debug, Serialize, Deserialize)]
struct Vote(ViewMsg);

request!(Vote, "vote", ());

/// This node's machine for the votes.
pub(super) struct Votes {
    peers: Arc<Peers>,
    leases: Arc<BeatThread>,
    file: PathBuf,
    machine: Mutex<Views>,
    /// Notified when the machine may have another timeout.
    has_acted: Condvar,
    /// Locked while actions are carried out, so that they are carried out in order.
    turn: Mutex<()>,
    /// The number of the last table that was adopted.
    adopted: Mutex<u64>,
    has_adopted: Condvar,
    senders: Mutex<BTreeMap<Slot, SyncSender<ViewMsg>>>,
    started: Instant,
}

impl Votes {
    pub(super) fn open(config: &NodeConfig, peers: Arc<Peers>, leases: Arc<BeatThread>) -> io::Result<Arc<Votes>> {
        let file = config.disk_dir.join(PROMISES);
        let promises = read_optional::<Promises>(&file)?;
        let table = peers.members.table();
        let machine = Views::restore(peers.own(), Members::clone(&table), promises, peers.boot());
        Ok(Arc::new(Votes {
            leases,
            file,
            machine: Mutex::new(machine),
            has_acted: Condvar::new(),
            turn: Mutex::default(),
            adopted: Mutex::new(table.number),
            has_adopted: Condvar::new(),
            senders: Mutex::default(),
            started: Instant::now(),
            peers,
        }))
    }

    /// Starts to repeat what has got no majority.
    pub(super) fn start(self: &Arc<Self>) -> io::Result<()> {
        self.carry_out();
        ticker::every("votes", self, Duration::ZERO, |votes| {
            votes.wait();
            lock(&votes.machine).tick(votes.now());
            votes.carry_out();
        })
    }

    fn wait(&self) {
        let machine = lock(&self.machine);
        let left = machine
            .next_timeout()
            .map_or(TURN, |at| at.saturating_sub(self.now()).min(TURN));
        drop(self.has_acted.wait_timeout(machine, left));
    }

    /// Proposes the next view, and waits until one is decided. Returns `false` if none is by the deadline. The proposal may be
    /// decided after that.
    pub(super) fn decide(self: &Arc<Self>, next: Members, deadline: Instant) -> bool {
        let number = next.number;
        lock(&self.machine).propose(self.now(), next);
        self.carry_out();
        let left = deadline.saturating_duration_since(Instant::now());
        let adopted = lock_after(&self.adopted, &self.has_adopted, left, |adopted| *adopted < number);
        if *adopted < number {
            lock(&self.machine).withdraw();
        }
        *adopted >= number
    }

    /// Takes a table that another member has.
    pub(super) fn learn(self: &Arc<Self>, view: &Members) {
        lock(&self.machine).learn(view);
        self.carry_out();
    }

    fn carry_out(self: &Arc<Self>) {
        let turn = lock(&self.turn);
        loop {
            let Some(action) = lock(&self.machine).poll_action() else {
                break;
            };
            match action {
                ViewAction::Store(promises) => {
                    let told = match promises.accepted {
                        Some(_) => self.leases.accepted_view(),
                        None => Ok(()),
                    };
                    if let Err(error) = told.and_then(|()| write(&self.file, &promises)) {
                        tracing::error!(%error, file = %self.file.display(), "this node cannot vote: its promises cannot be stored");
                        self.begin_again();
                    }
                }
                ViewAction::Send(to, message) => self.send(to, message),
                ViewAction::Decided(view) => {
                    if let Err(error) = self.peers.members.adopt(&view) {
                        tracing::error!(%error, "the new members cannot be stored");
                        self.begin_again();
                    }
                    let table = self.peers.members.table();
                    if let Err(error) = self.leases.adopt(plan(&table)) {
                        tracing::error!(%error, "the leases do not follow the new members");
                    }
                    *lock(&self.adopted) = self.peers.members.table().number;
                    self.has_adopted.notify_all();
                }
            }
        }
        drop(turn);
        self.has_acted.notify_all();
    }

    /// Goes on from what is stored, as after a crash.
    fn begin_again(&self) {
        let table = Members::clone(&self.peers.members.table());
        *lock(&self.machine) = Views::restore(self.peers.own(), table, read(&self.file).ok(), self.peers.boot());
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
        match ticker::spawn("vote", move || send_all(&peers, to, &messages)) {
            Ok(()) => drop(senders.insert(to, sender)),
            Err(error) => tracing::warn!(%error, "a vote was not sent"),
        }
    }

    fn now(&self) -> Now {
        self.started.elapsed()
    }
}

fn send_all(peers: &Weak<Peers>, to: Slot, messages: &Receiver<ViewMsg>) {
    while let Ok(message) = messages.recv_timeout(IDLE) {
        let Some(peers) = peers.upgrade() else { return };
        if let Err(error) = peers.ask_within(to, &Vote(message), SEND_WITHIN) {
            tracing::debug!(node = %peers.name(to), %error, "a vote was lost");
        }
    }
}

pub(super) fn serve(votes: &Arc<Votes>, services: &mut Services) {
    services.add(votes, |votes, from, Vote(message)| {
        lock(&votes.machine).receive(votes.now(), from, message);
        votes.carry_out();
        Ok(())
    });
}
