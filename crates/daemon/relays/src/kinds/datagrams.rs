//! A unix socket of the type SOCK_DGRAM. See docs/design/unix-messages.md.

mod addresses;
pub(crate) mod latecomers;
pub(crate) mod link;
pub(super) mod messages;
mod peer;
mod senders;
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
use dunlin_sys::mutex::lock;
use dunlin_sys::socket::tcp;
use dunlin_sys::socket::unix_name::name_of;
use link::Link;
use rustix::event::PollFlags;
use rustix::net::getsockname;
use senders::Senders;
use stand_ins::{StandIn, StandIns};
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

/// To what the program's socket is connected.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkedTo {
    /// The original is connected, and the program's call is about to follow.
    Coming,
    #[default]
    Far,
    /// The stand-in with this inode.
    StandIn(u64),
    Nobody,
}

#[derive(Default)]
pub(crate) struct Datagrams {
    near: NearSocket,
    /// Only a proxy that has been without a peer has them.
    stand_ins: OnceLock<StandIns>,
    link: Mutex<Link>,
    /// See [`latecomers`].
    is_paused: AtomicBool,
    /// Only an export has these two.
    peer: peer::Peer,
    senders: Arc<Senders>,
}

/// Whether a datagram or a packet of the relay is unread. The count is 1 while the kernel frees one.
pub(crate) fn has_message(proxy: &Proxy) -> io::Result<bool> {
    Ok(tcp::unacknowledged(proxy.far.as_fd())? > 1 || proxy.stand_in(StandIn::is_unread).is_some())
}

impl Kind for Datagrams {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::new(messages::Messages::of_datagrams(self.senders.clone()))
    }

    fn attach(&self, proxy: &Proxy, record: ProxyRecord, fds: Vec<OwnedFd>) -> io::Result<()> {
        if let Some(names) = record.stand_ins {
            StandIns::from_parts(names, fds).attach(proxy)?;
            // The far end gets a name when the program connects its socket to a file.
            if name_of(getsockname(&proxy.far)?).is_none() {
                lock(&self.link).peer = LinkedTo::Nobody;
            }
        }
        proxy.watcher.add(&proxy.far)
    }

    fn inspect_near(&self, nest: &Nest, proxy: &Proxy, near: &OwnedFd) -> io::Result<()> {
        if rustix::net::getpeername(near).is_ok() {
            return Ok(());
        }
        StandIns::of(near).attach(proxy)?;
        proxy.set_peer(LinkedTo::Nobody);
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
        let (relays, readers) = (host.relays, &mut host.programs.readers);
        let found = host.proxy.follow_peer(&relays.nest, || readers.take(relays))?;
        Ok(found.map(|it| unix::near(&it, unread)))
    }

    fn before_bytes(&self, relays: &Relays, proxy: &Proxy) {
        terminal::catch_up(relays, proxy);
    }

    /// Other programs can reach the far end by its name.
    fn retire(&self, host: &mut Host<'_>) -> io::Result<bool> {
        if self.is_paused.load(SeqCst) {
            return Ok(false);
        }
        host.side.shut_down(Shutdown::Read)?;
        Ok(host.programs.is_broken || host.side.waiting()? == 0)
    }

    fn after_step(&self, host: &mut Host<'_>, _: &Pump, _: Next) -> io::Result<()> {
        host.proxy.retire_stand_ins(&host.relays.nest).map(drop)
    }

    fn schedule(&self, proxy: &Proxy, next: Next, flushed_at: Instant) -> Next {
        // Nothing announces room at an addressee.
        if matches!(next, Next::Soon | Next::OnChange) && proxy.is_sending.load(SeqCst) && proxy.names_addressees() {
            if !proxy.watcher.wait(MAX_PAUSE) {
                proxy.wake();
            }
            return Next::Now;
        }
        pump::poll_for_close(next, flushed_at)
    }

    fn poll_original(&self, relays: &Relays, export: &RelayExport) {
        self.peer.poll(relays, export);
        if self.senders.probe(export.fd.as_fd()).unwrap_or(false) {
            export.announce();
        }
    }
}
