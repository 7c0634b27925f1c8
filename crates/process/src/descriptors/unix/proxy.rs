//! Makes the proxy of a relayed unix socket: a pair with the names of the original. The first end is the program's.

use super::name::bind_unreachable;
use super::{SO_PASSCRED, UnixSocket, in_place_of, make};
use crate::error::{During, RestoreError};
use crate::tracee::Tracee;
use dunlin_sys::socket::{self, unix};
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect_unspec, socketpair};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

impl UnixSocket {
    pub(crate) fn socket_type(&self) -> SocketType {
        SocketType::from_raw(self.kind as u32)
    }

    /// Makes it for a blank.
    pub(crate) fn proxy_by(&self, tracee: &Tracee) -> Result<(OwnedFd, OwnedFd), RestoreError> {
        self.name_ends(make::pair(tracee, self)?)
            .during(tracee.pid, "naming a unix socket")
    }

    /// Only one socket of a network namespace can have an abstract name. So such a proxy gets a namespace of its own. The senders of an
    /// unconnected one may have such names.
    pub fn is_apart(&self) -> bool {
        self.is_unconnected || self.names().iter().flatten().any(|name| name.starts_with(&[0]))
    }

    pub(crate) fn proxy(&self, network: BorrowedFd<'_>) -> io::Result<(OwnedFd, OwnedFd)> {
        let pair = || {
            Ok(socketpair(
                AddressFamily::UNIX,
                self.socket_type(),
                SocketFlags::CLOEXEC,
                None,
            )?)
        };
        let as_peer = || in_place_of(self.peer_credentials).run(pair);
        self.name_ends(match self.is_apart() {
            true => socket::in_new_network(as_peer)?,
            false => socket::in_network(network, as_peer)??,
        })
    }

    fn names(&self) -> [Option<&[u8]>; 2] {
        [
            self.name.as_ref().map(|name| &name.address[..]),
            self.peer_path.as_deref(),
        ]
    }

    fn name_ends(&self, (near, far): (OwnedFd, OwnedFd)) -> io::Result<(OwnedFd, OwnedFd)> {
        for (end, name) in [&near, &far].into_iter().zip(self.names()) {
            name.map(|name| bind_unreachable(end, name)).transpose()?;
        }
        // With this option, the kernel would give a name to an end that has none.
        if self.kind != socket::STREAM && self.peer_path.is_some() {
            unix::set_option(far.as_fd(), SO_PASSCRED, 1)?;
        }
        self.is_unconnected.then(|| connect_unspec(&near)).transpose()?;
        Ok((near, far))
    }
}
