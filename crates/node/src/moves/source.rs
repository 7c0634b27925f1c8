//! The source of a move. One thread handles it from the request until the last page has been fetched.
//!
//! Each stage has a module and a type that holds what the stage needs: [`prepared`], [`frozen`] and [`departed`].
//! [`outgoing`] goes through them, and [`resumed`] continues the move of an earlier daemon. A state machine of
//! `dunlin_cluster::relocation` asks for every step, and [`driver`] runs it.

mod choice;
pub(crate) mod departed;
mod discovery;
mod driver;
mod examination;
mod frozen;
mod held;
mod hints;
mod lasting;
mod outgoing;
mod party;
mod prepared;
mod progress;
pub(crate) mod resumed;
mod retry;
mod sessions;
mod shared_memory;
mod sharing;
mod working_set;
