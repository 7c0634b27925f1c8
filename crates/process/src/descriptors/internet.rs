//! Captures TCP and UDP sockets, or tells why one cannot move. The socket does not change.

use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::socket::{Socket, portable};
use crate::descriptors::{Look, Refusal, loopback, network};
use crate::error::RestoreError;
use crate::hint::Hint;
use crate::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::endpoint::Inside;
use dunlin_proto::ids::Pid;
use dunlin_sys::namespace::open_of_socket;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::net::{TcpRow, parse_groups, parse_tcp};
use dunlin_sys::sockdiag::{self, SockDiag};
use dunlin_sys::socket::filter::Filter;
use dunlin_sys::socket::multicast::Multicast;
use dunlin_sys::socket::tcp::{self, State};
use dunlin_sys::socket::{self, DATAGRAM, FAMILY_V4, FAMILY_V6, STREAM, options, udp};
use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

const IPPROTO_MPTCP: i32 = 262;
pub(super) const EXTENDED_FILTER: &str = "it has a packet filter in eBPF, which the kernel does not give out";

/// Whether it is a TCP socket and not a UDP one.
pub fn is_tcp(socket: &Socket) -> bool {
    socket.kind == socket::STREAM
}

/// Whether packets to this address never leave the nest.
pub fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

/// The reason why a socket cannot move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    /// Why it cannot move.
    pub why: String,
    /// What the user can do about it.
    pub hint: &'static str,
}

fn reason(why: impl Into<String>, hint: &'static str) -> Reason {
    Reason { why: why.into(), hint }
}

impl Kind for Box<Socket> {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target().starts_with(b"socket:"))
    }

    fn capture(found: &Look<'_>) -> Found<Captured<Self>> {
        match look(found.host, found.handle()?, found.around.inside)? {
            Some(Ok(socket)) if !socket.multicast.is_unused() && !found.around.may_leave_objects() => found.refuse(
                "its multicast groups reach only the programs of this node",
                "use `dunlin move`",
            ),
            Some(Ok(socket)) => match (
                loopback::refuse_other_end(found, &socket)?,
                Self::refuse_sharing(found)?,
            ) {
                (Some(refusal), _) => Ok(Ok(Captured::Shared(refusal))),
                (None, Some(refusal)) if socket.listening => Ok(Ok(Captured::Shared(refusal))),
                (None, Some(refusal)) => Ok(Err(refusal)),
                (None, None) => Ok(Ok(Captured::State(Box::new(socket)))),
            },
            Some(Err(reason)) => found.refuse(&reason.why, reason.hint),
            None => found.refuse(
                "sockets of this family cannot be moved yet",
                "close the connection, or keep the process on this node",
            ),
        }
    }

    fn refuse_sharing(look: &Look<'_>) -> io::Result<Option<Refusal>> {
        let is_exported = look.around.relays().is_exported(look.inode());
        if !is_exported && !look.around.shared_outside(look.host, &look.link()?)? {
            return Ok(None);
        }
        look.refuse_users(
            look.inode(),
            "the socket",
            Hint::Tree("move the tree (--tree), which shares it"),
        )
    }

    /// Sockets are restored once for the whole move, before all other descriptions.
    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        Err(RestoreError::Unsound {
            pid: making.tracee.pid,
            why: "a socket that was not made with the others",
        })
    }

    /// The socket was already made with its present state.
    fn change(&self, _: &Self, _: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        Ok(true)
    }
}

