//! TCP sockets: capturing connections and rebuilding them, by the kernel's repair mode (TCP_REPAIR).
//!
//! The caller sees to it that no packet arrives while a connection is captured, and that nothing reaches the peer by
//! mistake. A captured socket stays in repair mode until [`leave_repair`], a rebuilt one until [`finish`]. A socket
//! that is closed in repair mode tells its peer nothing. See tcp(7), and net/ipv4/tcp.c for what tcp(7) leaves out.

mod info;
mod rebuild;

use super::{Numbers, get_numbers, get_word, ioctl_number, readiness, receive, set_numbers, set_word};
use crate::Errno;
use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;

pub use info::{
    Backlog, Buffers, Info, State, backlog, buffers, has_dropped, info, least_round_trip, make_send_room, set_buffers,
};
pub use rebuild::{Finish, connect_again, finish, listen, prepare, rebuild, rebuild_receiver, rebuild_sender};

const TCP: i32 = libc::IPPROTO_TCP;
const SOL: i32 = libc::SOL_SOCKET;
const TCP_REPAIR: i32 = 19;
const TCP_REPAIR_QUEUE: i32 = 20;
const TCP_QUEUE_SEQ: i32 = 21;
const TCP_TIMESTAMP: i32 = 24;
const TCP_REPAIR_WINDOW: i32 = 29;
const REPAIR_ON: u32 = 1;
const REPAIR_OFF: u32 = 0;
const REPAIR_OFF_NO_PROBE: u32 = -1i32 as u32;
const NO_QUEUE: u32 = 0;
const RECEIVE_QUEUE: u32 = 1;
const SEND_QUEUE: u32 = 2;
const SIOCINQ: libc::Ioctl = 0x541b;
const SIOCOUTQ: libc::Ioctl = 0x5411;
const SIOCOUTQNSD: libc::Ioctl = 0x894b;
pub(super) const SO_BUF_LOCK: i32 = 72;
/// Bits of `tcpi_options`.
const HAS_TIMESTAMPS: u8 = 1;
const HAS_SACK: u8 = 2;
const HAS_SCALES: u8 = 4;
/// The longest queue that is accepted, in bytes: the kernel gives no larger buffer.
pub const MAX_QUEUE_BYTES: usize = 64 << 20;

/// The number of bytes that were written and that the peer's kernel has not acknowledged. See SIOCOUTQ in tcp(7).
pub fn unacknowledged(socket: BorrowedFd<'_>) -> io::Result<u32> {
    Ok(ioctl_number(socket, SIOCOUTQ)?)
}

/// The state of a connection, as it travels. Sequence numbers and lengths count bytes of data only: whether a FIN was
/// sent or received is in `state`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connection {
    /// The state, as of [`info()`].
    pub state: State,
    /// The sequence number of the first byte of `received`.
    pub receive_from: u32,
    /// The bytes that have arrived and were not read.
    pub received: Vec<u8>,
    /// The sequence number of the first byte of `sending`.
    pub send_from: u32,
    /// The bytes that were written and are not acknowledged.
    pub sending: Vec<u8>,
    /// How many bytes at the end of `sending` were never sent.
    pub unsent: u32,
    /// Whether our FIN is in the queue but was never sent.
    pub fin_unsent: bool,
    /// `struct tcp_repair_window`: snd_wl1, snd_wnd, max_window, rcv_wnd, rcv_wup.
    pub window: [u32; 5],
    /// The largest segment that the peer accepts.
    pub mss: u32,
    /// Whether selective acknowledgements are in use.
    pub sack: bool,
    /// The window scales, if in use: first that of the peer's window for what we send, then that of ours.
    pub scales: Option<(u8, u8)>,
    /// The clock of the timestamps, if they are in use.
    pub timestamp: Option<u32>,
    /// Whether the program has called shutdown(SHUT_RD), which the peer does not notice.
    pub deaf: bool,
}

