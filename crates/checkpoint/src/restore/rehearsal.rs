//! What a restored thread does after it has made its interrupted call once more, see [`sleeper`](super::sleeper).

use dunlin_sys::nr;
use dunlin_sys::ptrace::Registers;
use dunlin_sys::restart::ERESTARTNOHAND;

/// The outcome of that call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rehearsal {
    /// The thread goes on as it would have on the source.
    Asleep,
    /// The program gets this result.
    Ended(i64),
    /// poll(2) has found events, and is repeated when the program runs. Some descriptors are not complete before that: a
    /// socket shows POLLHUP until it listens or connects.
    Premature,
}

impl Rehearsal {
    /// The outcome of a call that has returned.
    pub(super) fn of(number: i64, result: i64) -> Rehearsal {
        match (number, result) {
            (nr::POLL, 1..) => Rehearsal::Premature,
            _ => Rehearsal::Ended(result),
        }
    }

    /// Changes the registers that the thread had on the source.
    pub(super) fn apply(self, registers: &mut Registers) {
        (registers.rax, registers.orig_rax) = match self {
            Rehearsal::Asleep => return,
            Rehearsal::Ended(result) => (result as u64, u64::MAX),
            Rehearsal::Premature => (ERESTARTNOHAND as u64, nr::POLL as u64),
        };
    }
}
