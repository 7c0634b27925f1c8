//! System V objects and POSIX message queues, for the whole cluster (docs/design/ipc.md).
//!
//! A semaphore set or a queue stays on the node that made it, unless that is drained. Its id or its stand-in names that node.
//!
//! - [`keys`] finds objects by key, and gives new ones their ids.
//! - [`queue_names`] finds POSIX message queues by name. Both use [`search`].
//! - [`forward`] sends calls to the node that has the object. [`queue_calls`] reads those on stand-ins.
//! - [`clients`] passes them to the nest's deputy there, and tells the deputy which callers have ended.
//! - [`handover`] moves the objects of a drained node.
//! - [`listing`] lists the objects of all nodes, also for [`proc_lists`], and [`attachments`] counts the users of shared memory.

mod attachments;
mod clients;
pub mod custody;
mod forward;
mod handover;
mod keys;
mod listing;
mod proc_lists;
mod queue_calls;
mod queue_names;
pub mod queues;
pub mod requests;
mod search;

use crate::queues::Queues;
use attachments::{Attachments, CountHere};
use clients::Clients;
use dunlin_nest::Nest;
use dunlin_peers::RequestHandlers;
use dunlin_peers::consensus::Consensus;
use dunlin_peers::exports::Exports;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_runs::locator::Locator;
use dunlin_sys::seccomp::Answerer;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Handler;
use forward::Forwarder;
use handover::Handover;
use keys::Keys;
use listing::Listing;
use queue_names::QueueNames;
use search::Search;
use std::io;
use std::sync::Arc;

/// This node's part in System V IPC.
pub struct Ipc {
    nest: Nest,
    attachments: Arc<Attachments>,
    keys: Arc<Keys>,
    listing: Arc<Listing>,
    queue_names: Arc<QueueNames>,
    forwarder: Arc<Forwarder>,
    /// Makes the calls of other nodes' processes.
    pub clients: Arc<Clients>,
    /// Moves the objects of a drained node.
    pub handover: Arc<Handover>,
}

impl Ipc {
    /// Starts nothing yet.
    pub fn new(
        tasks: &Tasks,
        locator: &Arc<Locator>,
        exports: Arc<Exports>,
        queues: &Arc<Queues>,
        consensus: Arc<Consensus>,
        count_here: CountHere,
    ) -> Ipc {
        let search = Search::new(tasks, queues.custody.clone());
        let attachments = Arc::new(Attachments {
            peers: tasks.peers.clone(),
            count_here,
        });
        let clients = Arc::new(Clients {
            nest: tasks.nest.clone(),
            locator: locator.clone(),
            exports,
            custody: queues.custody.clone(),
            queues: queues.clone(),
        });
        Ipc {
            nest: tasks.nest.clone(),
            attachments: attachments.clone(),
            keys: Keys::new(search.clone()),
            listing: Listing::new(search.clone(), attachments.clone()),
            queue_names: Arc::new(QueueNames {
                search: search.clone(),
                queues: queues.clone(),
            }),
            forwarder: Forwarder::new(tasks, queues.clone(), search.clone(), attachments),
            handover: Handover::new(tasks, consensus, queues.clone(), clients.clone()),
            clients,
        }
    }

    /// Starts the threads. The directory must know by now where the processes are.
    pub fn start(&self) -> io::Result<()> {
        proc_lists::start(&self.nest, &self.listing)?;
        self.forwarder.start()?;
        self.clients.export()
    }

    /// The nodes whose semaphore sets and message queues a process here has used lately.
    pub fn origins_of(&self, pid: Pid) -> Vec<Slot> {
        self.forwarder.origins_of(pid)
    }

    /// The handlers of the notified calls.
    pub fn handlers(&self) -> [Handler; 4] {
        let listing = self.listing.clone();
        let list_or_forward = move |forwarder: &Arc<Forwarder>, call| {
            if let Some(call) = listing.take(call) {
                forwarder.take(call);
            }
        };
        [
            Handler::of(Answerer::Keys, &self.keys, Keys::take),
            Handler::of(Answerer::Objects, &self.forwarder, list_or_forward),
            Handler::of(Answerer::QueueNames, &self.queue_names, QueueNames::take),
            Handler::of(Answerer::QueueCalls, &self.forwarder, Forwarder::take_queue_call),
        ]
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve(&self, handlers: &mut RequestHandlers) {
        self.attachments.serve(handlers);
        self.keys.serve(handlers);
        self.listing.serve(handlers);
        self.queue_names.serve(handlers);
        self.forwarder.serve(handlers);
        self.clients.serve(handlers);
        self.handover.serve(handlers);
    }
}
