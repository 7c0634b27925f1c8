//! Passes the calls of other nodes to the nest's proxy, and tells the proxy which of its clients have ended.
//!
//! Nobody reports the end of a client, because a report could be lost with a daemon or a node. This node asks instead,
//! as long as the proxy keeps anything.

use super::requests::{AwaitCalls, CheckClients, MakeCall};
use crate::directory::{Directory, Place};
use crate::failure::nest_failure;
use crate::peers::{LOOK_WITHIN, Services};
use crate::queues::Queues;
use dunlin_nest::proxy::messages::{CallProgress, FromProxy, ProxyClients, RemoteOperation, ToProxy};
use dunlin_proto::ids::{Pid, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// How often the clients are checked while one has used SEM_UNDO. Others may wait for its semaphores.
const CHECK_UNDO_EVERY: Duration = Duration::from_millis(100);
/// How often they are checked otherwise.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The processes of other nodes that use objects of this one.
pub struct Clients {
    directory: Arc<Directory>,
    queues: Arc<Queues>,
    /// Whether the proxy may have clients.
    are_there: AtomicBool,
}

impl Clients {
    pub fn new(directory: Arc<Directory>, queues: Arc<Queues>) -> Arc<Clients> {
        Arc::new(Clients {
            directory,
            queues,
            are_there: AtomicBool::new(true),
        })
    }

    /// Starts the thread that checks the clients.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        let weak = Arc::downgrade(self);
        let watch = move || {
            let mut missing = BTreeSet::new();
            while let Some(pause) = weak.upgrade().map(|this| this.check(&mut missing)) {
                thread::sleep(pause);
            }
        };
        thread::Builder::new().name("ipc clients".into()).spawn(watch).map(drop)
    }

    pub fn serve(self: &Arc<Self>, services: &mut Services) {
        services.add(self, |this, from, MakeCall { call }| {
            let export = match call.operation {
                RemoteOperation::SystemV(_) => None,
                RemoteOperation::Queue(id, _) => Some(id),
            };
            let queue = export.and_then(|id| this.queues.exports.descriptor(id));
            let progress = this.call(&ToProxy::Call(from, Box::new(call)), queue.as_ref().map(AsFd::as_fd));
            this.are_there.store(true, Ordering::SeqCst);
            Ok((
                progress.map_err(nest_failure)?,
                export.and_then(|id| this.queues.exports.read(id)),
            ))
        });
        services.add(self, |this, from, AwaitCalls| {
            match this
                .directory
                .nest
                .ask_proxy(&ToProxy::Await(from))
                .map_err(nest_failure)?
            {
                Some(FromProxy::Woken(tickets)) => Ok(tickets),
                Some(_) | None => Err(nest_failure(no_answer())),
            }
        });
    }

    fn call(&self, request: &ToProxy, queue: Option<BorrowedFd<'_>>) -> io::Result<CallProgress> {
        let nest = &self.directory.nest;
        let mut answer = nest.ask_proxy_with(request, queue)?;
        if answer.is_none() {
            nest.start_proxy()?;
            answer = nest.ask_proxy_with(request, queue)?;
        }
        match answer {
            Some(FromProxy::Progress(progress)) => Ok(progress),
            Some(_) | None => Err(no_answer()),
        }
    }

    /// Releases the clients that have ended. Returns the time until the next check.
    fn check(&self, missing: &mut BTreeSet<Pid>) -> Duration {
        if !self.are_there.swap(false, Ordering::SeqCst) {
            return CHECK_EVERY;
        }
        let is_empty = |clients: &ProxyClients| clients.calls.is_empty() && clients.processes.is_empty();
        let left = self
            .release(ProxyClients::default())
            .and_then(|all| match is_empty(&all) {
                true => Ok(all),
                false => self.release(self.ended(all, missing)),
            });
        self.are_there
            .fetch_or(!left.as_ref().is_ok_and(is_empty), Ordering::SeqCst);
        match left.inspect_err(|error| tracing::warn!(%error, "the proxy does not answer")) {
            Ok(left) if !left.processes.is_empty() => CHECK_UNDO_EVERY,
            Ok(_) | Err(_) => CHECK_EVERY,
        }
    }

    fn release(&self, ended: ProxyClients) -> io::Result<ProxyClients> {
        match self.directory.nest.ask_proxy(&ToProxy::Release(ended))? {
            Some(FromProxy::Left(left)) => Ok(left),
            Some(_) => Err(no_answer()),
            None => Ok(ProxyClients::default()),
        }
    }

    /// Those of the clients that have ended. `missing` has the processes that seemed so at the last check.
    fn ended(&self, ProxyClients { mut calls, processes }: ProxyClients, missing: &mut BTreeSet<Pid>) -> ProxyClients {
        let peers = &self.directory.peers;
        let mut nodes = peers.others();
        nodes.push(peers.own());
        let check = CheckClients {
            tickets: calls.iter().map(|(_, ticket)| *ticket).collect(),
            processes,
        };
        let answers: BTreeMap<Slot, _> = peers.ask_each(&nodes, &check, LOOK_WITHIN).into_iter().collect();
        // A node that was not asked is dead.
        calls.retain(|(node, ticket)| {
            answers
                .get(node)
                .is_none_or(|states| states.as_ref().is_ok_and(|states| !states.waiting.contains(ticket)))
        });
        let is_zombie = |node, pid| matches!(answers.get(&node), Some(Ok(states)) if states.zombies.contains(&pid));
        let seems_ended = |pid: &Pid| {
            let is_living = answers.values().flatten().any(|states| states.living.contains(pid));
            !is_living
                && match self.directory.find(*pid) {
                    Ok(Place::Ended { .. }) => true,
                    // The home may not know a process of a node that does not answer.
                    Ok(Place::Nowhere) => answers.values().all(Result::is_ok),
                    Ok(Place::At(node)) => is_zombie(node, *pid),
                    Ok(Place::Here(_)) => is_zombie(peers.own(), *pid),
                    Err(_) => false,
                }
        };
        // The nodes answer at different times, so one check can miss a process that moves.
        let before = std::mem::replace(missing, check.processes.iter().copied().filter(seems_ended).collect());
        ProxyClients {
            calls,
            processes: missing.intersection(&before).copied().collect(),
        }
    }
}

fn no_answer() -> io::Error {
    io::Error::other("the proxy does not answer")
}
