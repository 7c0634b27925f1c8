//! Asks the machine's output rules about a packet of a program.
//!
//! A *trial* sends a like packet from a new socket of the machine, which belongs to the program's user. So the kernel applies
//! all that it would apply to that user: routes, netfilter and IPsec. `catch_trial` in bpf/output.h drops the packet behind
//! them, and notes what has become of it.

use super::entries::{address, parse_address};
use super::output::Refusal;
use super::{Program, Programs, Tables};
use crate::bpf::{self, Map};
use crate::rights::Rights;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sockopt};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// How much of a datagram the rules get to see. It fits every link.
pub const MAX_PAYLOAD: usize = 1200;
/// The size of `struct trial`.
const TRIAL_BYTES: usize = 40;

/// The kinds of packets that begin an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Opening {
    /// A SYN.
    Tcp,
    /// A datagram.
    Udp,
    /// An echo request.
    Ping,
}

/// A first packet of a program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// Its kind.
    pub opening: Opening,
    /// Its destination. That of a ping has the port 0.
    pub to: SocketAddr,
    /// The owner of its socket.
    pub user: u32,
    /// The group of its socket.
    pub group: u32,
    /// The first bytes of a datagram.
    #[serde(with = "serde_bytes")]
    pub payload: Vec<u8>,
}

/// Where the program's packets will leave the machine. The routes choose what is not given.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Outlet {
    /// The index of the device, or 0.
    pub device: u32,
    /// The source address.
    pub source: Option<IpAddr>,
}

/// What the machine has done with the packet of a trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It would have sent it.
    Sent,
    /// It would have sent it from this address, which source NAT has given it.
    Translated(IpAddr),
    /// It would have sent it to another destination, by another device, or within IPsec.
    Diverted,
    /// It has dropped it without a word.
    Dropped,
    /// It has told the sender.
    Rejected(Refusal),
    /// It has no route, so no rule was asked.
    NoRoute,
}

/// Makes trials for as long as it lives.
#[derive(Debug)]
pub struct Trials {
    results: Map,
    _link: OwnedFd,
}

impl Trials {
    /// Attaches `catch_trial` to the control group of this process.
    pub fn open(tables: &Tables) -> io::Result<Trials> {
        let lacking = || io::Error::new(io::ErrorKind::NotFound, "no cgroup2 file system is mounted");
        let cgroup = File::open(crate::cgroup::own().ok_or_else(lacking)?)?;
        let program = Programs::of(tables, false).load(Program::CatchTrial)?;
        Ok(Trials {
            results: Map::from_fd(tables.trials.as_fd().try_clone_to_owned()?)?,
            _link: bpf::attach_to_cgroup(program.as_fd(), cgroup.as_fd(), bpf::EGRESS)?,
        })
    }

    /// Makes a trial in the calling thread's network namespace. It never waits.
    pub fn make(&self, attempt: &Attempt, outlet: Outlet) -> io::Result<Outcome> {
        let socket = match (attempt.opening, attempt.to) {
            (Opening::Tcp, _) => self.socket(attempt, SocketType::STREAM, None)?,
            (Opening::Udp, _) => self.socket(attempt, SocketType::DGRAM, None)?,
            (Opening::Ping, SocketAddr::V4(_)) => self.socket(attempt, SocketType::RAW, Some(ipproto::ICMP))?,
            (Opening::Ping, SocketAddr::V6(_)) => self.socket(attempt, SocketType::RAW, Some(ipproto::ICMPV6))?,
        };
        if outlet.device != 0 {
            bind_to_device(&socket, outlet.device)?;
        }
        // A new gateway may not have its address yet.
        match outlet
            .source
            .map(|source| net::bind(&socket, &SocketAddr::new(source, 0)))
        {
            None | Some(Ok(()) | Err(Errno::ADDRNOTAVAIL)) => {}
            Some(Err(error)) => return Err(error.into()),
        }
        match net::connect(&socket, &attempt.to) {
            Ok(()) | Err(Errno::INPROGRESS) => {}
            Err(Errno::NETUNREACH) => return Ok(Outcome::NoRoute),
            Err(error) => return Ok(Outcome::Rejected(refusal(error).ok_or(error)?)),
        }
        let sent = match attempt.opening {
            Opening::Tcp => Ok(0),
            Opening::Udp => net::send(&socket, attempt.payload(), SendFlags::empty()),
            Opening::Ping => net::send(&socket, &echo_request(attempt.to.is_ipv6()), SendFlags::empty()),
        };
        if let Some(outcome) = self.caught(&socket, attempt, outlet.device)? {
            return Ok(outcome);
        }
        // A rule that rejects has answered by now, over the loopback device.
        match sockopt::socket_error(&socket)?.and(sent) {
            Ok(_) => Ok(Outcome::Dropped),
            Err(error) => Ok(Outcome::Rejected(refusal(error).ok_or(error)?)),
        }
    }