/// How far the timestamps of a rebuilt connection are ahead of the captured ones, in milliseconds. Until the old socket
/// is muted, its timers may still send an acknowledgement or unacknowledged data. Those segments have newer timestamps
/// than the captured one, by the time since the capture. A peer drops a segment whose timestamp is older than the
/// newest that it has seen, so the new connection must be ahead of them. Too great a lead only makes the first measured
/// round trip longer, by less than the second that the kernel assumes without a measurement.
const CLOCK_LEAD_MILLIS: u32 = 250;
/// The SO_MARK of a socket whose packets do not leave its nest. It is `MUTED` in bpf/steer.h.
pub const MUTED: u32 = 0x6475_6e6d;

impl Connection {
    /// Whether the timers of the captured socket have something to send: its queue, or a delayed acknowledgement.
    pub fn may_send(&self) -> bool {
        self.state != State::Established || !self.sending.is_empty() || self.window[4] != self.received_until()
    }

    /// The sequence number behind the last byte that has arrived.
    fn received_until(&self) -> u32 {
        self.receive_from.wrapping_add(self.received.len() as u32)
    }

    /// The timestamp with which the connection goes on elsewhere.
    pub(super) fn clock_ahead(&self) -> Option<u32> {
        self.timestamp
            .map(|timestamp| timestamp.wrapping_add(CLOCK_LEAD_MILLIS))
    }
}

/// Puts a socket into repair mode. Closing it then tells the peer nothing, and changes of its queues are not sent.
///
/// Errors: EPERM for a listening socket, or without CAP_NET_ADMIN; ENOPROTOOPT for a multipath socket.
pub fn enter_repair(socket: BorrowedFd<'_>) -> io::Result<()> {
    Ok(set_word(socket, TCP, TCP_REPAIR, REPAIR_ON)?)
}

/// Whether the socket is in repair mode.
pub fn in_repair(socket: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(get_word(socket, TCP, TCP_REPAIR)? == 1)
}

/// Has the nest drop the packets of a socket in repair mode, until [`leave_repair`]. Repair mode does not stop its timers.
///
/// A socket that has a mark of its own is left as it is, because no later daemon could restore that. The result is
/// `false` then.
pub fn mute(socket: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(replace_mark(socket, 0, MUTED)?)
}

/// Returns whether the socket had the old mark.
fn replace_mark(socket: BorrowedFd<'_>, old: u32, new: u32) -> Result<bool, Errno> {
    let has_old = get_word(socket, SOL, libc::SO_MARK)? == old;
    if has_old {
        set_word(socket, SOL, libc::SO_MARK, new)?;
    }
    Ok(has_old)
}

/// Lets a socket go on where it is after [`enter_repair`]. Repair mode has cleared its SO_REUSEADDR, which is restored.
/// `window` is that of the captured [`Connection`]; without it, the kernel asks the peer for its window.
pub fn leave_repair(socket: BorrowedFd<'_>, reuse_address: bool, window: Option<[u32; 5]>) -> io::Result<()> {
    set_word(socket, TCP, TCP_REPAIR_QUEUE, NO_QUEUE)?;
    // The edge mutes a socket that has a mark of its own.
    let was_muted = replace_mark(socket, MUTED, 0)? || get_word(socket, SOL, libc::SO_MARK)? != 0;
    if let Some(window) = window {
        set_window(socket, window)?;
    }
    // The probe also repeats an acknowledgement that was dropped.
    let how = match window.is_none() || was_muted {
        true => REPAIR_OFF,
        false => REPAIR_OFF_NO_PROBE,
    };
    set_word(socket, TCP, TCP_REPAIR, how)?;
    set_word(socket, SOL, libc::SO_REUSEADDR, u32::from(reuse_address))?;
    send_now(socket)
}

/// Whether the program has set SO_REUSEADDR. Must be read before [`enter_repair`], which clears it.
pub fn reuses_address(socket: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(get_word(socket, SOL, libc::SO_REUSEADDR)? != 0)
}

