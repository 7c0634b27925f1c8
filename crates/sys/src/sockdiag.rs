//! Lists the TCP and UDP sockets of a network namespace, see sock_diag(7).

mod connection;

pub use connection::{TcpEnd, TcpTotals};

use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

/// TCP state: connected. The kernel uses TCP's states for UDP, too: there a socket is established or closed (not
/// connected).
pub const ESTABLISHED: u8 = 1;
/// TCP state: not connected.
pub const CLOSED: u8 = 7;
/// TCP state: the peer has closed its side.
pub const CLOSE_WAIT: u8 = 8;
/// TCP state: the handshake is under way. The kernel reports such connections with this state.
pub const SYN_RECEIVED: u8 = 3;
/// TCP state: some kernels list connections in [`SYN_RECEIVED`] only if this one is asked for, too.
pub const NEW_SYN_RECEIVED: u8 = 12;
/// TCP state: the socket accepts connections.
pub const LISTENING: u8 = 10;

/// TCP state: both sides are closed, and the kernel still keeps the port pair.
pub const TIME_WAIT: u8 = 6;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const REQUEST_ACK: u16 = 5;
const REQUEST_DUMP: u16 = 0x301;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const HEADER_BYTES: usize = 16;
const MESSAGE_BYTES: usize = 72;
/// The attribute with a `struct tcp_info`, and where that has `tcpi_segs_out`.
const INFO: u16 = 2;
const SEGMENTS_OUT: usize = 136;
const SHUTDOWN: u16 = 8;
const SKV6ONLY: u16 = 11;

/// One TCP or UDP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InetSocket {
    /// The address that it is bound to.
    pub local: SocketAddr,
    /// The address that it is connected to; all zeros if it is not connected.
    pub remote: SocketAddr,
    /// One of the TCP states of this module.
    pub state: u8,
    /// Whether it is an IPv6 socket that takes no IPv4 packets (IPV6_V6ONLY).
    pub v6_only: bool,
    /// The user ID of its owner.
    pub uid: u32,
    /// The inode of the socket's file; 0 if no process has it.
    pub inode: u32,
    /// The directions that shutdown(2) has closed: 1 receiving, 2 sending.
    pub shutdown: u8,
    /// The number of TCP segments that it has sent. 0 unless [`SockDiag::connections`] has listed it, or it is a
    /// half-open connection, which has sent only SYN-ACKs.
    pub segments: u32,
}

/// A netlink socket that answers for the network namespace in which it was opened.
#[derive(Debug)]
pub struct SockDiag(OwnedFd);

impl SockDiag {
    /// Opens it for the calling thread's network namespace.
    pub fn open() -> io::Result<SockDiag> {
        let kind = SocketType::RAW;
        let socket = rustix::net::socket_with(
            AddressFamily::NETLINK,
            kind,
            SocketFlags::CLOEXEC,
            Some(netlink::SOCK_DIAG),
        )?;
        Ok(SockDiag(socket))
    }

