//! System call scripts: lists of system calls that a traced thread makes for itself.
//!
//! The tracer writes the calls as records into an [`Arena`], memory that it shares with the target. Then it lets the
//! thread run the arena's loop over them. So all calls together cost one resume and one stop.
//!
//! - After [`Script::run`] the thread has its own registers again.
//! - If the tracer dies during a run, the thread waits at the script's end, in the *park*. The next tracer learns from
//!   [`Arena::held`] what the thread did before.
//! - Each record is run by one thread only.

pub use crate::arena::{ARENA_BYTES, Arena, Held, MAX_HELD, MAX_LENT, NOTE_WORDS};

use crate::PAGE;
use crate::arena::{DONE_AT, HELD_AT, LEND_AT, RECORD_BYTES};
use crate::ptrace::{Event, Registers, Running, Stop, Stopped, TraceError, nap};
use std::sync::atomic::Ordering;

const MUST_SUCCEED: u64 = 1 << 32;
const CHILD_PARKS: u64 = 2 << 32;
const CHILD_LENDS: u64 = 4 << 32;

/// One call of a script. [`Answers::of`] takes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Call(usize);

/// Memory in the arena for the arguments and results of calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Buffer {
    /// Its address in the target.
    pub address: u64,
    pub(crate) offset: u64,
    length: usize,
}

/// A list of system calls for a target to make, in order.
#[derive(Debug)]
pub struct Script<'a> {
    arena: &'a Arena,
    records: Vec<[u64; 8]>,
    names: Vec<&'static str>,
    /// Where the lowest buffer begins. Buffers grow down from here, records grow up from the arena's second page.
    low: u64,
}

/// Why a script did not run to its end.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// A call that must succeed failed; the calls after it were not made.
    #[error("{name} in the target: {errno}")]
    Call {
        /// The system call.
        name: &'static str,
        /// Its place in the script, from 0.
        index: usize,
        /// The kernel's answer.
        errno: crate::Errno,
    },
    /// The thread could not be traced.
    #[error(transparent)]
    Trace(#[from] TraceError),
    /// The script is larger than an arena. Only an absurdly large address space or descriptor table needs such a
    /// script.
    #[error("a script of {records} calls does not fit its arena")]
    TooLarge {
        /// The number of its calls.
        records: usize,
    },
}

/// The results of a script's calls.
#[derive(Debug)]
pub struct Answers<'a> {
    arena: &'a Arena,
    stopped_by: Option<i32>,
}

impl Answers<'_> {
    /// The raw result of one call. A negative result is a negated error number.
    pub fn of(&self, call: Call) -> i64 {
        self.arena.answer(call.0 as u64)
    }

    /// The signal that had stopped the process (group-stop) when the script ended.
    pub fn stopped_by(&self) -> Option<i32> {
        self.stopped_by
    }

    /// The present content of a buffer.
    pub fn bytes(&self, buffer: Buffer) -> Vec<u8> {
        self.arena.read(buffer.offset, buffer.length)
    }
}

