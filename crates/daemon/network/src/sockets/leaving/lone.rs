//! Connections over loopback whose other end is in no process: it is not open yet, not accepted yet, or closed already.

use crate::sockets::error::LeaveError;
use crate::sockets::taken::Taken;
use dunlin_process::descriptors::internet::{canonical, is_loopback, is_tcp, parted};
use dunlin_process::descriptors::loopback::has_closed_peer;
use dunlin_process::descriptors::socket::{Caller, Connection, FrozenSocket, Socket, SocketState};
use dunlin_sys::socket::tcp::State;
use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::os::fd::AsFd;

/// No key of a description has this bit.
const OF_PEER: u64 = 1 << 62;
pub(super) const STAYING_CALLER: &str =
    "a process that does not move along has connected to it over loopback, and the program has not accepted that yet";

/// The local and the remote address of a socket.
type Ends = (SocketAddr, SocketAddr);

/// The addresses of those sockets that are TCP connections over loopback.
pub(super) fn loopback_ends<'a>(sockets: impl Iterator<Item = &'a Socket>) -> HashSet<Ends> {
    sockets.filter_map(ends_of).collect()
}

fn ends_of(socket: &Socket) -> Option<Ends> {
    let (local, remote) = socket.local.zip(socket.remote)?;
    (is_tcp(socket) && is_loopback(local.ip())).then(|| (canonical(local), canonical(remote)))
}

fn loopback_callers(frozen: &FrozenSocket) -> impl Iterator<Item = &Caller> {
    let callers = match &frozen.state {
        SocketState::Listening { callers, .. } => &callers[..],
        _ => &[],
    };
    callers.iter().filter(|caller| is_loopback(caller.to.ip()))
}

fn calling_end(caller: &Caller) -> Ends {
    (canonical(caller.from), canonical(caller.to))
}

/// Fails if an open end would stay. Returns the closed ends, without which the destination's kernel would reset the others.
/// No process has them, so they are closed again after the move.
pub(super) fn closed_ends(
    taken: &[Taken],
    frozen: &[FrozenSocket],
    planned: &BTreeMap<u64, Socket>,
) -> Result<Vec<FrozenSocket>, LeaveError> {
    let all = taken.iter().filter_map(|taken| {
        let (pid, number) = taken.owner;
        Some((pid, number, taken.socket(planned)?))
    });
    let calling: HashSet<Ends> = frozen.iter().flat_map(loopback_callers).map(calling_end).collect();
    let mut ends = closed_callers(taken, frozen, planned)?;
    let obstacles = parted(all, |pid, number, socket, _| {
        if ends_of(socket).is_some_and(|own| calling.contains(&own)) {
            return true;
        }
        let found = taken.iter().zip(frozen).find(|(it, _)| it.owner == (pid, number));
        found.is_some_and(|(taken, frozen)| match &frozen.state {
            SocketState::Opening { .. } | SocketState::Over { .. } => true,
            SocketState::Connected(own)
                if own.state == State::CloseWait as u8
                    && own.sending.is_empty()
                    && has_closed_peer(taken.fd.as_fd()) =>
            {
                ends.push(other_end(socket, frozen.buffers, own));
                true
            }
            _ => false,
        })
    });
    for (end, number) in ends.iter_mut().zip(0..) {
        end.key = OF_PEER | number;
    }
    obstacles
        .is_empty()
        .then_some(ends)
        .ok_or(LeaveError::Obstacles(obstacles))
}

/// The closed ends of the connections that wait at the listeners.
fn closed_callers(
    taken: &[Taken],
    frozen: &[FrozenSocket],
    planned: &BTreeMap<u64, Socket>,
) -> Result<Vec<FrozenSocket>, LeaveError> {
    let moving = loopback_ends(taken.iter().filter_map(|taken| taken.socket(planned)));
    let mut ends = Vec::new();
    for (taken, frozen) in taken.iter().zip(frozen) {
        for caller in loopback_callers(frozen).filter(|caller| !moving.contains(&calling_end(caller))) {
            let is_closed = caller.reset || caller.connection.state == State::CloseWait as u8;
            let Some(listener) = taken.socket(planned).filter(|_| is_closed) else {
                return Err(taken.refuse("a listening socket", STAYING_CALLER, "try again when it has"));
            };
            let accepted = Socket {
                local: Some(caller.to),
                remote: Some(caller.from),
                listening: false,
                ..listener.clone()
            };
            ends.push(other_end(&accepted, frozen.buffers, &caller.connection));
        }
    }
    Ok(ends)
}

fn other_end(socket: &Socket, buffers: [u32; 3], own: &Connection) -> FrozenSocket {
    let [_, offered, _, offering, _] = own.window;
    FrozenSocket {
        key: OF_PEER,
        changed: Some(Socket {
            local: socket.remote,
            remote: socket.local,
            options: Vec::new(),
            filter: None,
            shutdown: 0,
            ..socket.clone()
        }),
        flags: 0,
        buffers,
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
