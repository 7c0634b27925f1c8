//! The socket options that travel with a socket.
//!
//! One table lists them. An option that comes from another node is set only if it is in the table. An option that this
//! kernel does not know is left out when reading. Setting it is an error, unless it has no effect on that socket.

use super::{FAMILY_V4, FAMILY_V6, RAW, STREAM, What, get, set};
use crate::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;

/// One option of a socket with its value, see getsockopt(2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketOption {
    /// `SOL_SOCKET`, `IPPROTO_TCP` or another level.
    pub level: i32,
    /// The option's number at that level.
    pub name: i32,
    /// The value as the kernel returned it.
    pub value: Vec<u8>,
}

/// When an option of a rebuilt socket is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum When {
    /// While the socket is new and has no address.
    Early,
    /// When the socket is rebuilt and out of repair mode.
    Late,
}

/// The sockets that have an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Of {
    All,
    Tcp,
    Udp,
    Udp6,
    V4,
    V6,
    Raw,
    Netlink,
    Packet,
}

struct Known {
    level: i32,
    name: i32,
    bytes: usize,
    of: Of,
    when: When,
}

const fn early(level: i32, name: i32, bytes: usize, of: Of) -> Known {
    Known {
        level,
        name,
        bytes,
        of,
        when: When::Early,
    }
}

const fn late(level: i32, name: i32, bytes: usize, of: Of) -> Known {
    Known {
        level,
        name,
        bytes,
        of,
        when: When::Late,
    }
}

/// The longest name of a congestion control or of a device, in bytes.
const NAME: usize = 16;
/// The longest value of an option, in bytes.
pub const MAX_VALUE: usize = 32;
const NO_PEEK_OFFSET: [u8; 4] = (-1i32).to_ne_bytes();

const SOL: i32 = libc::SOL_SOCKET;
const TCP: i32 = libc::IPPROTO_TCP;
const UDP: i32 = libc::IPPROTO_UDP;
const IP: i32 = libc::IPPROTO_IP;
const IP6: i32 = libc::IPPROTO_IPV6;

// These are not in libc, or not for every target. See include/uapi/asm-generic/socket.h, linux/tcp.h, linux/in.h,
// linux/in6.h.
const SO_NO_CHECK: i32 = 11;
const SO_RCVTIMEO_NEW: i32 = 66;
const SO_SNDTIMEO_NEW: i32 = 67;
const SO_SELECT_ERR_QUEUE: i32 = 45;
const SO_MAX_PACING_RATE: i32 = 47;
const SO_PREFER_BUSY_POLL: i32 = 69;
const SO_TXREHASH: i32 = 74;
const SO_RCVMARK: i32 = 75;
const SO_TIMESTAMPING_OLD: i32 = 37;
const TCP_THIN_LINEAR_TIMEOUTS: i32 = 16;
const TCP_FASTOPEN_CONNECT: i32 = 30;
const TCP_FASTOPEN_NO_COOKIE: i32 = 34;
const TCP_INQ: i32 = 36;
const TCP_TX_DELAY: i32 = 37;
const TCP_SAVE_SYN: i32 = 27;
const IP_BIND_ADDRESS_NO_PORT: i32 = 24;
const IP_MULTICAST_ALL: i32 = 49;
const IP_LOCAL_PORT_RANGE: i32 = 51;
const IP_RECVFRAGSIZE: i32 = 25;
const IPV6_RECVERR: i32 = 25;
const IPV6_FLOWINFO_SEND: i32 = 33;
const IPV6_MULTICAST_ALL: i32 = 29;
const IPV6_AUTOFLOWLABEL: i32 = 70;
const IPV6_MINHOPCOUNT: i32 = 73;
const IPV6_TRANSPARENT: i32 = 75;
const IPV6_FREEBIND: i32 = 78;
const IPV6_RECVORIGDSTADDR: i32 = 74;
const ICMP_FILTER: i32 = 1;
const UDP_CORK: i32 = 1;
const UDP_NO_CHECK6_TX: i32 = 101;
const UDP_NO_CHECK6_RX: i32 = 102;
const UDP_SEGMENT: i32 = 103;
const UDP_GRO: i32 = 104;

