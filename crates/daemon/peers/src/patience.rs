//! Lets a command that only looks wait for each silent node once.
//!
//! Such a command asks the other nodes many questions in a row. Without a majority, a silent node is never called dead, and
//! each question would wait for it. Just then an operator needs `status`, and Prometheus its metrics.

use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

thread_local! {
    static OF_THREAD: RefCell<Patience> = RefCell::default();
}

/// The nodes that are not asked again. By default, all are.
#[derive(Clone, Default)]
pub(crate) struct Patience(Option<Arc<Mutex<BTreeSet<Slot>>>>);

impl Patience {
    pub fn of_thread() -> Patience {
        OF_THREAD.with_borrow(Patience::clone)
    }

    pub fn has_given_up(&self, node: Slot) -> bool {
        self.0.as_ref().is_some_and(|silent| lock(silent).contains(&node))
    }

    pub fn give_up(&self, node: Slot) {
        if let Some(silent) = &self.0 {
            lock(silent).insert(node);
        }
    }
}

/// While this lives, the requests of its thread fail at once for a node that has not answered one of them.
pub struct Impatience(Patience);

impl Impatience {
    /// Begins with no silent node.
    pub fn begin() -> Impatience {
        Impatience(OF_THREAD.replace(Patience(Some(Arc::default()))))
    }
}

impl Drop for Impatience {
    fn drop(&mut self) {
        OF_THREAD.set(std::mem::take(&mut self.0));
    }
}