/// Reads a socket. `host` is the PID on this machine of the process that has it, and `inside` are the addresses of the
/// nest. `None` if the socket is neither IPv4 nor IPv6.
pub fn look(host: i32, fd: BorrowedFd<'_>, inside: Option<Inside>) -> io::Result<Option<Result<Socket, Reason>>> {
    let what = socket::what(fd)?;
    if !matches!(what.family, FAMILY_V4 | FAMILY_V6) {
        return Ok(None);
    }
    if let Some(reason) = kind_refused(what.kind, what.protocol) {
        return Ok(Some(Err(reason)));
    }
    if what.kind == STREAM
        && let Some(above) = tcp::upper_protocol(fd)
    {
        let why = format!("the kernel itself speaks {above} on it, with keys that it does not give back");
        return Ok(Some(Err(reason(why, "turn kernel TLS off in the program"))));
    }
    let Ok(filter) = Filter::of(fd) else {
        return Ok(Some(Err(reason(
            EXTENDED_FILTER,
            "detach it (SO_DETACH_BPF) before the move",
        ))));
    };
    if what.kind == DATAGRAM && udp::is_begun(fd)? {
        return Ok(Some(Err(reason(
            "a part of a datagram waits in it for the rest (MSG_MORE)",
            "try again when the program has sent it",
        ))));
    }
    let state = match what.kind {
        STREAM => Some(tcp::info(fd)?.state),
        _ => None,
    };
    let local = address(rustix::net::getsockname(fd)?);
    let local = local.filter(|local| local.port() != 0 || !local.ip().is_unspecified());
    let remote = match rustix::net::getpeername(fd) {
        Ok(remote) => remote.and_then(address),
        Err(_) => match state {
            // getpeername(2) fails until the connection is established.
            Some(State::SynSent) => opening_to(host, fd)?,
            _ => None,
        },
    };
    if let Some(reason) = address_refused(local, remote, inside) {
        return Ok(Some(Err(reason)));
    }
    let connected = match state {
        Some(State::Closed) => socket::readiness(fd)? & socket::ENDED != 0,
        Some(State::Listening) | None => false,
        Some(_) => true,
    };
    Ok(Some(Ok(Socket {
        family: what.family,
        kind: what.kind,
        protocol: what.protocol,
        owner: socket::owner(fd)?,
        local,
        remote,
        listening: state == Some(State::Listening),
        options: portable(&options::read(fd, what, connected)),
        ip_options: options::ip_options(fd),
        filter,
        multicast: match what.kind {
            DATAGRAM => network::read_tables(host, fd, |dir| multicast_of(dir, fd))?,
            _ => Multicast::default(),
        },
        shutdown: match (what.kind, remote) {
            (DATAGRAM, Some(_)) => shutdown_of(fd)?,
            _ => 0,
        },
        network: network::id_of(fd)?,
    })))
}

/// Checks whether a socket is still as it was `seen`. `None` if it is. With `is_sealed`, the caller knows that no option was
/// set since.
pub fn look_again(
    host: i32,
    fd: BorrowedFd<'_>,
    seen: &Socket,
    is_sealed: bool,
    inside: Option<Inside>,
) -> io::Result<Option<Result<Socket, Reason>>> {
    let still = match (is_tcp(seen), seen.remote) {
        // The addresses of a connection never change.
        (true, Some(_)) => tcp::info(fd)?.state.is_connected(),
        (true, None) if seen.listening => tcp::info(fd)?.state == State::Listening,
        _ => false,
    };
    if still && (is_sealed || has_options(fd, seen)) && are_options_same(fd, seen, true) {
        return Ok(None);
    }
    Ok(match look(host, fd, inside)? {
        Some(Ok(now)) if now == *seen => None,
        looked => looked,
    })
}

/// Whether everything of a TCP socket that only setsockopt(2) changes is as it was `seen`.
pub fn has_options(fd: BorrowedFd<'_>, seen: &Socket) -> bool {
    let had_no_check = seen.options.iter().any(|o| options::is_no_check(o.level, o.name));
    options::has_no_check(fd) == had_no_check
        && options::ip_options(fd) == seen.ip_options
        && tcp::upper_protocol(fd).is_none()
        && Filter::of(fd).is_ok_and(|filter| filter == seen.filter)
        && are_options_same(fd, seen, false)
}

/// Compares either the [volatile](options::is_volatile) options or the others.
fn are_options_same(fd: BorrowedFd<'_>, seen: &Socket, volatile: bool) -> bool {
    let compared = seen
        .options
        .iter()
        .filter(|o| options::is_volatile(o.level, o.name, &o.value) == volatile);
    options::are(fd, compared.map(|o| (o.level, o.name, o.value)))
}

