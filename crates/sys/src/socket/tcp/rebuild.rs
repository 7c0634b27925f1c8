//! Rebuilds a captured TCP connection in a new socket. The order of the steps matters; the comments say why.
//!
//! The caller runs [`finish`] when packets may flow again.

use super::super::options::{self, SocketOption};
use super::super::{get_word, ioctl_number, send, set, set_numbers, set_word, wire};
use super::{
    Buffers, Connection, MAX_QUEUE_BYTES, NO_QUEUE, RECEIVE_QUEUE, REPAIR_OFF, REPAIR_OFF_NO_PROBE, SEND_QUEUE,
    SIOCOUTQ, SOL, State, TCP, TCP_QUEUE_SEQ, TCP_REPAIR, TCP_REPAIR_QUEUE, TCP_REPAIR_WINDOW, TCP_TIMESTAMP, Window,
    enter_repair, info, send_now, set_buffers, with_closed_window,
};
use crate::Errno;
use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;

const TCP_REPAIR_OPTIONS: i32 = 22;
/// Codes of the options for TCP_REPAIR_OPTIONS.
const OPTION_MSS: u32 = 2;
const OPTION_WINDOW: u32 = 3;
const OPTION_SACK: u32 = 4;
const OPTION_TIMESTAMP: u32 = 8;
/// The most bytes for one send(2): few enough pages for one packet buffer of the kernel.
const CHUNK: usize = 32 << 10;

/// Does what is possible before the connection's state is known: puts a new TCP socket into repair mode and binds it.
/// In repair mode it can be bound to a port that other sockets have.
pub fn prepare(socket: BorrowedFd<'_>, local: SocketAddr) -> io::Result<()> {
    enter_repair(socket)?;
    Ok(rustix::net::bind(socket, &local)?)
}

