//! Memory across the network: a program runs here while some of its pages are still on another node.
//!
//! - [`spaces`] is the side that wants pages. It serves the page faults of private address spaces through userfaultfd(2)
//!   and fetches the remaining pages in the background.
//! - [`server`] is the side that has them. It reads the pages of a process that left and sends them on request.
//! - [`segments`] keeps shared memory coherent that processes on several nodes use.
//! - [`journal`] keeps what a new daemon needs when the one that served a space is killed.
//!
//! The private modules are what the others are made of: one connection (`lane`), a thread that reads bulk data
//! (`reader`), buffers (`pool`), the size of a step (`pace`), a wake-up (`bell`) and a histogram of waits (`latency`).
//!
//! This crate does not know moves, process tables or how a connection is made: its user passes in a function that connects.

mod bell;
mod bits;
mod compression;
pub mod digests;
pub mod journal;
mod lane;
mod latency;
mod pace;
mod pool;
mod reader;
pub mod segments;
pub mod server;
pub mod spaces;
