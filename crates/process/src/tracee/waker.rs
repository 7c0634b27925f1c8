//! Ends repeated system calls when the rest of their time is over.
//!
//! If our stop made a call with a timeout fail with EINTR, the thread repeats it (see [`crate::tracee::ended`]) with
//! the full timeout. We must not shorten the timeout, because it is in memory or in a register that the program may
//! read again. So a thread of the daemon waits until the time is over. If the program's thread is still in the same
//! call then, it is stopped again and gets the result of a timeout.
//!
//! A thread that has done anything else since is left alone. So is a process that is [claimed](claim) by a capture.

use super::borrowed::Borrowed;
use super::{ended, known_sleeps, restart, woken};
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Running, Stop, TraceError};
use dunlin_sys::stall::{StallError, Subject, Task};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Condvar, Mutex, Once};
use std::time::{Duration, Instant};

/// The pause before the next attempt to end a call that cannot be ended now.
const RETRY_PAUSE: Duration = Duration::from_millis(2);
/// The most attempts for one call.
const MAX_TRIES: u32 = 500;
/// How long an attempt waits for an escort to give way. The calls of all other processes wait meanwhile.
const ESCORT_PATIENCE: Duration = Duration::from_millis(10);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a thread that does not stop holds up the calls of other processes.
const PATIENCE: Duration = Duration::from_millis(100);
const END_CALL: Task = Task::within("dunlin-waker", PATIENCE);

/// A call to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at_ns: u64,
    process: i32,
    tid: i32,
    /// The end of the call, by which [`known_sleeps`] identifies it.
    ends_ns: u64,
    tries: u32,
}

#[derive(Default)]
struct Schedule {
    due: BTreeSet<Due>,
    claimed: BTreeMap<i32, u32>,
    /// The calls whose threads this module traces.
    acting: BTreeSet<Due>,
}

static SCHEDULE: Mutex<Schedule> = Mutex::new(Schedule {
    due: BTreeSet::new(),
    claimed: BTreeMap::new(),
    acting: BTreeSet::new(),
});
static SCHEDULE_CHANGED: Condvar = Condvar::new();
static HAS_ACTED: Condvar = Condvar::new();
static START: Once = Once::new();

/// Keeps this module from tracing a process while it exists.
#[derive(Debug)]
pub struct Claim(i32);

/// Claims a process that the caller is about to trace. When this returns, this module traces none of its threads.
pub fn claim(process: i32) -> Claim {
    let mut schedule = lock(&SCHEDULE);
    *schedule.claimed.entry(process).or_default() += 1;
    let is_traced = |schedule: &mut Schedule| schedule.acting.iter().any(|it| [it.process, it.tid].contains(&process));
    drop(HAS_ACTED.wait_while(schedule, is_traced));
    Claim(process)
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut schedule = lock(&SCHEDULE);
        if let Some(count) = schedule.claimed.get_mut(&self.0) {
            *count -= 1;
            if *count == 0 {
                schedule.claimed.remove(&self.0);
            }
        }
    }
}

/// Schedules the end of the call that a thread continues after its release. `ends_ns` is in CLOCK_MONOTONIC.
pub(crate) fn schedule(process: i32, tid: i32, ends_ns: u64) {
    START.call_once(|| {
        let started = dunlin_sys::threads::spawn("dunlin-waker", work);
        if let Err(error) = started {
            tracing::warn!(%error, "timed calls that a move interrupts will take their time anew");
        }
    });
    let due = Due {
        at_ns: ends_ns,
        process,
        tid,
        ends_ns,
        tries: 0,
    };
    lock(&SCHEDULE).due.insert(due);
    SCHEDULE_CHANGED.notify_one();
}

fn work() {
    loop {
        let due = next();
        let Some(acting) = Acting::begin(due) else {
            // Wait for the end of the claim, however long it takes. This does not count as an attempt.
            retry(due, 0, RETRY_PAUSE);
            continue;
        };
        match END_CALL.run(Subject::Process(due.tid), move || acting.attempt()) {
            Ok(()) | Err(StallError::Late) => {}
            Err(StallError::Refused | StallError::NoThread(_)) => retry(due, due.tries + 1, PATIENCE),
        }
    }
}

/// Makes the claims of a process wait.
struct Acting(Due);

impl Acting {
    /// `None` if the process is claimed.
    fn begin(due: Due) -> Option<Acting> {
        let mut schedule = lock(&SCHEDULE);
        (!schedule.claimed.contains_key(&due.process) && schedule.acting.insert(due)).then(|| Acting(due))
    }

    fn attempt(self) {
        match end(&self.0) {
            Ok(true) | Err(TraceError::Gone { .. }) => {}
            Ok(false) => retry(self.0, self.0.tries + 1, RETRY_PAUSE),
            Err(error) => tracing::debug!(tid = self.0.tid, %error, "a timed call is not ended"),
        }
    }
}

impl Drop for Acting {
    fn drop(&mut self) {
        lock(&SCHEDULE).acting.remove(&self.0);
        HAS_ACTED.notify_all();
    }
}

