//! The namespaces in which a node's programs live. Their PID 1 is `dunlin init`.
//!
//! - [`init`] is the program that PID 1 runs. It starts programs, gives out PIDs, answers fork(2) and clone(2) of the
//!   whole nest, and keeps descriptors and records while no daemon is there.
//! - [`Nest`] is the daemon's handle to init.
//! - [`deputy`] makes System V calls in the nest for processes on other nodes.
//! - [`Shelf`] keeps the records that one daemon leaves for the next.
//! - [`wire`] has the messages between daemon and init, and their version.
//!
//! The nest outlives the daemon, so nothing here may name the daemon, a peer or a move.

pub mod cgroup;
pub mod deputy;
pub mod init;
pub mod mqueue;
mod nest;
mod shelf;
pub mod shm;
pub mod status;
pub mod store;
pub mod tasks;
pub mod wire;

pub use nest::*;
pub use shelf::{Entry, Record, Shelf};
