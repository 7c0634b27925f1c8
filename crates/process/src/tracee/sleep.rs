//! Finds out how much time is left of a sleep that a stop interrupted.
//!
//! A thread that is stopped inside nanosleep(2), poll(2) or a futex wait with a relative timeout shows −516
//! (ERESTART_RESTARTBLOCK). Only the kernel knows when the sleep ends, and it does not tell. There are two ways to find
//! out:
//! - If the program asked for the remaining time, the kernel has written it to the program's memory.
//! - Otherwise, the sleep began when the thread was last on a CPU (`se.exec_start` in `/proc/PID/sched`).
//!
//! If that moment is not certain, we assume that the sleep has just begun. So a sleep is never shortened. See
//! restart_syscall(2).

use super::known_sleeps::{
    KNOWN, KnownSleep, SchedRecord, arguments_of, known, monotonic_ns, parse_sched, read_sched, remember,
    voluntary_switches,
};
use super::restart::FUTEX_WAIT_BITSET;
use super::{ended, restart, waker};
use dunlin_sys::inspect;
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::ptrace::Registers;
use dunlin_sys::restart::{ERESTART_RESTARTBLOCK, ERESTARTNOHAND};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The size of `struct pollfd`.
const POLLFD: u64 = 8;

/// A sleep with a relative timeout that a thread was in at the freeze.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sleep {
    /// The number of the system call, such as nanosleep, poll or futex.
    pub number: i64,
    /// As the program passed them.
    pub arguments: [u64; 6],
    /// The time that is left, in nanoseconds.
    pub remaining_ns: u64,
}

/// The addresses that the kernel uses when the call is repeated: it reads the arguments, and writes the remaining time
/// if the call is interrupted. They are at most a page apart.
pub fn reads(sleep: &Sleep) -> Vec<u64> {
    let [first, count, third, fourth, ..] = sleep.arguments;
    match sleep.number {
        nr::FUTEX => vec![first, fourth],
        nr::NANOSLEEP => vec![count],
        nr::CLOCK_NANOSLEEP => vec![third, fourth],
        nr::POLL => {
            let length = count.saturating_mul(POLLFD).min(1 << 20);
            (0..length)
                .step_by(4096)
                .chain([length.saturating_sub(1)])
                .map(|at| first.saturating_add(at))
                .collect()
        }
        number => {
            let limit = select_limit(number, sleep.arguments);
            limit.into_iter().chain(ended::reads(number, sleep.arguments)).collect()
        }
    }
}

/// The memory (address, length) to which the kernel writes when the call is repeated: the remaining time, or the events of
/// poll(2).
pub fn written(sleep: &Sleep) -> Option<(u64, u64)> {
    const TIMESPEC_BYTES: u64 = 16;
    let [first, second, _, fourth, ..] = sleep.arguments;
    let (address, length) = match sleep.number {
        nr::NANOSLEEP => (second, TIMESPEC_BYTES),
        nr::CLOCK_NANOSLEEP => (fourth, TIMESPEC_BYTES),
        // The kernel reads the count as 32 bits.
        nr::POLL => (first, u64::from(second as u32) * POLLFD),
        _ => return None,
    };
    (address != 0).then_some((address, length))
}

/// The address at which a call updates its timeout for the program. `None` for other calls.
pub fn select_limit(number: i64, arguments: [u64; 6]) -> Option<u64> {
    match number {
        nr::SELECT | nr::PSELECT6 => Some(arguments[4]),
        nr::PPOLL => Some(arguments[2]),
        _ => None,
    }
}

/// The unit of the second word of such a timeout, in nanoseconds. select(2) counts microseconds.
pub fn select_unit_ns(number: i64) -> u64 {
    if number == nr::SELECT { 1000 } else { 1 }
}

/// What is known about the sleeps of one process.
#[derive(Debug, Default)]
pub struct Sleeps {
    before: BTreeMap<i32, SchedRecord>,
    /// The difference between CLOCK_MONOTONIC and the scheduler's clock in nanoseconds, by CPU.
    offsets: BTreeMap<u32, i64>,
}

impl Sleeps {
    /// Reads the scheduler's record of a thread, if the thread sleeps. Call this before the thread is stopped.
    pub fn look(&mut self, process: i32, tid: i32) {
        if let Some(before) = read_sched(process, tid).filter(|sched| sched.asleep_since_ns.is_some()) {
            self.before.insert(tid, before);
        }
    }

    /// Measures the clocks of the CPUs on which the threads last ran, unless `other` has just done so. Call this before the
    /// freeze, to keep it short.
    pub fn prepare(&mut self, other: Option<&Sleeps>) {
        self.offsets.extend(other.iter().flat_map(|it| &it.offsets));
        let cpus: BTreeSet<u32> = self.before.values().map(|before| before.cpu).collect();
        for cpu in cpus {
            let _ = self.offset(cpu);
        }
    }

