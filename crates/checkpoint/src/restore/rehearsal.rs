//! What a restored thread does after it has made its interrupted call once more, see [`sleeper`](super::sleeper).

use dunlin_sys::nr;
use dunlin_sys::ptrace::Registers;
use dunlin_sys::restart::{ERESTART_RESTARTBLOCK, ERESTARTNOHAND, ERESTARTNOINTR, ERESTARTSYS};

/// The outcome of that call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rehearsal {
    /// The thread goes on as it would have on the source.
    Asleep,
    /// The program gets this result.
    Ended(i64),
    /// The kernel repeats the call with this number when the program runs, unless a signal handler ends it.
    Repeated(i64),
}

impl Rehearsal {
    /// The outcome of a call with this raw answer.
    pub(super) fn of(number: i64, result: i64) -> Rehearsal {
        match (number, result) {
            (_, ERESTART_RESTARTBLOCK) => Rehearsal::Asleep,
            (_, ERESTARTSYS | ERESTARTNOINTR | ERESTARTNOHAND) => Rehearsal::Repeated(number),
            // Some descriptors are not complete yet: a socket shows POLLHUP until it listens or connects.
            (nr::POLL, 1..) => Rehearsal::Repeated(number),
            _ => Rehearsal::Ended(result),
        }
    }

    /// Changes the registers that the thread had on the source.
    pub(super) fn apply(self, registers: &mut Registers) {
        (registers.rax, registers.orig_rax) = match self {
            Rehearsal::Asleep => return,
            Rehearsal::Ended(result) => (result as u64, u64::MAX),
            Rehearsal::Repeated(number) => (ERESTARTNOHAND as u64, number as u64),
        };
    }
}
