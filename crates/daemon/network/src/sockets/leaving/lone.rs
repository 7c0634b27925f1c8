//! Connections over loopback that move without their other end, because that is not open yet or is closed already.

use crate::sockets::error::LeaveError;
use crate::sockets::taken::Taken;
use dunlin_process::descriptors::internet::parted;
use dunlin_process::descriptors::loopback::has_closed_peer;
use dunlin_process::descriptors::socket::{Connection, FrozenSocket, Socket, SocketState};
use dunlin_sys::socket::tcp::State;
use std::collections::BTreeMap;
use std::os::fd::AsFd;

/// No key of a description has this bit.
const OF_PEER: u64 = 1 << 62;

/// Fails if an open end would stay. Returns the closed ends, without which the destination's kernel would reset the others.
/// No process has them, so they are closed again after the move.
pub(super) fn closed_ends(
    taken: &[Taken],
    frozen: &[FrozenSocket],
    planned: &BTreeMap<u64, Socket>,
) -> Result<Vec<FrozenSocket>, LeaveError> {
    let all = taken.iter().filter_map(|taken| {
        let socket = taken.look.changed.as_ref().or(planned.get(&taken.key))?;
        Some((taken.owner.0, taken.owner.1, socket))
    });
    let mut ends = Vec::new();
    let obstacles = parted(all, |pid, number, socket| {
        let found = taken.iter().zip(frozen).find(|(it, _)| it.owner == (pid, number));
        found.is_some_and(|(taken, frozen)| match &frozen.state {
            SocketState::Opening { .. } | SocketState::Over { .. } => true,
            SocketState::Connected(own)
                if own.state == State::CloseWait as u8
                    && own.sending.is_empty()
                    && has_closed_peer(taken.fd.as_fd()) =>
            {
                ends.push(other_end(socket, frozen, own));
                true
            }
            _ => false,
        })
    });
    obstacles
        .is_empty()
        .then_some(ends)
        .ok_or(LeaveError::Obstacles(obstacles))
}

fn other_end(socket: &Socket, frozen: &FrozenSocket, own: &Connection) -> FrozenSocket {
    let [_, offered, _, offering, _] = own.window;
    FrozenSocket {
        key: frozen.key | OF_PEER,
        changed: Some(Socket {
            local: socket.remote,
            remote: socket.local,
            options: Vec::new(),
            filter: None,
            shutdown: 0,
            ..socket.clone()
        }),
        flags: 0,
        buffers: frozen.buffers,
        state: SocketState::Connected(Box::new(Connection {
            state: State::FinWait2 as u8,
            receive_from: own.send_from,
            received: Vec::new(),
            send_from: own.receive_from.wrapping_add(own.received.len() as u32),
            window: [own.send_from, offering, offering, offered, own.send_from],
            scales: own.scales.map(|(theirs, ours)| (ours, theirs)),
            deaf: false,
            ..own.clone()
        })),
        portals: Vec::new(),
        hints: Vec::new(),
    }
}
