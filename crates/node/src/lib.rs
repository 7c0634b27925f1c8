//! The daemon of a node (`dunlin node`). It connects the crates below it; only the `cli` crate uses it.
//!
//! The modules are ordered like layers: each uses only those below it. Only `control` and `daemon` may name
//! [`node::Node`], the struct that holds all parts. `crates/cli/tests/rooms.rs` lists the order and checks it.

pub mod admission;
pub(crate) mod balance;
pub mod basics;
mod calls;
pub mod catalog;
pub mod config;
mod containers;
pub mod control;
mod custody;
pub mod daemon;
pub mod directory;
pub mod ends;
pub mod events;
pub mod exports;
pub(crate) mod failure;
pub(crate) mod heirs;
pub mod home;
pub mod ipc;
mod launcher;
pub mod members;
pub mod memory;
pub mod moves;
mod names;
pub mod network;
pub mod node;
pub mod peers;
pub mod processes;
pub mod queues;
pub mod relatives;
pub mod relays;
pub mod removal;
pub mod roots;
pub mod runs;
pub mod segments;
pub mod signals;
pub mod streams;
mod supervisor;
pub mod surrogates;
mod ticker;
pub(crate) mod untrusted;
pub mod volumes;
mod watcher;
