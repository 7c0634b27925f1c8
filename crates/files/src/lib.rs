//! How the daemon uses the file service, which lets programs on other nodes open the files of this one. The service
//! itself is the crate `filesd`.
//!
//! The daemon starts the [service], [mounts](mount) its views, and gives [orders](control) over a [link]. [`wire`] has
//! the messages between two services, and [`shm`] what concerns /dev/shm.

pub mod barrier;
pub mod control;
pub mod link;
pub mod local;
pub mod mount;
pub mod process;
pub mod service;
pub mod shm;
pub mod wire;

use rustix::io::Errno;
use std::io;

/// What the kernel appends to the path of a deleted file in /proc.
pub const DELETED: &[u8] = b" (deleted)";

/// Runs `work` on a thread that nobody joins. Without a thread, `work` is dropped.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) {
    if let Err(error) = dunlin_sys::threads::spawn(name, work) {
        tracing::error!(%error, name, "the file service gets no thread");
    }
}

/// The error that a program gets.
pub fn errno(error: impl Into<io::Error>) -> Errno {
    Errno::from_io_error(&error.into()).unwrap_or(Errno::IO)
}

/// The components of a path.
pub fn names_of(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

pub use local::{VOLUME_COPY, VOLUME_DIRECTORY};