fn retry(due: Due, tries: u32, pause: Duration) {
    if tries < MAX_TRIES {
        let at_ns = known_sleeps::monotonic_ns() + pause.as_nanos() as u64;
        lock(&SCHEDULE).due.insert(Due { at_ns, tries, ..due });
        SCHEDULE_CHANGED.notify_one();
    }
}

/// Waits until the time of the next call is over.
fn next() -> Due {
    let mut schedule = lock(&SCHEDULE);
    loop {
        let now = known_sleeps::monotonic_ns();
        let Some(first) = schedule.due.first().copied() else {
            schedule = SCHEDULE_CHANGED.wait(schedule).ignore_poison();
            continue;
        };
        if first.at_ns <= now {
            schedule.due.pop_first();
            return first;
        }
        let left = Duration::from_nanos(first.at_ns - now);
        (schedule, _) = SCHEDULE_CHANGED.wait_timeout(schedule, left).ignore_poison();
    }
}

/// Ends the call if the thread is still in it. Returns `false` if it must be tried again.
fn end(due: &Due) -> Result<bool, TraceError> {
    match known_sleeps::is_still_in(due.process, due.tid, due.ends_ns) {
        known_sleeps::Whereabouts::Elsewhere => Ok(true),
        known_sleeps::Whereabouts::OnItsWay => Ok(false),
        known_sleeps::Whereabouts::InIt => stop_and_end(due),
    }
}

/// The thread runs until it is stopped, so it may be in its next call by then.
fn stop_and_end(due: &Due) -> Result<bool, TraceError> {
    let Due { process, tid, .. } = *due;
    let is_due = |again| known_sleeps::is_stopped_in(process, tid, &again, due.ends_ns);
    let running = match Running::seize_within(tid, Default::default(), ESCORT_PATIENCE) {
        Ok(running) => running,
        // Another tracer has the thread for a moment: the one that has just released it, an escort, or a debugger.
        Err(TraceError::Refused { .. }) => return Ok(false),
        Err(error) => return Err(error),
    };
    let (thread, stop) = running.stop(Instant::now() + STOP_TIMEOUT)?;
    thread.suspend_filters()?;
    let mut thread = Borrowed::new(thread)?;
    let own = *thread.own();
    let leader_mask = ProcDir::process(process).status().map_or(0, |status| status.blocked);
    let again = ended::made_again(&own.registers)
        .filter(|_| stop == Stop::Interrupt && !ended::is_signalled(process, tid, own.mask, leader_mask));
    if let Some(again) = again {
        let mut registers = again;
        if is_due(again) {
            registers = ended::interrupted(&again);
            registers.rax = ended::answer(again.rax as i64) as u64;
            registers.orig_rax = u64::MAX;
        }
        thread.own_mut().registers = registers;
    } else if restart::again(&own.registers).is_some_and(is_due) {
        thread.own_mut().registers = restart::timed_out(&own.registers);
    } else {
        woken::continue_write(&mut thread);
    }
    thread.release()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    /// It prints the result of each epoll_wait(2): 1 for a byte, and 0 for a timeout.
    const WAITS: &str = "
import ctypes, os, select
watch, events = select.epoll(), ctypes.create_string_buffer(12)
watch.register(0, select.EPOLLIN)
while True:
    ready = ctypes.CDLL(None).syscall(232, watch.fileno(), events, 1, 600000, 0, 0)
    if ready and not os.read(0, 1): break
    os.write(1, b'%d' % ready)
";

    #[test]
    fn a_late_stop_does_not_end_the_next_call() {
        for (is_late, results) in [(false, b"01"), (true, b"11")] {
            let mut python = Command::new("/usr/bin/python3");
            python.args(["-c", WAITS]).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut child = python.spawn().unwrap();
            let (tid, mut input) = (child.id() as i32, child.stdin.take().unwrap());
            let switches = || known_sleeps::voluntary_switches(tid, tid).unwrap();
            let await_call = |after: u64| {
                while switches() <= after || !ProcDir::process(tid).text("syscall").unwrap().starts_with("232 ") {
                    std::thread::sleep(RETRY_PAUSE);
                }
            };
            await_call(0);
            let running = Running::seize(tid, Default::default()).unwrap();
            let mut thread = Borrowed::new(running.stop(Instant::now() + STOP_TIMEOUT).unwrap().0).unwrap();
            let again = ended::made_again(&thread.own().registers).unwrap();
            thread.own_mut().registers = again;
            let (ends_ns, released) = (known_sleeps::monotonic_ns() + 600_000_000_000, switches());
            known_sleeps::remember(tid, &again, again.rax as i64, ends_ns);
            crate::tracee::sleep::let_go(tid, tid);
            thread.release().unwrap();
            await_call(released);
            if is_late {
                input.write_all(b"x").unwrap();
                await_call(released + 1);
            }
            let due = *lock(&SCHEDULE).due.iter().find(|it| it.tid == tid).unwrap();
            assert!(stop_and_end(&due).unwrap());
            input.write_all(b"x").unwrap();
            drop(input);
            let mut printed = Vec::new();
            child.stdout.take().unwrap().read_to_end(&mut printed).unwrap();
            assert_eq!(printed, results);
            assert!(child.wait().unwrap().success());
        }
    }
}
