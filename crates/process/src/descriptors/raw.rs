//! Raw, ping, packet and netlink sockets. They have no connection, so the destination makes them anew.
//!
//! Nothing can be put back into their queues. So such a socket moves only when the program has read it empty.

use crate::descriptors::internet::{self, EXTENDED_FILTER};
use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::hint::Hint;
use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_sys::namespace::in_network;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::net::{TcpRow, parse_tcp};
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::filter::Filter;
use dunlin_sys::socket::multicast::Multicast;
use dunlin_sys::socket::netlink::{self, NetlinkBinding};
use dunlin_sys::socket::options::{self, SocketOption};
use dunlin_sys::socket::packet::{self, PacketBinding};
use dunlin_sys::socket::tcp::{self, Buffers};
use dunlin_sys::socket::{self, DATAGRAM, FAMILY_V4, FAMILY_V6, RAW, What, udp};
use rustix::event::PollFlags;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::net::{RecvFlags, bind, connect, recv};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

const HINT: &str = "close it, or keep the process on this node";
const ICMP: i32 = 1;
const ICMPV6: i32 = 58;

/// One such socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RawSocket {
    /// The arguments of socket(2).
    what: [i32; 3],
    owner: (u32, u32),
    options: Vec<SocketOption>,
    /// The values of SO_SNDBUF, SO_RCVBUF and SO_BUF_LOCK.
    buffers: [u32; 3],
    filter: Option<Filter>,
    binding: RawBinding,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum RawBinding {
    /// The port of a ping socket is its identifier.
    Internet {
        local: Option<SocketAddr>,
        remote: Option<SocketAddr>,
        multicast: Multicast,
    },
    Netlink(NetlinkBinding),
    Packet(PacketBinding),
}

impl Kind for Box<RawSocket> {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        if !look.target().starts_with(b"socket:") {
            return Ok(false);
        }
        let What { family, kind, protocol } = socket::what(look.handle()?)?;
        Ok(matches!(
            (family, kind, protocol),
            (FAMILY_V4 | FAMILY_V6, RAW, _)
                | (FAMILY_V4 | FAMILY_V6, DATAGRAM, ICMP | ICMPV6)
                | (netlink::FAMILY | packet::FAMILY, RAW | DATAGRAM, _)
        ))
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        if let Some(refusal) = look.refuse_users(
            look.inode(),
            "the socket",
            Hint::Tree("move the tree (--tree), which shares it"),
        )? {
            return Ok(Err(refusal));
        }
        let fd = look.handle()?;
        let what = socket::what(fd)?;
        if what.family != netlink::FAMILY && !look.around.may_leave_objects() {
            return look.refuse("it would see the packets of another node", "use `dunlin move`");
        }
        let binding = match binding(look, what) {
            Ok(binding) => binding,
            Err(why) => return look.refuse(&why.to_string(), HINT),
        };
        let Ok(filter) = Filter::of(fd) else {
            return look.refuse(EXTENDED_FILTER, HINT);
        };
        if socket::readiness(fd)? & (PollFlags::IN | PollFlags::ERR).bits() as i16 != 0
            || what.kind == RAW && tcp::unacknowledged(fd).is_ok_and(|unsent| unsent > 0)
        {
            return look.not_now("a packet or an error waits in it, which cannot be made again");
        }
        let Buffers { send, receive, locked } = tcp::buffers(fd)?;
        Ok(Ok(Captured::State(Box::new(RawSocket {
            what: [what.family, what.kind, what.protocol],
            owner: socket::owner(fd)?,
            options: options::read(fd, what, false),
            buffers: [send, receive, locked],
            filter,
            binding,
        }))))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        Ok(self.open(making).map_err(|error| {
            let why = format!("the destination cannot make it: {error}");
            let hint = "its kernel must offer such sockets to the user (net.ipv4.ping_group_range), and its address must be free";
            Box::new(Obstacle {
                is_passing: error.kind() == io::ErrorKind::AddrInUse,
                ..obstacle(making.tracee.pid, "socket", "a raw, ping, packet or netlink socket", why, hint)
            })
        }))
    }
}