/// The options, in the order in which they are set. SO_REUSEADDR is late because leaving repair mode clears it. For the
/// sizes of buffers see [`Buffers`](super::tcp::Buffers).
static KNOWN: &[Known] = &[
    early(SOL, libc::SO_DEBUG, 4, Of::All),
    early(SOL, libc::SO_DONTROUTE, 4, Of::All),
    early(SOL, libc::SO_BROADCAST, 4, Of::All),
    early(SOL, libc::SO_KEEPALIVE, 4, Of::All),
    early(SOL, libc::SO_OOBINLINE, 4, Of::All),
    early(SOL, SO_NO_CHECK, 4, Of::All),
    early(SOL, libc::SO_LINGER, 8, Of::All),
    early(SOL, libc::SO_REUSEPORT, 4, Of::All),
    early(SOL, libc::SO_RCVLOWAT, 4, Of::All),
    early(SOL, SO_RCVTIMEO_NEW, 16, Of::All),
    early(SOL, SO_SNDTIMEO_NEW, 16, Of::All),
    early(SOL, libc::SO_BINDTODEVICE, NAME, Of::All),
    early(SOL, libc::SO_TIMESTAMP, 4, Of::All),
    early(SOL, libc::SO_TIMESTAMPNS, 4, Of::All),
    early(SOL, SO_TIMESTAMPING_OLD, 4, Of::All),
    early(SOL, libc::SO_MARK, 4, Of::All),
    early(SOL, libc::SO_RXQ_OVFL, 4, Of::All),
    early(SOL, SO_SELECT_ERR_QUEUE, 4, Of::All),
    early(SOL, libc::SO_BUSY_POLL, 4, Of::All),
    early(SOL, SO_MAX_PACING_RATE, 4, Of::All),
    early(SOL, libc::SO_ZEROCOPY, 4, Of::All),
    early(SOL, SO_PREFER_BUSY_POLL, 4, Of::All),
    early(SOL, SO_TXREHASH, 4, Of::All),
    early(SOL, SO_RCVMARK, 4, Of::All),
    early(TCP, libc::TCP_CONGESTION, NAME, Of::Tcp),
    early(TCP, libc::TCP_KEEPIDLE, 4, Of::Tcp),
    early(TCP, libc::TCP_KEEPINTVL, 4, Of::Tcp),
    early(TCP, libc::TCP_KEEPCNT, 4, Of::Tcp),
    early(TCP, libc::TCP_SYNCNT, 4, Of::Tcp),
    early(TCP, libc::TCP_LINGER2, 4, Of::Tcp),
    early(TCP, libc::TCP_DEFER_ACCEPT, 4, Of::Tcp),
    early(TCP, TCP_THIN_LINEAR_TIMEOUTS, 4, Of::Tcp),
    early(TCP, libc::TCP_USER_TIMEOUT, 4, Of::Tcp),
    early(TCP, libc::TCP_NOTSENT_LOWAT, 4, Of::Tcp),
    early(TCP, TCP_SAVE_SYN, 4, Of::Tcp),
    early(TCP, TCP_FASTOPEN_CONNECT, 4, Of::Tcp),
    early(TCP, TCP_FASTOPEN_NO_COOKIE, 4, Of::Tcp),
    early(TCP, TCP_INQ, 4, Of::Tcp),
    early(TCP, TCP_TX_DELAY, 4, Of::Tcp),
    early(TCP, libc::TCP_FASTOPEN, 4, Of::Tcp),
    early(TCP, libc::TCP_MAXSEG, 4, Of::Tcp),
    early(IP, libc::IP_TOS, 4, Of::All),
    // Setting the type of service changes the priority, so the priority comes after it.
    early(SOL, libc::SO_PRIORITY, 4, Of::All),
    early(IP, libc::IP_TTL, 4, Of::All),
    early(IP, libc::IP_RECVOPTS, 4, Of::V4),
    early(IP, libc::IP_RETOPTS, 4, Of::V4),
    early(IP, libc::IP_PKTINFO, 4, Of::All),
    early(IP, libc::IP_MTU_DISCOVER, 4, Of::All),
    early(IP, libc::IP_RECVERR, 4, Of::All),
    early(IP, libc::IP_RECVTTL, 4, Of::All),
    early(IP, libc::IP_RECVTOS, 4, Of::All),
    early(IP, libc::IP_FREEBIND, 4, Of::All),
    early(IP, libc::IP_TRANSPARENT, 4, Of::All),
    early(IP, libc::IP_RECVORIGDSTADDR, 4, Of::All),
    early(IP, libc::IP_MINTTL, 4, Of::All),
    early(IP, IP_BIND_ADDRESS_NO_PORT, 4, Of::All),
    early(IP, IP_RECVFRAGSIZE, 4, Of::Udp),
    early(IP, libc::IP_MULTICAST_TTL, 4, Of::Udp),
    early(IP, libc::IP_MULTICAST_LOOP, 4, Of::Udp),
    early(IP, IP_MULTICAST_ALL, 4, Of::Udp),
    early(IP, IP_LOCAL_PORT_RANGE, 4, Of::All),
    early(IP6, libc::IPV6_V6ONLY, 4, Of::V6),
    early(IP6, libc::IPV6_UNICAST_HOPS, 4, Of::V6),
    early(IP6, libc::IPV6_MULTICAST_HOPS, 4, Of::Udp6),
    early(IP6, libc::IPV6_MULTICAST_LOOP, 4, Of::Udp6),
    early(IP6, IPV6_MULTICAST_ALL, 4, Of::Udp6),
    early(IP6, libc::IPV6_MTU_DISCOVER, 4, Of::V6),
    early(IP6, IPV6_RECVERR, 4, Of::V6),
    early(IP6, IPV6_FLOWINFO_SEND, 4, Of::V6),
    early(IP6, libc::IPV6_RECVPKTINFO, 4, Of::V6),
    early(IP6, libc::IPV6_RECVHOPLIMIT, 4, Of::V6),
    early(IP6, libc::IPV6_RECVTCLASS, 4, Of::V6),
    early(IP6, libc::IPV6_TCLASS, 4, Of::V6),
    early(IP6, libc::IPV6_DONTFRAG, 4, Of::V6),
    early(IP6, IPV6_AUTOFLOWLABEL, 4, Of::V6),
    early(IP6, IPV6_MINHOPCOUNT, 4, Of::V6),
    early(IP6, IPV6_TRANSPARENT, 4, Of::V6),
    early(IP6, IPV6_FREEBIND, 4, Of::V6),
    early(IP6, IPV6_RECVORIGDSTADDR, 4, Of::V6),
    early(UDP, UDP_NO_CHECK6_TX, 4, Of::Udp),
    early(UDP, UDP_NO_CHECK6_RX, 4, Of::Udp),
    early(UDP, UDP_SEGMENT, 4, Of::Udp),
    early(UDP, UDP_GRO, 4, Of::Udp),
    early(IP, libc::IP_HDRINCL, 4, Of::Raw),
    early(IP, libc::IP_NODEFRAG, 4, Of::Raw),
    early(IP6, libc::IPV6_HDRINCL, 4, Of::Raw),
    early(libc::SOL_RAW, libc::IPV6_CHECKSUM, 4, Of::Raw),
    early(libc::SOL_RAW, ICMP_FILTER, 4, Of::Raw),
    early(libc::IPPROTO_ICMPV6, ICMP_FILTER, 32, Of::Raw),
    early(SOL, libc::SO_PASSCRED, 4, Of::Netlink),
    early(libc::SOL_NETLINK, libc::NETLINK_PKTINFO, 4, Of::Netlink),
    early(libc::SOL_NETLINK, libc::NETLINK_BROADCAST_ERROR, 4, Of::Netlink),
    early(libc::SOL_NETLINK, libc::NETLINK_NO_ENOBUFS, 4, Of::Netlink),
    early(libc::SOL_NETLINK, libc::NETLINK_LISTEN_ALL_NSID, 4, Of::Netlink),
    early(libc::SOL_NETLINK, libc::NETLINK_CAP_ACK, 4, Of::Netlink),
    early(libc::SOL_NETLINK, libc::NETLINK_EXT_ACK, 4, Of::Netlink),
    early(libc::SOL_NETLINK, libc::NETLINK_GET_STRICT_CHK, 4, Of::Netlink),
    early(libc::SOL_PACKET, libc::PACKET_AUXDATA, 4, Of::Packet),
    early(libc::SOL_PACKET, libc::PACKET_ORIGDEV, 4, Of::Packet),
    early(libc::SOL_PACKET, libc::PACKET_VERSION, 4, Of::Packet),
    early(libc::SOL_PACKET, libc::PACKET_RESERVE, 4, Of::Packet),
    early(libc::SOL_PACKET, libc::PACKET_LOSS, 4, Of::Packet),
    early(libc::SOL_PACKET, libc::PACKET_VNET_HDR, 4, Of::Packet),
    early(libc::SOL_PACKET, libc::PACKET_TIMESTAMP, 4, Of::Packet),
    early(libc::SOL_PACKET, libc::PACKET_TX_HAS_OFF, 4, Of::Packet),
    early(libc::SOL_PACKET, libc::PACKET_QDISC_BYPASS, 4, Of::Packet),
    early(libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, 4, Of::Packet),
    late(UDP, UDP_CORK, 4, Of::Udp),
    late(SOL, libc::SO_REUSEADDR, 4, Of::All),
    late(SOL, libc::SO_PEEK_OFF, 4, Of::All),
    // Setting the clamp also limits the window that is announced. It depends on the buffers, so they must be set
    // before.
    late(TCP, libc::TCP_WINDOW_CLAMP, 4, Of::Tcp),
    // A corked socket would hold data back while its queues are filled.
    late(TCP, libc::TCP_CORK, 4, Of::Tcp),
    late(TCP, libc::TCP_NODELAY, 4, Of::Tcp),
];

