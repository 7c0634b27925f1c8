//! Diverts and records the connections that programs make within their own node (bpf/localhost.bpf.c).

use crate::bpf::fields::offsets_of;
use crate::bpf::{CONNECT4, CONNECT6, Map, Object, attach_to_cgroup, load, object};
use crate::namespace::in_network;
use crate::socket::filter::Filter;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

static OBJECT: Object = object!("localhost");

/// In the order of `enum constant`.
const MEMBERS: [&str; 7] = [
    "task_struct.signal",
    "signal_struct.pids",
    "pid.level",
    "pid.numbers",
    "pid_namespace.ns.inum",
    "bpf_sock_addr_kern.uaddr",
    "bpf_sock_addr_kern.uaddrlen",
];
const MAX_DIVERTED: u32 = 16 << 10;
/// The oldest calls are forgotten when there are more.
const MAX_CALLS: u32 = 4096;
/// The size of `struct call`.
const CALL_BYTES: usize = 116;

/// What becomes of a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Diversion {
    /// Its SYN is dropped, so the caller waits in connect(2).
    Hold = 0,
    /// It comes to [`Diverter::listener`].
    Accept = 1,
}

/// Takes the new TCP connections to some addresses of a network namespace, without taking their ports. That ends with
/// this value. See Documentation/bpf/prog_sk_lookup.rst.
#[derive(Debug)]
pub struct Diverter {
    addresses: Map,
    /// By [`Diversion`].
    listeners: [OwnedFd; 2],
    _kept: (Map, OwnedFd),
}

impl Diverter {
    /// Diverts nothing yet.
    pub fn new(network: BorrowedFd<'_>) -> io::Result<Diverter> {
        const HASH: u32 = 1;
        const SOCKMAP: u32 = 15;
        const NO_PREALLOCATION: u32 = 1;
        const SK_LOOKUP: (u32, u32) = (30, 36);
        let addresses = Map::make([HASH, 20, 4, MAX_DIVERTED, NO_PREALLOCATION])?;
        let sockets = Map::make([SOCKMAP, 4, 4, 2, 0])?;
        let listeners = in_network(network, || Ok([listen()?, listen()?]))?;
        Filter::dropping_all().attach(listeners[Diversion::Hold as usize].as_fd())?;
        for (index, listener) in (0u32..).zip(&listeners) {
            sockets.set(&index.to_ne_bytes(), &listener.as_raw_fd().to_ne_bytes())?;
        }
        let link = attach("divert", SK_LOOKUP, network, &[&addresses, &sockets], &[])?;
        Ok(Diverter {
            addresses,
            listeners,
            _kept: (sockets, link),
        })
    }

    /// With `None`, connections reach the listener that has the address, if there is one.
    pub fn set(&self, address: SocketAddr, diversion: Option<Diversion>) -> io::Result<()> {
        let key = [&octets(address.ip())[..], &u32::from(address.port()).to_ne_bytes()].concat();
        match diversion {
            Some(diversion) => self.addresses.set(&key, &(diversion as u32).to_ne_bytes()),
            None => self.addresses.remove(&key).map(drop),
        }
    }

    /// It does not block. Its connections have the address that was called, and SO_REUSEADDR.
    pub fn listener(&self) -> BorrowedFd<'_> {
        self.listeners[Diversion::Accept as usize].as_fd()
    }
}

/// A socket of IPv6 takes both families, unless it is bound to an address of IPv6.
fn listen() -> io::Result<OwnedFd> {
    let bound = |family, address: IpAddr| -> io::Result<OwnedFd> {
        let socket = net::socket_with(
            family,
            SocketType::STREAM,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            None,
        )?;
        net::bind(&socket, &SocketAddr::new(address, 0))?;
        Ok(socket)
    };
    let socket = bound(AddressFamily::INET6, Ipv4Addr::LOCALHOST.to_ipv6_mapped().into())
        .or_else(|_| bound(AddressFamily::INET, Ipv4Addr::LOCALHOST.into()))?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    net::listen(&socket, i32::MAX)?;
    Ok(socket)
}

