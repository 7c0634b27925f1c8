//! The messages between nodes, and between the command line and a daemon.
//!
//! This crate turns values into bytes and back, over `std::io` traits; it opens no sockets. Every message has a length
//! limit ([`frame::MAX_FRAME_BYTES`]), and received bytes are parsed, never trusted.

pub mod bytes;
pub mod containers;
pub mod control;
pub mod endpoint;
pub mod events;
pub mod form;
pub mod frame;
pub mod ids;
pub mod load;
pub mod members;
pub mod mirrors;
pub mod networks;
pub mod pages;
pub mod peer;
pub mod problem;
pub mod projects;
pub mod reboots;
pub mod register;
pub mod relocation;
pub mod signals;
pub mod stream;
pub mod tags;
pub mod traces;
pub mod volumes;

/// The version of the protocol between daemons, sent in every [`peer::Hello`]. Raise it when a message changes;
/// `cli/tests/forms.rs` fails otherwise.
pub const PROTOCOL: u32 = 10 + form::AHEAD;

/// The oldest protocol version that this build understands. All later ones only add to it.
pub const OLDEST_PROTOCOL: u32 = 10;
