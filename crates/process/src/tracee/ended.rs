//! Finds system calls that failed with EINTR only because we stopped the thread, and repeats them.
//!
//! Most calls restart by themselves after a stop. The ones listed here fail with EINTR even if no signal handler ran.
//! See "Interruption of system calls and library functions by stop signals" in signal(7). An EINTR that a signal of the
//! program has caused is not hidden.

use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Registers;
use rustix::net::sockopt::{self, Timeout};
use std::fs::File;
use std::os::unix::fs::FileExt;

const EINTR: i64 = -4;
const EAGAIN: i64 = -11;
const EINPROGRESS: i64 = -115;

/// Where a call has its timeout.
enum Limit {
    /// In this argument, in milliseconds. A negative value means no timeout.
    Millis(usize),
    /// In the `struct timespec` to which this argument points. Null means no timeout.
    Timespec(usize),
    /// In an option of the socket that is the first argument (`SO_RCVTIMEO` or `SO_SNDTIMEO`).
    Socket(Timeout),
    /// The call has no timeout, or the kernel updates the timeout in the program's memory.
    None,
}

/// The timeout of such a call, and what the call returns when the time is over. `None` for other calls.
fn known(number: i64) -> Option<(Limit, i64)> {
    Some(match number {
        nr::SEMOP => (Limit::None, EAGAIN),
        nr::RT_SIGTIMEDWAIT => (Limit::Timespec(2), EAGAIN),
        nr::SEMTIMEDOP => (Limit::Timespec(3), EAGAIN),
        nr::IO_GETEVENTS => (Limit::Timespec(4), 0),
        nr::EPOLL_WAIT | nr::EPOLL_PWAIT => (Limit::Millis(3), 0),
        nr::EPOLL_PWAIT2 => (Limit::Timespec(3), 0),
        nr::ACCEPT | nr::ACCEPT4 | nr::RECVFROM | nr::RECVMSG | nr::RECVMMSG | nr::READ | nr::READV => {
            (Limit::Socket(Timeout::Recv), EAGAIN)
        }
        nr::SENDTO | nr::SENDMSG | nr::SENDMMSG | nr::WRITE | nr::WRITEV | nr::SENDFILE => {
            (Limit::Socket(Timeout::Send), EAGAIN)
        }
        nr::CONNECT => (Limit::Socket(Timeout::Send), EINPROGRESS),
        // These fail with EINTR only if the kernel cannot write the remaining time to the program's memory. Otherwise
        // they restart.
        nr::SELECT | nr::PSELECT6 | nr::PPOLL => (Limit::None, 0),
        _ => return None,
    })
}

/// Whether a stop can make this call fail with EINTR.
pub fn is_one(number: i64) -> bool {
    known(number).is_some()
}

/// If a call failed with EINTR because of the stop, returns the registers with which the thread repeats it.
pub fn made_again(registers: &Registers) -> Option<Registers> {
    let number = registers.orig_rax as i64;
    (registers.rax as i64 == EINTR && is_one(number)).then(|| Registers {
        rax: registers.orig_rax,
        orig_rax: u64::MAX,
        rip: registers.rip - 2,
        ..*registers
    })
}

/// The reverse of [`made_again`]: turns the registers that repeat a call into those of a call that failed with EINTR.
pub fn interrupted(again: &Registers) -> Registers {
    Registers {
        rax: EINTR as u64,
        orig_rax: again.rax,
        rip: again.rip + 2,
        ..*again
    }
}

/// What a call returns when its time is over.
pub fn answer(number: i64) -> i64 {
    known(number).map_or(EINTR, |(_, answer)| answer)
}

