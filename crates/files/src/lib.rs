//! The file service: programs on other nodes use the files of this node. See docs/design/files.md.
//!
//! Each node has one [service] process, which outlives the daemon. Its `server` opens this node's files for other nodes.
//! Its `client` shows the files of another node as a FUSE file system, a *view*. The daemon [mounts](mount) views, and
//! gives [orders](control) over a [link].
//!
//! This crate cannot name a move, so no thread that answers the kernel waits for a freeze.

mod client;
pub mod control;
mod daemon;
pub mod link;
pub mod mount;
mod server;
pub mod service;
pub mod wire;

use rustix::io::Errno;

/// What the kernel appends to the path of a deleted file in /proc.
const DELETED: &[u8] = b" (deleted)";

/// Runs `work` on a thread that nobody joins. Without a thread, `work` is dropped.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) {
    if let Err(error) = std::thread::Builder::new().name(name.into()).spawn(work) {
        tracing::error!(%error, name, "the file service gets no thread");
    }
}

fn errno(error: impl Into<std::io::Error>) -> Errno {
    Errno::from_io_error(&error.into()).unwrap_or(Errno::IO)
}

/// The components of a path.
fn names_of(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}
