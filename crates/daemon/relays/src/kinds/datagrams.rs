//! A unix socket of the type SOCK_DGRAM. See docs/design/unix-messages.md.

mod addresses;
pub(super) mod messages;
mod peer;
pub(crate) mod stand_ins;

use super::terminal;
use super::unix::{self, NearSocket};
use crate::Relays;
use crate::relay::Kind;
use crate::relay::carrier::Carrier;
use crate::relay::export::RelayExport;
use crate::relay::proxy::Proxy;
use crate::relay::pump::{self, Host, MAX_PAUSE};
use crate::relay::record::{ProxyRecord, Store};
use dunlin_cluster::relay::{Near, Next, Pump, Side};
use dunlin_nest::Nest;
use dunlin_peers::watcher::readiness;
use dunlin_process::relaying::Inode;
use dunlin_sys::socket::tcp;
use rustix::event::PollFlags;
use stand_ins::{StandIn, StandIns};
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

#[derive(Default)]
pub(crate) struct Datagrams {
    near: NearSocket,
    /// Only a proxy that had no peer at first has them.
    stand_ins: OnceLock<StandIns>,
    /// Only an export has it.
    peer: peer::Peer,
}

/// Whether a datagram or a packet of the relay is unread. The count is 1 while the kernel frees one.
pub(crate) fn has_message(proxy: &Proxy) -> io::Result<bool> {
    Ok(tcp::unacknowledged(proxy.far.as_fd())? > 1 || proxy.stand_in(StandIn::is_unread).is_some())
}

impl Kind for Datagrams {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::<messages::Messages>::default()
    }

    fn attach(&self, proxy: &Proxy, record: ProxyRecord, fds: Vec<OwnedFd>) -> io::Result<()> {
        if let Some(names) = record.stand_ins {
            StandIns::from_parts(names, fds).attach(proxy)?;
        }
        proxy.watcher.add(&proxy.far)
    }

    fn inspect_near(&self, nest: &Nest, proxy: &Proxy, near: &OwnedFd) -> io::Result<()> {
        if rustix::net::getpeername(near).is_ok() {
            return Ok(());
        }
        StandIns::of(near).attach(proxy)?;
        proxy.keep(nest)
    }

    fn save(&self, record: ProxyRecord, store: Store<'_>) -> io::Result<()> {
        match self.stand_ins.get() {
            Some(stand_ins) => stand_ins.save(record, store),
            None => store(record, &[]),
        }
    }

    fn start(self: Arc<Self>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
        self.near.start(relays, proxy)
    }

    fn has_output(&self, proxy: &Proxy) -> bool {
        let is_empty = readiness(&proxy.far).is_ok_and(|ready| !ready.contains(PollFlags::IN));
        !is_empty || proxy.stand_in(StandIn::has_output).is_some()
    }

    fn near(&self, host: &mut Host<'_>) -> io::Result<Option<Near>> {
        // A close also frees an unread message, so this comes first.
        let unread = has_message(host.proxy)?.into();
        let (found, far) = (self.near.find(host.proxy)?, Inode::of(&host.proxy.far)?.number);
        // Otherwise the program has connected it anew.
        let found = found.filter(|it| it.peer.map_or(self.stand_ins.get().is_some(), |peer| peer == far));
        Ok(found.map(|it| unix::near(&it, unread)))
    }

    fn before_bytes(&self, relays: &Relays, proxy: &Proxy) {
        terminal::catch_up(relays, proxy);
    }

    /// Other programs can reach the far end by its name.
    fn retire(&self, host: &mut Host<'_>) -> io::Result<bool> {
        host.side.shut_down(Shutdown::Read)?;
        Ok(host.programs.is_broken || host.side.waiting()? == 0)
    }

    fn after_step(&self, host: &mut Host<'_>, _: &Pump, _: Next) -> io::Result<()> {
        host.proxy.retire_stand_ins(&host.relays.nest).map(drop)
    }

    fn schedule(&self, proxy: &Proxy, next: Next, flushed_at: Instant) -> Next {
        // Nothing announces room at an addressee.
        if matches!(next, Next::Soon | Next::OnChange) && proxy.is_sending.load(SeqCst) && proxy.is_unconnected() {
            if !proxy.watcher.wait(MAX_PAUSE) {
                proxy.wake();
            }
            return Next::Now;
        }
        pump::poll_for_close(next, flushed_at)
    }

    fn poll_original(&self, relays: &Relays, export: &RelayExport) {
        self.peer.poll(relays, export);
    }
}
