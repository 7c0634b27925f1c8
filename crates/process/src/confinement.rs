//! Finds restrictions of a process that a move cannot carry. Such a process does not move, because it must never have
//! more rights after a move than before.
//!
//! This module handles the refusal of writable code. Its parts handle seccomp filters, Landlock, keys,
//! credentials, the limit of tasks, and what processes share. [`labels`](crate::labels) has the other security modules.

pub mod filters;
pub mod keys;
pub mod landlock;
pub mod rights;
pub(crate) mod sharing;
pub mod tasks;

use crate::settings;
use crate::space::{Mapping, Space};
use crate::traits::Traits;

/// Why a process cannot make the keeper of its memory, if so. `keepers` is the number that its move would make, and
/// `seccomp` are its own filters.
pub fn no_keeper(traits: &Traits, seccomp: &[Vec<u8>], keepers: usize) -> Option<&'static str> {
    if traits.for_children.init.is_some() {
        return Some("its children get another PID namespace");
    }
    if !filters::allow_keeper(seccomp) {
        return Some("its seccomp filter forbids clone(2)");
    }
    (!tasks::has_room(traits, keepers)).then_some("it is at its limit of processes (RLIMIT_NPROC)")
}

/// Whether a mapping is both writable and executable, and the process has forbidden itself that since (PR_SET_MDWE).
pub fn has_forbidden_code(space: &Space, settings: &[i64]) -> bool {
    const WRITE_AND_EXECUTE: u32 = 2 | 4;
    let is_both = |m: &Mapping| m.protection & WRITE_AND_EXECUTE == WRITE_AND_EXECUTE;
    settings::PROCESS.refuses_writable_code(settings) && space.mappings.iter().any(is_both)
}
