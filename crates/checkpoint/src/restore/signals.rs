//! Restores signal actions and timers. All signals are blocked meanwhile, so pending signals stay pending.

use crate::restore::{Blank, scripts};
use dunlin_process::descriptors::timer::phases::{Period, Stopwatch, is_cpu_clock};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, Signals, Timer};
use dunlin_sys::nr;
use dunlin_sys::script::{Answers, Script};

const SIGKILL: u64 = 9;
const SIGSTOP: u64 = 19;
const PR_TIMER_CREATE_RESTORE_IDS: u64 = 77;
const CLOCK_MONOTONIC: i32 = 1;
const SIGEV_NONE: i32 = 1;
/// How many timer ids are skipped at most, at about a microsecond each. Before Linux 6.15
/// (PR_TIMER_CREATE_RESTORE_IDS), a process cannot choose an id. Ids are given out in ascending order, so we create and
/// delete timers until the wanted id is next.
const MAX_COUNTED_TIMERS: i32 = 1 << 20;

/// Sets the signal actions that differ from `before`, or all of them if `before` is `None`.
pub fn set_actions(blank: &Blank, before: Option<&[[u64; 4]]>, actions: &[[u64; 4]]) -> Result<(), RestoreError> {
    if actions.len() != 64 {
        return Err(RestoreError::Unsound {
            pid: blank.tracee.pid,
            why: "not 64 signal actions",
        });
    }
    let mut script = Script::new(&blank.tracee.foothold.arena);
    for (signal, action) in (1u64..).zip(actions) {
        let unchanged = before.is_some_and(|before| before.get(signal as usize - 1) == Some(action));
        if signal == SIGKILL || signal == SIGSTOP || unchanged {
            continue;
        }
        let bytes: Vec<u8> = action.iter().flat_map(|word| word.to_le_bytes()).collect();
        let action = script.bytes(&bytes);
        script.call("rt_sigaction", nr::RT_SIGACTION, &[signal, action.address, 0, 8]);
    }
    blank.tracee.run(blank.tracee.host, script, "setting signal actions")
}

/// Makes the timers of all blanks, and arms them. The first threads run the scripts.
pub fn set_timers(blanks: &[Blank], essences: &[&Essence]) -> Result<(), RestoreError> {
    let mut jobs = Vec::new();
    for (blank, essence) in blanks.iter().zip(essences) {
        let mut arm = |timer, [interval, left]: [u64; 2], has_run_on: bool| {
            let read_ns = (has_run_on && left > 0).then_some(essence.clocks_ns[0]);
            jobs.push((
                blank,
                blank.tracee.host,
                Arming {
                    timer,
                    interval,
                    left,
                    read_ns,
                },
            ));
        };
        let mut timers: Vec<&Timer> = essence.signals.timers.iter().collect();
        // If ids must be skipped, the lower ones must come first.
        timers.sort_by_key(|timer| timer.id);
        for timer in timers {
            make_timer(blank, timer)?;
            arm(
                TimerId::Posix(timer.id),
                [timer.interval_ns, timer.remaining_ns],
                !is_cpu_clock(timer.clock),
            );
        }
        for (which, [interval, left]) in (0u64..)
            .zip(essence.signals.interval_timers)
            .filter(|it| it.1 != [0, 0])
        {
            // While the signal of a periodic ITIMER_REAL is pending, the kernel shows no remaining time. It starts the
            // timer again when the signal is taken. Here, a remaining time of 0 would turn the timer off.
            let value = [interval, if (which, left) == (0, 0) { interval } else { left }];
            arm(TimerId::Interval(which), value, which == 0);
        }
    }
    scripts::run_all(
        jobs,
        "setting a timer",
        |script, blank, arming| (arming.add(script, blank), arming),
        |answers, blank, (added, arming)| {
            arming.remember_phase(answers, blank, added);
            Ok(())
        },
    )
}

#[derive(Clone, Copy)]
enum TimerId {
    /// Of timer_create(2). It counts nanoseconds.
    Posix(i32),
    /// Of setitimer(2). It counts microseconds.
    Interval(u64),
}

/// The interval and the remaining time that a timer gets.
struct Arming {
    timer: TimerId,
    interval: u64,
    left: u64,
    /// When they were read, by the process's clock. `None` if the timer has stood still since.
    read_ns: Option<i64>,
}

impl Arming {
    fn unit_ns(&self) -> u64 {
        match self.timer {
            TimerId::Posix(_) => 1,
            TimerId::Interval(_) => 1000,
        }
    }

    /// Adds the call. Also returns the time that is left by now.
    fn add(&self, script: &mut Script<'_>, blank: &Blank) -> (Stopwatch, u64) {
        let per_second = 1_000_000_000 / self.unit_ns();
        let late = self.read_ns.map(|then| blank.ns_since(then) / self.unit_ns());
        let left = late.map_or(self.left, |late| self.left.saturating_sub(late).max(1));
        let words = [
            self.interval / per_second,
            self.interval % per_second,
            left / per_second,
            left % per_second,
        ];
        let value = script.bytes(&words.map(u64::to_le_bytes).concat()).address;
        let (stopwatch, _) = Stopwatch::around(script, |script| match self.timer {
            TimerId::Posix(id) => script.call("timer_settime", nr::TIMER_SETTIME, &[id as u64, 0, value, 0]),
            TimerId::Interval(which) => script.call("setitimer", nr::SETITIMER, &[which, value, 0]),
        });
        (stopwatch, left)
    }

