//! Makes many stopped threads do one system call each, at the same time. They may be of different processes.
//!
//! All threads take a step before the first is waited for, so the tracer seldom sleeps. A failure of one thread does not
//! affect the others.

use super::calls::is_to_be_made_again;
use super::{Registers, Running, Stopped, TraceError};
use std::time::Instant;

/// A system call for a stopped thread whose signals are all blocked.
#[derive(Debug, Clone, Copy)]
pub struct ThreadCall {
    /// The thread's TID in the tracer's PID namespace.
    pub tid: i32,
    /// The address of a `syscall` instruction in its process.
    pub instruction: u64,
    /// The number of the call.
    pub number: i64,
    /// Its arguments.
    pub arguments: [u64; 6],
}

/// Does [`Stopped::inject`] for each call. The answers are in the same order.
pub fn inject_all(calls: &[ThreadCall]) -> Vec<Result<i64, TraceError>> {
    let mut all = Calling::begin(calls);
    all.run_to_syscall_stops(None);
    all.run_to_syscall_stops(None);
    let each = |(answer, call): (Result<i64, TraceError>, &ThreadCall)| match answer? {
        answer if is_to_be_made_again(answer) => {
            Stopped::assume(call.tid).inject(call.instruction, call.number, call.arguments)
        }
        answer => Ok(answer),
    };
    all.end().zip(calls).map(each).collect()
}

/// Like [`inject_all`], but no call sleeps: it begins with an interrupt pending. So it answers with one of the codes in
/// [`crate::restart`] where it would sleep, and leaves its restart block in the thread.
pub fn interrupt_all(calls: &[ThreadCall], deadline: Instant) -> Vec<Result<i64, TraceError>> {
    let mut all = Calling::begin(calls);
    all.run_to_syscall_stops(Some(deadline));
    all.step(|tid| {
        Running::announced(tid).interrupt()?;
        Stopped::assume(tid).resume(0)
    });
    all.step(|tid| Running::announced(tid).stopped(deadline));
    all.end().collect()
}

/// Threads that have the registers of their calls.
struct Calling(Vec<Caller>);

struct Caller {
    tid: i32,
    before: Option<Registers>,
    so_far: Result<(), TraceError>,
}

impl Calling {
    fn begin(calls: &[ThreadCall]) -> Calling {
        let each = |call: &ThreadCall| {
            let begun = Stopped::assume(call.tid).begin_call(call.instruction, call.number, call.arguments);
            Caller {
                tid: call.tid,
                before: begun.as_ref().ok().copied(),
                so_far: begun.map(drop),
            }
        };
        Calling(calls.iter().map(each).collect())
    }

    fn step<T>(&mut self, step: impl Fn(i32) -> Result<T, TraceError>) {
        for caller in self.0.iter_mut().filter(|caller| caller.so_far.is_ok()) {
            caller.so_far = step(caller.tid).map(drop);
        }
    }

    fn run_to_syscall_stops(&mut self, deadline: Option<Instant>) {
        self.step(|tid| Stopped::assume(tid).resume_to_syscall(0));
        self.step(|tid| Running::announced(tid).await_syscall_stop(deadline));
    }

    /// Reads the answers, and gives the threads their registers again.
    fn end(self) -> impl Iterator<Item = Result<i64, TraceError>> {
        self.0.into_iter().map(|Caller { tid, before, so_far }| {
            let thread = Stopped::assume(tid);
            let after = so_far.and_then(|()| thread.registers());
            let restored = before.map_or(Ok(()), |before| thread.set_registers(&before));
            after.and_then(|after| restored.map(|()| after.rax as i64))
        })
    }
}
