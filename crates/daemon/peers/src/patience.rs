//! Decides how long the requests of a thread wait for a node that is late. See docs/design/stalls.md.
//!
//! | work | a request ends |
//! |---|---|
//! | usual | at its deadline |
//! | a command that only looks: [`Patience::brief`] | at its deadline; further ones to that node fail at once |
//! | a move, a start or a vote: [`Patience::lasting`] | up to [`OVERTIME`] later, while the node is only slow |
//!
//! A node is *slow* if its kernel answers and keeps the connection, so that its daemon lives.

use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long after its deadline a request may still wait for a slow node.
pub const OVERTIME: Duration = Duration::from_secs(60);

thread_local! {
    static OF_THREAD: RefCell<Manner> = RefCell::default();
}

/// How a request treats a node that is late.
#[derive(Clone, Default)]
pub(crate) enum Manner {
    #[default]
    Usual,
    /// With the nodes that are not asked again.
    Brief(Arc<Mutex<BTreeSet<Slot>>>),
    Lasting,
}

impl Manner {
    pub fn of_thread() -> Manner {
        OF_THREAD.with_borrow(Manner::clone)
    }

    /// The manner for an answer without which the work goes on.
    pub fn without_overtime(self) -> Manner {
        match self {
            Manner::Usual | Manner::Lasting => Manner::Usual,
            brief @ Manner::Brief(_) => brief,
        }
    }

    pub fn has_overtime(&self) -> bool {
        matches!(self, Manner::Lasting) && !dunlin_sys::critical::is_ending()
    }

    pub fn has_given_up(&self, node: Slot) -> bool {
        matches!(self, Manner::Brief(silent) if lock(silent).contains(&node))
    }

    pub fn give_up(&self, node: Slot) {
        if let Manner::Brief(silent) = self {
            lock(silent).insert(node);
        }
    }
}

/// Holds for the requests of its thread while it lives.
#[must_use]
pub struct Patience(Manner);

impl Patience {
    /// Waits for each silent node once. A command that only looks asks many questions in a row, and without a majority a
    /// silent node is never called dead. Just then an operator needs `status`, and Prometheus its metrics.
    pub fn brief() -> Patience {
        Patience(OF_THREAD.replace(Manner::Brief(Arc::default())))
    }

    /// Waits for slow nodes, because the work would fail without their answers.
    pub fn lasting() -> Patience {
        Patience(OF_THREAD.replace(Manner::Lasting))
    }

    /// How long this thread waits for another one that lives, if that usually takes at most `usual`.
    pub fn time_for(usual: Duration) -> Duration {
        match Manner::of_thread().has_overtime() {
            true => usual + OVERTIME,
            false => usual,
        }
    }

    /// Ends the patience of this thread early, for example because a program is frozen from now on.
    pub fn end() {
        OF_THREAD.set(Manner::Usual);
    }
}

impl Drop for Patience {
    fn drop(&mut self) {
        OF_THREAD.set(std::mem::take(&mut self.0));
    }
}