fn applies(known: &Known, what: What) -> bool {
    match known.of {
        Of::Netlink => what.family == libc::AF_NETLINK,
        Of::Packet => what.family == libc::AF_PACKET,
        of if !matches!(what.family, FAMILY_V4 | FAMILY_V6) => known.level == SOL && of == Of::All,
        Of::Raw => what.kind == RAW,
        Of::All => true,
        Of::Tcp => what.kind == STREAM,
        Of::Udp => what.kind != STREAM,
        Of::Udp6 => what.kind != STREAM && what.family == FAMILY_V6,
        Of::V4 => what.family != FAMILY_V6,
        Of::V6 => what.family == FAMILY_V6,
    }
}

/// Reads all options that a socket of this kind has. If it is `connected`, the segment size is left out: the path
/// determines it, not the program. SO_NO_CHECK of a stream is listed only if it is on.
pub fn read(socket: BorrowedFd<'_>, what: What, connected: bool) -> Vec<SocketOption> {
    let mut all = Vec::with_capacity(KNOWN.len());
    let of_path = |known: &Known| connected && known.level == TCP && known.name == libc::TCP_MAXSEG;
    for known in KNOWN.iter().filter(|known| applies(known, what) && !of_path(known)) {
        let mut value = [0; MAX_VALUE];
        // An error means that this kernel or this kind of socket does not have the option.
        if let Ok(length) = get(socket, known.level, known.name, &mut value[..known.bytes])
            && !(what.kind == STREAM && is_no_check(known.level, known.name) && value == [0; MAX_VALUE])
        {
            all.push(SocketOption {
                level: known.level,
                name: known.name,
                value: value[..length].to_vec(),
            });
        }
    }
    all
}

