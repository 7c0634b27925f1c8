//! Surrogates: tasks in the nest that stand for processes on other nodes.
//!
//! - [`tasks`] makes them, with the right parent, group and session, and ends them.
//! - [`registry`] says which tasks are surrogates, and which processes came from other nodes.
//! - [`job_control`] keeps the stops and continuations of a process and of its surrogates consistent.
//! - [`event_queues`] queues what happens to them until it has been forwarded to their processes.
//! - [`child_ends`] keeps the ends of their children meanwhile.

pub mod child_ends;
pub mod event_queues;
pub mod job_control;
pub mod registry;
pub mod tasks;
