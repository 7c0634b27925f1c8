//! System V semaphores, message queues and the names of shared memory, for the whole cluster (docs/decisions/0044).
//!
//! A semaphore set or a queue stays in the kernel of the node that made it, and its id names that node. Calls on that
//! node are native.
//!
//! - [`keys`] finds objects by key, and gives new ones their ids.
//! - [`forward`] sends calls to the node that has the object.
//! - [`clients`] passes them to the nest's proxy there, and tells the proxy which callers have ended.

mod clients;
mod forward;
mod keys;
mod requests;

use crate::calls::Handler;
use crate::directory::Directory;
use crate::peers::Services;
use clients::Clients;
use dunlin_sys::ipc::KeyQuery;
use dunlin_sys::ipc::operation::Operation;
use forward::Forwarder;
use keys::Keys;
use std::io;
use std::sync::Arc;

/// This node's part in System V IPC.
pub struct Ipc {
    keys: Arc<Keys>,
    forwarder: Arc<Forwarder>,
    clients: Arc<Clients>,
}

impl Ipc {
    /// Starts nothing yet.
    pub fn new(directory: &Arc<Directory>) -> io::Result<Ipc> {
        Ok(Ipc {
            keys: Keys::new(directory.clone())?,
            forwarder: Forwarder::new(directory.clone()),
            clients: Clients::new(directory.clone()),
        })
    }

    /// Starts the threads. The directory must know by now where the processes are.
    pub fn start(&self) -> io::Result<()> {
        self.forwarder.start()?;
        self.clients.start()
    }

    /// The handlers of the notified calls.
    pub fn handlers(&self) -> [Handler; 2] {
        let (keys, forwarder) = (self.keys.clone(), self.forwarder.clone());
        [
            Handler {
                numbers: &KeyQuery::CALLS,
                take: Box::new(move |call| keys.take(call)),
            },
            Handler {
                numbers: &Operation::CALLS,
                take: Box::new(move |call| forwarder.take(call)),
            },
        ]
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve(&self, services: &mut Services) {
        self.keys.serve(services);
        self.forwarder.serve(services);
        self.clients.serve(services);
    }
}