/// Whether this option is SO_NO_CHECK.
pub fn is_no_check(level: i32, name: i32) -> bool {
    (level, name) == (SOL, SO_NO_CHECK)
}

/// Whether SO_NO_CHECK is on.
pub fn has_no_check(socket: BorrowedFd<'_>) -> bool {
    super::get_word(socket, SOL, SO_NO_CHECK).is_ok_and(|value| value != 0)
}

/// The value of IP_OPTIONS, which is too long for the table. It is empty unless that is set.
pub fn ip_options(socket: BorrowedFd<'_>) -> Vec<u8> {
    let mut value = [0; 40];
    let length = get(socket, IP, libc::IP_OPTIONS, &mut value).unwrap_or(0);
    value[..length].to_vec()
}

/// Sets IP_OPTIONS. The kernel checks the value.
pub fn set_ip_options(socket: BorrowedFd<'_>, value: &[u8]) -> io::Result<()> {
    set(socket, IP, libc::IP_OPTIONS, value).map_err(|error| io::Error::other(format!("setting IP_OPTIONS: {error}")))
}

/// Whether all options still have the values that [`read`] returned.
pub fn are(socket: BorrowedFd<'_>, options: impl Iterator<Item = (i32, i32, impl AsRef<[u8]>)>) -> bool {
    let mut now = [0; MAX_VALUE];
    let mut in_order = KNOWN.iter();
    options.into_iter().all(|(level, name, value)| {
        let value = value.as_ref();
        // They have the order of the table. Give each as much room as when it was read.
        let is = |known: &&Known| known.level == level && known.name == name;
        let known = in_order.find(is).or_else(|| KNOWN.iter().find(is));
        let room = known.map_or(value.len(), |known| known.bytes);
        get(socket, level, name, &mut now[..room]).is_ok_and(|length| now[..length] == *value)
    })
}

