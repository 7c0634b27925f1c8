//! The file service: programs on other nodes use the files of this node. See docs/design/files.md.
//!
//! Each node has one [service] process, which outlives the daemon. Its `server` opens this node's files for other nodes.
//! Its `client` shows the files of another node as a FUSE file system, a *view*. The daemon [mounts](mount) views, and
//! gives [orders](control) over a [link].
//!
//! Each of the [volumes] has a server and a view of its own. A second process serves [/dev/shm](shm).
//!
//! This crate cannot name a move, so no thread that answers the kernel waits for a freeze.

pub mod barrier;
mod client;
pub mod control;
mod daemon;
pub mod link;
mod local;
pub mod mount;
mod outlet;
mod pids;
mod process;
mod server;
pub mod service;
pub mod shm;
#[cfg(test)]
mod simulation;
pub mod volumes;
pub mod wire;

use dunlin_transport::Channel;
use rustix::event::PollFlags;
use rustix::io::Errno;
use std::io;
use std::time::{Duration, Instant};

/// What the kernel appends to the path of a deleted file in /proc.
const DELETED: &[u8] = b" (deleted)";

/// Runs `work` on a thread that nobody joins. Without a thread, `work` is dropped.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) {
    if let Err(error) = dunlin_sys::threads::spawn(name, work) {
        tracing::error!(%error, name, "the file service gets no thread");
    }
}

/// The error that a program gets.
pub fn errno(error: impl Into<io::Error>) -> Errno {
    Errno::from_io_error(&error.into()).unwrap_or(Errno::IO)
}

/// Reads a frame that must begin before the deadline.
fn read_by<T: serde::de::DeserializeOwned>(channel: &mut Channel, deadline: Instant) -> io::Result<T> {
    /// How long the sender may pause within the frame.
    const PATIENCE: Duration = Duration::from_millis(500);
    if Instant::now() > deadline
        || !channel.is_readable() && !dunlin_sys::poll::until(&*channel, PollFlags::IN, deadline)?
    {
        return Err(io::ErrorKind::TimedOut.into());
    }
    channel.set_read_timeout(Some(PATIENCE))?;
    dunlin_proto::frame::read_within(channel, wire::MAX_FRAME)
}

/// The components of a path.
fn names_of(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

pub use local::{VOLUME_COPY, VOLUME_DIRECTORY};
