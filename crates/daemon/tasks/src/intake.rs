//! [`Intake`] tells whether programs may start on this node, or move to it.

use dunlin_sys::mutex::IgnorePoison;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{OnceLock, RwLock};
use std::time::Instant;

type Condition = Box<dyn Fn() -> bool + Send + Sync>;

/// A node is *closed* while it is drained, and afterwards until its subsystems have back what programs need.
#[derive(Default)]
pub struct Intake {
    is_drained: AtomicBool,
    /// How many calls of [`Intake::admit_during`] are under way.
    admissions: AtomicUsize,
    conditions: RwLock<Vec<Condition>>,
    shutdown_deadline: OnceLock<Instant>,
}

impl Intake {
    /// Keeps the node closed while `holds` is false.
    pub fn require(&self, holds: impl Fn() -> bool + Send + Sync + 'static) {
        self.conditions.write().ignore_poison().push(Box::new(holds));
    }

    /// The value ends with this daemon.
    pub fn set_drained(&self, is_drained: bool) {
        self.is_drained.store(is_drained, Ordering::Relaxed);
    }

    /// Whether a drain or a shutdown keeps the node closed.
    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// The node shuts down, and ends the programs that have not left by this time.
    pub fn begin_shutdown(&self, deadline: Instant) {
        self.shutdown_deadline.get_or_init(|| deadline);
    }

    /// Whether the node shuts down.
    pub fn shuts_down(&self) -> bool {
        self.shutdown_deadline.get().is_some()
    }

    /// Whether it does, and the time for moves is over.
    pub fn ends_programs(&self) -> bool {
        self.shutdown_deadline.get().is_some_and(|at| *at <= Instant::now())
    }

    /// Whether the node is closed for any reason.
    pub fn is_closed(&self) -> bool {
        self.is_drained() || !self.is_ready()
    }

    /// Lets moves come to a drained node during `work`.
    pub fn admit_during<T>(&self, work: impl FnOnce() -> T) -> T {
        self.admissions.fetch_add(1, Ordering::Relaxed);
        let result = work();
        self.admissions.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// Whether a move may come now.
    pub fn admits_moves(&self) -> bool {
        (!self.is_drained() || self.admissions.load(Ordering::Relaxed) > 0) && self.is_ready()
    }

    fn is_ready(&self) -> bool {
        self.conditions.read().ignore_poison().iter().all(|holds| holds())
    }
}
