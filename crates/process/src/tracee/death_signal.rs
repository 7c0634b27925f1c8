//! The signal that a process gets at the end of its parent. See PR_SET_PDEATHSIG in prctl(2).
//!
//! Each thread has its own setting. The kernel sends the signal when the *thread* that has made the process ends, and a move
//! ends the threads of the old copy.

use super::pause::Pause;
use super::{SCRIPT_MASK, restart};
use crate::error::CaptureError;
use dunlin_sys::batch::Batch;
use dunlin_sys::foothold::{Foothold, inject, syscall_instruction};
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{BRIEF_TRACER, Stopped, as_tracer};
use std::io;
use std::os::unix::fs::FileExt;

const PR_SET_PDEATHSIG: u64 = 1;
const PR_GET_PDEATHSIG: u64 = 2;
const THREADS_AT_ONCE: usize = 1024;
const BELOW_RED_ZONE: u64 = 128 + 8;

/// Clears the setting in the threads of a parked process.
pub fn clear(foothold: &Foothold, threads: &[&Stopped]) -> Result<(), CaptureError> {
    for some in threads.chunks(THREADS_AT_ONCE) {
        let mut batch = Batch::new(&foothold.arena);
        for thread in some {
            let script = batch.lane(thread.tid());
            script.attempt("prctl", nr::PRCTL, &[PR_SET_PDEATHSIG, 0, 0, 0, 0]);
            thread.set_signal_mask(SCRIPT_MASK)?;
        }
        batch.run()?;
    }
    Ok(())
}

/// The setting of the first thread of a running process, or 0. Only that thread can read it, so it is stopped for a moment.
pub fn of(host: i32) -> Result<i32, CaptureError> {
    as_tracer(BRIEF_TRACER, || {
        let mut pause = Pause::begin(host)?;
        let signal = ask(&mut pause, host);
        pause.end()?;
        signal
    })?
}

fn ask(pause: &mut Pause, host: i32) -> Result<i32, CaptureError> {
    let place = pause.own().registers.rsp.wrapping_sub(BELOW_RED_ZONE);
    let arguments = [PR_GET_PDEATHSIG, place, 0, 0, 0, 0];
    if !pause.suspend_filters()? && !restart::is_allowed(pause, nr::PRCTL, arguments) {
        return Err(io::Error::other("its seccomp filters forbid prctl(2)").into());
    }
    let at = syscall_instruction(&ProcDir::process(host))?;
    pause.ready_for_calls()?;
    inject(pause, at, "prctl", nr::PRCTL, arguments)?;
    let mut signal = [0; 4];
    pause.memory().read_exact_at(&mut signal, place)?;
    Ok(i32::from_le_bytes(signal))
}
