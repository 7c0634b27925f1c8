//! The processes of one node, as its daemon sees them. Every subsystem of the daemon builds on [`Tasks`].
//!
//! - [`processes`] lists them, measures them and reports their ends.
//! - [`home`] records where each process is that was made here.
//! - [`surrogates`] are the empty processes that keep the PID and the family of one that has moved away.
//! - [`calls`] passes the system calls that dunlin intercepts to those who answer them.
//! - [`lifecycle`] is the interface by which the daemon starts, informs and drains each subsystem.

pub mod calls;
pub mod home;
mod intake;
pub mod lent;
pub mod lifecycle;
pub mod processes;
pub mod surrogates;
mod tasks;

pub use intake::Intake;
pub use tasks::Tasks;

/// The nonce with which an examination or another short stop reserves a process, in place of a real move.
pub const EXAMINATION: u64 = 0;
