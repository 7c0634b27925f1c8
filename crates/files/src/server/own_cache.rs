//! Lets the kernel of a volume's owner keep the attributes of open files, while no other node uses the volume.
//!
//! That kernel knows of its own changes. It ignores a reply that an invalidation has overtaken. So a node is entered here
//! before its attributes are read, and is invalidated before anybody else may change it.

use dunlin_sys::mutex::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long nothing is cached after a call of another node.
const QUIET_FOR: Duration = Duration::from_secs(1);
/// With so many nodes, all are dropped.
const MAX_NODES: usize = 4096;

/// Has the kernel drop the attributes of one node.
type Invalidate = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(crate) struct OwnCache(Mutex<State>);

#[derive(Default)]
struct State {
    is_allowed: bool,
    is_serving: bool,
    /// The calls of other nodes that are being carried out, and when the last one has ended.
    visits: usize,
    visited_at: Option<Instant>,
    nodes: HashMap<u64, Invalidate>,
}

impl State {
    fn drop_all(&mut self) {
        self.nodes.drain().for_each(|(_, invalidate)| invalidate());
    }
}

/// A call of another node.
pub(super) struct Visit<'a>(&'a OwnCache);

impl OwnCache {
    /// No program has opened the files before they became a volume. It would change them unseen.
    pub fn allow(&self) {
        lock(&self.0).is_allowed = true;
    }

    /// Whether the kernel may keep the attributes that it is about to get.
    pub fn enter(&self, node: u64, invalidate: impl FnOnce() + Send + 'static) -> bool {
        let mut state = lock(&self.0);
        if state.nodes.len() >= MAX_NODES {
            state.drop_all();
        }
        let is_alone = state.visits == 0 && state.visited_at.is_none_or(|at| at.elapsed() > QUIET_FOR);
        let may_keep = state.is_allowed && state.is_serving && is_alone;
        if may_keep {
            state.nodes.insert(node, Box::new(invalidate));
        }
        may_keep
    }

    /// Another node may become the owner while this one does not serve.
    pub(super) fn set_serving(&self, is_serving: bool) {
        let mut state = lock(&self.0);
        state.is_serving = is_serving;
        state.drop_all();
    }

    pub(super) fn visit(&self) -> Visit<'_> {
        let mut state = lock(&self.0);
        state.visits += 1;
        state.drop_all();
        Visit(self)
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.0);
        (state.visits, state.visited_at) = (state.visits - 1, Some(Instant::now()));
    }
}
