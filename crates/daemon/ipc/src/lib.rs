//! System V objects and POSIX message queues, for the whole cluster (docs/design/ipc.md).
//!
//! A semaphore set or a queue stays on the node that made it, unless that is drained. Its id or its stand-in names that node.
//!
//! - [`keys`] finds objects by key, and gives new ones their ids.
//! - [`queue_names`] finds POSIX message queues by name. Both use [`search`].
//! - [`forward`] sends calls to the node that has the object. [`queue_calls`] reads those on stand-ins.
//! - [`clients`] passes them to the nest's deputy there, and tells the deputy which callers have ended.
//! - [`handover`] moves the objects of a drained node, and [`keepsakes`] copies those of a program that sleeps.
//! - [`listing`] lists the objects of all nodes, also for [`proc_lists`], and [`attachments`] counts the users of shared memory.

mod attachments;
mod clients;
mod custody;
mod forward;
mod handover;
pub mod keepsakes;
mod keys;
mod lifecycle;
mod listing;
mod proc_lists;
mod queue_calls;
mod queue_names;
pub mod queues;
pub mod requests;
mod search;

pub use lifecycle::IpcSubsystem;