    /// The sleep that a stopped thread is in, if it is in one.
    pub fn find(&mut self, process: i32, tid: i32, registers: &Registers, memory: &File) -> Option<Sleep> {
        let now = monotonic_ns();
        let arguments = arguments_of(registers);
        if let Some(again) = restart::again(registers) {
            let ends_ns = self.ends(process, tid, again.rax as i64, arguments, now, memory);
            return Some(repeated(process, tid, &again, ends_ns, now));
        }
        match registers.rax as i64 {
            ERESTART_RESTARTBLOCK => {}
            ERESTARTNOHAND => return select_left(registers, memory),
            _ => return None,
        }
        let (number, ends_ns) = match (registers.orig_rax as i64, known(tid, registers)) {
            (nr::RESTART_SYSCALL, Some(known)) => (known.number, known.ends_ns),
            // Someone else interrupted the sleep before us, such as SIGSTOP or a debugger. Assume the longest time.
            (nr::RESTART_SYSCALL, None) => {
                let number = number_in_code(registers.rip, memory).unwrap_or(nr::RESTART_SYSCALL);
                (number, self.ends(process, tid, number, arguments, now, memory))
            }
            (number, _) => (number, self.ends(process, tid, number, arguments, now, memory)),
        };
        remember(tid, registers, number, ends_ns);
        Some(Sleep {
            number,
            arguments,
            remaining_ns: ends_ns.saturating_sub(now),
        })
    }

    /// If a stopped thread has to repeat a call, returns the registers for it. Either this stop made the call fail with
    /// EINTR, or the thread was still on its way to repeat it after an earlier stop.
    pub fn again(&self, process: i32, tid: i32, registers: &Registers) -> Option<Registers> {
        ended::made_again(registers).or_else(|| {
            let known = known(tid, registers)?;
            let on_its_way = known.number == registers.rax as i64 && registers.orig_rax == u64::MAX;
            (on_its_way && known.slept(read_sched(process, tid)?, 1) == Some(0)).then_some(*registers)
        })
    }

    /// Like [`Sleeps::find`], for a stopped thread that repeats a call with these registers.
    pub fn find_ended(&mut self, process: i32, tid: i32, again: &Registers, memory: &File) -> Option<Sleep> {
        let (number, arguments, now) = (again.rax as i64, arguments_of(again), monotonic_ns());
        let length = ended::length_ns(process, number, arguments, memory)?;
        let ends_ns = self.began(process, tid, now).saturating_add(length);
        Some(repeated(process, tid, again, ends_ns, now))
    }

    fn ends(&mut self, process: i32, tid: i32, number: i64, arguments: [u64; 6], now: u64, memory: &File) -> u64 {
        let timespec = |address: u64| ended::timespec(memory, address);
        let (length, remainder) = match number {
            nr::NANOSLEEP => (timespec(arguments[0]), arguments[1]),
            nr::CLOCK_NANOSLEEP => (timespec(arguments[2]), arguments[3]),
            nr::POLL => (u64::try_from(arguments[2] as i32).ok().map(|ms| ms * 1_000_000), 0),
            // Its timeout is absolute.
            nr::FUTEX if arguments[1] & 0x7f == FUTEX_WAIT_BITSET => return now,
            nr::FUTEX => (timespec(arguments[3]), 0),
            _ => (None, 0),
        };
        if remainder != 0
            && let Some(left) = timespec(remainder)
        {
            return now.saturating_add(left);
        }
        self.began(process, tid, now).saturating_add(length.unwrap_or(0))
    }

    /// When the thread fell asleep, by CLOCK_MONOTONIC. If that is not certain, `now`.
    fn began(&mut self, process: i32, tid: i32, now: u64) -> u64 {
        let Some(before) = self.before.get(&tid).copied() else {
            return now;
        };
        // The stop itself counts as one voluntary switch. If there are more, the thread has woken up and slept again
        // since we looked.
        if voluntary_switches(process, tid) != Some(before.voluntary_switches + 1) {
            return now;
        }
        match (before.asleep_since_ns, self.offset(before.cpu)) {
            (Some(since), Some(offset)) => ((since as i64 + offset) as u64).min(now),
            _ => now,
        }
    }

    fn offset(&mut self, cpu: u32) -> Option<i64> {
        if let Some(offset) = self.offsets.get(&cpu) {
            return Some(*offset);
        }
        let home = inspect::affinity(0).ok()?;
        let mut mask = vec![0u8; cpu as usize / 8 + 1];
        mask[cpu as usize / 8] = 1 << (cpu % 8);
        inspect::set_affinity(0, &mask).ok()?;
        let offset = measure_offset();
        let _ = inspect::set_affinity(0, &home);
        self.offsets.insert(cpu, offset?);
        offset
    }
}

