//! Keeps account of the handles through which the kernel caches the listing of a directory.
//!
//! The kernel compares only the modification time, and goes on caching after a grant has ended.

use std::collections::HashMap;

#[derive(Default)]
pub(super) struct Listings {
    /// By node and handle: whether the grant still holds.
    handles: HashMap<u64, HashMap<u64, bool>>,
    stale: Vec<u64>,
}

impl Listings {
    pub fn open(&mut self, node: u64, handle: u64) {
        self.handles.entry(node).or_default().insert(handle, true);
    }

    pub fn close(&mut self, node: u64, handle: u64) {
        if self
            .handles
            .get_mut(&node)
            .is_some_and(|all| all.remove(&handle).is_some() && all.is_empty())
        {
            self.handles.remove(&node);
        }
    }

    /// Whether the kernel would keep what it lists through this handle, although nobody reports a change.
    pub fn lacks_grant(&self, node: u64, handle: u64) -> bool {
        self.handles.get(&node).and_then(|all| all.get(&handle)) == Some(&false)
    }

    pub fn distrust(&mut self, node: u64) {
        if let Some(all) = self.handles.get_mut(&node) {
            all.values_mut().for_each(|holds| *holds = false);
            self.stale.push(node);
        }
    }

    /// Ends a period.
    pub fn end(&mut self) {
        for node in Vec::from_iter(self.handles.keys().copied()) {
            self.distrust(node);
        }
    }

    /// The directories whose listings the kernel must drop.
    pub fn take_stale(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.stale)
    }
}
