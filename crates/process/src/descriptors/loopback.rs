//! TCP connections over loopback whose other end stays. They are [relayed](super::relayed), as is any
//! connection that is [passed](super::passed) to another node.
//!
//! The proxy is a connection with the same addresses, in a network namespace of its own. So it takes no port of the nest.

use crate::descriptors::socket::{Socket, SocketOption};
use crate::descriptors::{Look, Refusal};
use crate::hint::Hint;
use dunlin_sys::procfs::{ProcDir, socket_inode};
use dunlin_sys::sockdiag::{CLOSE_WAIT, TcpEnd};
use dunlin_sys::socket::tcp::{self, State};
use dunlin_sys::socket::{self, options};
use rustix::net::{self, AddressFamily, Shutdown, SocketFlags, SocketType, sockopt};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// A freeze has to send what the buffers of a proxy hold, so they do not grow.
const BUFFER_BYTES: usize = 192 << 10;
const HINT: Hint = Hint::TreeOr("move both (--tree)", "have them talk over the inside address");

/// What the proxy of a connection is made like.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoopbackEnd {
    local: SocketAddr,
    remote: SocketAddr,
    owner: (u32, u32),
    options: Vec<SocketOption>,
    /// Whether the program has shut down sending.
    pub(super) is_shut: bool,
}

/// Says who has the other end of such a connection, if a relay may join the two.
pub(super) fn refuse_other_end(look: &Look<'_>, socket: &Socket) -> io::Result<Option<Refusal>> {
    let (Some(local), Some(remote), socket::STREAM) = (socket.local, socket.remote, socket.kind) else {
        return Ok(None);
    };
    if !local.ip().to_canonical().is_loopback()
        || !look.around.may_split()
        || look.around.open_outside(look.inode())?.is_some()
    {
        return Ok(None);
    }
    let diagnosis = look.around.diagnosis_of(socket.network)?;
    match TcpEnd::find(diagnosis.as_fd(), remote, local)?.map_or(0, |end| end.socket.inode) {
        0 => Ok(None),
        inode => look.refuse_users(inode.into(), "its other end", HINT),
    }
}

/// Whether a connection has got all that its other end has sent, and no process has that end any more.
pub fn has_closed_peer(socket: BorrowedFd<'_>) -> bool {
    let is_closed = || {
        let (local, remote) = ends_of(socket)?;
        let other = TcpEnd::find(socket::unix::diagnosis_beside(socket).ok()?.as_fd(), remote, local).ok()?;
        Some(other.is_none_or(|it| it.socket.inode == 0))
    };
    tcp::info(socket).is_ok_and(|it| it.state == State::CloseWait) && is_closed() == Some(true)
}

/// Whether a descriptor of a running process still is this connection, and cannot move without its other end. `diagnosis` is
/// a socket of sock_diag(7) in its network. With `is_served`, the listener moves, and takes the unaccepted ends along.
pub fn needs_peer(diagnosis: BorrowedFd<'_>, (host, number): (i32, i32), planned: &Socket, is_served: bool) -> bool {
    let needs_it = || {
        let (local, remote) = planned.local.zip(planned.remote)?;
        let link = ProcDir::process(host).link(&format!("fd/{number}")).ok()?;
        let own = TcpEnd::find(diagnosis, local, remote).ok()??.socket;
        let other = TcpEnd::find(diagnosis, remote, local);
        let is_in_no_process = other.is_ok_and(|other| other.is_none_or(|end| end.socket.inode == 0));
        let is_it = socket_inode(link.as_os_str().as_encoded_bytes()) == Some(own.inode);
        Some(is_it && !(is_in_no_process && (is_served || own.state == CLOSE_WAIT)))
    };
    needs_it() == Some(true)
}

/// `None` unless it is connected.
fn ends_of(socket: BorrowedFd<'_>) -> Option<(SocketAddr, SocketAddr)> {
    let remote = net::getpeername(socket).ok()??.try_into().ok()?;
    Some((net::getsockname(socket).ok()?.try_into().ok()?, remote))
}

impl LoopbackEnd {
    /// Reads a connection or its proxy. The error says why it cannot be relayed.
    pub(super) fn of(fd: BorrowedFd<'_>) -> io::Result<Result<LoopbackEnd, &'static str>> {
        let (state, Ok(Some(remote))) = (tcp::info(fd)?.state, net::getpeername(fd)) else {
            return Ok(Err("the connection has just ended"));
        };
        let Some(options) = options::of_proxy(fd, socket::what(fd)?) else {
            return Ok(Err(
                "TCP_CORK, SO_RCVLOWAT, SO_PEEK_OFF, SO_ZEROCOPY and SO_TIMESTAMPING cannot be relayed",
            ));
        };
        Ok(Ok(LoopbackEnd {
            local: net::getsockname(fd)?.try_into()?,
            remote: remote.try_into()?,
            owner: socket::owner(fd)?,
            options: super::socket::portable(&options),
            is_shut: state.fin_sent(),
        }))
    }

    /// Returns the end for the process, which is the accepted one, and that for the daemon. Before the freeze it is not shut,
    /// because that would overtake the output of an older proxy.
    pub(super) fn proxy(&self, is_frozen: bool) -> io::Result<(OwnedFd, OwnedFd)> {
        let family = if self.local.is_ipv6() {
            AddressFamily::INET6
        } else {
            AddressFamily::INET
        };
        let bound = |address: SocketAddr| -> io::Result<OwnedFd> {
            let fd = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
            sockopt::set_socket_send_buffer_size(&fd, BUFFER_BYTES)?;
            sockopt::set_socket_recv_buffer_size(&fd, BUFFER_BYTES)?;
            if !address.ip().to_canonical().is_loopback() {
                dunlin_sys::links::make_local(address.ip())?;
                sockopt::set_ip_freebind(&fd, true)?;
            }
            Ok(net::bind(&fd, &address).map(|()| fd)?)
        };
        let (listener, far) = socket::in_new_network(|| Ok((bound(self.local)?, bound(self.remote)?)))?;
        net::listen(&listener, 1)?;
        net::connect(&far, &self.local)?;
        sockopt::set_tcp_nodelay(&far, true)?;
        rustix::io::ioctl_fionbio(&far, true)?;
        let near = net::accept_with(&listener, SocketFlags::CLOEXEC)?;
        socket::give_to(near.as_fd(), self.owner.0, self.owner.1)?;
        if self.is_shut && is_frozen {
            net::shutdown(&near, Shutdown::Write)?;
        }
        Ok((near, far))
    }

    pub(super) fn set_options(&self, fd: &OwnedFd) -> io::Result<()> {
        let all = Vec::from_iter(self.options.iter().map(|it| options::SocketOption {
            level: it.level,
            name: it.name,
            value: it.value.to_vec(),
        }));
        options::set_early(fd.as_fd(), &all)?;
        options::set_late(fd.as_fd(), &all)
    }
}