/// What a program has connected to, or has tried to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Callee {
    /// An address of the loopback device.
    Tcp(SocketAddr),
    /// The name of a unix socket, as the caller gave it.
    Unix(Vec<u8>),
}

/// The last connect(2) of a session to one callee.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalCall {
    /// Its number in the nest.
    pub session: i32,
    /// What was called.
    pub callee: Callee,
    /// How long ago that was.
    pub age_ms: u64,
}

/// The kernel's record of such calls.
#[derive(Debug)]
pub struct CallRecord(Map);

impl CallRecord {
    /// Records the calls of a control group, for as long as the returned descriptors are open. `namespace` is the inode of
    /// the nest's PID namespace. It needs the kernel's types (BTF).
    pub fn begin(cgroup: BorrowedFd<'_>, namespace: u32) -> io::Result<Vec<OwnedFd>> {
        const LRU_HASH: u32 = 9;
        const SOCKET_ADDRESS: u32 = 18;
        const UNIX_CONNECT: u32 = 49;
        let mut constants = offsets_of(&MEMBERS)?;
        constants.push(namespace);
        let map = Map::make([LRU_HASH, CALL_BYTES as u32, 8, MAX_CALLS, 0])?;
        let hooks = [
            ("record_four", CONNECT4),
            ("record_six", CONNECT6),
            ("record_unix", UNIX_CONNECT),
        ];
        let links = hooks.map(|(name, hook)| attach(name, (SOCKET_ADDRESS, hook), cgroup, &[&map], &constants));
        [map.as_fd().try_clone_to_owned()].into_iter().chain(links).collect()
    }

    /// Takes the first of those descriptors.
    pub fn of(map: OwnedFd) -> io::Result<CallRecord> {
        Map::from_fd(map).map(CallRecord)
    }

    /// The calls that are at most so old.
    pub fn since(&self, age: Duration) -> io::Result<Vec<LocalCall>> {
        let (now, mut all) = (now_ns(), Vec::new());
        self.0.for_each(|key, time| all.extend(parse(key, time, now)))?;
        all.retain(|it| Duration::from_millis(it.age_ms) <= age);
        Ok(all)
    }

    /// Enters a call that was made on another node.
    pub fn add(&self, call: &LocalCall) -> io::Result<()> {
        let (port, name) = match &call.callee {
            Callee::Tcp(address) => (u32::from(address.port()), &octets(address.ip())[..]),
            Callee::Unix(name) => (0, &name[..]),
        };
        let mut key = [&call.session.to_ne_bytes()[..], &port.to_ne_bytes(), name].concat();
        key.resize(CALL_BYTES, 0);
        let time = now_ns().saturating_sub(call.age_ms.saturating_mul(1_000_000));
        self.0.set(&key, &time.to_ne_bytes())
    }
}

fn parse(key: &[u8], time: &[u8], now_ns: u64) -> Option<LocalCall> {
    let (session, rest) = key.split_first_chunk()?;
    let (port, name) = rest.split_first_chunk()?;
    Some(LocalCall {
        session: i32::from_ne_bytes(*session),
        callee: match u32::from_ne_bytes(*port) as u16 {
            0 => Callee::Unix(name[..=name.iter().rposition(|it| *it != 0)?].to_vec()),
            port => Callee::Tcp(SocketAddr::new(
                Ipv6Addr::from(*name.first_chunk::<16>()?).to_canonical(),
                port,
            )),
        },
        age_ms: now_ns.saturating_sub(u64::from_ne_bytes(*time.first_chunk()?)) / 1_000_000,
    })
}

fn now_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

fn octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(four) => four.to_ipv6_mapped().octets(),
        IpAddr::V6(six) => six.octets(),
    }
}

/// Loads a program, and attaches it to a control group or a network namespace. The call is the same for both.
fn attach(
    name: &str,
    (kind, hook): (u32, u32),
    to: BorrowedFd<'_>,
    maps: &[&Map],
    constants: &[u32],
) -> io::Result<OwnedFd> {
    let all = OBJECT.link(name, maps, constants);
    attach_to_cgroup(load(name, kind, hook, &all)?.as_fd(), to, hook)
}
