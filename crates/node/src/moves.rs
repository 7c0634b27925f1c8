//! Moves processes between nodes: drives the state machines of the move protocol (`dunlin_cluster::relocation`) with
//! real processes.
//!
//! A [`Mover`] is the source of some moves and the destination of others. What outlasts a move belongs to other parts:
//! [`crate::home`], [`crate::memory`], [`crate::relatives`] and [`crate::ends`].
//!
//! Each move has one thread at its [`source`] and one at its [`destination`], because ptrace(2) binds a process to a
//! thread. The home decides where its messages arrive ([`messages`]). [`recovery`] continues the moves of an earlier
//! daemon. Only the state machines decide which copy of a process may run.

mod ahead;
mod asker;
mod destination;
mod files;
mod kept_images;
mod links;
mod locks;
pub mod machine;
mod messages;
mod mover;
mod orphans;
mod outcome;
mod outsider;
mod payload;
mod records;
mod recovery;
mod requests;
mod run_streams;
mod shared_paths;
mod source;
mod threads;
mod transfer;
mod upkeep;

pub use asker::Asker;
pub(crate) use asker::of_another_user;
pub use mover::{Mover, Parts};
pub use outcome::{MoveOutcome, Report, Reporter};
pub use run_streams::{RunStreams, Streams};
pub(crate) use upkeep::TICK;