/// Sets the options that a new socket can have, except those that have the right value already.
///
/// Errors: InvalidData for an option that is not in the table. An error of the kernel names the option.
pub fn set_early(socket: BorrowedFd<'_>, options: &[SocketOption]) -> io::Result<()> {
    if !options.iter().any(|option| is_no_check(option.level, option.name)) && has_no_check(socket) {
        set(socket, SOL, SO_NO_CHECK, &[0; 4])?;
    }
    set_all(socket, options, When::Early)
}

/// Sets the options that must wait until the socket is rebuilt and out of repair mode.
pub fn set_late(socket: BorrowedFd<'_>, options: &[SocketOption]) -> io::Result<()> {
    set_all(socket, options, When::Late)
}

/// The options that the proxy of a TCP connection needs. `None` if one is set that changes when or how bytes pass.
pub fn of_proxy(socket: BorrowedFd<'_>, what: What) -> Option<Vec<SocketOption>> {
    let mut kept = Vec::new();
    for option in read(socket, what, true) {
        let is = |usual: i32| (option.value == usual.to_ne_bytes()).then_some(());
        match (option.level, option.name) {
            (TCP, libc::TCP_CORK) | (SOL, libc::SO_ZEROCOPY | SO_TIMESTAMPING_OLD) => is(0)?,
            (SOL, libc::SO_RCVLOWAT) => is(1)?,
            (SOL, libc::SO_PEEK_OFF) => is(-1)?,
            // These would keep bytes in the proxy, or depend on its network.
            (SOL, libc::SO_BINDTODEVICE | SO_MAX_PACING_RATE)
            | (TCP, libc::TCP_WINDOW_CLAMP | libc::TCP_NOTSENT_LOWAT | TCP_TX_DELAY)
            | (IP, libc::IP_MINTTL)
            | (IP6, IPV6_MINHOPCOUNT) => {}
            // These cannot be set on a connection.
            (TCP, libc::TCP_FASTOPEN | TCP_FASTOPEN_CONNECT | TCP_FASTOPEN_NO_COOKIE) | (IP6, libc::IPV6_V6ONLY) => {}
            _ => kept.push(option),
        }
    }
    Some(kept)
}

fn set_all(socket: BorrowedFd<'_>, options: &[SocketOption], when: When) -> io::Result<()> {
    let mut in_order = KNOWN.iter();
    for option in options {
        // They have the order of the table, so the search goes on from the last find.
        let is = |known: &&Known| known.level == option.level && known.name == option.name;
        let known = in_order.find(is).or_else(|| KNOWN.iter().find(is));
        let known = known.filter(|known| option.value.len() <= known.bytes.max(4));
        let known = known.ok_or_else(|| {
            let what = format!("socket option {}/{} does not travel", option.level, option.name);
            io::Error::new(io::ErrorKind::InvalidData, what)
        })?;
        if known.when != when || is_default_segment(option) {
            continue;
        }
        let mut value = [0; MAX_VALUE];
        let now = get(socket, option.level, option.name, &mut value[..known.bytes]);
        if now.is_ok_and(|length| value[..length] == option.value) {
            continue;
        }
        if let Err(error) = set(socket, option.level, option.name, &option.value) {
            if may_stay_unset(option, error) || is_withdrawn(socket, option) {
                continue;
            }
            let what = format!("setting socket option {}/{}: {error}", option.level, option.name);
            return Err(io::Error::other(what));
        }
    }
    Ok(())
}

/// Whether [`set_late`] sets this option.
pub fn is_late(level: i32, name: i32) -> bool {
    // The late options are the last of the table.
    let late = KNOWN.iter().rev().take_while(|known| known.when == When::Late);
    late.into_iter().any(|known| known.level == level && known.name == name)
}

