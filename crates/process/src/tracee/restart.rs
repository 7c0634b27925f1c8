//! Keeps a thread from calling restart_syscall(2) if its seccomp filters forbid that.
//!
//! After a stop, the kernel continues poll(2), nanosleep(2) and timed futex waits by restart_syscall(2). Filters judge that
//! call like any other, and one that lists only the program's own calls kills the thread. So such a thread gets the
//! result ERESTARTNOHAND instead. Signals interrupt the call as before, and otherwise the kernel repeats the call itself.
//! The repeated call has its full timeout, so the [`waker`](super::waker) ends it in time.

use super::known_sleeps::arguments_of;
use dunlin_sys::nr;
use dunlin_sys::ptrace::{Registers, Stopped};
use dunlin_sys::restart::{ERESTART_RESTARTBLOCK, ERESTARTNOHAND};
use dunlin_sys::verdict;

pub(super) const FUTEX_WAIT_BITSET: u64 = 9;
const ETIMEDOUT: i64 = -110;
const TIMER_ABSTIME: u64 = 1;
/// CLOCK_REALTIME, CLOCK_MONOTONIC and CLOCK_BOOTTIME. The waker cannot follow a clock of CPU time.
const STEADY_CLOCKS: [u64; 3] = [0, 1, 7];

/// If a stopped thread would continue by a restart_syscall(2) that it may not call, returns the registers with which it
/// repeats its own call.
pub(super) fn avoid(thread: &Stopped, registers: &Registers) -> Option<Registers> {
    let would_restart = registers.rax as i64 == ERESTART_RESTARTBLOCK
        && [nr::POLL, nr::NANOSLEEP, nr::FUTEX, nr::CLOCK_NANOSLEEP].contains(&(registers.orig_rax as i64));
    (would_restart && !is_allowed(thread, nr::RESTART_SYSCALL, arguments_of(registers))).then_some(Registers {
        rax: ERESTARTNOHAND as u64,
        ..*registers
    })
}

/// Filters that cannot be read count as forbidding the call.
pub(super) fn is_allowed(thread: &Stopped, number: i64, arguments: [u64; 6]) -> bool {
    let mut filters = (0..).map_while(|index| thread.seccomp_filter(index).transpose());
    filters.all(|filter| filter.is_ok_and(|filter| verdict::passes(&filter, number, arguments)))
}

/// If the kernel will repeat a call with a relative timeout because of [`avoid`], returns the registers with which the
/// thread enters that call.
pub fn again(registers: &Registers) -> Option<Registers> {
    let [first, second, third, ..] = arguments_of(registers);
    let is_relative = match registers.orig_rax as i64 {
        nr::POLL => third as i32 >= 0,
        nr::NANOSLEEP => true,
        nr::CLOCK_NANOSLEEP => second & TIMER_ABSTIME == 0 && STEADY_CLOCKS.contains(&first),
        nr::FUTEX => second & 0x7f != FUTEX_WAIT_BITSET,
        _ => false,
    };
    (is_relative && registers.rax as i64 == ERESTARTNOHAND).then(|| Registers {
        rax: registers.orig_rax,
        orig_rax: u64::MAX,
        rip: registers.rip - 2,
        ..*registers
    })
}

/// The registers of a thread whose call, which it would enter [`again`], has reached its timeout.
pub(super) fn timed_out(registers: &Registers) -> Registers {
    let result = match registers.orig_rax as i64 {
        nr::FUTEX => ETIMEDOUT,
        _ => 0,
    };
    Registers {
        rax: result as u64,
        orig_rax: u64::MAX,
        ..*registers
    }
}
