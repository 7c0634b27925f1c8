//! Finds the node that has the server of a socket file in a volume. That node is the origin of each connection from another.

use crate::Relays;
use dunlin_files::control::SocketCall;
use dunlin_peers::failure::failure;
use dunlin_peers::{LOOK_WITHIN, PeerError, RequestHandlers, request};
use dunlin_process::files::{identify, proc_fd};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::VolumeId;
use rustix::io::Errno;
use rustix::net::{SocketAddrUnix, SocketType, connect};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Asks whether a node has a server of streams or packets at the file with this number. `None` while the volume
/// moves to it or from it.
#[derive(Debug, Serialize, Deserialize)]
struct HasServer(VolumeId, u64);

request!(HasServer, "relay-has-server", Option<bool>);

/// What this node has at a socket file.
enum Finding {
    /// The file that leads to the server (O_PATH).
    Server(OwnedFd),
    Nothing,
    /// The file is busy, or the volume moves. The server may then be stopped here, and not yet have its name there.
    Undecided,
}

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, _, HasServer(volume, file)| {
        let found = search(relays, volume, file);
        let found = found.map_err(|error| failure(FailureKind::Other, error.to_string(), None))?;
        Ok(match found {
            Finding::Server(_) => Some(true),
            Finding::Nothing => Some(false),
            Finding::Undecided => None,
        })
    });
}

/// The daemon itself listens at the file for a moment, for a caller of another node's server.
pub(crate) fn turn(relays: &Relays, file: u64) -> io::Result<impl Sized> {
    relays.openings.turn((SocketCall::OF_VOLUME, file))
}

fn search(relays: &Relays, volume: VolumeId, file: u64) -> io::Result<Finding> {
    let Ok(_turn) = turn(relays, file) else {
        return Ok(Finding::Undecided);
    };
    let was_moving = relays.roots.is_moving(volume);
    let found = server_file(relays, volume, file)?;
    if was_moving || relays.roots.is_moving(volume) {
        return Ok(Finding::Undecided);
    }
    Ok(found.map_or(Finding::Nothing, Finding::Server))
}

/// The file that leads to such a server on this node (O_PATH). The caller must have the [`turn`].
pub(crate) fn server_file(relays: &Relays, volume: VolumeId, file: u64) -> io::Result<Option<OwnedFd>> {
    let probe = relays.openings.socket(SocketType::DGRAM)?;
    // The server notices nothing of a caller of the wrong type.
    let has_server = |file: &OwnedFd| {
        SocketAddrUnix::new(proc_fd(file)).and_then(|it| connect(&probe, &it)) == Err(Errno::PROTOTYPE)
    };
    Ok(relays.roots.socket_files(volume, file).find(has_server))
}

/// The node that has the server. `None` if this node's kernel has the answer for a caller. It fails while the volume moves, and
/// while a silent node may have it.
pub(crate) fn origin_of(relays: &Relays, volume: VolumeId, file: u64) -> io::Result<Option<Slot>> {
    match search(relays, volume, file)? {
        Finding::Server(server) => {
            // The caller has the file of the view, by which the kernel finds no server of the plain directory.
            let is_viewed =
                identify(proc_fd(&server)).is_some_and(|(device, _)| relays.roots.is_view_of_volume(device));
            return Ok((!is_viewed).then(|| relays.peers.own()));
        }
        Finding::Undecided => return Err(Errno::AGAIN.into()),
        Finding::Nothing => {}
    }
    let answers = relays.peers.ask_others(&HasServer(volume, file), LOOK_WITHIN);
    let origin = answers.iter().find(|it| matches!(it.1, Ok(Some(true)))).map(|it| it.0);
    // The server may have come here while the others were asked.
    if origin.is_none()
        && (answers.iter().any(|it| matches!(it.1, Ok(None)))
            || !matches!(search(relays, volume, file)?, Finding::Nothing))
    {
        return Err(Errno::AGAIN.into());
    }
    let is_silent = |it: &PeerError| matches!(it, PeerError::Unreachable { .. } | PeerError::Lost { .. });
    match answers.into_iter().filter_map(|it| it.1.err()).find(is_silent) {
        Some(error) if origin.is_none() => Err(io::Error::other(error)),
        _ => Ok(origin),
    }
}
