//! Lets a program keep its files on every node. This is the part of the daemon; the crate `filesd` reads and writes the
//! files.
//!
//! - [`roots`] mounts the files of the node on which a program was started.
//! - [`volumes`] are directories that change their node along with their programs.
//! - [`locks`] and [`syncs`] answer the calls on such files that FUSE does not pass on.

mod lifecycle;
mod locks;
pub mod roots;
mod syncs;
pub mod volumes;

pub use lifecycle::StorageSubsystem;
