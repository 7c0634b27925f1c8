//! The decisions of a cluster as pure state machines: which PID is next, where each process is, who may run it.
//!
//! No machine does I/O or reads a clock. The caller passes in events and the time, and carries out the actions that
//! come out. So one seed reproduces a whole cluster with all its faults (`tests/simulation`). Every table, queue and
//! retry has a named limit, and iteration follows the keys (`BTreeMap`).

pub mod allotment;
pub mod balance;
pub mod custody;
pub mod groups;
pub mod images;
pub mod lease;
pub mod loans;
pub mod mirrors;
pub mod names;
pub mod networks;
pub mod page_map;
pub mod ports;
pub mod reboots;
pub mod register;
pub mod relay;
pub mod relocation;
pub mod search;
pub mod segment;
pub mod services;
pub mod sleep;
pub mod slices;
pub mod steering;
pub mod succession;
pub mod table;
pub mod views;
pub mod volumes;