/// Captures a connection that is in repair mode. From now on no packet may arrive.
///
/// The kernel's timers would still send the data that it counts as unsent. To prevent that, the peer's window is set to
/// zero.
///
/// Errors: InvalidInput if the socket is not connected; WouldBlock if an urgent byte was not read.
pub fn capture(socket: BorrowedFd<'_>) -> io::Result<Connection> {
    capture_as(socket, &info(socket)?)
}

/// Like [`capture`], with the [`Info`] that was read when the socket was already in repair mode. If a segment has
/// arrived since then, the connection must be captured again.
pub fn capture_as(socket: BorrowedFd<'_>, info: &Info) -> io::Result<Connection> {
    let state = info.state;
    if !state.is_connected() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut urgent = [0];
    let flags = libc::MSG_OOB | libc::MSG_PEEK | libc::MSG_DONTWAIT;
    // An urgent byte that waits (success), or one that was announced and has not arrived (EAGAIN). EINVAL: there is
    // none.
    let asked = receive(socket, &mut urgent, flags);
    if asked.is_ok_and(|got| got > 0) || asked == Err(Errno(libc::EAGAIN)) {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    let window = get_numbers(socket, TCP, TCP_REPAIR_WINDOW).map(Window::settable)?;
    let outstanding = ioctl_number(socket, SIOCOUTQ)?;
    // No thread writes to the socket any more, so an empty queue stays empty.
    let has_nothing_to_send = outstanding == 0;
    if !has_nothing_to_send {
        set_numbers(socket, TCP, TCP_REPAIR_WINDOW, &Window(with_closed_window(window.0)))?;
    }
    let deaf = !state.fin_received() && readiness(socket)? & libc::POLLRDHUP != 0;
    set_word(socket, TCP, TCP_REPAIR_QUEUE, SEND_QUEUE)?;
    let fin_in_queue = state.fin_sent() && state != State::FinWait2;
    let written = get_word(socket, TCP, TCP_QUEUE_SEQ)?;
    let (outstanding, sending) = peek_outstanding(socket, outstanding, fin_in_queue)?;
    let not_sent = match has_nothing_to_send {
        true => 0,
        false => ioctl_number(socket, SIOCOUTQNSD)?,
    };
    let fin_unsent = fin_in_queue && not_sent > 0;
    set_word(socket, TCP, TCP_REPAIR_QUEUE, RECEIVE_QUEUE)?;
    let arrived = get_word(socket, TCP, TCP_QUEUE_SEQ)?;
    let received = peek(socket, ioctl_number(socket, SIOCINQ)? as usize)?;
    set_word(socket, TCP, TCP_REPAIR_QUEUE, NO_QUEUE)?;
    let fin_received = u32::from(state.fin_received());
    Ok(Connection {
        state,
        receive_from: arrived.wrapping_sub(fin_received + received.len() as u32),
        received,
        // In FIN-WAIT-2 the peer has acknowledged the FIN, which has a sequence number of its own.
        send_from: written.wrapping_sub(outstanding + u32::from(state == State::FinWait2)),
        sending,
        unsent: not_sent - u32::from(fin_unsent),
        fin_unsent,
        window: window.0,
        mss: get_word(socket, TCP, libc::TCP_MAXSEG)?,
        sack: info.options & HAS_SACK != 0,
        scales: (info.options & HAS_SCALES != 0).then_some((info.scales & 15, info.scales >> 4)),
        timestamp: match info.options & HAS_TIMESTAMPS != 0 {
            true => Some(get_word(socket, TCP, TCP_TIMESTAMP)?),
            false => None,
        },
        deaf,
    })
}

/// Restores the window that [`capture`] has set to zero. The socket is in repair mode.
pub fn set_window(socket: BorrowedFd<'_>, window: [u32; 5]) -> io::Result<()> {
    Ok(set_numbers(socket, TCP, TCP_REPAIR_WINDOW, &Window(window))?)
}

/// Captures a connection once more, because packets arrived during the first capture.
pub fn capture_again(socket: BorrowedFd<'_>, before: &Connection) -> io::Result<Connection> {
    let mut now = capture(socket)?;
    if now.window[1] == 0 {
        // The first capture has set it to zero. Its end stays where it was, or the peer would get more than it has room for.
        now.window[1] = before.window[1].saturating_sub(now.send_from.wrapping_sub(before.send_from));
        now.window[2] = now.window[2].max(before.window[2]);
    }
    Ok(now)
}

/// Captures a connection in repair mode whose urgent byte keeps [`capture`] from it, and empties its receive queue for that.
/// Also returns the position of that byte among the unread ones.
pub fn capture_urgent(socket: BorrowedFd<'_>) -> io::Result<(Connection, Option<usize>)> {
    const SIOCATMARK: libc::Ioctl = 0x8905;
    set_word(socket, SOL, libc::SO_OOBINLINE, 1)?;
    set_word(socket, TCP, TCP_REPAIR, REPAIR_OFF_NO_PROBE)?;
    let (mut received, mut length, mut urgent) = (vec![0; ioctl_number(socket, SIOCINQ)? as usize], 0, None);
    while length < received.len() {
        // A read ends in front of the urgent byte.
        if ioctl_number(socket, SIOCATMARK)? != 0 {
            urgent = Some(length);
        }
        match receive(socket, &mut received[length..], libc::MSG_DONTWAIT)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            got => length += got,
        }
    }
    enter_repair(socket)?;
    let mut connection = capture(socket)?;
    connection.receive_from = connection.receive_from.wrapping_sub(length as u32);
    connection.received = [received, connection.received].concat();
    Ok((connection, urgent))
}