impl<'a> Script<'a> {
    /// An empty script. It overwrites the arena's previous script, whose answers must have been read.
    pub fn new(arena: &'a Arena) -> Script<'a> {
        Script {
            arena,
            records: Vec::new(),
            names: Vec::new(),
            low: HELD_AT,
        }
    }

    /// The number of calls so far.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether no call has been added.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Whether 1024 more calls and 256 KiB of buffers still fit. If not, run this script and start another.
    pub fn has_room(&self) -> bool {
        PAGE + (self.records.len() as u64 + 1024) * RECORD_BYTES + (256 << 10) < self.low
    }

    /// Adds a call that must succeed. If it fails, the script ends there with [`ScriptError::Call`].
    pub fn call(&mut self, name: &'static str, number: i64, arguments: &[u64]) -> Call {
        self.record(name, number as u64 | MUST_SUCCEED, arguments)
    }

    /// Adds a call that may fail. The script goes on either way.
    pub fn attempt(&mut self, name: &'static str, number: i64, arguments: &[u64]) -> Call {
        self.record(name, number as u64, arguments)
    }

    /// Adds a clone whose child calls pause(2) for ever.
    pub fn child_parks(&mut self, name: &'static str, number: i64, arguments: &[u64]) -> Call {
        self.record(name, number as u64 | MUST_SUCCEED | CHILD_PARKS, arguments)
    }

    /// Adds a clone whose child lends its memory (see [`crate::lending`]). The child reads requests from its descriptor
    /// 0, a socket, and puts the memory into its descriptor 3, a pipe. Without these descriptors it calls pause(2) for
    /// ever.
    pub fn child_lends(&mut self, name: &'static str, number: i64, arguments: &[u64]) -> Call {
        self.record(name, number as u64 | MUST_SUCCEED | CHILD_LENDS, arguments)
    }

    fn record(&mut self, name: &'static str, number: u64, arguments: &[u64]) -> Call {
        let mut record = [0u64; 8];
        record[0] = number;
        record[1..1 + arguments.len()].copy_from_slice(arguments);
        self.records.push(record);
        self.names.push(name);
        Call(self.records.len() - 1)
    }

    /// Copies bytes into the arena, where the target can read and write them.
    pub fn bytes(&mut self, bytes: &[u8]) -> Buffer {
        let buffer = self.space(bytes.len());
        if buffer.offset >= PAGE {
            self.arena.write(buffer.offset, bytes);
        }
        buffer
    }

    /// Copies a text into the arena and ends it with a zero byte.
    pub fn text(&mut self, text: &[u8]) -> Buffer {
        let mut bytes = text.to_vec();
        bytes.push(0);
        self.bytes(&bytes)
    }

    /// Reserves memory for the target to write. Its first content is undefined.
    pub fn space(&mut self, length: usize) -> Buffer {
        self.low = (self.low.saturating_sub(length as u64)) & !15;
        Buffer {
            address: self.arena.base() + self.low,
            offset: self.low,
            length,
        }
    }

    /// Runs the script in a stopped thread. Afterwards, also after an error, the thread is stopped and has its registers
    /// again, unless it has died.
    ///
    /// The caller has blocked all of the thread's signals. SIGSTOP cannot be blocked: if it arrives, it stops the
    /// process as usual, but this thread still runs the script to its end. Once it is detached, it is stopped like the
    /// others.
    pub fn run(self, thread: &Stopped) -> Result<Answers<'a>, ScriptError> {
        let before = thread.registers()?;
        let outcome = self.run_from(thread, &before);
        thread.set_registers(&before)?;
        outcome
    }

    /// Stores the script and points a stopped thread at it, without running it. The thread's registers are overwritten.
    pub fn start(self, thread: &Stopped) -> Result<(), ScriptError> {
        let before = thread.registers()?;
        self.store(thread, &before).map(|_| ())
    }

    /// The first answer of the script that was [started](Script::start) last in this arena. `None` if the script is not
    /// over yet.
    pub fn first_answer(arena: &Arena) -> Option<i64> {
        (arena.word(DONE_AT).load(Ordering::Acquire) != 0).then(|| arena.answer(0))
    }

