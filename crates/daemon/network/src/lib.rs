//! Keeps the network connections of a program open while it moves: a packet finds its socket, on whichever node that
//! is.
//!
//! - [`datapath`] steers packets between the world, the nodes and their nests.
//! - [`ports`] ensures that a port is bound on one node only.
//! - [`sockets`] moves sockets, with their connections, from one node to another.
//! - [`names`] maintains `/etc/hosts` and `/etc/resolv.conf` in the nest.

pub mod datapath;
mod lifecycle;
mod names;
mod ports;
pub mod sockets;

pub use lifecycle::NetworkSubsystem;
pub use ports::notified::Listener;
pub use ports::published::SavedNetwork;