    /// Like [`Trials::make`], for a destination to which the machine has no route. The packet heads for a device as if the
    /// destination were its neighbour. [`Outcome::NoRoute`] if the device lacks IPv6.
    pub fn make_without_route(&self, attempt: &Attempt, device: u32, from: Ipv6Addr) -> io::Result<Outcome> {
        const NEIGHBOUR: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
        // IPv4 does that for any socket that is bound to a device.
        let SocketAddr::V6(to) = attempt.to else {
            return self.make(attempt, Outlet { device, source: None });
        };
        // The route of a packet with its own header is that of the address in the call.
        let socket = match self.socket(attempt, SocketType::RAW, Some(ipproto::RAW)) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => return Ok(Outcome::NoRoute),
            socket => socket?,
        };
        // Otherwise the kernel looks for a source on the device, which has none in the seconds after it has come up.
        sockopt::set_ipv6_freebind(&socket, true)?;
        net::bind(&socket, &SocketAddrV6::new(from, 0, 0, 0))?;
        let neighbour = SocketAddrV6::new(NEIGHBOUR, 0, 0, device);
        let sent = net::sendto(&socket, &packet6(attempt, from, to), SendFlags::empty(), &neighbour);
        match (self.caught(&socket, attempt, device)?, sent) {
            (Some(outcome), _) => Ok(outcome),
            (None, Err(Errno::NETUNREACH)) => Ok(Outcome::NoRoute),
            // The answer of a rule reaches no socket. A process of the machine would get this error.
            (None, Ok(_) | Err(Errno::PERM)) => Ok(Outcome::Rejected(Refusal::Network)),
            (None, Err(error)) => Err(error.into()),
        }
    }

    /// A socket of the program's user whose packets do not leave.
    fn socket(&self, attempt: &Attempt, kind: SocketType, protocol: Option<net::Protocol>) -> io::Result<OwnedFd> {
        let family = match attempt.to {
            SocketAddr::V4(_) => AddressFamily::INET,
            SocketAddr::V6(_) => AddressFamily::INET6,
        };
        // Rules look at the IDs with which the socket was made, so fchown(2) would not do.
        let rights = Rights {
            user: attempt.user,
            group: attempt.group,
            groups: Vec::new(),
            capabilities: u64::MAX,
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rights.lend(|| net::socket_with(family, kind, flags, protocol))??;
        let cookie = sockopt::socket_cookie(&socket)?;
        self.results.set(&cookie.to_ne_bytes(), &[0; TRIAL_BYTES])?;
        Ok(socket)
    }

    /// The outcome, if the socket's packet has passed all chains. Its entry stays, because a rule may have queued the packet.
    fn caught(&self, socket: &OwnedFd, attempt: &Attempt, device: u32) -> io::Result<Option<Outcome>> {
        let result = self.results.get(&sockopt::socket_cookie(socket)?.to_ne_bytes())?;
        let Some(result) = result.filter(|result| result[32..36] != [0; 4]) else {
            return Ok(None);
        };
        let is_unchanged = result[16..32] == address(attempt.to.ip())
            && (device == 0 || result[32..36] == device.to_ne_bytes())
            && result[36..38] == attempt.to.port().to_be_bytes()
            && result[38] == attempt.protocol();
        let source = parse_address(result.first_chunk().expect("40 bytes"), attempt.to.is_ipv6());
        let own = SocketAddr::try_from(net::getsockname(socket)?)?.ip();
        Ok(Some(match is_unchanged {
            false => Outcome::Diverted,
            true if source == own || own.is_unspecified() => Outcome::Sent,
            true => Outcome::Translated(source),
        }))
    }
}

