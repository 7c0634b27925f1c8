//! What a drain and the subsystems tell each other.

use dunlin_proto::control::{Failure, Obstacle};
use dunlin_proto::ids::Slot;
use dunlin_proto::register::Service;
use dunlin_sys::rights::Rights;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::time::Instant;

/// The phases of a drain, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The programs that can leave have left. The drain ends here if anything stays.
    AfterPrograms,
    /// For small objects.
    Objects,
    /// For unused memory, which may take all the time that is left.
    Memory,
    /// For what the node does for the whole cluster.
    Roles,
}

/// A drain, as a subsystem sees it. The drain chooses the receivers and talks to the user; the subsystem transfers.
pub trait Evacuation {
    /// When a shutdown stops waiting.
    fn deadline(&self) -> Option<Instant>;

    /// Tells the user a sentence.
    fn note(&mut self, note: String);

    /// Reports what cannot leave in [`Phase::AfterPrograms`].
    fn stays(&mut self, obstacles: Vec<Obstacle>);

    /// Tries the receivers until one has taken the objects, and fails if all have refused. `give` reports how many are left.
    fn hand_over(&mut self, objects: &str, give: HandOver<'_>) -> Result<(), Failure>;

    /// The same for objects that may [remain](super::Subsystem::remaining), and that leave only if the register has the
    /// node as drained. `give` tells whether there were any.
    fn offer(&mut self, objects: &str, give: &dyn Fn(Slot) -> io::Result<bool>);
}

/// Gives objects to a node, and reports how many are left.
pub type HandOver<'a> = &'a dyn Fn(Slot, &mut dyn FnMut(usize)) -> Result<(), Failure>;

/// A fingerprint of a transfer that is under way. The transfer has stalled while this stays the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer(u64);

impl Transfer {
    /// `None` if nothing is left.
    pub fn of(left: &[impl Hash]) -> Option<Transfer> {
        let mut hasher = DefaultHasher::new();
        left.hash(&mut hasher);
        (!left.is_empty()).then(|| Transfer(hasher.finish()))
    }
}

/// A service between two starts.
pub struct IdleService {
    /// Its name.
    pub name: String,
    /// Its entry in the register.
    pub service: Service,
    /// The rights with which it starts.
    pub rights: Rights,
}

/// An IPC object that a drained node still has.
pub struct RemainingObject {
    /// Its name for users.
    pub name: String,
    /// The command that removes it.
    pub removal: String,
    /// Whether it may still leave by itself.
    pub is_passing: bool,
}