/// The directions of a connected UDP socket that were shut down. Only the kernel's socket diagnosis shows that, see
/// sock_diag(7).
fn shutdown_of(fd: BorrowedFd<'_>) -> io::Result<u8> {
    let inode = rustix::fs::fstat(fd)?.st_ino;
    let network = open_of_socket(fd)?;
    let mut diag = socket::in_network(network.as_fd(), SockDiag::open)??;
    for six in [false, true] {
        let all = diag.list(socket::UDP as u8, six, &[sockdiag::ESTABLISHED])?;
        if let Some(found) = all.iter().find(|found| u64::from(found.inode) == inode) {
            return Ok(found.shutdown);
        }
    }
    Ok(0)
}

/// The multicast groups of a socket in the network namespace of this process.
pub(super) fn multicast_of(dir: &ProcDir, fd: BorrowedFd<'_>) -> io::Result<Multicast> {
    let [igmp, igmp6] = ["net/igmp", "net/igmp6"].map(|name| dir.text(name).unwrap_or_default());
    Multicast::of(fd, &parse_groups(&igmp, &igmp6))
}

fn opening_to(host: i32, fd: BorrowedFd<'_>) -> io::Result<Option<SocketAddr>> {
    let inode = rustix::fs::fstat(fd)?.st_ino;
    let rows = network::read_tables(host, fd, tcp_rows)?;
    Ok(rows.into_iter().find(|row| row.inode == inode).map(|row| row.remote))
}

/// The TCP sockets in a process's network namespace.
fn tcp_rows(dir: &ProcDir) -> io::Result<Vec<TcpRow>> {
    let mut rows = parse_tcp(&dir.text("net/tcp")?);
    // This table does not exist if the kernel has no IPv6.
    rows.extend(parse_tcp(&dir.text("net/tcp6").unwrap_or_default()));
    Ok(rows)
}

fn address(any: rustix::net::SocketAddrAny) -> Option<SocketAddr> {
    SocketAddr::try_from(any).ok()
}

fn kind_refused(kind: i32, protocol: i32) -> Option<Reason> {
    match (kind, protocol) {
        (STREAM, socket::TCP) | (DATAGRAM, socket::UDP) => None,
        (_, IPPROTO_MPTCP) => Some(reason(
            "it is a multipath TCP socket, whose state the kernel does not give out",
            "have the program use plain TCP (for Go: GODEBUG=multipathtcp=0)",
        )),
        _ => Some(reason(
            format!("sockets of type {kind} and protocol {protocol} cannot be moved"),
            "close it, or keep the process on this node",
        )),
    }
}

pub(super) fn address_refused(
    local: Option<SocketAddr>,
    remote: Option<SocketAddr>,
    inside: Option<Inside>,
) -> Option<Reason> {
    let local = local?.ip().to_canonical();
    if is_loopback(local) {
        return None;
    }
    let Some(inside) = inside else {
        return (!local.is_unspecified() || remote.is_some()).then(|| {
            reason(
                "the cluster has no inside address, so its packets would not find it",
                "a [network] section in each node's configuration gives it one",
            )
        });
    };
    let is_inside = local == IpAddr::V4(inside.v4) || local == IpAddr::V6(inside.v6);
    (!is_inside && !local.is_unspecified()).then(|| {
        reason(
            format!("its address {local} is not the cluster's inside address"),
            "bind it to the inside address (`dunlin lab status`), to 0.0.0.0 or to ::",
        )
    })
}