impl Attempt {
    fn protocol(&self) -> u8 {
        let number = match (self.opening, self.to) {
            (Opening::Tcp, _) => libc::IPPROTO_TCP,
            (Opening::Udp, _) => libc::IPPROTO_UDP,
            (Opening::Ping, SocketAddr::V4(_)) => libc::IPPROTO_ICMP,
            (Opening::Ping, SocketAddr::V6(_)) => libc::IPPROTO_ICMPV6,
        };
        number as u8
    }

    fn payload(&self) -> &[u8] {
        &self.payload[..self.payload.len().min(MAX_PAYLOAD)]
    }
}

/// The refusal that an error stands for. `None` for a failure of the trial itself, such as a lack of memory.
fn refusal(error: Errno) -> Option<Refusal> {
    match error {
        Errno::CONNREFUSED => Some(Refusal::Port),
        Errno::NETUNREACH => Some(Refusal::Network),
        Errno::HOSTUNREACH => Some(Refusal::Host),
        // EINVAL is the error of a blackhole route.
        Errno::PERM | Errno::ACCESS | Errno::NOPROTOOPT | Errno::INVAL => Some(Refusal::Prohibited),
        _ => None,
    }
}

/// The kernel computes the checksum of ICMPv6.
fn echo_request(six: bool) -> [u8; 8] {
    match six {
        true => [128, 0, 0, 0, 0, 0, 0, 0],
        false => [8, 0, 0xf7, 0xff, 0, 0, 0, 0],
    }
}

/// An attempt as a packet of IPv6. It lacks its checksum, which netfilter does not verify on the way out.
fn packet6(attempt: &Attempt, from: Ipv6Addr, to: SocketAddrV6) -> Vec<u8> {
    const SOURCE_PORT: u16 = 49152;
    /// The numbers, the length of the header, the flag SYN, the window, the checksum and the urgent pointer.
    const SYN: [u8; 16] = [0, 0, 0, 0, 0, 0, 0, 0, 0x50, 2, 0xff, 0xff, 0, 0, 0, 0];
    const HOPS: u8 = 64;
    let ports = [SOURCE_PORT.to_be_bytes(), to.port().to_be_bytes()].concat();
    let body = match attempt.opening {
        Opening::Tcp => [&ports[..], &SYN].concat(),
        Opening::Udp => {
            let length = 8 + attempt.payload().len() as u16;
            [&ports[..], &length.to_be_bytes(), &[0, 0], attempt.payload()].concat()
        }
        Opening::Ping => echo_request(true).to_vec(),
    };
    let [high, low] = (body.len() as u16).to_be_bytes();
    let header = [0x60, 0, 0, 0, high, low, attempt.protocol(), HOPS];
    [&header[..], &from.octets(), &to.ip().octets(), &body].concat()
}

fn bind_to_device(socket: &OwnedFd, device: u32) -> io::Result<()> {
    let value = (&raw const device).cast();
    // SAFETY: the kernel reads the four bytes of `device`.
    let answer = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, value, 4) };
    crate::check(answer.into())?;
    Ok(())
}