impl RawSocket {
    fn open(&self, making: &Making<'_, '_>) -> io::Result<OwnedFd> {
        const CAP_NET_RAW: u64 = 1 << 13;
        let ([family, kind, protocol], [send, receive, locked]) = (self.what, self.buffers);
        let (what, dir) = (What { family, kind, protocol }, ProcDir::process(making.tracee.host));
        // Netlink also checks the capabilities of whoever has opened the socket.
        let opener = Rights {
            capabilities: making.rights.capabilities | CAP_NET_RAW,
            ..making.rights.clone()
        };
        let made = in_network(std::fs::File::open(dir.path("ns/net"))?.as_fd(), || {
            opener.assume()?;
            // A packet socket gets its protocol by bind(2), and no frame before.
            socket::make(What {
                protocol: if family == packet::FAMILY { 0 } else { protocol },
                ..what
            })
        })?;
        let fd = made.as_fd();
        socket::give_to(fd, self.owner.0, self.owner.1)?;
        options::set_early(fd, &self.options)?;
        options::set_late(fd, &self.options)?;
        tcp::set_buffers(fd, Buffers { send, receive, locked })?;
        self.filter.iter().try_for_each(|filter| filter.attach(fd))?;
        match &self.binding {
            RawBinding::Internet {
                local,
                remote,
                multicast,
            } => {
                if let Some(local) = local {
                    // The kernel would allow that, and give the replies to only one of the two.
                    if kind == DATAGRAM && rows(&dir, what)?.iter().any(|row| row.local.port() == local.port()) {
                        return Err(io::ErrorKind::AddrInUse.into());
                    }
                    bind(fd, local)?;
                }
                remote.iter().try_for_each(|remote| connect(fd, remote))?;
                multicast.set(fd)?;
                discard_queue(fd)?;
            }
            RawBinding::Netlink(binding) => binding.set(fd)?,
            RawBinding::Packet(binding) => binding.set(fd)?,
        }
        fcntl_setfl(fd, making.flags & OFlags::NONBLOCK)?;
        Ok(made)
    }
}

/// A raw socket receives from its creation on, also what its filter and its addresses exclude.
fn discard_queue(fd: BorrowedFd<'_>) -> io::Result<()> {
    // No packet takes less memory.
    const LEAST_BYTES: u32 = 256;
    for _ in 0..udp::queued_bytes(fd)?.div_ceil(LEAST_BYTES) {
        let _ = recv(fd, &mut [0; 1], RecvFlags::DONTWAIT);
    }
    Ok(())
}

/// The error tells the user why the socket cannot move.
fn binding(look: &Look<'_>, what: What) -> io::Result<RawBinding> {
    let (fd, refused) = (look.handle()?, |why: &str| io::Error::other(why.to_owned()));
    match what.family {
        netlink::FAMILY if !netlink::STATELESS.contains(&what.protocol) => Err(refused(&format!(
            "a netlink socket of protocol {} has state in this kernel",
            what.protocol
        ))),
        netlink::FAMILY => NetlinkBinding::of(fd)?
            .map(RawBinding::Netlink)
            .ok_or_else(|| refused("it is a netlink socket that sends to other programs")),
        packet::FAMILY => PacketBinding::of(fd, look.around.diagnosis()?)?
            .map(RawBinding::Packet)
            .ok_or_else(|| refused("it is a packet socket with a ring or a fanout")),
        _ if !options::ip_options(fd).is_empty() => Err(refused("it adds options to its packets (IP_OPTIONS)")),
        _ => {
            // getpeername(2) fails without a port. A ping socket is listed once it has its identifier.
            let mover = ProcDir::process(look.around.moving.first().copied().unwrap_or(look.host));
            let row = rows(&mover, what)?.into_iter().find(|row| row.inode == look.inode());
            let (local, remote) = (
                row.map(|row| row.local),
                row.map(|row| row.remote).filter(|it| !it.ip().is_unspecified()),
            );
            match internet::address_refused(local, remote, look.around.inside) {
                Some(reason) => Err(refused(&reason.why)),
                None => Ok(RawBinding::Internet {
                    local,
                    remote,
                    multicast: internet::multicast_of(&mover, fd)?,
                }),
            }
        }
    }
}

/// The sockets of this kind in a process's network namespace.
fn rows(dir: &ProcDir, what: What) -> io::Result<Vec<TcpRow>> {
    let name = if what.kind == RAW { "raw" } else { "icmp" };
    let six = if what.family == FAMILY_V6 { "6" } else { "" };
    Ok(parse_tcp(&dir.text(&format!("net/{name}{six}"))?))
}
