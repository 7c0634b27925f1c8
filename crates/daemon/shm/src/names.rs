//! [`Names`]: finds the shared memory of other nodes by name, and reserves the names that this node is about to make.

pub mod lookup;

use super::table::Table;
use dunlin_peers::Peers;
use dunlin_sys::mutex::lock;
use dunlin_tasks::calls::search::Searches;
use std::sync::{Arc, Mutex, MutexGuard};

pub(super) struct Names {
    peers: Arc<Peers>,
    table: Arc<Table>,
    pub(super) searches: Searches<Vec<u8>>,
    changing: Mutex<()>,
}

impl Names {
    pub(super) fn new(peers: Arc<Peers>, table: Arc<Table>) -> Names {
        Names {
            searches: Searches::new(peers.own()),
            peers,
            table,
            changing: Mutex::default(),
        }
    }

    /// The lock that is held while a segment is added, changed or removed.
    pub(super) fn changing(&self) -> MutexGuard<'_, ()> {
        lock(&self.changing)
    }
}