    /// Removes a TCP socket from the kernel. Errors: EOPNOTSUPP without CONFIG_INET_DIAG_DESTROY.
    pub fn destroy(&mut self, socket: &InetSocket) -> io::Result<()> {
        let request = request_for_one((SOCK_DESTROY, REQUEST_ACK), socket.local, socket.remote);
        rustix::net::send(&self.0, &request, rustix::net::SendFlags::empty())?;
        let mut buffer = [0u8; 256];
        let (got, _) = rustix::net::recv(&self.0, &mut buffer[..], rustix::net::RecvFlags::empty())?;
        match buffer[..got].get(HEADER_BYTES..HEADER_BYTES + 4) {
            Some(_) if u32_at(&buffer, HEADER_BYTES) == 0 => Ok(()),
            Some(_) => Err(io::Error::from_raw_os_error(-(u32_at(&buffer, HEADER_BYTES) as i32))),
            None => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// The state of the TCP connection with these ends, if there is one.
    pub fn state_of(&mut self, local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u8>> {
        Ok(TcpEnd::find(self.0.as_fd(), local, remote)?.map(|end| end.socket.state))
    }

    /// All TCP connections, with the number of segments that each has sent.
    pub fn connections(&mut self) -> io::Result<Vec<InetSocket>> {
        let mut all = Vec::new();
        for six in [false, true] {
            all.extend(self.list_with(libc::IPPROTO_TCP as u8, six, &[ESTABLISHED], 1 << (INFO - 1))?);
        }
        Ok(all)
    }

    /// All sockets of this protocol number and family that are in one of these states. One that changes between two of them
    /// meanwhile can be missing. It is found by a question for the old state and then one for the new.
    pub fn list(&mut self, protocol: u8, six: bool, states: &[u8]) -> io::Result<Vec<InetSocket>> {
        self.list_with(protocol, six, states, 0)
    }

    /// Like [`SockDiag::list`], for both families.
    pub fn list_both(&mut self, protocol: u8, states: &[u8]) -> io::Result<Vec<InetSocket>> {
        let mut all = self.list(protocol, false, states)?;
        all.extend(self.list(protocol, true, states)?);
        Ok(all)
    }

    /// `extensions` are the attributes that the kernel should add, as a bit mask.
    fn list_with(&mut self, protocol: u8, six: bool, states: &[u8], extensions: u8) -> io::Result<Vec<InetSocket>> {
        let mut request = Vec::with_capacity(HEADER_BYTES + 56);
        request.extend(((HEADER_BYTES + 56) as u32).to_ne_bytes());
        request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        request.extend(REQUEST_DUMP.to_ne_bytes());
        request.extend([0u8; 8]);
        let family = if six { libc::AF_INET6 } else { libc::AF_INET };
        request.extend([family as u8, protocol, extensions, 0]);
        let mask = states.iter().fold(0u32, |mask, state| mask | 1 << state);
        request.extend(mask.to_ne_bytes());
        request.resize(HEADER_BYTES + 56, 0);
        rustix::net::send(&self.0, &request, rustix::net::SendFlags::empty())?;
        let mut sockets = Vec::new();
        let mut buffer = vec![0u8; 64 << 10];
        loop {
            let (got, _) = rustix::net::recv(&self.0, &mut buffer[..], rustix::net::RecvFlags::empty())?;
            if parse_packet(&buffer[..got], &mut sockets)? {
                return Ok(sockets);
            }
        }
    }
}

/// A request of this type and with these flags for one TCP socket.
fn request_for_one((kind, flags): (u16, u16), local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let mut request = Vec::with_capacity(HEADER_BYTES + 56);
    request.extend(((HEADER_BYTES + 56) as u32).to_ne_bytes());
    request.extend(kind.to_ne_bytes());
    request.extend(flags.to_ne_bytes());
    request.extend([0u8; 8]);
    let family = if local.is_ipv6() { libc::AF_INET6 } else { libc::AF_INET };
    request.extend([family as u8, libc::IPPROTO_TCP as u8, 1 << (INFO - 1), 0]);
    // In any state.
    request.extend([0xff; 4]);
    request.extend(local.port().to_be_bytes());
    request.extend(remote.port().to_be_bytes());
    for address in [local.ip(), remote.ip()] {
        let mut bytes = [0; 16];
        match address {
            IpAddr::V4(address) => bytes[..4].copy_from_slice(&address.octets()),
            IpAddr::V6(address) => bytes = address.octets(),
        }
        request.extend(bytes);
    }
    // On any device, with any cookie.
    request.extend([0; 4]);
    request.extend([0xff; 8]);
    request
}

/// The value of an attribute that follows an `inet_diag_msg`.
fn attribute(body: &[u8], kind: u16) -> Option<&[u8]> {
    let mut rest = body.get(MESSAGE_BYTES..)?;
    loop {
        let length = usize::from(u16_at(rest.get(..4)?, 0));
        let value = rest.get(4..length)?;
        if u16_at(rest, 2) == kind {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

/// Reads the messages of one packet. Returns `true` after the last message of the list.
fn parse_packet(mut packet: &[u8], sockets: &mut Vec<InetSocket>) -> io::Result<bool> {
    let invalid = || io::Error::from(io::ErrorKind::InvalidData);
    while packet.len() >= HEADER_BYTES {
        let length = u32_at(packet, 0) as usize;
        let body = packet.get(HEADER_BYTES..length).ok_or_else(invalid)?;
        match u16_at(packet, 4) {
            NLMSG_DONE => return Ok(true),
            NLMSG_ERROR => {
                let errno = body.get(..4).map_or(0, |_| u32_at(body, 0) as i32);
                return Err(io::Error::from_raw_os_error(-errno));
            }
            SOCK_DIAG_BY_FAMILY => sockets.push(parse_socket(body).ok_or_else(invalid)?),
            _ => {}
        }
        packet = packet.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(false)
}

/// Reads one `inet_diag_msg` with its attributes.
fn parse_socket(body: &[u8]) -> Option<InetSocket> {
    let message = body.get(..MESSAGE_BYTES)?;
    let six = i32::from(message[0]) == libc::AF_INET6;
    let address = |at: usize| match six {
        true => IpAddr::V6(Ipv6Addr::from(
            <[u8; 16]>::try_from(&message[at..at + 16]).expect("16 bytes"),
        )),
        false => IpAddr::V4(Ipv4Addr::from(
            <[u8; 4]>::try_from(&message[at..at + 4]).expect("4 bytes"),
        )),
    };
    let port = |at: usize| u16::from_be_bytes([message[at], message[at + 1]]);
    let byte = |kind| attribute(body, kind).and_then(<[u8]>::first).copied().unwrap_or(0);
    let segments = attribute(body, INFO).and_then(|info| info.get(SEGMENTS_OUT..SEGMENTS_OUT + 4));
    // A connection of TCP Fast Open has the same state, but is a full socket with attributes.
    let is_half_open = message[1] == SYN_RECEIVED && attribute(body, SHUTDOWN).is_none();
    let answers = if is_half_open { 1 + u32::from(message[3]) } else { 0 };
    Some(InetSocket {
        local: SocketAddr::new(address(8), port(4)),
        remote: SocketAddr::new(address(24), port(6)),
        state: message[1],
        v6_only: byte(SKV6ONLY) != 0,
        uid: u32_at(message, 64),
        inode: u32_at(message, 68),
        shutdown: byte(SHUTDOWN),
        segments: segments.map_or(answers, |value| u32_at(value, 0)),
    })
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn listening_sockets_of_both_families_are_listed() {
        let four = TcpListener::bind("127.0.0.1:0").unwrap();
        let six = TcpListener::bind("[::]:0").unwrap();
        let mut diag = SockDiag::open().unwrap();
        let listed = diag.list(6, false, &[LISTENING]).unwrap();
        assert!(listed.iter().any(|s| s.local == four.local_addr().unwrap()));
        let listed = diag.list(6, true, &[LISTENING]).unwrap();
        let found = listed.iter().find(|s| s.local == six.local_addr().unwrap()).unwrap();
        assert!(!found.v6_only);
        assert_eq!(found.state, LISTENING);
    }

    #[test]
    fn a_socket_that_begins_to_listen_is_found_by_two_questions() {
        /// TCP_BOUND_INACTIVE
        const BOUND: u8 = 13;
        use rustix::net::{AddressFamily, SocketType, bind, getsockname, listen, socket};
        let mut diag = SockDiag::open().unwrap();
        for _ in 0..1000 {
            let fd = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
            bind(&fd, &"127.0.0.1:0".parse::<SocketAddr>().unwrap()).unwrap();
            let local = SocketAddr::try_from(getsockname(&fd).unwrap()).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| listen(&fd, 1).unwrap());
                let [mut listed, listening] = [BOUND, LISTENING].map(|state| diag.list(6, false, &[state]).unwrap());
                listed.extend(listening);
                assert!(listed.iter().any(|s| s.local == local));
            });
        }
    }

    #[test]
    fn segments_are_counted() {
        use std::io::Write;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.set_nodelay(true).unwrap();
        let (_server, _) = listener.accept().unwrap();
        let local = client.local_addr().unwrap();
        let mut diag = SockDiag::open().unwrap();
        let mut sent = || {
            let all = diag.connections().unwrap();
            all.iter().find(|socket| socket.local == local).unwrap().segments
        };
        let before = sent();
        for _ in 0..20 {
            client.write_all(b"word").unwrap();
        }
        assert!((20..60).contains(&(sent() - before)));
    }

    #[test]
    fn a_connection_in_time_wait_can_be_destroyed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().unwrap();
        let ends = (server.local_addr().unwrap(), server.peer_addr().unwrap());
        drop(server);
        drop(client);
        let mut diag = SockDiag::open().unwrap();
        let mut waiting = || {
            let all = diag.list(6, false, &[TIME_WAIT]).unwrap();
            all.into_iter().find(|s| (s.local, s.remote) == ends)
        };
        let found = loop {
            if let Some(found) = waiting() {
                break found;
            }
        };
        SockDiag::open().unwrap().destroy(&found).unwrap();
        assert_eq!(waiting(), None);
    }

    #[test]
    fn an_unfinished_handshake_is_listed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        // With TCP_DEFER_ACCEPT the kernel ignores the last segment of the handshake and waits for data.
        let seconds = 30u32.to_ne_bytes();
        crate::socket::options::set_early(
            listener.as_fd(),
            &[crate::socket::options::SocketOption {
                level: libc::IPPROTO_TCP,
                name: libc::TCP_DEFER_ACCEPT,
                value: seconds.to_vec(),
            }],
        )
        .unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let listed = SockDiag::open()
            .unwrap()
            .list(6, false, &[SYN_RECEIVED, NEW_SYN_RECEIVED]);
        let listed = listed.unwrap();
        let found = listed
            .iter()
            .find(|s| s.local == listener.local_addr().unwrap())
            .unwrap();
        assert_eq!(
            (found.state, found.remote),
            (SYN_RECEIVED, client.local_addr().unwrap())
        );
    }

    #[test]
    fn a_truncated_answer_is_an_error() {
        let mut sockets = Vec::new();
        let mut packet = vec![0u8; 32];
        packet[..4].copy_from_slice(&100u32.to_ne_bytes());
        assert!(parse_packet(&packet, &mut sockets).is_err());
        packet[..4].copy_from_slice(&32u32.to_ne_bytes());
        packet[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        assert!(parse_packet(&packet, &mut sockets).is_err());
        packet[..4].copy_from_slice(&3u32.to_ne_bytes());
        assert!(parse_packet(&packet, &mut sockets).is_err());
    }
}