/// Records the sleep of a thread that repeats a call with these registers. It ends at `ends_ns`, unless it is a call that
/// was repeated before.
fn repeated(process: i32, tid: i32, again: &Registers, ends_ns: u64, now: u64) -> Sleep {
    let number = again.rax as i64;
    let has_only_repeated = |known: &KnownSleep| read_sched(process, tid).and_then(|now| known.slept(now, 1)).is_some();
    let before = known(tid, again).filter(|known| known.number == number && has_only_repeated(known));
    let ends_ns = before.map_or(ends_ns, |known| known.ends_ns);
    remember(tid, again, number, ends_ns);
    Sleep {
        number,
        arguments: arguments_of(again),
        remaining_ns: ends_ns.saturating_sub(now),
    }
}

/// Measures by how much CLOCK_MONOTONIC is ahead of the scheduler's clock of this CPU, in nanoseconds.
///
/// CLOCK_MONOTONIC is read last. So the result is never too small, even if this thread is preempted on the way, and a
/// sleep never seems to have begun too early. Several attempts keep the result from being much too large.
fn measure_offset() -> Option<i64> {
    const ATTEMPTS: usize = 4;
    const GOOD_NS: u64 = 200_000;
    let mut least = None;
    for _ in 0..ATTEMPTS {
        // By yielding, this thread makes the scheduler update its record.
        std::thread::yield_now();
        let before = monotonic_ns();
        let sched = std::fs::read_to_string("/proc/thread-self/sched").ok()?;
        let after = monotonic_ns();
        let offset = after as i64 - parse_sched(&sched)?.0 as i64;
        least = Some(least.map_or(offset, |least: i64| least.min(offset)));
        if after - before < GOOD_NS {
            break;
        }
    }
    least
}

/// Prepares the release of a stopped thread. If the thread repeats a call that was [recorded](remember), the [`waker`]
/// will end that call in time.
pub fn let_go(process: i32, tid: i32) {
    let mut known = lock(&KNOWN);
    if let Some(known) = known.get_mut(&tid).filter(|known| known.is_repeated) {
        known.let_go = read_sched(process, tid).map(|sched| (sched.voluntary_switches, sched.run_ns));
        waker::schedule(process, tid, known.ends_ns);
    }
}

/// The remaining time that the kernel has written to the program's memory.
fn select_left(registers: &Registers, memory: &File) -> Option<Sleep> {
    let (number, arguments) = (registers.orig_rax as i64, arguments_of(registers));
    let address = select_limit(number, arguments).filter(|address| *address != 0)?;
    let mut bytes = [0u8; 16];
    memory.read_exact_at(&mut bytes, address).ok()?;
    let [seconds, part] = [0, 8].map(|at| bytes[at..at + 8].try_into().map_or(0, u64::from_le_bytes));
    let nanos = part.saturating_mul(select_unit_ns(number));
    Some(Sleep {
        number,
        arguments,
        remaining_ns: seconds.saturating_mul(1_000_000_000).saturating_add(nanos),
    })
}

/// Reads the number of a call from the code before it, if that is what compilers produce: `mov eax, NUMBER; syscall`.
fn number_in_code(rip: u64, memory: &File) -> Option<i64> {
    let mut code = [0u8; 7];
    memory.read_exact_at(&mut code, rip.checked_sub(7)?).ok()?;
    let [0xb8, a, b, c, d, 0x0f, 0x05] = code else {
        return None;
    };
    Some(i64::from(i32::from_le_bytes([a, b, c, d])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn a_busy_machine_makes_no_sleep_seem_longer_than_it_is() {
        /// Reading the clocks and the record takes less than this if nothing interrupts it.
        const READING_NS: i64 = 300_000;
        let home = inspect::affinity(0).unwrap();
        inspect::set_affinity(0, &[1]).unwrap();
        let is_over = AtomicBool::new(false);
        // These threads compete with the measurement for the first CPU.
        let measured: Vec<i64> = std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    while !is_over.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                });
            }
            let measured = (0..300).map(|_| measure_offset().unwrap()).collect();
            is_over.store(true, Ordering::Relaxed);
            measured
        });
        inspect::set_affinity(0, &home).unwrap();
        // The scheduler's clock stands still while the hypervisor runs another guest. So the true difference only grows,
        // and no measurement shows less than the truth: what a later one undercuts is an error.
        let mut least = i64::MAX;
        let mut errors: Vec<i64> = Vec::new();
        for offset in measured.iter().rev() {
            least = least.min(*offset);
            errors.push(offset - least);
        }
        errors.sort_unstable();
        let usual = errors[errors.len() / 2];
        assert!(
            usual < READING_NS,
            "usually {usual} ns too large; measured {measured:?}"
        );
    }
}
