//! The destination of a move. One thread handles it from the proposal until the home knows that the processes run.
//!
//! A state machine of `dunlin_cluster::relocation` asks for every step, and [`incoming`] runs it. After the [`checks`],
//! each stage has a module and a type: [`preparation`], [`rebuild`] in the freeze, and [`waiting`] if an earlier daemon
//! has done both. All stages work on one [`site`], which an abort clears. [`arrival`] follows the commit. [`paging`] and
//! [`memory`] make the pager fetch the pages.

mod arrival;
mod checks;
mod error;
mod incoming;
mod memory;
mod paging;
mod preparation;
mod rebuild;
mod site;
mod waiting;