/// Whether an option of a TCP socket can lose this value without setsockopt(2): by traffic, or by MSG_PEEK.
pub fn is_volatile(level: i32, name: i32, value: &[u8]) -> bool {
    (level, name) == (TCP, libc::TCP_WINDOW_CLAMP)
        || (level, name) == (SOL, libc::SO_PEEK_OFF) && value != NO_PEEK_OFFSET
}

/// Whether this is a late option with the value of a new socket, which rebuilding does not change.
pub fn is_untouched(level: i32, name: i32, value: &[u8]) -> bool {
    match (level, name) {
        (SOL, libc::SO_PEEK_OFF) => value == NO_PEEK_OFFSET,
        (TCP, libc::TCP_CORK | libc::TCP_NODELAY) => value == [0; 4],
        _ => false,
    }
}

/// Whether this option says that SO_REUSEADDR is set.
pub fn is_address_reuse(level: i32, name: i32, value: &[u8]) -> bool {
    (level, name) == (SOL, libc::SO_REUSEADDR) && value != [0; 4]
}

/// Whether this option says that SO_REUSEPORT is set.
pub fn is_port_reuse(level: i32, name: i32, value: &[u8]) -> bool {
    (level, name) == (SOL, libc::SO_REUSEPORT) && value != [0; 4]
}

/// Switches SO_REUSEPORT on or off.
pub fn set_port_reuse(socket: BorrowedFd<'_>, is_on: bool) -> io::Result<()> {
    Ok(set(socket, SOL, libc::SO_REUSEPORT, &i32::from(is_on).to_ne_bytes())?)
}

/// Whether [`set_early`] sets this option.
fn is_early(option: &SocketOption) -> bool {
    let known = KNOWN.iter().find(|k| k.level == option.level && k.name == option.name);
    known.is_some_and(|known| known.when == When::Early)
}

/// Whether a rebuilt socket that is still in repair mode must have this option as it was captured. `local` is the
/// socket's address.
///
/// Two options may differ. The segment size is in repair mode the one that the peer accepts. IPV6_V6ONLY is set if the
/// socket is bound to one IPv6 address; it is not if connecting has chosen that address, but there it makes no
/// difference.
pub fn is_seen_in_repair(option: &SocketOption, local: Option<IpAddr>) -> bool {
    let of_repair = option.level == TCP && option.name == libc::TCP_MAXSEG;
    let of_address = is_only_six(option) && local.is_some_and(|ip| !ip.is_unspecified());
    is_early(option) && !of_repair && !of_address
}

fn is_only_six(option: &SocketOption) -> bool {
    option.level == IP6 && option.name == libc::IPV6_V6ONLY
}

/// Whether this is the kernel's default for the segment size. It must not be set, as that would make it the limit. After
/// IP_OPTIONS, a socket without a peer shows a size below the least that a program can set.
fn is_default_segment(option: &SocketOption) -> bool {
    const TCP_MSS_DEFAULT: i32 = 536;
    const TCP_MIN_MSS: i32 = 88;
    let size = option.value.first_chunk().map(|bytes| i32::from_ne_bytes(*bytes));
    (option.level, option.name) == (TCP, libc::TCP_MAXSEG) && matches!(size, Some(TCP_MSS_DEFAULT | 1..TCP_MIN_MSS))
}

/// Whether the program cannot see that this option was not set. A window clamp of zero is the kernel's own choice and
/// cannot be set. IPV6_V6ONLY cannot be set on a socket that has an address.
fn may_stay_unset(option: &SocketOption, error: Errno) -> bool {
    let clamp = option.level == TCP && option.name == libc::TCP_WINDOW_CLAMP;
    // This node lacks the kernel module of that congestion control. It tuned the old path, and the program does not see
    // it.
    let foreign = option.level == TCP && option.name == libc::TCP_CONGESTION && error.0 == libc::ENOENT;
    ((clamp || is_only_six(option)) && error.0 == libc::EINVAL) || foreign
}

/// Whether this kernel has taken the option away from this kind of socket, on which it never had an effect. Only TCP
/// uses SO_TXREHASH, but older kernels list it for all sockets.
pub fn is_withdrawn(socket: BorrowedFd<'_>, option: &SocketOption) -> bool {
    (option.level, option.name) == (SOL, SO_TXREHASH)
        && get(socket, SOL, SO_TXREHASH, &mut [0; 4]).is_err_and(|error| error.0 == libc::EOPNOTSUPP)
}
