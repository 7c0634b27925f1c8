//! Keeps the two copies of a mirror equal. See docs/design/mirrors.md.
//!
//! A mirror is an ext4 in an [image]. On the owner, a [server](process) shows that image to a loop device by FUSE, and streams
//! each write to the [standby]. This crate decides nothing: the daemon gives it [orders](control) by the votes.

pub mod control;
mod engine;
mod fuse;
pub mod image;
mod missed;
pub mod process;
mod snapshot;
pub mod standby;
pub mod wire;
