//! What all relays have in common: a [`proxy`] with its [`pump`] on one node, and an [`export`] on the other.
//!
//! These modules know no kind of object. They ask its [`Kind`].

pub(crate) mod buffers;
pub(crate) mod carrier;
pub(crate) mod export;
pub(crate) mod proxy;
pub(crate) mod pump;
pub(crate) mod record;
mod writer_search;
pub(crate) mod writers;

use crate::Relays;
use crate::messages::CloseRelay;
use crate::readers::Readers;
use carrier::{Carrier, Plain};
use dunlin_cluster::relay::{End, Exchange, Near, Next, Pump};
use dunlin_nest::Nest;
use dunlin_peers::watcher::readiness;
use dunlin_process::relaying::Original;
use dunlin_proto::ids::Slot;
use export::RelayExport;
use proxy::Proxy;
use pump::{Course, Host};
use record::{ProxyRecord, Store};
use rustix::event::PollFlags;
use std::any::Any;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

/// How one kind of object is relayed. Each proxy and each export has a value of its own, with the state that only this
/// kind needs. The defaults are right for a pipe.
pub(crate) trait Kind: Any + Send + Sync {
    /// What moves its data during the steps of one side.
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::new(Plain)
    }

    /// Whether the object belongs to a file root, on whose node its programs depend anyway.
    fn is_of_file_root(&self) -> bool {
        false
    }

    /// Whether an inode tells who owns the object.
    fn shows_owner(&self) -> bool {
        true
    }

    // The life of a proxy.

    /// Fails if this kernel can have no such proxy.
    fn check_kernel(&self) -> io::Result<()> {
        Ok(())
    }

    /// Completes a new or restored proxy. `fds` are those that [`Kind::save`] has added.
    fn attach(&self, proxy: &Proxy, _record: ProxyRecord, _fds: Vec<OwnedFd>) -> io::Result<()> {
        proxy.watcher.add(&proxy.far)
    }

    /// Looks at the near end before an arriving process gets it.
    fn inspect_near(&self, _: &Nest, _: &Proxy, _near: &OwnedFd) -> io::Result<()> {
        Ok(())
    }

    /// Stores the record with what the next daemon needs of this state.
    fn save(&self, record: ProxyRecord, store: Store<'_>) -> io::Result<()> {
        store(record, &[])
    }

    /// Starts the proxy's thread.
    fn start(self: Arc<Self>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
        pump::start(relays, Readers::of(proxy.near), proxy)
    }

    /// The node that has the export, unless that is the origin.
    fn other_node(&self) -> Option<Slot> {
        None
    }

    /// Whether something may wait at the far end. No program can block this.
    fn has_output(&self, proxy: &Proxy) -> bool {
        !readiness(&proxy.far).is_ok_and(|ready| !ready.contains(PollFlags::IN))
    }

    /// Whether a program may send the proxy to another node (SCM_RIGHTS).
    fn can_be_passed(&self) -> bool {
        !self.is_of_file_root()
    }

    /// The error tells the user why a stopped process cannot leave with the proxy.
    fn check_leaving(&self) -> Result<(), &'static str> {
        Ok(())
    }

    /// Adds how a program has closed the proxy. This is not called for the old copy of a moved process.
    fn describe_close(&self, _: &Proxy, _: &mut CloseRelay) {}

    // The steps of a pump.

    fn before_step(&self, _: &Relays, _: &Proxy) -> Course {
        Course::Step
    }

    /// The state of the programs' end. `None` if it is closed.
    fn near(&self, host: &mut Host<'_>) -> io::Result<Option<Near>> {
        host.proxy.near_pipe()
    }

    /// A position that programs have written at least, although the far end may not show that.
    fn written_at_least(&self) -> io::Result<u64> {
        Ok(0)
    }

    /// For how many bytes a program waits.
    fn demand(&self, host: &mut Host<'_>) -> u64 {
        host.demand_of_readers()
    }

    /// Waits for what must not be overtaken by bytes that are about to pass.
    fn before_bytes(&self, _: &Relays, _: &Proxy) {}

    /// Whether the proxy goes on when its origin is dead or has forgotten it.
    fn outlives_origin(&self) -> bool {
        false
    }

    /// The origin does not know the relay of this request. Returns whether it does now.
    fn reopen(&self, _: &mut Host<'_>, _: &Exchange) -> io::Result<bool> {
        Ok(false)
    }

    /// Whether the closed proxy is still closed and has no output. If so, it gets no new user.
    fn retire(&self, host: &mut Host<'_>) -> io::Result<bool> {
        Ok(host.proxy.near.is_socket || host.proxy.retire(|| false)?)
    }

    fn after_step(&self, _: &mut Host<'_>, _: &Pump, _: Next) -> io::Result<()> {
        Ok(())
    }

    /// Corrects the time of the next step for what the kernel does not announce. This may wait.
    fn schedule(&self, _: &Proxy, next: Next, _flushed_at: Instant) -> Next {
        next
    }

    /// Closes the proxy after the last step.
    fn end(&self, relays: &Relays, proxy: &Proxy, _: &Pump, end: End) {
        pump::finish(relays, proxy, end);
    }

    // The export.

    /// Whether this descriptor of the origin is still the one that was captured.
    fn is_original(&self, original: &Original, fd: &OwnedFd) -> io::Result<bool> {
        export::is_same(original, fd)
    }

    /// Whether the changes of the original concern the proxy.
    fn follows_original(&self) -> bool {
        true
    }

    /// Whether an only reader may get copies, while the bytes stay in the original.
    fn gives_copies(&self) -> bool {
        true
    }

    /// Looks for a change of the original that the kernel does not announce. The table of exports may be locked.
    fn poll_original(&self, _: &Relays, _: &RelayExport) {}

    /// Ends the export of a closed proxy.
    fn close_export(&self, relays: &Relays, export: Arc<RelayExport>, _: &CloseRelay) {
        export.close(relays);
    }
}
