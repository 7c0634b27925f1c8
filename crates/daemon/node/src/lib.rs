//! The daemon of one machine, `dunlin node`. It puts the other crates of this directory together, answers the command
//! line, and decides where programs run: it starts them, restarts services, balances the load and drains a node.

mod balance;
mod containers;
mod control;
pub mod daemon;
mod drain;
mod forwarding;
mod launch;
mod launcher;
mod node;
mod policy;
pub mod removal;
mod supervisor;
