//! Passes the calls of other nodes to the nest's deputy, and tells the deputy which of its clients have ended.

use super::requests::{AwaitCalls, CheckClients, MakeCall};
use crate::custody::Custody;
use crate::queues::Queues;
use crate::queues::messages::LevelReading;
use dunlin_nest::Nest;
use dunlin_nest::deputy::messages::{
    CallProgress, DeputyClients, FromDeputy, IpcSpace, RemoteCall, RemoteOperation, ToDeputy,
};
use dunlin_peers::RequestHandlers;
use dunlin_peers::exports::{Export, Exports, Table};
use dunlin_peers::failure::nest_failure;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_runs::locator::{Locator, Place};
use dunlin_sys::mutex::lock;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How often the clients are checked while one has used SEM_UNDO. Others may wait for its semaphores.
const CHECK_UNDO_EVERY: Duration = Duration::from_millis(100);
/// How often they are checked otherwise.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The processes of other nodes that use objects of this one.
pub struct Clients {
    pub nest: Nest,
    pub locator: Arc<Locator>,
    pub exports: Arc<Exports>,
    pub custody: Arc<Custody>,
    pub queues: Arc<Queues>,
}

/// The calls and undo lists that the deputy keeps, as one export. The deputy outlives the daemon, so there is no record.
struct DeputyExport {
    nest: Nest,
    locator: Arc<Locator>,
    has_undo: AtomicBool,
    /// The processes that seemed to have ended at the last check.
    missing: Mutex<BTreeSet<Pid>>,
}

impl Clients {
    /// Has the deputy's clients checked until none is left.
    pub fn export(&self) -> io::Result<()> {
        let mut table = self.exports.lock();
        if table.renew::<DeputyExport>(0, Duration::ZERO).is_some() {
            return Ok(());
        }
        let export = Arc::new(DeputyExport {
            nest: self.nest.clone(),
            locator: self.locator.clone(),
            has_undo: AtomicBool::new(false),
            missing: Mutex::default(),
        });
        table.add(0, &export, Duration::ZERO)
    }

    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, MakeCall { call, maker }| {
            let own = this.exports.peers.own();
            if call.operation.is_on_memory() {
                return this.call(IpcSpace::Nest, None, from, call).map_err(nest_failure);
            }
            let space = maker.filter(|maker| *maker != own).map_or(IpcSpace::Nest, IpcSpace::Of);
            this.custody.with(maker.unwrap_or(own), |namespace| match namespace {
                Some(_) => this.call(space, namespace, from, call),
                None => Ok((CallProgress::Done(Errno::IDRM.into()), None)),
            })
        });
        handlers.add(self, |this, from, AwaitCalls| {
            let answer = this.nest.ask_deputy(&ToDeputy::Await(from));
            match answer.map_err(nest_failure)? {
                Some(FromDeputy::Woken(tickets)) => Ok(tickets),
                Some(_) | None => Err(nest_failure(no_answer())),
            }
        });
    }

    fn call(
        &self,
        space: IpcSpace,
        namespace: Option<BorrowedFd<'_>>,
        from: Slot,
        call: RemoteCall,
    ) -> io::Result<(CallProgress, Option<LevelReading>)> {
        let export = match call.operation {
            RemoteOperation::SystemV(_) => None,
            RemoteOperation::Queue(id, _) => Some(id),
        };
        let queue = export.and_then(|id| self.queues.exports.get(id));
        let queue = queue.as_ref().map(|queue| queue.fd.as_fd());
        let (request, fd) = match space {
            IpcSpace::Nest => (ToDeputy::Call(from, Box::new(call)), queue),
            IpcSpace::Of(_) => (
                ToDeputy::CallIn(space, from, Box::new(call)),
                if export.is_some() { queue } else { namespace },
            ),
        };
        let answer = self.nest.use_deputy(&request, fd);
        match self.export().and(answer)? {
            FromDeputy::Progress(progress) => Ok((progress, export.and_then(|id| self.queues.exports.read(id)))),
            _ => Err(no_answer()),
        }
    }
}

impl Export for DeputyExport {
    const NAME: &'static str = "ipc clients";

    fn wait(&self) {
        let has_undo = self.has_undo.load(Ordering::SeqCst);
        std::thread::sleep(if has_undo { CHECK_UNDO_EVERY } else { CHECK_EVERY });
    }

    /// Releases the clients that have ended.
    fn is_needed(&self, exports: &Exports) -> bool {
        let is_empty = |clients: &DeputyClients| clients.calls.is_empty() && clients.processes.is_empty();
        let left = self
            .forget(DeputyClients::default())
            .and_then(|all| match is_empty(&all) {
                true => Ok(all),
                false => self.forget(self.ended(all, exports)),
            });
        let left = left.inspect_err(|error| tracing::warn!(%error, "the deputy does not answer"));
        let has_undo = left.as_ref().is_ok_and(|left| !left.processes.is_empty());
        self.has_undo.store(has_undo, Ordering::SeqCst);
        !left.as_ref().is_ok_and(is_empty)
    }

    fn release(&self, _: &Nest, _: &Table) -> io::Result<()> {
        Ok(())
    }
}

impl DeputyExport {
    fn forget(&self, ended: DeputyClients) -> io::Result<DeputyClients> {
        match self.nest.ask_deputy(&ToDeputy::Release(ended))? {
            Some(FromDeputy::Left(left)) => Ok(left),
            Some(_) => Err(no_answer()),
            None => Ok(DeputyClients::default()),
        }
    }

    /// Those of the clients that have ended.
    fn ended(&self, DeputyClients { mut calls, processes }: DeputyClients, exports: &Exports) -> DeputyClients {
        let peers = &exports.peers;
        let check = CheckClients {
            tickets: calls.iter().map(|(_, ticket)| *ticket).collect(),
            processes,
        };
        let answers = exports.ask([peers.others(), vec![peers.own()]].concat(), &check);
        calls.retain(|(node, ticket)| !answers.need(Some(*node), |states| states.waiting.contains(ticket)));
        let is_zombie = |node, pid| matches!(answers.0.get(&node), Some(Some(states)) if states.zombies.contains(&pid));
        // A silent node must not keep the semaphores of all others locked. So the home decides.
        let seems_ended = |pid: &Pid| {
            let is_living = answers.0.values().flatten().any(|states| states.living.contains(pid));
            !is_living
                && match self.locator.find(*pid) {
                    Ok(Place::Ended { .. }) => true,
                    // The home may not know a process of a node that does not answer.
                    Ok(Place::Nowhere) => answers.0.values().all(Option::is_some),
                    Ok(Place::At(node)) => is_zombie(node, *pid),
                    Ok(Place::Here(_)) => is_zombie(peers.own(), *pid),
                    Err(_) => false,
                }
        };
        // The nodes answer at different times, so one check can miss a process that moves.
        let missing: BTreeSet<Pid> = check.processes.iter().copied().filter(seems_ended).collect();
        let before = std::mem::replace(&mut *lock(&self.missing), missing.clone());
        let processes = missing.intersection(&before).copied().collect();
        DeputyClients { calls, processes }
    }
}

fn no_answer() -> io::Error {
    io::Error::other("the deputy does not answer")
}
