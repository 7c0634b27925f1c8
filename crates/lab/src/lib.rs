//! Whole dunlin clusters on one machine. Each node is a network namespace with its own daemon, and a bridge joins them.
//!
//! The lab starts `dunlin node` and talks to it over its control socket. It creates namespaces, links, control groups
//! and directories, and [`down::down`] removes them all. Everything is found by the lab's *name*, not by a record that
//! a killed `up` may not have written. So `down` leaves nothing behind even if any part of the lab was killed with
//! SIGKILL.
//!
//! Labs with different names share nothing but the machine, and the host's own network is not changed.

pub mod cgroup;
pub mod control;
pub mod disk;
pub mod down;
pub mod error;
pub mod exec;
pub mod faults;
mod founding;
pub mod harness;
mod harness_run;
pub mod layout;
pub mod links;
pub mod lock;
pub mod processes;
pub mod record;
pub mod status;
pub mod up;

pub use error::LabError;
pub use harness::Lab;
pub use layout::{LabName, Layout};
pub use up::Options;
