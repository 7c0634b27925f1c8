//! The calls for file locks that the nest's filter notifies. F_SETLK is left out, because SQLite makes it for each statement.

use crate::nr;

/// The commands of fcntl(2) among them.
pub(crate) const COMMANDS: [i32; 5] = [
    libc::F_GETLK,
    libc::F_OFD_GETLK,
    libc::F_SETLKW,
    libc::F_OFD_SETLK,
    libc::F_OFD_SETLKW,
];

/// A call that takes a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// For flock(2): whether the lock is exclusive.
    pub whole: Option<bool>,
    /// Whether it waits for the lock.
    pub waits: bool,
    /// The second argument of the same call without a wait.
    pub at_once: u64,
}

impl Request {
    /// `None` for another call. `how` is the second argument.
    pub fn of(number: i64, how: u64) -> Option<Request> {
        let how = how as i32;
        let (whole, at_once) = match (number, how, how & !libc::LOCK_NB) {
            (nr::FLOCK, _, kind @ (libc::LOCK_SH | libc::LOCK_EX)) => {
                (Some(kind == libc::LOCK_EX), how | libc::LOCK_NB)
            }
            (nr::FCNTL, libc::F_SETLKW, _) => (None, libc::F_SETLK),
            (nr::FCNTL, libc::F_OFD_SETLK | libc::F_OFD_SETLKW, _) => (None, libc::F_OFD_SETLK),
            _ => return None,
        };
        Some(Request {
            whole,
            waits: at_once != how,
            at_once: at_once as u64,
        })
    }
}
