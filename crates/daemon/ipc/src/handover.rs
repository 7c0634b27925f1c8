//! Gives the semaphore sets and message queues of a drained node to a custodian, and takes them back.
//!
//! The sender pauses its copy, sends it, and asks for a vote. Each side then follows the register
//! ([`dunlin_cluster::custody`]), and so does the next daemon after a kill.

mod copy;

use super::clients::Clients;
use super::requests::{HandoverStep, ReturnObjects, TakeObjects};
use crate::custody::{Custody, Held};
use crate::queues::Queues;
use copy::Copy;
use dunlin_cluster::custody::{Fate, Holding, fate};
use dunlin_cluster::register::Amendment;
use dunlin_nest::deputy::messages::IpcSpace;
use dunlin_nest::tasks::has_ended;
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::{failure, log};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_sys::ipc::saved::IpcLimits;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::{in_ipc, new_ipc};
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::programs;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long the objects may take to be sent. Calls wait meanwhile, and a search for a key fails after 30 s.
const SEND_WITHIN: Duration = Duration::from_secs(20);
/// How long a receiver waits for the next step. Then it ends the epoch itself.
const STEP_WITHIN: Duration = Duration::from_secs(5);
/// How long a maker waits for its objects, including the votes.
const RETURN_WITHIN: Duration = Duration::from_secs(60);

/// The lock of a maker's copy. It has the time of the last step that a sender has asked for.
type Turn = Arc<Mutex<Option<Instant>>>;

/// This node's side of all handovers.
pub struct Handover {
    tasks: Arc<Tasks>,
    custody: Arc<Custody>,
    queues: Arc<Queues>,
    clients: Arc<Clients>,
    turns: Mutex<BTreeMap<Slot, Turn>>,
    /// Keeps a drain from ending while this node's objects are coming back.
    direction: Mutex<()>,
}

impl Handover {
    pub(super) fn new(tasks: &Arc<Tasks>, queues: Arc<Queues>, clients: Arc<Clients>) -> Arc<Handover> {
        Arc::new(Handover {
            tasks: tasks.clone(),
            custody: queues.custody.clone(),
            queues,
            clients,
            turns: Mutex::default(),
            direction: Mutex::default(),
        })
    }

