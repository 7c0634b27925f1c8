//! Makes a stopped thread do one system call, or execute one instruction.
//!
//! The thread runs from syscall-stop to syscall-stop. Afterwards it is stopped again and has its registers, except after
//! a successful exec.

use super::{Event, Registers, Running, Stop, Stopped, TraceError, request};
use crate::Errno;
use crate::restart::{ERESTARTNOHAND, ERESTARTNOINTR, ERESTARTSYS};
use std::time::Instant;

impl Stopped {
    /// Makes the thread do one system call through the `syscall` instruction at `instruction`. Returns the raw answer: a
    /// negative one is a negated error number.
    ///
    /// Afterwards, also after an error, the thread is stopped and has its registers and its signal mask again, unless it
    /// has died. Its signal dispositions do not change, because the stops are syscall-stops and not SIGTRAPs.
    ///
    /// The caller has blocked all signals. SIGSTOP cannot be blocked: it stops the process as usual, but the call is made
    /// nevertheless. When the thread is released, it is stopped like the others.
    pub fn inject(&self, instruction: u64, number: i64, arguments: [u64; 6]) -> Result<i64, TraceError> {
        Ok(self.call(instruction, number, arguments)?.0)
    }

    /// Like [`Stopped::inject`], for clone(2) and similar calls under [`Options::follow`](super::Options::follow). Also
    /// returns the new task, stopped before its first instruction.
    pub fn inject_clone(
        &self,
        instruction: u64,
        number: i64,
        arguments: [u64; 6],
    ) -> Result<(i64, Option<Stopped>), TraceError> {
        let (answer, child) = self.call(instruction, number, arguments)?;
        let child = match child.map(|tid| Running::announced(tid).wait()).transpose()? {
            Some(Event::Stopped(child, _)) => Some(child),
            Some(Event::Ended(_)) | None => None,
        };
        Ok((answer, child))
    }

    /// Like [`Stopped::inject`], for execveat(2). After a successful exec, the thread is stopped before the first
    /// instruction of the new program, and has that program's registers.
    pub fn inject_exec(
        &self,
        instruction: u64,
        number: i64,
        arguments: [u64; 6],
    ) -> Result<Result<(), Errno>, TraceError> {
        loop {
            let before = self.begin_call(instruction, number, arguments)?;
            let answer = self.pass_exec()?;
            if answer == 0 {
                return Ok(Ok(()));
            }
            self.set_registers(&before)?;
            if !is_to_be_made_again(answer) {
                return Ok(Err(Errno(-answer as i32)));
            }
        }
    }

    /// Executes one instruction. The caller has unblocked SIGTRAP.
    pub fn step(&self) -> Result<(), TraceError> {
        let tid = self.tid;
        let mut deliver = 0;
        loop {
            request(tid, "PTRACE_SINGLESTEP", libc::PTRACE_SINGLESTEP, 0, deliver as usize)?;
            deliver = match Running::announced(tid).wait()? {
                Event::Ended(_) => return Err(TraceError::Gone { tid }),
                // Before the instruction.
                Event::Stopped(_, Stop::Signal(libc::SIGSTOP)) => libc::SIGSTOP,
                Event::Stopped(_, Stop::Group(_)) => 0,
                Event::Stopped(..) => return Ok(()),
            };
        }
    }

    /// Makes a call, and repeats it if it was interrupted. Returns its answer and the task that it made.
    fn call(&self, instruction: u64, number: i64, arguments: [u64; 6]) -> Result<(i64, Option<i32>), TraceError> {
        loop {
            let before = self.begin_call(instruction, number, arguments)?;
            let passed = self.pass_call();
            self.set_registers(&before)?;
            let (answer, child) = passed?;
            if !is_to_be_made_again(answer) {
                return Ok((answer, child));
            }
        }
    }

