//! Tests of the system call wrappers on the real kernel, as root.

mod blocked_readers;
mod cached_path;
mod callers;
mod confinement;
mod lending;
mod networks;
mod script;
mod steer;
mod stops;
mod tcp_repair;
mod udp_queue;
