//! The BPF programs at the edge of a nest (bpf/steer.bpf.c), and the tables that tell them where packets go.
//!
//! The tables know no nodes, only *hops*: numbers with a way to reach each. Programs and tables live as long as
//! somebody holds a descriptor of them or a device has them attached. New programs can be loaded for old tables. An entry
//! is always replaced as a whole. The layout of the tables is also written down in bpf/steer.h, bpf/passages.h,
//! bpf/permits.h and bpf/networks.h.

mod entries;
pub mod ipsec;
mod load;
pub mod networks;
pub mod output;
mod portals;
pub mod probe;
mod tables;
pub mod trial;

pub use entries::{Config, Counters, Entry, Hop, NOWHERE, Name, RESOLVER, Site, machine};
pub use load::{Program, Programs, fingerprint};
pub use tables::Tables;

/// The version of the tables' layout and meaning. A daemon does not take over the tables of another version, but
/// replaces them, and connections break. Raise it with every change of either; a further table is none.
pub const LAYOUT: u32 = 5;
