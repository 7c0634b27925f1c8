//! Remembers where the kernel's lookups have led. A sandbox may have a mount there that the daemon has not seen yet.

use dunlin_files::wire::EntryName;
use std::collections::HashMap;

/// The last name of each node that the kernel has.
#[derive(Default)]
pub(super) struct KnownNames {
    nodes: HashMap<EntryName, u64>,
    names: HashMap<u64, EntryName>,
}

impl KnownNames {
    pub fn node_at(&self, at: &EntryName) -> Option<u64> {
        self.nodes.get(at).copied()
    }

    pub fn insert(&mut self, at: &EntryName, node: u64) {
        if self.node_at(at) != Some(node) {
            self.remove(at);
            self.forget(node);
            self.nodes.insert(at.clone(), node);
            self.names.insert(node, at.clone());
        }
    }

    pub fn remove(&mut self, at: &EntryName) {
        self.nodes.remove(at).map(|node| self.names.remove(&node));
    }

    pub fn forget(&mut self, node: u64) {
        self.names.remove(&node).map(|at| self.nodes.remove(&at));
    }
}