/// The unread bytes of a connection that is closed.
pub fn unread(socket: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    let repaired = in_repair(socket)?;
    if repaired {
        set_word(socket, TCP, TCP_REPAIR_QUEUE, RECEIVE_QUEUE)?;
    }
    let bytes = peek(socket, ioctl_number(socket, SIOCINQ)? as usize);
    if repaired {
        set_word(socket, TCP, TCP_REPAIR_QUEUE, NO_QUEUE)?;
    }
    bytes
}

/// The peer of a connection, also of one that has ended. getpeername(2) does not tell that, but SO_PEERNAME does.
pub fn last_peer(socket: BorrowedFd<'_>) -> Option<SocketAddr> {
    // The kernel refuses a buffer that is longer than the address.
    let (mut six, mut four) = ([0; 28], [0; 16]);
    if super::get(socket, SOL, libc::SO_PEERNAME, &mut six) == Ok(six.len()) {
        let address: [u8; 16] = six[8..24].try_into().ok()?;
        return Some((address, u16::from_be_bytes([six[2], six[3]])).into());
    }
    super::get(socket, SOL, libc::SO_PEERNAME, &mut four).ok()?;
    let address: [u8; 4] = four[4..8].try_into().ok()?;
    Some((address, u16::from_be_bytes([four[2], four[3]])).into())
}

