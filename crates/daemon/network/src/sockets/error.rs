//! The errors of capturing and of making sockets.

use crate::datapath::EdgeError;
use dunlin_process::descriptors::internet::is_tcp;
use dunlin_process::descriptors::socket::Socket;
use dunlin_process::error::CaptureError;
use dunlin_process::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use std::io;

/// Why sockets could not be captured. Their packets stay held until
/// [`Leaving::release`](super::leaving::Leaving::release).
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    /// Something about a socket cannot be moved, or not now.
    #[error("{}", obstacle::summary(.0))]
    Obstacles(Vec<Obstacle>),
    /// The datapath could not hold the packets.
    #[error("holding the packets of its sockets: {0}")]
    Datapath(#[from] EdgeError),
    /// A system call failed.
    #[error("capturing socket fd {number} of process {pid}: {source}")]
    Kernel {
        /// The process that has the socket.
        pid: Pid,
        /// The number of the descriptor.
        number: i32,
        /// The error of the system call.
        source: io::Error,
    },
}

/// Makes the error for a system call about this socket.
pub(super) fn kernel(pid: Pid, number: i32) -> impl Fn(io::Error) -> LeaveError {
    move |source| LeaveError::Kernel { pid, number, source }
}

impl From<LeaveError> for CaptureError {
    fn from(error: LeaveError) -> Self {
        match error {
            LeaveError::Obstacles(obstacles) => CaptureError::Obstacles(obstacles),
            source => CaptureError::Kernel {
                what: "capturing sockets",
                source: source.into(),
            },
        }
    }
}

/// A socket could not be made. The move has to be aborted.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {source}; hint: `ss -anp` in the nest (`dunlin run -- ss -anp`) shows who has its port")]
pub struct ArriveError {
    pub(super) what: String,
    pub(super) source: io::Error,
}

pub(super) fn about(socket: &Socket) -> impl FnOnce(io::Error) -> ArriveError {
    move |source| {
        let proto = if is_tcp(socket) { "tcp" } else { "udp" };
        let what = match (socket.local, socket.remote) {
            (Some(local), Some(remote)) => format!("making the {proto} socket {local} with {remote}"),
            (Some(local), None) => format!("making the {proto} socket {local}"),
            (None, _) => format!("making an unbound {proto} socket"),
        };
        ArriveError { what, source }
    }
}
