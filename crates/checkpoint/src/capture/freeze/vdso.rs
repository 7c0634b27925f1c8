//! Brings a stopped thread out of the vDSO. The code there combines clock data of this machine's kernel, and must not
//! continue with the data of another machine.
//!
//! Single steps are the last resort. The kernel leaves the trap flag set if the tracer dies, and SIGTRAP then ends the program.

use crate::capture::Source;
use dunlin_process::error::CaptureError;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::stop::{STOP_PATIENCE, await_stop};
use dunlin_process::tracee::{SIGTRAP, STEP_MASK};
use dunlin_sys::ptrace::{Running, Stop};
use dunlin_sys::restart::{ERESTART_RESTARTBLOCK, ERESTARTSYS};
use std::time::{Duration, Instant};

/// How often a thread runs on. A loop that does nothing but read the clock is seldom found outside the vDSO.
const MAX_RUNS: u32 = 200;
/// Each run is longer by this, because the thread may have to wait for a CPU.
const LONGER_BY: Duration = Duration::from_micros(5);

impl Source {
    /// Waits for an interrupted thread. While it stops in the vDSO, it runs on for a moment, unless a signal has stopped it.
    pub(super) fn stop_outside_vdso(
        &self,
        mut running: Running,
        deadline: Instant,
    ) -> Result<(Borrowed, Stop), CaptureError> {
        let mut runs = 0;
        loop {
            let (thread, stop) = await_stop(self.pid, running, deadline)?;
            let thread = Borrowed::new(thread)?;
            let has_time = || Instant::now() + STOP_PATIENCE / 2 < deadline;
            if !self.reads_clock(&thread) || stop != Stop::Interrupt || runs == MAX_RUNS || !has_time() {
                return Ok((thread, stop));
            }
            // The wait has suspended its seccomp filters.
            thread.apply_filters()?;
            (running, runs) = (thread.into_thread().resume(0)?, runs + 1);
            std::thread::sleep(LONGER_BY * runs);
            // This fails if the thread has just ended, which the wait finds out.
            let _ = running.interrupt();
        }
    }

    /// A thread that waits in a system call is not reading a clock.
    fn reads_clock(&self, thread: &Borrowed) -> bool {
        let registers = &thread.own().registers;
        let waits =
            registers.orig_rax as i64 >= 0 && (ERESTART_RESTARTBLOCK..=ERESTARTSYS).contains(&(registers.rax as i64));
        self.is_in_vdso(registers.rip) && !waits
    }

    /// Single-steps a thread that is still there.
    pub(super) fn step_out_of_vdso(&self, thread: &mut Borrowed) -> Result<(), CaptureError> {
        const MAX_STEPS: u32 = 4000;
        if !self.reads_clock(thread) {
            return Ok(());
        }
        // A pending SIGTRAP that the program blocks would look like the end of a step, and be lost.
        let is_trap = |info: &[u8; 128]| info[..4] == SIGTRAP.to_le_bytes();
        if thread.pending_signals(false)?.iter().any(is_trap) || thread.pending_signals(true)?.iter().any(is_trap) {
            return Err(CaptureError::Kernel {
                what: "freezing",
                source: "it reads a clock while a SIGTRAP waits for it; try again".into(),
            });
        }
        thread.set_signal_mask(STEP_MASK)?;
        for _ in 0..MAX_STEPS {
            if !self.reads_clock(thread) {
                break;
            }
            thread.step()?;
            thread.own_mut().registers = thread.registers()?;
        }
        Ok(thread.block_signals()?)
    }
}
