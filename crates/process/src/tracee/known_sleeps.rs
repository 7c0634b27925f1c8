//! Remembers when the interrupted sleeps of threads end.
//!
//! A call that continues by restart_syscall(2), or that is repeated, does not show how long it has lasted already. So
//! whoever releases a stopped thread records here when its call ends.

use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Registers;
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The scheduler's record of a thread.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SchedRecord {
    /// When it fell asleep, by the clock of its CPU's scheduler. `None` if it is awake, or if that is not certain.
    pub(crate) asleep_since_ns: Option<u64>,
    pub(crate) run_ns: u64,
    pub(crate) voluntary_switches: u64,
    pub(crate) cpu: u32,
}

/// A sleep that was interrupted before: by an earlier stop of the same move, by a move that was aborted, or by the move
/// that brought the process here.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KnownSleep {
    pub(crate) number: i64,
    pub(crate) ends_ns: u64,
    /// The instruction pointer and the arguments of the call. If the same thread makes another call, one of them
    /// differs, or the call has its own number instead of restart_syscall's.
    pub(crate) place: (u64, [u64; 6]),
    /// Whether the call is repeated with its full timeout. Otherwise the kernel knows its end.
    pub(crate) is_repeated: bool,
    /// For a call that is repeated: how often the thread had gone to sleep when it was released, and how long it had
    /// run in nanoseconds.
    pub(crate) let_go: Option<(u64, u64)>,
}

/// If a thread has run no longer than this since its release, it has only repeated its call.
const REPEAT_RUN_NS: u64 = 100_000;

impl KnownSleep {
    /// How often the thread has gone to sleep since it was released: 0 or 1 times. `None` if it may have done anything
    /// besides repeating its call. `stops` sleeps are not counted, because our stops caused them.
    pub(crate) fn slept(&self, now: SchedRecord, stops: u64) -> Option<u64> {
        let (switches, run_ns) = self.let_go?;
        let slept = now.voluntary_switches.checked_sub(switches + stops)?;
        (slept <= 1 && now.run_ns.saturating_sub(run_ns) <= REPEAT_RUN_NS).then_some(slept)
    }
}

/// Where a thread is after it was released to repeat a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    /// It has not entered the call yet.
    OnItsWay,
    /// It is in the call.
    InIt,
    /// It has done anything else.
    Elsewhere,
}

/// The known sleeps, by the thread's TID on this machine. The kernel does not tell which call a restarted one was.
pub(crate) static KNOWN: Mutex<BTreeMap<i32, KnownSleep>> = Mutex::new(BTreeMap::new());

/// Above this number, the sleeps of threads that have ended are removed.
const MAX_KNOWN: usize = 4096;

pub(crate) fn arguments_of(registers: &Registers) -> [u64; 6] {
    let r = registers;
    [r.rdi, r.rsi, r.rdx, r.r10, r.r8, r.r9]
}

pub(crate) fn known(tid: i32, registers: &Registers) -> Option<KnownSleep> {
    let known = lock(&KNOWN).get(&tid).copied();
    known.filter(|k| k.place == (registers.rip, arguments_of(registers)))
}

/// Records that a stopped thread will continue a sleep when it is released with these registers.
pub fn remember(tid: i32, registers: &Registers, number: i64, ends_ns: u64) {
    let mut known = lock(&KNOWN);
    if known.len() > MAX_KNOWN {
        known.retain(|tid, _| ProcDir::process(*tid).path("stat").exists());
    }
    let place = (registers.rip, arguments_of(registers));
    let known_sleep = KnownSleep {
        number,
        ends_ns,
        place,
        is_repeated: registers.orig_rax == u64::MAX,
        let_go: None,
    };
    known.insert(tid, known_sleep);
}

