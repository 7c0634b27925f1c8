//! Takes a running process apart on one node, and puts it together again on another.
//!
//! - [`capture`] stops a process and reads everything that the kernel keeps for it.
//! - [`restore`] turns a stopped process into a copy of what was captured.
//! - [`verify`] compares the two.
//! - [`caches`] hands files on NFS from the cache of one node to that of the other.
//!
//! The crate `process` describes each kind of state. This one knows no connections, and does not decide when a process
//! moves.

pub mod caches;
pub mod capture;
pub mod digest;
pub mod identities;
pub mod restore;
pub mod verify;