/// The obstacles for loopback connections of which only one end moves.
/// `needs_no_peer` is asked about each such connection of TCP. It also hears whether the listener of the other end moves.
pub fn parted<'a>(
    sockets: impl Iterator<Item = (Pid, i32, &'a Socket)>,
    mut needs_no_peer: impl FnMut(Pid, i32, &Socket, bool) -> bool,
) -> Vec<Obstacle> {
    let ends = |socket: &Socket| Some((canonical(socket.local?), canonical(socket.remote?)));
    let over_loopback = |socket: &Socket| socket.local.is_some_and(|local| is_loopback(local.ip()));
    let mut all: Vec<(Pid, i32, &Socket)> = sockets.collect();
    let listeners = all.iter().filter(|(_, _, socket)| socket.listening);
    let served: HashSet<_> = listeners.filter_map(|(_, _, s)| Some(s.local?.port())).collect();
    all.retain(|(_, _, socket)| over_loopback(socket));
    let connections: HashSet<_> = all.iter().filter_map(|(_, _, s)| Some((s.kind, ends(s)?))).collect();
    // The other end of a UDP socket may be any socket with that port.
    let ports = all.iter().filter(|(_, _, socket)| !is_tcp(socket));
    let ports: HashSet<_> = ports.filter_map(|(_, _, socket)| socket.local.map(canonical)).collect();
    let mut obstacles = Vec::new();
    for (pid, number, socket) in &all {
        let Some((local, remote)) = ends(socket) else { continue };
        let there = connections.contains(&(socket.kind, (remote, local)));
        let mut is_whole = || {
            if is_tcp(socket) {
                needs_no_peer(*pid, *number, socket, served.contains(&remote.port()))
            } else {
                ports.contains(&remote)
            }
        };
        if !there && !is_whole() {
            let found = obstacle::descriptor(
                *pid,
                *number,
                format_args!("{local} to {remote}"),
                "its other end is on this machine's loopback device and does not move with it",
                Hint::TreeOr("move both (--tree)", "have them talk over the inside address"),
            );
            // If the server moves too, it is about to accept the other end, or has just closed it.
            let is_passing = is_tcp(socket) && served.contains(&remote.port());
            obstacles.push(Obstacle { is_passing, ..found });
        }
    }
    obstacles
}

/// The same address, as one of IPv4 if it is mapped.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(local: &str, remote: &str) -> Socket {
        Socket {
            family: FAMILY_V4,
            kind: STREAM,
            protocol: 6,
            owner: (0, 0),
            local: Some(local.parse().unwrap()),
            remote: Some(remote.parse().unwrap()),
            listening: false,
            ip_options: Vec::new(),
            filter: None,
            multicast: Default::default(),
            shutdown: 0,
            network: 0,
            options: Vec::new(),
        }
    }

    #[test]
    fn both_ends_of_a_loopback_connection_move_or_neither() {
        let (one, other) = (
            connection("127.0.0.1:80", "127.0.0.1:4000"),
            connection("127.0.0.1:4000", "127.0.0.1:80"),
        );
        assert_eq!(
            parted([(Pid(7), 3, &one), (Pid(8), 3, &other)].into_iter(), |_, _, _, _| false),
            []
        );
        let alone = parted([(Pid(7), 3, &one)].into_iter(), |_, _, _, _| false);
        assert_eq!(alone.len(), 1);
        assert!(alone[0].object.contains("127.0.0.1:80 to 127.0.0.1:4000"));
        let outside = connection("10.0.0.1:80", "192.0.2.1:5");
        assert_eq!(parted([(Pid(7), 3, &outside)].into_iter(), |_, _, _, _| false), []);
    }

    #[test]
    fn a_caller_of_a_server_that_moves_along_is_a_passing_obstacle() {
        let caller = connection("127.0.0.1:4000", "127.0.0.1:80");
        for (address, is_passing) in [("0.0.0.0:80", true), ("127.0.0.1:80", true), ("0.0.0.0:81", false)] {
            let listener = Socket {
                remote: None,
                listening: true,
                ..connection(address, address)
            };
            let found = parted(
                [(Pid(7), 3, &caller), (Pid(7), 4, &listener)].into_iter(),
                |_, _, _, _| false,
            );
            assert_eq!(Vec::from_iter(found.iter().map(|it| it.is_passing)), [is_passing]);
        }
    }

    #[test]
    fn only_the_inside_address_moves() {
        let inside = Some(Inside {
            v4: "10.0.0.1".parse().unwrap(),
            v6: "fd00::1".parse().unwrap(),
        });
        let at = |local: &str| Some(local.parse().unwrap());
        assert_eq!(address_refused(at("10.0.0.1:80"), None, inside), None);
        assert_eq!(address_refused(at("[::ffff:10.0.0.1]:80"), None, inside), None);
        assert_eq!(address_refused(at("[::]:80"), None, inside), None);
        assert_eq!(address_refused(at("127.0.0.1:80"), None, None), None);
        assert_eq!(address_refused(None, None, None), None);
        let other = address_refused(at("10.0.0.2:80"), None, inside).unwrap();
        assert!(other.why.contains("10.0.0.2"));
        assert!(address_refused(at("10.0.0.1:80"), at("192.0.2.1:5"), None).is_some());
    }
}
