//! The state of a TCP socket, and the sizes of its buffers.

use super::{SIOCOUTQ, SO_BUF_LOCK, SOL, TCP};
use crate::socket::{Numbers, get_numbers, get_word, ioctl_number, set_word};
use std::io;
use std::os::fd::BorrowedFd;

/// The state of a TCP socket, with the kernel's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Both directions are open.
    Established = 1,
    /// connect(2) has sent the first packet.
    SynSent = 2,
    /// The handshake is not complete, so no program has the socket.
    SynReceived = 3,
    /// We have closed our side. The peer has not acknowledged it.
    FinWait1 = 4,
    /// We have closed our side, and the peer has acknowledged it.
    FinWait2 = 5,
    /// Both sides are closed. No program has a socket in this state.
    TimeWait = 6,
    /// The socket is not connected, or not any more.
    Closed = 7,
    /// The peer has closed its side.
    CloseWait = 8,
    /// The peer has closed its side, then we ours. The peer has not acknowledged it.
    LastAck = 9,
    /// The socket accepts connections.
    Listening = 10,
    /// Both sides have closed at the same time.
    Closing = 11,
}

impl State {
    /// The state with this number. `None` if the kernel knows no such state here.
    pub fn of(number: u8) -> Option<State> {
        use State::*;
        const ALL: [State; 11] = [
            Established,
            SynSent,
            SynReceived,
            FinWait1,
            FinWait2,
            TimeWait,
            Closed,
            CloseWait,
            LastAck,
            Listening,
            Closing,
        ];
        ALL.into_iter().find(|state| *state as u8 == number)
    }

    /// Whether the peer has closed its side.
    pub fn fin_received(self) -> bool {
        matches!(self, State::CloseWait | State::LastAck | State::Closing)
    }

    /// Whether we have closed our side.
    pub fn fin_sent(self) -> bool {
        matches!(
            self,
            State::FinWait1 | State::FinWait2 | State::LastAck | State::Closing
        )
    }

    /// Whether [`capture`](super::capture) accepts a socket in this state.
    pub fn is_connected(self) -> bool {
        self == State::Established || self.fin_received() || self.fin_sent()
    }
}

/// The state of a TCP socket, from `struct tcp_info`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Info {
    /// The state of its connection.
    pub state: State,
    pub(super) options: u8,
    pub(super) scales: u8,
    /// For a listening socket: how many connections wait to be accepted.
    pub waiting: u32,
    /// For a listening socket: how many connections may wait.
    pub backlog: u32,
    /// The number of segments that have arrived.
    pub segments_in: u32,
    /// How many retransmissions or probes in a row the peer's kernel has not answered.
    pub unanswered: u8,
}

/// The first 232 bytes of `struct tcp_info`.
#[derive(Clone, Copy)]
#[repr(C)]
struct RawInfo {
    pub(super) bytes: [u8; 8],
    pub(super) words: [u32; 56],
}

// SAFETY: 232 bytes of numbers, no padding.
unsafe impl Numbers for RawInfo {}

/// Reads the state of a TCP socket (TCP_INFO).
pub fn info(socket: BorrowedFd<'_>) -> io::Result<Info> {
    let raw: RawInfo = get_numbers(socket, TCP, libc::TCP_INFO)?;
    let state = State::of(raw.bytes[0]).ok_or(io::ErrorKind::InvalidData)?;
    Ok(Info {
        state,
        options: raw.bytes[5],
        scales: raw.bytes[6],
        waiting: raw.words[4],
        backlog: raw.words[5],
        // tcpi_segs_in is at byte 140.
        segments_in: raw.words[33],
        // tcpi_retransmits and tcpi_probes.
        unanswered: raw.bytes[2].max(raw.bytes[3]),
    })
}

/// What a connected socket has not delivered yet.
#[derive(Debug, Clone, Copy)]
pub struct Backlog {
    /// The bytes that were written and are not acknowledged.
    pub bytes: u32,
    /// How many of them the peer has room for.
    pub window_bytes: u32,
}

/// Whether a socket has ever dropped a packet. A listener does so while its queue is full.
pub fn has_dropped(socket: BorrowedFd<'_>) -> io::Result<bool> {
    const SO_MEMINFO: i32 = 55;
    const DROPS_AT: usize = 32;
    let mut numbers = [0; DROPS_AT + 4];
    crate::socket::get(socket, SOL, SO_MEMINFO, &mut numbers)?;
    Ok(numbers[DROPS_AT..] != [0; 4])
}

/// Reads the backlog of a connected socket.
pub fn backlog(socket: BorrowedFd<'_>) -> io::Result<Backlog> {
    let raw: RawInfo = get_numbers(socket, TCP, libc::TCP_INFO)?;
    Ok(Backlog {
        bytes: ioctl_number(socket, SIOCOUTQ)?,
        // tcpi_snd_wnd is at byte 228.
        window_bytes: raw.words[55],
    })
}

/// The shortest round trip of a connection in the last minutes.
pub fn least_round_trip(socket: BorrowedFd<'_>) -> io::Result<std::time::Duration> {
    let raw: RawInfo = get_numbers(socket, TCP, libc::TCP_INFO)?;
    // tcpi_min_rtt is at byte 148.
    Ok(std::time::Duration::from_micros(raw.words[35].into()))
}

/// The sizes of a socket's buffers, and whether the program has fixed them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Buffers {
    /// SO_SNDBUF, as getsockopt(2) returns it: twice the size that was set.
    pub send: u32,
    /// SO_RCVBUF, as getsockopt(2) returns it: twice the size that was set.
    pub receive: u32,
    /// SO_BUF_LOCK. Bit 0: the program has set the size of the send buffer. Bit 1: that of the receive buffer.
    pub locked: u32,
}

/// Reads the sizes of the buffers.
pub fn buffers(socket: BorrowedFd<'_>) -> io::Result<Buffers> {
    Ok(Buffers {
        send: get_word(socket, SOL, libc::SO_SNDBUF)?,
        receive: get_word(socket, SOL, libc::SO_RCVBUF)?,
        locked: get_word(socket, SOL, SO_BUF_LOCK).unwrap_or(0),
    })
}

/// Makes room in the send buffer for `more` additional bytes, beyond every limit. The buffer no longer grows by itself
/// until [`set_buffers`] restores it.
pub fn make_send_room(socket: BorrowedFd<'_>, more: u32) -> io::Result<()> {
    let queued = ioctl_number(socket, SIOCOUTQ)?;
    // The kernel's own structures take room, too. And the kernel doubles the size that is set.
    let room = get_word(socket, SOL, libc::SO_SNDBUF)?.saturating_add(queued.saturating_add(more).saturating_mul(2));
    Ok(set_word(
        socket,
        SOL,
        libc::SO_SNDBUFFORCE,
        room.min(i32::MAX as u32 / 2),
    )?)
}

/// Restores the buffer sizes. A buffer whose size the program had not set goes on growing by itself.
pub fn set_buffers(socket: BorrowedFd<'_>, wanted: Buffers) -> io::Result<()> {
    let now = buffers(socket)?;
    // The kernel doubles the size that is set.
    if now.send != wanted.send {
        set_word(socket, SOL, libc::SO_SNDBUFFORCE, wanted.send / 2)?;
    }
    if now.receive != wanted.receive {
        set_word(socket, SOL, libc::SO_RCVBUFFORCE, wanted.receive / 2)?;
    }
    let forced = now.send != wanted.send || now.receive != wanted.receive;
    if forced || now.locked != wanted.locked & 3 {
        set_word(socket, SOL, SO_BUF_LOCK, wanted.locked & 3)?;
    }
    Ok(())
}
