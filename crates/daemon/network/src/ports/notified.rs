//! Answers bind(2) and listen(2) of programs, which the nest's seccomp filter passes to the daemon.
//!
//! The daemon only claims the port. The kernel carries the call out, with the rights of the caller. If the caller
//! changes the address in its memory meanwhile, it harms only itself: no packets are steered to a port that was not
//! claimed.

use super::{Ports, Taken};
use crate::datapath::announce;
use dunlin_nest::Response;
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_sys::nr;
use dunlin_sys::seccomp::Answerer;
use dunlin_tasks::calls::{Call, Capability, Handler, fail};
use rustix::io::Errno;
use rustix::net::sockopt;
use rustix::net::{AddressFamily, SocketType};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// Ports below this need CAP_NET_BIND_SERVICE.
const FIRST_UNPRIVILEGED: u16 = 1024;
/// The sizes of `sockaddr_in` and `sockaddr_in6`.
const ADDRESS_BYTES: [usize; 2] = [16, 28];

/// A socket that is about to listen.
pub enum Listener {
    /// Its address, and whether it has IPV6_V6ONLY.
    Tcp(SocketAddr, bool),
    /// Its inode number.
    Unix(u64),
}

/// Hears of each of them.
pub type BeforeListen = Arc<dyn Fn(Listener) + Send + Sync>;

/// The handler of the calls that take a port.
pub fn handler(ports: Arc<Ports>, before_listen: BeforeListen) -> Handler {
    Handler::of(Answerer::Ports, &ports, move |ports, call| {
        let (ports, before_listen) = (ports.clone(), before_listen.clone());
        // If the caller cannot be read, it was killed.
        let Ok(sender) = call.sender() else { return };
        call.pass_on(sender.who.uid, Response::Continue, move |call| {
            let (tid, id, response) = (call.tid(), call.id(), decide(&ports, &call, &before_listen));
            call.answer(response);
            ports.claimants.answered(tid, id);
            ports.look_soon();
        });
    })
}

fn decide(ports: &Ports, call: &Call, before_listen: &BeforeListen) -> Response {
    let tid = call.tid();
    // A call that is not understood is left to the kernel.
    let wanted = match wanted(call, before_listen) {
        Ok(Some(wanted)) => wanted,
        Ok(None) => return Response::Continue,
        Err(error) => {
            tracing::debug!(%tid, %error, "a call that may take a port was not understood");
            return Response::Continue;
        }
    };
    ports.claimants.begin(tid, call.id(), &wanted.ports);
    let user = wanted
        .is_exclusive
        .then(|| ports.connected_elsewhere(&wanted.ports))
        .flatten();
    // The kernel does not know of the ports that this node's containers have published.
    let published = ports.datapath.published();
    let user = user.or(wanted
        .ports
        .iter()
        .any(|it| published.contains(it))
        .then(|| ports.peers.own()));
    match user.map_or_else(|| ports.claim(&wanted.ports, wanted.open), |node| Err(Taken(node))) {
        Ok(()) => Response::Continue,
        Err(Taken(node)) => {
            ports.claimants.begin(tid, call.id(), &[]);
            let node = ports.peers.name(node);
            tracing::info!(%tid, port = %wanted.ports[0], %node, "a program wants a port that is taken");
            fail(Errno::ADDRINUSE)
        }
    }
}

struct Wanted {
    ports: Vec<Endpoint>,
    open: bool,
    /// Whether Linux refuses the call if a connection has the port.
    is_exclusive: bool,
}

fn wanted(call: &Call, before_listen: &BeforeListen) -> io::Result<Option<Wanted>> {
    let Some(socket) = call.socket(0)? else {
        return Ok(None);
    };
    let family = sockopt::socket_domain(&socket)?;
    let six = match family {
        AddressFamily::INET => false,
        AddressFamily::INET6 => true,
        AddressFamily::UNIX if call.nr == nr::LISTEN => {
            before_listen(Listener::Unix(rustix::fs::fstat(&socket)?.st_ino));
            return Ok(None);
        }
        _ => return Ok(None),
    };
    let proto = match sockopt::socket_type(&socket)? {
        SocketType::STREAM => Proto::Tcp,
        SocketType::DGRAM => Proto::Udp,
        _ => return Ok(None),
    };
    let address = match call.nr {
        nr::BIND => address_at(call, call.number(1), call.number(2), six)?,
        _ => bound_to(&socket)?,
    };
    let v6_only = six && sockopt::ipv6_v6only(&socket)?;
    if call.nr == nr::LISTEN && proto == Proto::Tcp {
        before_listen(Listener::Tcp(address, v6_only));
    }
    let ports = announce::answers_for(proto, address, v6_only);
    let may = address.port() >= FIRST_UNPRIVILEGED || call.may(Capability::NetBindService)?;
    let open = call.nr == nr::LISTEN || proto == Proto::Udp;
    let is_exclusive = !open && !sockopt::socket_reuseaddr(&socket)? && !sockopt::socket_reuseport(&socket)?;
    Ok((may && !ports.is_empty()).then_some(Wanted {
        ports,
        open,
        is_exclusive,
    }))
}

fn address_at(call: &Call, at: u64, length: u64, six: bool) -> io::Result<SocketAddr> {
    let bytes = ADDRESS_BYTES[usize::from(six)];
    if length < bytes as u64 {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut buffer = [0u8; ADDRESS_BYTES[1]];
    call.memory(at, &mut buffer[..bytes])?;
    parse(&buffer[..bytes]).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

/// Parses a `sockaddr_in` or `sockaddr_in6`.
fn parse(bytes: &[u8]) -> Option<SocketAddr> {
    let family = i32::from(u16::from_ne_bytes(bytes.get(..2)?.try_into().ok()?));
    let port = u16::from_be_bytes(bytes.get(2..4)?.try_into().ok()?);
    let ip = match family {
        // bind(2) accepts AF_UNSPEC in place of AF_INET, with INADDR_ANY.
        0 | 2 => IpAddr::V4(Ipv4Addr::from(<[u8; 4]>::try_from(bytes.get(4..8)?).ok()?)),
        10 => IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(bytes.get(8..24)?).ok()?)),
        _ => return None,
    };
    Some(SocketAddr::new(ip, port))
}

fn bound_to(socket: &OwnedFd) -> io::Result<SocketAddr> {
    let name = rustix::net::getsockname(socket.as_fd())?;
    SocketAddr::try_from(name).map_err(|_| io::ErrorKind::InvalidInput.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_the_kernel_reads_them() {
        let mut four = [0u8; 16];
        four[..8].copy_from_slice(&[2, 0, 0x1f, 0x90, 10, 1, 2, 3]);
        assert_eq!(parse(&four), Some("10.1.2.3:8080".parse().unwrap()));
        let mut six = [0u8; 28];
        six[..4].copy_from_slice(&[10, 0, 0, 80]);
        six[23] = 1;
        assert_eq!(parse(&six), Some("[::1]:80".parse().unwrap()));
        assert_eq!(parse(&six[..20]), None);
        assert_eq!(parse(&[1, 0, 0, 80]), None);
    }
}