/// Where a running thread is with respect to the call that ends at `ends_ns`.
pub fn is_still_in(process: i32, tid: i32, ends_ns: u64) -> Whereabouts {
    let known = lock(&KNOWN).get(&tid).copied();
    let known = known.filter(|known| known.ends_ns == ends_ns);
    let (Some(known), Some(sched)) = (known, read_sched(process, tid)) else {
        return Whereabouts::Elsewhere;
    };
    let in_call = || {
        let text = ProcDir::thread(process, tid).text("syscall").ok()?;
        let mut words = text.split_ascii_whitespace();
        let number: i64 = words.next()?.parse().ok()?;
        let mut rest = words.map(|word| u64::from_str_radix(word.trim_start_matches("0x"), 16));
        let arguments: Vec<u64> = rest.by_ref().take(6).collect::<Result<_, _>>().ok()?;
        let rip = rest.nth(1)?.ok()?;
        let place = (rip.checked_sub(2)?, arguments.try_into().ok()?);
        Some(number == known.number && place == known.place)
    };
    match known.slept(sched, 0) {
        Some(0) => Whereabouts::OnItsWay,
        Some(_) if in_call() == Some(true) => Whereabouts::InIt,
        Some(_) | None => Whereabouts::Elsewhere,
    }
}

/// Whether a thread was stopped in the recorded call that ends at `ends_ns`. The next call of a loop has the same
/// registers, so only the number of the thread's sleeps tells the two apart.
pub fn is_stopped_in(process: i32, tid: i32, again: &Registers, ends_ns: u64) -> bool {
    /// One in the call, and one in the stop.
    const SLEEPS: u64 = 2;
    known(tid, again)
        .filter(|known| known.number == again.rax as i64 && known.ends_ns == ends_ns)
        .and_then(|known| known.let_go)
        .is_some_and(|(switches, _)| voluntary_switches(process, tid) == Some(switches + SLEEPS))
}

/// CLOCK_MONOTONIC of this process, in nanoseconds.
pub fn monotonic_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

pub(crate) fn read_sched(process: i32, tid: i32) -> Option<SchedRecord> {
    let dir = ProcDir::thread(process, tid);
    let before = dir.stat().ok()?;
    let (exec_start_ns, run_ns, voluntary_switches) = parse_sched(&dir.text("sched").ok()?)?;
    let after = dir.stat().ok()?;
    // The kernel may move a task to another CPU even while it sleeps. It then sets `se.exec_start` to 0.
    let is_dated = before.processor == after.processor && before.state == 'S' && after.state == 'S';
    Some(SchedRecord {
        asleep_since_ns: (is_dated && exec_start_ns != 0).then_some(exec_start_ns),
        run_ns,
        voluntary_switches,
        cpu: after.processor,
    })
}

/// How often a thread has gone to sleep.
pub(crate) fn voluntary_switches(process: i32, tid: i32) -> Option<u64> {
    Some(parse_sched(&ProcDir::thread(process, tid).text("sched").ok()?)?.2)
}

/// Reads the text of `/proc/PID/sched`: when the thread was last on a CPU, for how long it has run (both in
/// nanoseconds), and how often it went to sleep.
pub(crate) fn parse_sched(text: &str) -> Option<(u64, u64, u64)> {
    let value = |key: &str| {
        text.lines()
            .find(|l| l.starts_with(key))?
            .rsplit(':')
            .next()
            .map(str::trim)
    };
    let time = |key: &str| {
        let (millis, nanos) = value(key)?.split_once('.')?;
        Some(millis.parse::<u64>().ok()? * 1_000_000 + nanos.parse::<u64>().ok()?)
    };
    Some((
        time("se.exec_start")?,
        time("se.sum_exec_runtime")?,
        value("nr_voluntary_switches")?.parse().ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sched_is_read() {
        let text = "cat (1733, #threads: 1)\n---\nse.exec_start             :        971156.978116\n\
                    se.sum_exec_runtime       :             1.000020\n\
                    nr_voluntary_switches     :                    7\n";
        assert_eq!(parse_sched(text), Some((971_156_978_116, 1_000_020, 7)));
    }
}
