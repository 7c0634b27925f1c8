//! The two processes that serve files to programs on other nodes, by FUSE. Both outlive the daemon. See
//! docs/design/files.md.
//!
//! In the file [service], the `server` opens this node's files for other nodes, and the `client` shows those of another
//! node as a *view*. Each of the [volumes] has a server and a view of its own. The second process serves
//! [/dev/shm](shm).
//!
//! This crate cannot name a move, so no thread that answers the kernel waits for a freeze.

mod client;
mod daemon;
mod outlet;
mod pids;
mod reactor;
mod server;
pub mod service;
pub mod shm;
#[cfg(test)]
mod simulation;
pub mod volumes;

use dunlin_transport::Channel;
use rustix::event::PollFlags;
use std::io;
use std::time::{Duration, Instant};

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
    dunlin_proto::frame::read_within(channel, dunlin_files::wire::MAX_FRAME)
}
