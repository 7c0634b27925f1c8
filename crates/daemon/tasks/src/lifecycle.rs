//! [`Subsystem`], the one interface by which the daemon drives its crates. See docs/design/daemon.md.

mod dependency;
mod evacuation;

pub use dependency::{Dependency, Inquiry, OpenObject, RemoteObjects};
pub use evacuation::{Evacuation, HandOver, IdleService, Phase, RemainingObject, Transfer};

use crate::calls::Handler;
use dunlin_peers::RequestHandlers;
use dunlin_proto::control::Failure;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Members;
use dunlin_proto::problem::Problem;
use std::io;
use std::time::Duration;

/// A crate of the daemon. The daemon calls a method on all subsystems in the order of its list, and each method does
/// nothing by default. The first four make up the start, in this order.
pub trait Subsystem: Send + Sync {
    /// The handlers of the intercepted system calls that it answers.
    fn call_handlers(&self) -> io::Result<Vec<Handler>> {
        Ok(Vec::new())
    }

    /// Registers the requests of other nodes. None arrives before all subsystems have started.
    fn serve(&self, _: &mut RequestHandlers) {}

    /// Takes over what an earlier daemon has left.
    fn restore(&self) -> io::Result<()> {
        Ok(())
    }

    /// Begins its own work. All subsystems have restored their records, so answers find their objects.
    fn start(&self) -> io::Result<()> {
        Ok(())
    }

    /// The members or the register have changed, or all subsystems have just started. This runs on the thread that
    /// adopts the table, so it must not cause a vote.
    fn members_changed(&self, _: &Members) -> io::Result<()> {
        Ok(())
    }

    /// What was on another node is gone: it is dead, off or removed, or has rebooted. This must not cause a vote either.
    fn node_lost(&self, _: Slot) {}

    /// What a process here needs of which node, apart from what its descriptors show.
    fn dependencies(&self, _: Pid, _: Inquiry) -> io::Result<Vec<(Slot, Dependency)>> {
        Ok(Vec::new())
    }

    /// Adds the objects here that stand for something on another node. A process depends on those that it has open.
    fn remote_objects(&self, _: Inquiry, _: &mut RemoteObjects) {}

    /// Whether it knows that this node has no object for such a dependency, without asking the others. It waits so long
    /// for objects that end by themselves.
    fn rules_out(&self, _: Dependency, _within: Duration) -> io::Result<bool> {
        Ok(false)
    }

    /// Gives other nodes what is due in this phase of a drain. An error does not keep the others from their turns.
    fn evacuate(&self, _: Phase, _: &mut dyn Evacuation) -> Result<(), Failure> {
        Ok(())
    }

    /// Waits up to a second for the memory that follows departed programs. Returns `None` once all has left.
    fn await_memory(&self) -> Option<Transfer> {
        None
    }

    /// The services that run nowhere, and would wait for this node.
    fn idle_services(&self) -> Result<Vec<IdleService>, Failure> {
        Ok(Vec::new())
    }

    /// The objects that would end with this node, although it has no programs.
    fn remaining(&self) -> io::Result<Vec<RemainingObject>> {
        Ok(Vec::new())
    }

    /// What the cluster loses while this node is off, although no program depends on it now.
    fn warning(&self) -> Option<Problem> {
        None
    }

    /// Settles an interrupted evacuation, and takes back what programs need here unless the node is drained. It is
    /// called again after an error.
    fn reclaim(&self) -> Result<(), Failure> {
        Ok(())
    }
}