    /// Sets the registers for a call. Returns those of before.
    pub(super) fn begin_call(
        &self,
        instruction: u64,
        number: i64,
        arguments: [u64; 6],
    ) -> Result<Registers, TraceError> {
        let before = self.registers()?;
        let [rdi, rsi, rdx, r10, r8, r9] = arguments;
        let call = Registers {
            rip: instruction,
            rax: number as u64,
            // No restart logic of an interrupted call may move the instruction pointer.
            orig_rax: u64::MAX,
            rdi,
            rsi,
            rdx,
            r10,
            r8,
            r9,
            ..before
        };
        self.set_registers(&call)?;
        Ok(before)
    }

    /// Runs the thread into its call and out of it. Returns the call's answer and the task that it made.
    fn pass_call(&self) -> Result<(i64, Option<i32>), TraceError> {
        self.run_to_syscall_stop()?;
        let child = self.run_to_syscall_stop()?;
        Ok((self.registers()?.rax as i64, child))
    }

    /// Like [`Stopped::pass_call`], for a call that executes a program. The answer is 0 if it did.
    fn pass_exec(&self) -> Result<i64, TraceError> {
        self.run_to_syscall_stop()?;
        let mut running = self.another().resume_to_syscall(0)?;
        let mut executed = false;
        loop {
            let tid = running.tid;
            running = match running.wait()? {
                Event::Ended(_) => return Err(TraceError::Gone { tid }),
                Event::Stopped(thread, Stop::Exec) => {
                    executed = true;
                    thread.resume_to_syscall(0)?
                }
                // A tracer that asks for syscall-stops also sees the exit from the call, after the exec.
                Event::Stopped(_, Stop::Syscall) if executed => return Ok(0),
                Event::Stopped(thread, Stop::Syscall) => return Ok(thread.registers()?.rax as i64),
                Event::Stopped(thread, Stop::Interrupt | Stop::Group(_) | Stop::Cloned(_)) => {
                    thread.resume_to_syscall(0)?
                }
                Event::Stopped(thread, Stop::Signal(libc::SIGSTOP)) => thread.resume_to_syscall(libc::SIGSTOP)?,
                Event::Stopped(thread, stop @ Stop::Signal(_)) => return Err(thread.unexpected(stop)),
            };
        }
    }

    /// Runs to the next syscall-stop. Returns the task that was made on the way.
    fn run_to_syscall_stop(&self) -> Result<Option<i32>, TraceError> {
        self.another().resume_to_syscall(0)?.await_syscall_stop(None)
    }
}

impl Running {
    /// Waits for a thread that runs to its next syscall-stop. Returns the task that was made on the way.
    pub(super) fn await_syscall_stop(self, deadline: Option<Instant>) -> Result<Option<i32>, TraceError> {
        let (mut running, mut child) = (self, None);
        loop {
            let tid = running.tid;
            running = match running.wait_until(deadline)? {
                Event::Ended(_) => return Err(TraceError::Gone { tid }),
                Event::Stopped(_, Stop::Syscall) => return Ok(child),
                // An earlier interrupt, or the group-stop, which is reported again when the thread is released.
                Event::Stopped(thread, Stop::Interrupt | Stop::Group(_) | Stop::Exec) => thread.resume_to_syscall(0)?,
                // It cannot be blocked: the process is stopped from now on, and its parent learns that during the call.
                Event::Stopped(thread, Stop::Signal(libc::SIGSTOP)) => thread.resume_to_syscall(libc::SIGSTOP)?,
                Event::Stopped(thread, Stop::Cloned(tid)) => {
                    child = Some(tid);
                    thread.resume_to_syscall(0)?
                }
                Event::Stopped(thread, stop @ Stop::Signal(_)) => return Err(thread.unexpected(stop)),
            };
        }
    }
}

/// Whether the call did nothing, because a signal interrupted it. The kernel repeats such a call by itself if the program
/// made it. Only SIGSTOP and SIGCONT interrupt a call here, because they cannot be blocked.
pub(super) fn is_to_be_made_again(answer: i64) -> bool {
    matches!(answer, ERESTARTSYS | ERESTARTNOINTR | ERESTARTNOHAND)
}
