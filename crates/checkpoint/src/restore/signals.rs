//! Restores signal actions and timers. All signals are blocked meanwhile, so pending signals stay pending.

use crate::restore::Blank;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Signals, Timer};
use dunlin_sys::nr;
use dunlin_sys::script::Script;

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

/// Makes the timers. The first thread runs the scripts. `late_ns` is the time since their state was read.
pub fn set_timers(blank: &Blank, signals: &Signals, late_ns: u64) -> Result<(), RestoreError> {
    /// CLOCK_PROCESS_CPUTIME_ID and CLOCK_THREAD_CPUTIME_ID do not advance during a freeze. Other CPU clocks have
    /// negative numbers.
    const CPU_CLOCKS: [i32; 2] = [2, 3];
    let mut timers: Vec<&Timer> = signals.timers.iter().collect();
    // If ids must be skipped, the lower ones must come first.
    timers.sort_by_key(|timer| timer.id);
    for timer in timers {
        let mut timer = timer.clone();
        let stands_still = timer.clock < 0 || CPU_CLOCKS.contains(&timer.clock);
        if timer.remaining_ns != 0 && !stands_still {
            timer.remaining_ns = timer.remaining_ns.saturating_sub(late_ns).max(1);
        }
        make_timer(blank, &timer)?;
    }
    let mut script = Script::new(&blank.tracee.foothold.arena);
    for (which, [interval, value]) in (0u64..).zip(&signals.interval_timers) {
        if *value == 0 && *interval == 0 {
            continue;
        }
        // While the signal of a periodic ITIMER_REAL is pending, the kernel shows no remaining time. It starts the
        // timer again when the signal is taken. Here, a remaining time of 0 would turn the timer off.
        let value = match (which, *value) {
            (0, 0) => *interval,
            (0, left) => left.saturating_sub(late_ns / 1000).max(1),
            (_, left) => left,
        };
        let words = [
            interval / 1_000_000,
            interval % 1_000_000,
            value / 1_000_000,
            value % 1_000_000,
        ];
        let value = script.bytes(&words.map(u64::to_le_bytes).concat());
        script.call("setitimer", nr::SETITIMER, &[which, value.address, 0]);
    }
    blank.tracee.run(blank.tracee.host, script, "setting interval timers")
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
    let nanos = 1_000_000_000;
    let words = [
        timer.interval_ns / nanos,
        timer.interval_ns % nanos,
        timer.remaining_ns / nanos,
        timer.remaining_ns % nanos,
    ];
    let mut script = Script::new(&blank.tracee.foothold.arena);
    let spec = script.bytes(&words.map(u64::to_le_bytes).concat());
    script.call(
        "timer_settime",
        nr::TIMER_SETTIME,
        &[timer.id as u64, 0, spec.address, 0],
    );
    blank.tracee.run(blank.tracee.host, script, "setting a timer")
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