    fn remember_phase(&self, answers: &Answers<'_>, blank: &Blank, (stopwatch, still_left): (Stopwatch, u64)) {
        let (offset_ns, in_ns) = (blank.clock_offsets[0], |time: u64| time.saturating_mul(self.unit_ns()));
        if let Some(read_ns) = self.read_ns
            && let Some(period) = Period::monotonic(blank.tracee.host, in_ns(self.interval))
            && let Some(real_ns) = stopwatch.expiration(answers, offset_ns, in_ns(still_left))
        {
            period.remember_between(
                real_ns,
                read_ns
                    .saturating_sub(offset_ns)
                    .saturating_add_unsigned(in_ns(self.left)),
            );
        }
    }
}

/// Skips ids up to that of the first timer. This is done before the freeze, because it may take long on older kernels.
pub fn skip_timer_ids_early(blank: &Blank, signals: &Signals) -> Result<(), RestoreError> {
    let Some(first) = signals.timers.iter().map(|timer| timer.id).min() else {
        return Ok(());
    };
    // The check below uses up id 0.
    if first == 0 || chooses_numbers(blank)? {
        return Ok(());
    }
    let none = Timer {
        notify: SIGEV_NONE,
        clock: CLOCK_MONOTONIC,
        ..signals.timers[0].clone()
    };
    let made = create(blank, &none)?;
    delete(blank, made)?;
    count(blank, made.saturating_add(1), first)
}

/// Whether this kernel lets a process choose the id of a timer.
fn chooses_numbers(blank: &Blank) -> Result<bool, RestoreError> {
    const GET: u64 = 2;
    let mut script = Script::new(&blank.tracee.foothold.arena);
    let asked = script.attempt("prctl", nr::PRCTL, &[PR_TIMER_CREATE_RESTORE_IDS, GET, 0, 0, 0]);
    let answers = script
        .run(&blank.tracee.leader)
        .during(blank.tracee.pid, "asking how timers are numbered")?;
    Ok(answers.of(asked) >= 0)
}

fn make_timer(blank: &Blank, timer: &Timer) -> Result<(), RestoreError> {
    let made = create(blank, timer)?;
    if made != timer.id {
        delete(blank, made)?;
        count(blank, made.saturating_add(1), timer.id)?;
        let made = create(blank, timer)?;
        if made != timer.id {
            return Err(no_number(blank));
        }
    }
    Ok(())
}

/// Creates a timer and returns its id. It has the requested id if the kernel supports that.
fn create(blank: &Blank, timer: &Timer) -> Result<i32, RestoreError> {
    let mut script = Script::new(&blank.tracee.foothold.arena);
    script.attempt("prctl", nr::PRCTL, &[PR_TIMER_CREATE_RESTORE_IDS, 1, 0, 0, 0]);
    let event = script.bytes(&event(timer));
    let id = script.bytes(&timer.id.to_le_bytes());
    script.call(
        "timer_create",
        nr::TIMER_CREATE,
        &[timer.clock as u64, event.address, id.address],
    );
    script.attempt("prctl", nr::PRCTL, &[PR_TIMER_CREATE_RESTORE_IDS, 0, 0, 0, 0]);
    let answers = script
        .run(&blank.tracee.leader)
        .during(blank.tracee.pid, "making a timer")?;
    let made = answers.bytes(id);
    Ok(i32::from_le_bytes([made[0], made[1], made[2], made[3]]))
}

fn delete(blank: &Blank, id: i32) -> Result<(), RestoreError> {
    let mut script = Script::new(&blank.tracee.foothold.arena);
    script.call("timer_delete", nr::TIMER_DELETE, &[id as u64]);
    blank.tracee.run(blank.tracee.host, script, "counting timers")
}

/// Uses up the ids from `next` on, so that `wanted` is the next one.
fn count(blank: &Blank, next: i32, wanted: i32) -> Result<(), RestoreError> {
    if !(next..=next.saturating_add(MAX_COUNTED_TIMERS)).contains(&wanted) {
        return Err(no_number(blank));
    }
    let mut none = [0u8; 64];
    none[12..16].copy_from_slice(&SIGEV_NONE.to_le_bytes());
    let mut numbers = next..wanted;
    while !numbers.is_empty() {
        let mut script = Script::new(&blank.tracee.foothold.arena);
        let (event, id) = (script.bytes(&none), script.space(4));
        while script.has_room()
            && let Some(number) = numbers.next()
        {
            script.attempt(
                "timer_create",
                nr::TIMER_CREATE,
                &[CLOCK_MONOTONIC as u64, event.address, id.address],
            );
            script.attempt("timer_delete", nr::TIMER_DELETE, &[number as u64]);
        }
        blank.tracee.run(blank.tracee.host, script, "counting timers")?;
    }
    Ok(())
}

/// A `struct sigevent`.
fn event(timer: &Timer) -> [u8; 64] {
    let mut event = [0u8; 64];
    event[..8].copy_from_slice(&timer.value.to_le_bytes());
    event[8..12].copy_from_slice(&timer.signal.to_le_bytes());
    event[12..16].copy_from_slice(&timer.notify.to_le_bytes());
    event[16..20].copy_from_slice(&timer.thread.map_or(0, |t| t.0).to_le_bytes());
    event
}

fn no_number(blank: &Blank) -> RestoreError {
    RestoreError::Unsound {
        pid: blank.tracee.pid,
        why: "a timer's number cannot be had on this kernel (Linux 6.15 or newer gives any)",
    }
}
