//! The address and the groups of a program's netlink socket. See netlink(7).

use super::{get, set_word};
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{bind, getpeername, getsockname};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::BorrowedFd;

/// `AF_NETLINK`, for [`What::family`](super::What::family).
pub const FAMILY: i32 = libc::AF_NETLINK;
/// The protocols for which the kernel keeps nothing else of a socket, and whose numbers mean the same in each kernel.
pub const STATELESS: [i32; 4] = [
    libc::NETLINK_ROUTE,
    libc::NETLINK_SOCK_DIAG,
    libc::NETLINK_AUDIT,
    libc::NETLINK_KOBJECT_UEVENT,
];

/// Which messages a netlink socket gets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetlinkBinding {
    /// Its port id. 0 if it is not bound.
    port: u32,
    groups: Vec<u32>,
}

impl NetlinkBinding {
    /// `None` if the socket is connected to another one than the kernel's.
    pub fn of(socket: BorrowedFd<'_>) -> io::Result<Option<NetlinkBinding>> {
        let peer = getpeername(socket)?.map(SocketAddrNetlink::try_from).transpose()?;
        if peer.is_some_and(|peer| (peer.pid(), peer.groups()) != (0, 0)) {
            return Ok(None);
        }
        let mut bits = [0; 128];
        let length = get(socket, libc::SOL_NETLINK, libc::NETLINK_LIST_MEMBERSHIPS, &mut bits)?;
        let set = (0..8 * length).filter(|bit| bits[bit / 8] >> (bit % 8) & 1 != 0);
        Ok(Some(NetlinkBinding {
            port: SocketAddrNetlink::try_from(getsockname(socket)?)?.pid(),
            groups: set.map(|bit| bit as u32 + 1).collect(),
        }))
    }

    /// Binds a new socket in the same way.
    pub fn set(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        if self.port != 0 {
            bind(socket, &SocketAddrNetlink::new(self.port, 0))?;
        }
        let join = |group: &u32| set_word(socket, libc::SOL_NETLINK, libc::NETLINK_ADD_MEMBERSHIP, *group);
        Ok(self.groups.iter().try_for_each(join)?)
    }
}