/// The protocol above TCP that the kernel itself speaks on this socket (such as "tls"), if any.
pub fn upper_protocol(socket: BorrowedFd<'_>) -> Option<String> {
    const TCP_ULP: i32 = 31;
    let mut name = [0; 16];
    let length = super::get(socket, TCP, TCP_ULP, &mut name).unwrap_or(0);
    let name = name[..length].split(|byte| *byte == 0).next().unwrap_or_default();
    (!name.is_empty()).then(|| String::from_utf8_lossy(name).into_owned())
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Window([u32; 5]);

// SAFETY: five numbers, no padding.
unsafe impl Numbers for Window {}

impl Window {
    /// The kernel refuses to set an snd_wl1 that lies beyond the receive window. It reports one itself after a segment
    /// has come out of order and the window has closed. An earlier value only lets the next segment update snd_wnd.
    fn settable(self) -> Window {
        let [updated_by, send, largest, receive, receive_from] = self.0;
        let is_beyond = updated_by.wrapping_sub(receive_from.wrapping_add(receive)) as i32 > 0;
        let updated_by = if is_beyond { receive_from } else { updated_by };
        Window([updated_by, send, largest, receive, receive_from])
    }
}

fn with_closed_window(mut window: [u32; 5]) -> [u32; 5] {
    window[1] = 0;
    window
}

/// Reads the send queue, which was `counted`, and returns its present count too. An acknowledgement can shorten it at any
/// time, because packets over loopback are not held.
fn peek_outstanding(socket: BorrowedFd<'_>, mut counted: u32, has_fin: bool) -> io::Result<(u32, Vec<u8>)> {
    loop {
        match peek(socket, counted.saturating_sub(has_fin.into()) as usize) {
            Ok(bytes) => return Ok((counted, bytes)),
            Err(error) => match ioctl_number(socket, SIOCOUTQ)? {
                fewer if fewer < counted => counted = fewer,
                _ => return Err(error),
            },
        }
    }
}

/// Reads the selected queue of a socket in repair mode, and leaves it as it is.
fn peek(socket: BorrowedFd<'_>, length: usize) -> io::Result<Vec<u8>> {
    if length == 0 {
        return Ok(Vec::new());
    }
    if length > MAX_QUEUE_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; length];
    let got = receive(socket, &mut bytes, libc::MSG_PEEK | libc::MSG_DONTWAIT)?;
    if got == length {
        Ok(bytes)
    } else {
        Err(io::Error::other("a queue holds less than it says"))
    }
}

/// The first sequence number of a connection in state [`State::SynSent`]. The socket is in repair mode.
pub fn first_sequence(socket: BorrowedFd<'_>) -> io::Result<u32> {
    set_word(socket, TCP, TCP_REPAIR_QUEUE, SEND_QUEUE)?;
    let next = get_word(socket, TCP, TCP_QUEUE_SEQ)?;
    set_word(socket, TCP, TCP_REPAIR_QUEUE, NO_QUEUE)?;
    Ok(next.wrapping_sub(1))
}

/// Has the kernel send now what it may send. A corked socket stays corked.
fn send_now(socket: BorrowedFd<'_>) -> io::Result<()> {
    // Setting TCP_NODELAY sends. The old value is restored.
    let before = get_word(socket, TCP, libc::TCP_NODELAY)?;
    set_word(socket, TCP, libc::TCP_NODELAY, 1)?;
    if before == 0 {
        set_word(socket, TCP, libc::TCP_NODELAY, 0)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    #[test]
    fn a_closed_window_that_was_updated_out_of_order_can_be_set() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        enter_repair(stream.as_fd()).unwrap();
        let [_, send, largest, _, next] = capture(stream.as_fd()).unwrap().window;
        let reported = Window([next.wrapping_add(1000), send, largest, 0, next]);
        assert!(set_window(stream.as_fd(), reported.0).is_err());
        set_window(stream.as_fd(), reported.settable().0).unwrap();
    }

    #[test]
    fn a_send_queue_that_has_shrunk_since_its_count_is_read() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let socket = stream.as_fd();
        enter_repair(socket).unwrap();
        set_word(socket, TCP, TCP_REPAIR_QUEUE, SEND_QUEUE).unwrap();
        assert_eq!(peek_outstanding(socket, 100, false).unwrap(), (0, Vec::new()));
    }

    #[test]
    fn a_muted_connection_has_its_own_mark_after_an_abort() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        for (own, meanwhile) in [(0, MUTED), (7, 7)] {
            let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (socket, mark) = (stream.as_fd(), || get_word(stream.as_fd(), SOL, libc::SO_MARK).unwrap());
            set_word(socket, SOL, libc::SO_MARK, own).unwrap();
            enter_repair(socket).unwrap();
            let captured = capture(socket).unwrap();
            assert!(!captured.may_send());
            mute(socket).unwrap();
            assert_eq!(mark(), meanwhile);
            leave_repair(socket, false, Some(captured.window)).unwrap();
            assert_eq!(mark(), own);
        }
    }
}