    pub(super) fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        let failed = |error: io::Error| failure(FailureKind::Other, error.to_string(), None);
        handlers.add(self, move |this, from, request| {
            this.receive(from, request).map_err(failed)
        });
        handlers.add(self, move |this, from, ReturnObjects {}| {
            this.send(from, from).map_err(failed)
        });
    }

    /// The makers of which this node has objects.
    pub fn makers(&self) -> io::Result<Vec<Slot>> {
        let (own, mut makers) = (self.tasks.peers.own(), Vec::from_iter(self.custody.held().into_keys()));
        if self.custody.has_own() && !self.copy(own, &self.custody.nest).is_empty()? {
            makers.push(own);
        }
        Ok(makers)
    }

    /// Gives all objects here to another node. Returns whether there were any.
    pub fn give_all(&self, to: Slot) -> io::Result<bool> {
        let _direction = lock(&self.direction);
        let sent = Vec::from_iter(self.makers()?.into_iter().map(|maker| self.send(maker, to)));
        sent.into_iter().try_fold(false, |_, done| done.map(|()| true))
    }

    /// Fetches this node's objects if it `is_to_open`. Those on a dead node are lost.
    pub fn take_back(&self, is_to_open: impl Fn() -> bool) -> io::Result<()> {
        let is_due = || is_to_open() && !self.custody.has_own();
        let Some(_direction) = is_due().then(|| lock(&self.direction)).filter(|_| is_due()) else {
            return Ok(());
        };
        let (own, turn) = (self.tasks.peers.own(), self.turn(self.tasks.peers.own()));
        let conclude = || {
            let _turn = lock(&turn);
            self.conclude(own)
        };
        conclude()?;
        let custodian = self.custody.custodian(own);
        if !self.tasks.peers.members.table().is_living(custodian.node) {
            tracing::warn!(node = %custodian.node, "this node's IPC objects are lost with their custodian");
            self.vote(own, custodian.epoch, own)?;
        } else if custodian.node != own {
            let asked = self
                .tasks
                .peers
                .ask_within(custodian.node, &ReturnObjects {}, RETURN_WITHIN);
            asked.map_err(io::Error::other)?;
        }
        conclude()?;
        ensure(self.custody.has_own(), "they have just changed their node")
    }

    /// Finishes the handovers that a daemon's death or a silent node has interrupted.
    pub fn tidy(&self) {
        for maker in self.custody.held().into_keys() {
            if let Ok(stepped_at) = self.turn(maker).try_lock() {
                let done = match stepped_at.is_some_and(|at| at.elapsed() < STEP_WITHIN) {
                    true => self.settle(maker).map(drop),
                    false => self.conclude(maker),
                };
                log("a handover of IPC objects", done);
            }
        }
    }

    fn send(&self, maker: Slot, to: Slot) -> io::Result<()> {
        let (own, turn) = (self.tasks.peers.own(), self.turn(maker));
        let mut stepped_at = lock(&turn);
        *stepped_at = None;
        self.conclude(maker)?;
        if self.custody.custodian(maker).node != own {
            return Ok(());
        }
        self.tasks.nest.ensure_deputy()?;
        // A paused copy needs a vote to go on. This one shows that votes are possible.
        self.vote(maker, self.custody.custodian(maker).epoch, own)?;
        let custodian = self.custody.custodian(maker);
        ensure(custodian.node == own, "they have just changed their node")?;
        let (epoch, deadline) = (custodian.epoch, Instant::now() + SEND_WITHIN);
        let held = self.custody.held().remove(&maker);
        let namespace = held.map_or_else(|| self.namespace_for(maker), |held| Ok(held.namespace))?;
        self.custody.keep(maker, Holding::Paused(epoch), namespace.clone())?;
        let ask = |step| {
            self.tasks
                .peers
                .ask(to, &TakeObjects { maker, epoch, step })
                .map_err(io::Error::other)
        };
        let transfer = || {
            self.check_unused(maker)?;
            ask(HandoverStep::Begin(in_ipc(namespace.as_fd(), IpcLimits::read)?))?;
            self.copy(maker, &namespace).read(|item| {
                ensure(Instant::now() < deadline, "there are too many objects to send in time")?;
                ask(HandoverStep::Add(item))
            })?;
            ask(HandoverStep::Finish)
        };
        let sent = transfer();
        self.vote(maker, epoch, if sent.is_ok() { to } else { own })?;
        self.settle(maker)?;
        // The receiver also finds out by itself.
        let _ = ask(HandoverStep::Settle);
        sent?;
        ensure(
            self.custody.custodian(maker).node != own,
            "the vote has kept them on their node",
        )
    }

    fn receive(&self, from: Slot, TakeObjects { maker, epoch, step }: TakeObjects) -> io::Result<()> {
        const OVER: &str = "the handover is over";
        let turn = self.turn(maker);
        let mut stepped_at = lock(&turn);
        // A settlement only carries out what the register says.
        if !matches!(step, HandoverStep::Settle) {
            self.learn(maker, epoch)?;
            ensure(
                self.custody.custodian(maker).node == from,
                "the sender is not their custodian",
            )?;
        }
        *stepped_at = Some(Instant::now());
        let partial = || {
            let held = self.custody.held().remove(&maker);
            let held = held.filter(|it| it.holding == Holding::Partial(epoch));
            held.map(|it| it.namespace).ok_or_else(|| io::Error::other(OVER))
        };
        match step {
            HandoverStep::Begin(limits) => {
                let (undecided, custodian) = (self.settle(maker)?, self.custody.custodian(maker));
                ensure(
                    undecided.is_none() && custodian.epoch == epoch && custodian.node != self.tasks.peers.own(),
                    OVER,
                )?;
                self.tasks.nest.ensure_deputy()?;
                self.check_unused(maker)?;
                let namespace = self.namespace_for(maker)?;
                match maker == self.tasks.peers.own() {
                    true => ensure(
                        self.copy(maker, &namespace).is_empty()?,
                        "the nest has made other objects",
                    )?,
                    false => in_ipc(namespace.as_fd(), || limits.set())?,
                }
                self.custody.keep(maker, Holding::Partial(epoch), namespace)
            }
            HandoverStep::Add(item) => self.copy(maker, &*partial()?).add(item),
            HandoverStep::Finish => self.custody.keep(maker, Holding::Paused(epoch), partial()?),
            HandoverStep::Settle => {
                self.learn(maker, epoch.saturating_add(1))?;
                self.settle(maker).map(drop)
            }
        }
    }

    /// Serves or discards a copy, as the register says. Returns the epoch whose end it still waits for.
    fn settle(&self, maker: Slot) -> io::Result<Option<u64>> {
        let Some(Held { holding, namespace }) = self.custody.held().remove(&maker) else {
            return Ok(None);
        };
        match fate(self.tasks.peers.own(), self.custody.custodian(maker), holding) {
            Fate::Undecided(epoch) => return Ok(Some(epoch)),
            Fate::Serve if holding == Holding::Serving => {}
            Fate::Serve => {
                self.copy(maker, &namespace).resume()?;
                self.clients.export()?;
                self.custody.keep(maker, Holding::Serving, namespace)?;
            }
            Fate::Discard => {
                self.copy(maker, &namespace).clear()?;
                self.custody.forget(maker)?;
            }
        }
        Ok(None)
    }

    /// Like [`Handover::settle`], but ends the epoch if that is needed.
    fn conclude(&self, maker: Slot) -> io::Result<()> {
        if let Some(epoch) = self.settle(maker)? {
            self.vote(maker, epoch, self.tasks.peers.own())?;
            self.settle(maker)?;
        }
        Ok(())
    }

    fn vote(&self, maker: Slot, epoch: u64, to: Slot) -> io::Result<()> {
        dunlin_sys::fuse::step();
        let voted = self.tasks.consensus.amend(Amendment::PassObjects(maker, epoch, to));
        voted.map_err(|why| io::Error::other(why.message))?;
        self.learn(maker, epoch + 1)
    }

    /// Makes sure that this node's table has reached an epoch.
    fn learn(&self, maker: Slot, epoch: u64) -> io::Result<()> {
        let is_known = || self.custody.custodian(maker).epoch >= epoch;
        if !is_known() {
            self.tasks.consensus.catch_up();
        }
        ensure(is_known(), "the result of a vote has not arrived")
    }

    /// Fails if a program could make native calls on the objects.
    fn check_unused(&self, maker: Slot) -> io::Result<()> {
        if maker == self.tasks.peers.own() {
            ensure(self.tasks.hidden.arriving().is_empty(), "a program is arriving")?;
            for pid in programs(&self.tasks.proc, &self.tasks.hidden)? {
                let is_over = self.tasks.nest.host_pid(pid)?.is_none_or(has_ended);
                ensure(is_over, &format!("process {pid} runs on the node that has made them"))?;
            }
        }
        Ok(())
    }

    fn namespace_for(&self, maker: Slot) -> io::Result<Arc<OwnedFd>> {
        match maker == self.tasks.peers.own() {
            true => Ok(self.custody.nest.clone()),
            false => new_ipc().map(Arc::new),
        }
    }

    fn copy<'a>(&'a self, maker: Slot, namespace: &'a OwnedFd) -> Copy<'a> {
        Copy {
            nest: &self.tasks.nest,
            queues: &self.queues,
            maker,
            space: if maker == self.tasks.peers.own() {
                IpcSpace::Nest
            } else {
                IpcSpace::Of(maker)
            },
            namespace: namespace.as_fd(),
        }
    }

    fn turn(&self, maker: Slot) -> Turn {
        lock(&self.turns).entry(maker).or_default().clone()
    }
}

fn ensure(holds: bool, otherwise: &str) -> io::Result<()> {
    holds.then_some(()).ok_or_else(|| io::Error::other(otherwise))
}