    /// Like [`Script::run`], for a blank, whose registers do not matter. They point into the loop afterwards.
    pub fn run_in_blank(self, thread: &Stopped) -> Result<Answers<'a>, ScriptError> {
        let before = thread.registers()?;
        self.run_from(thread, &before)
    }

    fn store(&self, thread: &Stopped, before: &Registers) -> Result<u64, ScriptError> {
        let count = self.records.len() as u64;
        self.write_records()?;
        self.arena.word(DONE_AT).store(0, Ordering::Release);
        let done = self.arena.base() + DONE_AT;
        thread.set_registers(&self.entry(before, 0, count, done))?;
        Ok(count)
    }

    /// Writes the records into the arena.
    pub(crate) fn write_records(&self) -> Result<(), ScriptError> {
        let count = self.records.len() as u64;
        if PAGE + count * RECORD_BYTES > self.low {
            return Err(ScriptError::TooLarge {
                records: self.records.len(),
            });
        }
        for (index, record) in self.records.iter().enumerate() {
            let mut bytes = [0u8; RECORD_BYTES as usize];
            for (to, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(record) {
                to.copy_from_slice(&word.to_le_bytes());
            }
            self.arena.write(PAGE + index as u64 * RECORD_BYTES, &bytes);
        }
        Ok(())
    }

    /// The results, once all calls have been made.
    pub(crate) fn answers(&self, stopped_by: Option<i32>) -> Answers<'a> {
        Answers {
            arena: self.arena,
            stopped_by,
        }
    }

    /// The registers with which a thread makes `count` calls, beginning with record `first`.
    pub(crate) fn entry(&self, before: &Registers, first: usize, count: u64, done: u64) -> Registers {
        Registers {
            rip: self.arena.base(),
            rbx: self.arena.base() + PAGE + first as u64 * RECORD_BYTES,
            r12: count,
            r13: done,
            // No spinning at the end, see `nap`. The loop keeps that code, because other versions recognize an arena by it.
            r14: 0,
            r15: self.arena.base() + LEND_AT,
            // The thread is in no system call, this says. Else the kernel would move `rip` back to restart an
            // interrupted call.
            orig_rax: u64::MAX,
            rax: 0,
            ..*before
        }
    }

    /// The error for the failed call at this place in the script.
    pub(crate) fn failed_at(&self, index: usize) -> ScriptError {
        let errno = crate::Errno(-self.arena.answer(index as u64) as i32);
        let name = self.names.get(index).copied().unwrap_or("?");
        ScriptError::Call { name, index, errno }
    }

    fn run_from(self, thread: &Stopped, before: &Registers) -> Result<Answers<'a>, ScriptError> {
        let count = self.store(thread, before)?;
        let stopped_by = self.await_end(thread.another().resume(0)?)?;
        let left = thread.registers()?.r12;
        match left {
            0 => Ok(self.answers(stopped_by)),
            left => Err(self.failed_at((count - left.min(count)) as usize)),
        }
    }

    /// Waits until the script is over and stops the thread. Returns the signal of the group-stop that the process is in.
    fn await_end(&self, mut running: Running) -> Result<Option<i32>, ScriptError> {
        let tid = running.tid();
        while self.arena.word(DONE_AT).load(Ordering::Acquire) == 0 {
            nap();
            running = match running.poll()? {
                Err(running) => running,
                Ok(Event::Ended(_)) => return Err(TraceError::Gone { tid }.into()),
                Ok(Event::Stopped(thread, Stop::Cloned(_) | Stop::Interrupt | Stop::Syscall | Stop::Group(_))) => {
                    thread.resume(0)?
                }
                Ok(Event::Stopped(thread, Stop::Signal(libc::SIGSTOP))) => thread.resume(libc::SIGSTOP)?,
                Ok(Event::Stopped(thread, stop @ (Stop::Exec | Stop::Signal(_)))) => {
                    return Err(thread.unexpected(stop).into());
                }
            };
        }
        running.interrupt()?;
        loop {
            running = match running.wait()? {
                Event::Ended(_) => return Err(TraceError::Gone { tid }.into()),
                Event::Stopped(_, Stop::Interrupt) => return Ok(None),
                // If the process is in a group-stop already, the kernel reports that instead of the interrupt.
                Event::Stopped(_, Stop::Group(signal)) => return Ok(Some(signal)),
                Event::Stopped(thread, Stop::Cloned(_) | Stop::Syscall) => thread.resume(0)?,
                Event::Stopped(thread, Stop::Signal(libc::SIGSTOP)) => thread.resume(libc::SIGSTOP)?,
                Event::Stopped(thread, stop @ (Stop::Exec | Stop::Signal(_))) => {
                    return Err(thread.unexpected(stop).into());
                }
            };
        }
    }
}
