//! Follows the connect(2) of a proxy to an abstract name or with AF_UNSPEC. No hook shows those calls, so the daemon compares
//! the socket's peer with what it knows, and has the origin do the same to the original.

use super::stand_ins::StandIns;
use super::{Datagrams, LinkedTo};
use crate::relay::proxy::Proxy;
use crate::relay::record::StandsFor;
use dunlin_nest::Nest;
use dunlin_peers::watcher::readiness;
use dunlin_process::relaying::Inode;
use dunlin_sys::mutex::lock;
use dunlin_sys::socket::unix::Relations;
use dunlin_sys::socket::unix_name::name_of;
use rustix::event::PollFlags;
use rustix::net::{SocketAddrUnix, connect, connect_unspec, getsockname};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;

#[derive(Default)]
pub(crate) struct Link {
    pub peer: LinkedTo,
    /// See [`Enclosures::peer`](dunlin_cluster::relay::Enclosures::peer).
    untold: Option<Vec<u8>>,
}

impl Proxy {
    pub fn peer(&self) -> Option<LinkedTo> {
        Some(lock(&self.kind_as::<Datagrams>()?.link).peer)
    }

    /// Notes a peer that the original has too.
    pub fn set_peer(&self, peer: LinkedTo) {
        if let Some(kind) = self.kind_as::<Datagrams>() {
            *lock(&kind.link) = Link { peer, untold: None };
        }
    }

    /// Looks at the program's socket. `None` if it is closed, or needs its original no more. `near` is called only for a socket
    /// that has lost its first peer.
    pub fn follow_peer(&self, nest: &Nest, near: impl FnOnce() -> Option<OwnedFd>) -> io::Result<Option<Relations>> {
        let kind = self.kind_as::<Datagrams>().ok_or(io::ErrorKind::InvalidData)?;
        let mut link = lock(&kind.link);
        let Some(found) = kind.near.find(self)? else {
            return Ok(None);
        };
        let (peer, name) = match found.peer {
            _ if link.peer == LinkedTo::Coming => return Ok(Some(found)),
            Some(number) if number == Inode::of(&self.far)?.number => (LinkedTo::Far, self.name_of_far_end()),
            Some(number @ 1..) => match self.stand_in(|it| it.inode == number).map(|it| it.stands_for.clone()) {
                Some(StandsFor::Sender(name)) => (LinkedTo::StandIn(number), Some(name)),
                Some(StandsFor::File(_)) => (LinkedTo::StandIn(number), None),
                // Its peer is a socket of this node.
                None => return Ok(None),
            },
            None | Some(0) if !found.is_named => return Ok(None),
            None | Some(0) => (LinkedTo::Nobody, Some(Vec::new())),
        };
        if peer == LinkedTo::Nobody && kind.stand_ins.get().is_none() {
            let near = near().ok_or_else(|| io::Error::other("no process is seen to have the socket"))?;
            StandIns::of(&near).attach(self)?;
            self.keep(nest)?;
        }
        if peer != link.peer {
            *link = Link { peer, untold: name };
        }
        Ok(Some(found))
    }

    /// The far end keeps the abstract name of the first peer. A socket that has let go of that peer can still reach it so.
    pub(super) fn name_of_far_end(&self) -> Option<Vec<u8>> {
        self.kind_as::<Datagrams>()?.stand_ins.get()?;
        name_of(getsockname(&self.far).ok()?).filter(|it| it.starts_with(&[0]))
    }

    /// Whether the original still has another peer than the proxy.
    pub fn has_untold_peer(&self) -> bool {
        self.kind_as::<Datagrams>()
            .is_some_and(|it| lock(&it.link).untold.is_some())
    }

    /// What the origin is to be told now. Earlier datagrams without an address must reach the old peer first.
    pub(super) fn peer_to_tell(&self) -> Option<Vec<u8>> {
        let name = lock(&self.kind_as::<Datagrams>()?.link).untold.clone()?;
        let is_sent = || !readiness(&self.far).is_ok_and(|it| it.contains(PollFlags::IN));
        (!name.is_empty() || is_sent() && !self.is_sending.load(SeqCst)).then_some(name)
    }

    pub(super) fn has_told_peer(&self, name: &[u8]) {
        if let Some(kind) = self.kind_as::<Datagrams>() {
            lock(&kind.link).untold.take_if(|it| it == name);
        }
    }
}

/// Repeats the program's call at the origin. A name that is closed by now is reported as for any answer.
pub(super) fn connect_original(original: BorrowedFd<'_>, name: &[u8]) {
    let connected = match name {
        [0, name @ ..] => SocketAddrUnix::new_abstract_name(name).and_then(|to| connect(original, &to)),
        _ => connect_unspec(original),
    };
    if let Err(error) = connected {
        tracing::info!(%error, "a relayed datagram socket does not get its new peer");
    }
}