/// Makes a prepared socket the captured connection. It stays in repair mode.
///
/// `deliver` must bring a packet of the peer into the socket's network namespace.
pub fn rebuild(
    socket: BorrowedFd<'_>,
    local: SocketAddr,
    remote: SocketAddr,
    connection: &Connection,
    deliver: &dyn Fn(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    rebuild_receiver(socket, remote, connection)?;
    rebuild_sender(socket, local, remote, connection, deliver)
}

/// The first half of [`rebuild`]: connects the socket, and fills its receive queue. No timer runs yet.
pub fn rebuild_receiver(socket: BorrowedFd<'_>, remote: SocketAddr, connection: &Connection) -> io::Result<()> {
    let queue = |queue| set_word(socket, TCP, TCP_REPAIR_QUEUE, queue);
    queue(SEND_QUEUE)?;
    set_word(socket, TCP, TCP_QUEUE_SEQ, connection.send_from)?;
    queue(RECEIVE_QUEUE)?;
    set_word(socket, TCP, TCP_QUEUE_SEQ, connection.receive_from)?;
    queue(NO_QUEUE)?;
    rustix::net::connect(socket, &remote)?;
    set_negotiated(socket, connection)?;
    if !connection.received.is_empty() {
        queue(RECEIVE_QUEUE)?;
        fill(socket, &connection.received, libc::SO_RCVBUF, libc::SO_RCVBUFFORCE)?;
    }
    set_numbers(socket, TCP, TCP_REPAIR_WINDOW, &Window(window_before_fin(connection)))?;
    renew_segment_size(socket, remote)
}

/// The window of a socket that has its unread bytes.
fn window_before_fin(connection: &Connection) -> [u32; 5] {
    let (mut window, data_end) = (connection.window, connection.received_until());
    if connection.state.fin_received() && window[4] == data_end.wrapping_add(1) {
        // The window must still have room for the peer's FIN.
        window[4] = data_end;
        window[3] += 1;
    }
    // Segments that came out of order do not move. The kernel would ignore the peer's window until they have come again, and
    // they do not come while our own window is closed.
    if window[0].wrapping_sub(data_end) as i32 > 0 {
        window[0] = data_end;
    }
    window
}

/// connect(2) has chosen the segment size for a peer that names none: 536 or 1220 bytes. The kernel chooses again when the
/// options of the IP header are set, even to none (`icsk_sync_mss`).
fn renew_segment_size(socket: BorrowedFd<'_>, remote: SocketAddr) -> io::Result<()> {
    const IP6: i32 = libc::IPPROTO_IPV6;
    if remote.ip().to_canonical().is_ipv4() {
        return options::set_ip_options(socket, &options::ip_options(socket));
    }
    // IPv6 needs a list that is not empty. This control message asks for the default hop limit.
    let mut message = 20usize.to_ne_bytes().to_vec();
    message.extend([IP6, libc::IPV6_HOPLIMIT, -1, 0].into_iter().flat_map(i32::to_ne_bytes));
    set(socket, IP6, libc::IPV6_2292PKTOPTIONS, &message)?;
    Ok(set(socket, IP6, libc::IPV6_2292PKTOPTIONS, &[])?)
}

/// The second half of [`rebuild`]: fills the send queue, and closes the directions that were closed.
pub fn rebuild_sender(
    socket: BorrowedFd<'_>,
    local: SocketAddr,
    remote: SocketAddr,
    connection: &Connection,
    deliver: &dyn Fn(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let queue = |queue| set_word(socket, TCP, TCP_REPAIR_QUEUE, queue);
    let unsent = (connection.unsent as usize).min(connection.sending.len());
    let (sent, unsent) = connection.sending.split_at(connection.sending.len() - unsent);
    let is_idle =
        connection.state == State::Established && connection.sending.is_empty() && connection.received.is_empty();
    if !is_idle {
        queue(SEND_QUEUE)?;
    }
    if !sent.is_empty() {
        fill(socket, sent, libc::SO_SNDBUF, libc::SO_SNDBUFFORCE)?;
    }
    let (window, data_end) = (window_before_fin(connection), connection.received_until());
    let fins = Fins {
        local,
        remote,
        connection,
        data_end,
    };
    // The state depends on which side closed first.
    if connection.state == State::LastAck {
        fins.deliver(deliver)?;
    }
    let all_sent = unsent.is_empty() && !connection.fin_unsent;
    if connection.state.fin_sent() && all_sent {
        rustix::net::shutdown(socket, rustix::net::Shutdown::Write)?;
    }
    if !all_sent {
        queue_unsent(socket, unsent, connection.fin_unsent, window)?;
        set_numbers(socket, TCP, TCP_REPAIR_WINDOW, &Window(window))?;
    }
    if !is_idle {
        queue(NO_QUEUE)?;
    }
    if connection.state != State::LastAck {
        fins.deliver(deliver)?;
    }
    if connection.deaf {
        rustix::net::shutdown(socket, rustix::net::Shutdown::Read)?;
    }
    let state = info(socket)?.state;
    if state != connection.state {
        let what = format!("a connection came to be {state:?} where it was {:?}", connection.state);
        return Err(io::Error::other(what));
    }
    Ok(())
}

/// Sets what both sides agreed on in their handshake.
fn set_negotiated(socket: BorrowedFd<'_>, connection: &Connection) -> io::Result<()> {
    let mut options = vec![[OPTION_MSS, connection.mss]];
    if connection.sack {
        options.push([OPTION_SACK, 0]);
    }
    if let Some((ours, theirs)) = connection.scales {
        options.push([OPTION_WINDOW, u32::from(ours) | u32::from(theirs) << 16]);
    }
    if connection.timestamp.is_some() {
        options.push([OPTION_TIMESTAMP, 0]);
    }
    let bytes: Vec<u8> = options.iter().flatten().flat_map(|word| word.to_ne_bytes()).collect();
    set(socket, TCP, TCP_REPAIR_OPTIONS, &bytes)?;
    if let Some(timestamp) = connection.clock_ahead() {
        set_word(socket, TCP, TCP_TIMESTAMP, timestamp)?;
    }
    Ok(())
}

/// Writes bytes into the selected queue and enlarges the buffer if it is too small.
fn fill(socket: BorrowedFd<'_>, bytes: &[u8], size: i32, force: i32) -> io::Result<()> {
    let mut left = bytes;
    let mut room = get_word(socket, SOL, size)? as usize;
    if room < bytes.len().saturating_mul(2) {
        room = bytes.len() * 2;
        set_word(socket, SOL, force, room as u32)?;
    }
    while !left.is_empty() {
        match send(socket, &left[..left.len().min(CHUNK)], libc::MSG_DONTWAIT) {
            Ok(sent) => left = &left[sent..],
            Err(Errno(libc::EAGAIN | libc::ENOMEM)) if room < 16 * MAX_QUEUE_BYTES => {
                room *= 2;
                set_word(socket, SOL, force, room as u32)?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Queues bytes that were never sent. In repair mode the kernel would count them as sent. So repair mode is left for a
/// moment with the peer's window at zero, where the kernel only queues them.
fn queue_unsent(socket: BorrowedFd<'_>, unsent: &[u8], fin: bool, window: [u32; 5]) -> io::Result<()> {
    set_numbers(socket, TCP, TCP_REPAIR_WINDOW, &Window(with_closed_window(window)))?;
    set_word(socket, TCP, TCP_REPAIR_QUEUE, NO_QUEUE)?;
    set_word(socket, TCP, TCP_REPAIR, REPAIR_OFF_NO_PROBE)?;
    let queued = fill(socket, unsent, libc::SO_SNDBUF, libc::SO_SNDBUFFORCE);
    let ended = match fin {
        true => rustix::net::shutdown(socket, rustix::net::Shutdown::Write).map_err(io::Error::from),
        false => Ok(()),
    };
    enter_repair(socket)?;
    queued.and(ended)
}

/// The packets of the peer by which the kernel learns of its FIN, or that it has acknowledged ours.
struct Fins<'a> {
    local: SocketAddr,
    remote: SocketAddr,
    connection: &'a Connection,
    data_end: u32,
}

impl Fins<'_> {
    fn deliver(&self, deliver: &dyn Fn(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let Connection { state, sending, .. } = self.connection;
        let all_sent = self.connection.send_from.wrapping_add(sending.len() as u32);
        let segment = |flags, acknowledges| {
            let scale = self.connection.scales.map_or(0, |(ours, _)| ours);
            let segment = wire::Segment {
                from: self.remote,
                to: self.local,
                sequence: self.data_end,
                acknowledges,
                flags,
                window: (self.connection.window[1] >> scale).min(u32::from(u16::MAX)) as u16,
                bytes: &[],
            };
            segment.packet()
        };
        if *state == State::FinWait2 {
            deliver(&segment(wire::ACK, all_sent.wrapping_add(1))?)?;
        }
        if state.fin_received() {
            deliver(&segment(wire::ACK | wire::FIN, self.connection.send_from)?)?;
        }
        Ok(())
    }
}

/// What is left to do when a rebuilt socket may send again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finish {
    /// The sizes of the buffers on the old node.
    pub buffers: Buffers,
    /// The socket's options. The late ones are set now.
    pub options: Vec<SocketOption>,
}

/// Ends the repair mode of a rebuilt connection. If bytes are not acknowledged or not sent, the peer is asked at once
/// what it has.
pub fn finish(socket: BorrowedFd<'_>, finish: &Finish) -> io::Result<()> {
    let waits = ioctl_number(socket, SIOCOUTQ)? > 0;
    set_word(
        socket,
        TCP,
        TCP_REPAIR,
        if waits { REPAIR_OFF } else { REPAIR_OFF_NO_PROBE },
    )?;
    set_buffers(socket, finish.buffers)?;
    options::set_late(socket, &finish.options)?;
    if waits { send_now(socket) } else { Ok(()) }
}

/// Repeats a connect(2) that was under way, with the same first sequence number. A peer that got the first packet takes
/// the second for a repetition. The socket must be non-blocking.
pub fn connect_again(socket: BorrowedFd<'_>, remote: SocketAddr, first: u32, finish: &Finish) -> io::Result<()> {
    set_word(socket, TCP, TCP_REPAIR_QUEUE, SEND_QUEUE)?;
    set_word(socket, TCP, TCP_QUEUE_SEQ, first)?;
    set_word(socket, TCP, TCP_REPAIR_QUEUE, NO_QUEUE)?;
    set_word(socket, TCP, TCP_REPAIR, REPAIR_OFF_NO_PROBE)?;
    set_buffers(socket, finish.buffers)?;
    options::set_late(socket, &finish.options)?;
    match rustix::net::connect(socket, &remote) {
        Ok(()) | Err(rustix::io::Errno::INPROGRESS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Makes a prepared socket listen. SO_REUSEADDR is set, so that other sockets do not keep it from its port; two sockets
/// that listen still exclude each other.
pub fn listen(socket: BorrowedFd<'_>, backlog: u32, finish: &Finish) -> io::Result<()> {
    set_word(socket, TCP, TCP_REPAIR, REPAIR_OFF_NO_PROBE)?;
    set_word(socket, SOL, libc::SO_REUSEADDR, 1)?;
    rustix::net::listen(socket, backlog.min(i32::MAX as u32) as i32)?;
    set_buffers(socket, finish.buffers)?;
    options::set_late(socket, &finish.options)
}
