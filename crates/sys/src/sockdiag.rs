//! Lists the TCP and UDP sockets of a network namespace, see sock_diag(7).

mod connection;

pub use connection::{TcpEnd, TcpTotals};

use crate::netlink;
use crate::socket::tcp::State;
use linux_raw_sys::net::tcp_info;
use netlink_packet_core::{DecodeError, NLM_F_DUMP, Parseable, parse_u8};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponseBuffer, InetResponseHeader, SocketId, StateFlags, Timer,
};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, INET_DIAG_INFO, INET_DIAG_SHUTDOWN, INET_DIAG_SKV6ONLY, IPPROTO_TCP, SockDiagDestroy,
    SockDiagMessage,
};
use std::io;
use std::mem::offset_of;
use std::net::SocketAddr;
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
        netlink::open(Some(rustix::net::netlink::SOCK_DIAG)).map(SockDiag)
    }

    /// Removes a TCP socket from the kernel. Errors: EOPNOTSUPP without CONFIG_INET_DIAG_DESTROY.
    pub fn destroy(&mut self, socket: &InetSocket) -> io::Result<()> {
        let request = SockDiagDestroy::new(request_for_one(socket.local, socket.remote));
        netlink::order(self.0.as_fd(), request, 0)
    }

    /// The state of the TCP connection with these ends, if there is one.
    pub fn state_of(&mut self, local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u8>> {
        Ok(TcpEnd::find(self.0.as_fd(), local, remote)?.map(|end| end.socket.state))
    }

    /// All TCP connections, with the number of segments that each has sent.
    pub fn connections(&mut self) -> io::Result<Vec<InetSocket>> {
        let mut all = Vec::new();
        for six in [false, true] {
            all.extend(self.list_with(IPPROTO_TCP, six, &[ESTABLISHED], ExtensionFlags::INFO)?);
        }
        Ok(all)
    }

    /// All sockets of this protocol number and family that are in one of these states. One that changes between two of them
    /// meanwhile can be missing. It is found by a question for the old state and then one for the new.
    pub fn list(&mut self, protocol: u8, six: bool, states: &[u8]) -> io::Result<Vec<InetSocket>> {
        self.list_with(protocol, six, states, ExtensionFlags::empty())
    }

    /// Like [`SockDiag::list`], for both families.
    pub fn list_both(&mut self, protocol: u8, states: &[u8]) -> io::Result<Vec<InetSocket>> {
        let mut all = self.list(protocol, false, states)?;
        all.extend(self.list(protocol, true, states)?);
        Ok(all)
    }

    /// `extensions` are the attributes that the kernel should add.
    fn list_with(
        &mut self,
        protocol: u8,
        six: bool,
        states: &[u8],
        extensions: ExtensionFlags,
    ) -> io::Result<Vec<InetSocket>> {
        let mask = states.iter().fold(0u32, |mask, state| mask | 1 << state);
        let request = SockDiagMessage::InetRequest(InetRequest {
            family: if six { AF_INET6 } else { AF_INET },
            protocol,
            extensions,
            states: StateFlags::from_bits_retain(mask),
            socket_id: SocketId::new_v4(),
        });
        let mut sockets = Vec::new();
        netlink::ask(self.0.as_fd(), request, NLM_F_DUMP, |body| {
            sockets.push(parse(body)?.socket);
            Ok(())
        })?;
        Ok(sockets)
    }
}

/// A request for one TCP socket, in any state and on any device.
fn request_for_one(local: SocketAddr, remote: SocketAddr) -> SockDiagMessage {
    SockDiagMessage::InetRequest(InetRequest {
        family: if local.is_ipv6() { AF_INET6 } else { AF_INET },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::INFO,
        states: StateFlags::from_bits_retain(u32::MAX),
        socket_id: SocketId {
            source_port: local.port(),
            destination_port: remote.port(),
            source_address: local.ip(),
            destination_address: remote.ip(),
            interface_id: 0,
            cookie: netlink::ANY_COOKIE,
        },
    })
}

/// Reads one `inet_diag_msg` with its attributes. A freeze may read thousands, and `InetResponse` would copy each attribute.
fn parse(body: &[u8]) -> Result<Reading, DecodeError> {
    let header = InetResponseHeader::parse(body)?;
    let mut shutdown = None;
    let mut v6_only = false;
    let mut info = None;
    for attribute in netlink::attributes(body, size_of::<InetResponseBuffer>()) {
        let attribute = attribute?;
        match attribute.kind() {
            INET_DIAG_SHUTDOWN => shutdown = Some(parse_u8(attribute.value())?),
            INET_DIAG_SKV6ONLY => v6_only = parse_u8(attribute.value())? != 0,
            INET_DIAG_INFO => info = TcpInfo::parse(attribute.value()),
            _ => {}
        }
    }
    // A connection of TCP Fast Open has the same state, but is a full socket with attributes.
    let is_half_open = header.state == SYN_RECEIVED && shutdown.is_none();
    let answers = match header.timer {
        Some(Timer::Retransmit(_, repetitions)) if is_half_open => 1 + u32::from(repetitions),
        _ => 0,
    };
    let ends = header.socket_id;
    Ok(Reading {
        socket: InetSocket {
            local: SocketAddr::new(ends.source_address, ends.source_port),
            remote: SocketAddr::new(ends.destination_address, ends.destination_port),
            state: header.state,
            v6_only,
            uid: header.uid,
            inode: header.inode,
            shutdown: shutdown.unwrap_or(0),
            segments: info.map_or(answers, |info| info.segments),
        },
        unread: header.recv_queue,
        unacknowledged: header.send_queue,
        info,
    })
}

/// All that the kernel has said of a socket.
#[derive(Debug, Clone, Copy)]
struct Reading {
    socket: InetSocket,
    unread: u32,
    unacknowledged: u32,
    /// The kernel reads this under the socket's lock, after the queues.
    info: Option<TcpInfo>,
}

/// What is needed of a `struct tcp_info`.
#[derive(Debug, Clone, Copy)]
struct TcpInfo {
    state: Option<State>,
    segments: u32,
    received: u64,
    acknowledged: u64,
}

impl TcpInfo {
    fn parse(bytes: &[u8]) -> Option<TcpInfo> {
        fn field<const BYTES: usize>(bytes: &[u8], offset: usize) -> Option<[u8; BYTES]> {
            bytes.get(offset..)?.first_chunk().copied()
        }
        Some(TcpInfo {
            state: State::of(*bytes.get(offset_of!(tcp_info, tcpi_state))?),
            segments: u32::from_ne_bytes(field(bytes, offset_of!(tcp_info, tcpi_segs_out))?),
            received: u64::from_ne_bytes(field(bytes, offset_of!(tcp_info, tcpi_bytes_received))?),
            acknowledged: u64::from_ne_bytes(field(bytes, offset_of!(tcp_info, tcpi_bytes_acked))?),
        })
    }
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
        assert!(found.segments >= 1, "its SYN-ACK counts");
    }

    #[test]
    fn a_truncated_answer_is_an_error() {
        assert!(parse(&[0; 16]).is_err());
    }
}
