//! Closes the receive windows of a program that falls asleep, and opens them at its wake.
//!
//! A peer whose data is lost while the node is off doubles its pause each time, up to two minutes. One that has a zero window
//! keeps its data, and sends it as soon as the window opens. If one of these segments is lost, the peer only waits for its timer.

use dunlin_peers::failure::log;
use dunlin_peers::timers;
use dunlin_process::descriptors::internet::is_loopback;
use dunlin_process::descriptors::socket::{FrozenSocket, Socket, SocketState};
use dunlin_sys::namespace::in_network;
use dunlin_sys::socket::tcp::State;
use dunlin_sys::socket::wire::{ACK, Loop, Segment};
use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

/// The pauses before an opening is sent again. After a boot, the way to the peers may come up later than the program.
const REPEATED_AFTER: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];

/// The connections of one program with others.
pub struct Windows {
    way: Loop,
    /// For each connection, a bare acknowledgement with the window that it had in the freeze.
    openings: Vec<Segment<'static>>,
}

impl Windows {
    /// `network` is the namespace of the sockets. `None` if none of them is such a connection.
    pub fn of<'a>(
        network: BorrowedFd<'_>,
        sockets: impl Iterator<Item = (&'a Socket, &'a FrozenSocket)>,
    ) -> io::Result<Option<Windows>> {
        let openings = Vec::from_iter(sockets.filter_map(|(socket, frozen)| opening(socket, frozen)));
        if openings.is_empty() {
            return Ok(None);
        }
        let way = in_network(network, Loop::open)?;
        Ok(Some(Windows { way, openings }))
    }

    /// Tells the peers to send nothing more.
    pub fn close(&self) {
        self.send(|opening| Segment { window: 0, ..opening });
    }

    /// Tells the peers to go on. They ignore a repetition.
    pub fn open(self) {
        self.send(|opening| opening);
        let repeat = move || {
            for pause in REPEATED_AFTER {
                std::thread::sleep(pause);
                self.send(|opening| opening);
            }
        };
        log(
            "opening the windows of a woken program",
            timers::spawn("windows", repeat),
        );
    }

    fn send(&self, segment_for: impl Fn(Segment<'static>) -> Segment<'static>) {
        for opening in &self.openings {
            let packet = segment_for(*opening).packet();
            if let Err(error) = packet.and_then(|packet| self.way.send(&packet)) {
                tracing::debug!(peer = %opening.to, %error, "a peer does not hear of a window");
            }
        }
    }
}

fn opening(socket: &Socket, frozen: &FrozenSocket) -> Option<Segment<'static>> {
    let SocketState::Connected(connection) = &frozen.state else {
        return None;
    };
    let (from, to) = socket.local.zip(socket.remote)?;
    // Both ends of a connection over loopback sleep.
    if is_loopback(to.ip()) || State::of(connection.state) != Some(State::Established) {
        return None;
    }
    let sent_bytes = (connection.sending.len() as u32).wrapping_sub(connection.unsent);
    let expected = connection.receive_from.wrapping_add(connection.received.len() as u32);
    let [.., offered_bytes, offered_at] = connection.window;
    let room = offered_bytes.saturating_sub(expected.wrapping_sub(offered_at));
    let scale = connection.scales.map_or(0, |(_, own)| own);
    Some(Segment {
        from,
        to,
        sequence: connection.send_from.wrapping_add(sent_bytes),
        acknowledges: expected,
        flags: ACK,
        window: u16::try_from(room.unbounded_shr(scale.into())).unwrap_or(u16::MAX),
        bytes: &[],
    })
}