/// The timeout of a call in nanoseconds. `None` if it has none or if it cannot be read.
pub fn length_ns(process: i32, number: i64, arguments: [u64; 6], memory: &File) -> Option<u64> {
    match known(number)?.0 {
        Limit::Millis(at) => u64::try_from(arguments[at] as i32).ok().map(|ms| ms * 1_000_000),
        Limit::Timespec(at) => timespec(memory, arguments[at]),
        Limit::Socket(which) => {
            let socket = take_descriptor(process, arguments[0] as i32).ok()?;
            let timeout = sockopt::socket_timeout(&socket, which).ok()??;
            Some(timeout.as_nanos() as u64)
        }
        Limit::None => None,
    }
}

/// The addresses that the kernel reads from the program when the call is repeated.
pub fn reads(number: i64, arguments: [u64; 6]) -> Vec<u64> {
    let [first, second, third, fourth, fifth, _] = arguments;
    match number {
        nr::RT_SIGTIMEDWAIT => vec![first, third],
        nr::SEMTIMEDOP => vec![second, fourth],
        nr::IO_GETEVENTS => vec![fourth, fifth],
        nr::EPOLL_WAIT => vec![second],
        nr::EPOLL_PWAIT => vec![second, fifth],
        nr::EPOLL_PWAIT2 => vec![second, fourth, fifth],
        _ => Vec::new(),
    }
}

/// Reads a `struct timespec` from the program's memory, in nanoseconds.
pub fn timespec(memory: &File, address: u64) -> Option<u64> {
    let mut bytes = [0u8; 16];
    memory.read_exact_at(&mut bytes, address).ok()?;
    let (seconds, nanos) = bytes.split_at(8);
    let word = |b: &[u8]| b.try_into().map(u64::from_le_bytes).ok();
    Some(
        word(seconds)?
            .saturating_mul(1_000_000_000)
            .saturating_add(word(nanos)?),
    )
}

/// Whether a pending signal will interrupt this thread, so that the program must see the EINTR. `mask` and
/// `leader_mask` are the signals that the thread and the first thread block while they run. A signal to the whole
/// process goes to the first thread, unless that blocks it.
pub fn is_signalled(process: i32, tid: i32, mask: u64, leader_mask: u64) -> bool {
    let Ok(status) = ProcDir::thread(process, tid).status() else {
        return false;
    };
    let open = |pending: u64, mask: u64| pending & status.caught & !mask;
    let shared = open(status.process_pending, mask);
    let takes_it = tid == process || open(status.process_pending, leader_mask) == 0;
    open(status.pending, mask) != 0 || (shared != 0 && takes_it)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registers(orig_rax: i64, rax: i64) -> Registers {
        Registers {
            rip: 0x1000,
            orig_rax: orig_rax as u64,
            rax: rax as u64,
            ..dunlin_sys::ptrace::registers::from_words(&[0; 27]).unwrap()
        }
    }

    #[test]
    fn only_calls_that_a_stop_has_ended_are_repeated() {
        let ended = registers(nr::EPOLL_WAIT, EINTR);
        let again = made_again(&ended).unwrap();
        assert_eq!((again.rip, again.rax, again.orig_rax), (0xffe, 232, u64::MAX));
        let words = dunlin_sys::ptrace::registers::to_words;
        assert_eq!(words(&interrupted(&again)), words(&ended));
        assert!(made_again(&registers(nr::EPOLL_WAIT, 1)).is_none());
        assert!(made_again(&registers(nr::CLOSE, EINTR)).is_none());
        assert!(made_again(&registers(-1, EINTR)).is_none());
    }

    #[test]
    fn timeouts_are_read_from_arguments_and_memory() {
        let nowhere = File::open("/dev/zero").unwrap();
        let wait = |ms: i32| length_ns(0, nr::EPOLL_WAIT, [3, 0, 1, ms as u32 as u64, 0, 0], &nowhere);
        assert_eq!(wait(20), Some(20_000_000));
        assert_eq!(wait(-1), None);
        assert_eq!(length_ns(0, nr::SEMOP, [0; 6], &nowhere), None);
        assert_eq!(length_ns(0, nr::RT_SIGTIMEDWAIT, [0, 0, 8, 0, 0, 0], &nowhere), Some(0));
    }
}
