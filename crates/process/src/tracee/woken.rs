//! Lets a blocked call go on that the kernel has ended although the program gets no signal.
//!
//! The freezer of a control group does that, and so does a signal that a traced thread ignores. Nobody saw when such a call
//! began, so it has its whole timeout again.

use super::borrowed::Borrowed;
use super::{ended, writes};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Registers;
use dunlin_sys::restart::{ERESTART_RESTARTBLOCK, ERESTARTNOHAND};
use std::fs::File;

/// Whether a stopped thread may need [`Borrowed::new`], [`repeat_call`] or [`continue_write`] for its call to go on.
pub(super) fn may_have_ended(registers: &Registers) -> bool {
    ended::made_again(registers).is_some()
        || registers.rax as i64 == ERESTART_RESTARTBLOCK
        || writes::is_one(registers.orig_rax as i64)
}

/// Has the kernel repeat a call that has failed with EINTR. It still fails so if a signal handler runs first.
pub(super) fn repeat_call(thread: &mut Borrowed) {
    let registers = &mut thread.own_mut().registers;
    if ended::made_again(registers).is_some() {
        registers.rax = ERESTARTNOHAND as u64;
    }
}

/// Has the thread continue a write that was cut short. It may have to run for that, so it must not be frozen.
pub(super) fn continue_write(thread: &mut Borrowed) {
    let tid = thread.tid();
    if let Ok(memory) = File::open(ProcDir::process(tid).path("mem"))
        && let Err(error) = writes::continue_cut(thread, tid, &memory)
    {
        tracing::warn!(tid, %error, "a write that was cut short stays short");
    }
}
