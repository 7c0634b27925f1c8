//! Makes a process die by a signal, also if it blocks, ignores or handles that signal.

use super::SCRIPT_MASK;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Event, Stop, Stopped, TraceError};
use dunlin_sys::{PAGE, nr};
use rustix::process::Signal;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const LAST_SIGNAL: i32 = 64;
/// PROT_READ | PROT_WRITE
const READ_WRITE: u64 = 3;
/// MAP_PRIVATE | MAP_ANONYMOUS
const FRESH: u64 = 0x22;
/// How long the kernel may take to deliver the signal to the thread.
const PATIENCE: Duration = Duration::from_secs(2);

/// Maps a page of zeros in the process of a stopped thread, whose signals are blocked. `at` is the address of a
/// `syscall` instruction there. Returns the page's address.
pub(crate) fn fresh_page(thread: &Stopped, at: u64) -> Result<Option<u64>, TraceError> {
    let answer = thread.inject(at, nr::MMAP, [0, PAGE, READ_WRITE, FRESH, u64::MAX, 0])?;
    Ok((answer > 0).then_some(answer as u64))
}

/// Ends a process by a signal whose default action that is. `host` is its PID on this machine, and `thread` its only
/// thread that can run: the others are stopped, or there are none. `at` is the address of a `syscall` instruction.
///
/// The parent sees the signal, and a core dump is written if the signal and the process's limits say so. After this
/// returns, the thread is not traced any more.
///
/// # Errors
///
/// The process may live on, with the default action for the signal.
pub fn die_by(thread: Stopped, host: i32, at: u64, signal: i32) -> Result<(), TraceError> {
    let tid = thread.tid();
    let refused = |what| TraceError::Refused {
        tid,
        what,
        errno: dunlin_sys::Errno(12),
    };
    let process = rustix::process::Pid::from_raw(host).ok_or(TraceError::Gone { tid })?;
    // No other signal ends PID 1 of a namespace.
    let is_init = ProcDir::process(host).status().is_ok_and(|it| it.is_inner_init());
    if is_init || signal == Signal::KILL.as_raw() || !(1..=LAST_SIGNAL).contains(&signal) {
        // If it ended while it is traced, its parent could not wait for it before this thread has ended.
        thread.detach(0)?;
        return rustix::process::kill_process(process, Signal::KILL).map_err(|_| TraceError::Gone { tid });
    }
    thread.set_signal_mask(SCRIPT_MASK)?;
    // Zeros are the default action (SIG_DFL).
    let zeros = fresh_page(&thread, at)?.ok_or_else(|| refused("mmap"))?;
    thread.inject(at, nr::RT_SIGACTION, [signal as u64, zeros, 0, 8, 0, 0])?;
    thread.set_signal_mask(!(1u64 << (signal - 1)))?;
    thread.send_signal(host, signal)?;
    let deadline = Instant::now() + PATIENCE;
    let mut running = thread.resume(0)?;
    loop {
        running = match running.wait_until(Some(deadline))? {
            Event::Ended(_) => return Ok(()),
            // A process that is stopped (SIGSTOP) dies nevertheless, because the tracer delivers the signal.
            Event::Stopped(thread, Stop::Signal(found)) if found == signal => return thread.detach(found),
            Event::Stopped(thread, _) => thread.resume(0)?,
        };
    }
}

/// Instructions that cause this signal, if any do. Only such a signal and SIGKILL end PID 1 of a namespace.
pub fn fault_for(signal: i32) -> Option<&'static [u8]> {
    /// Turns PR_SET_SYSCALL_USER_DISPATCH on for all calls, and makes one.
    const FORBIDDEN_CALL: &[u8] = &[
        0xb8, 157, 0, 0, 0, // mov eax, prctl
        0x6a, 59, 0x5f, 0x6a, 1, 0x5e, // push 59; pop rdi; push 1; pop rsi
        0x31, 0xd2, 0x45, 0x31, 0xd2, 0x45, 0x31, 0xc0, // clear edx, r10d and r8d
        0x0f, 0x05, 0x0f, 0x05, 0xf4, // syscall; syscall; hlt
    ];
    let all: [(Signal, &[u8]); 6] = [
        (Signal::SYS, FORBIDDEN_CALL),
        (Signal::ILL, &[0x0f, 0x0b]),                         // ud2
        (Signal::TRAP, &[0xcc]),                              // int3
        (Signal::BUS, &[0x48, 0x0f, 0xba, 0xec, 0x3f, 0x50]), // bts rsp, 63; push rax
        (Signal::FPE, &[0x31, 0xc9, 0xf7, 0xf1]),             // xor ecx, ecx; div ecx
        (Signal::SEGV, &[0xf4]),                              // hlt
    ];
    all.into_iter().find(|it| it.0.as_raw() == signal).map(|it| it.1)
}

/// Ends a process with one thread by such a [fault](fault_for), which replaces its code at `at`. The kernel spares a traced
/// PID 1, so the thread runs it after the detach.
pub fn die_by_fault(thread: Stopped, at: u64, fault: &[u8]) -> io::Result<()> {
    let (host, mut registers) = (thread.tid(), thread.registers()?);
    let memory = File::options().write(true).open(ProcDir::process(host).path("mem"))?;
    memory.write_all_at(fault, at)?;
    // The kernel gives a blocked signal of a fault its default action.
    thread.set_signal_mask(u64::MAX)?;
    (registers.rip, registers.orig_rax) = (at, u64::MAX);
    thread.set_registers(&registers)?;
    thread.send_signal(host, Signal::CONT.as_raw())?;
    Ok(thread.detach(0)?)
}
