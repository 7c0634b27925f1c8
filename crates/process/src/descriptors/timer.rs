//! Timers, see timerfd_create(2).
//!
//! A timer travels with the time at which it expires, by the clock that the program sees. So it expires then, however
//! long the move takes. Expirations that were not read yet travel as a number.
//!
//! The kernel does not tell whether a clock change has already cancelled a timer with TFD_TIMER_CANCEL_ON_SET. If it
//! looks as if one has, the timer cannot move now.

pub mod phases;

use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::tracee::clocks::clock_offsets;
use dunlin_sys::fdcalls;
use dunlin_sys::procfs::{ParseError, ProcDir, machine, special};
use phases::Period;
use rustix::fs::{OFlags, Timespec};
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, clock_gettime, timerfd_create,
    timerfd_gettime, timerfd_settime,
};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The state of a timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimerFd {
    /// The clock's number.
    pub clock: i32,
    /// The flags of the last timerfd_settime(2): TFD_TIMER_ABSTIME and TFD_TIMER_CANCEL_ON_SET.
    pub flags: u32,
    /// The next expiration in nanoseconds, by the process's own clock. A relative timer of CLOCK_REALTIME uses
    /// CLOCK_MONOTONIC here. `None` if the timer is not armed.
    pub expires_ns: Option<i64>,
    /// The time between further expirations in nanoseconds. 0 if there is only one.
    pub interval_ns: u64,
    /// The expirations that were not read yet.
    pub ticks: u64,
}

const ABSOLUTE: u32 = 1;
const CANCEL_ON_SET: u32 = 2;
const NANOS: i64 = 1_000_000_000;
/// How long a freeze waits for the kernel to count the expirations that are due.
const COUNTED_WITHIN_NS: i64 = NANOS / 4;
/// How late the kernel is taken to be at most, if `/proc/timer_list` is hidden.
const USUAL_DELAY_NS: i64 = 5_000_000;

impl Kind for TimerFd {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target() == b"anon_inode:[timerfd]")
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        if let Some(refusal) = look.refuse_sharers()? {
            return Ok(Err(refusal));
        }
        Ok(read(look)?.map(Captured::State))
    }

    fn recapture(&self, look: &Look<'_>, frozen: &mut dyn Frozen) -> Found<Captured<Self>> {
        let first = read(look)?;
        if !first.as_ref().is_ok_and(|it| it.expires_ns.is_none() && it.ticks == 0) {
            return Ok(first.map(Captured::State));
        }
        // A timer that is due looks like one that is off, until its CPU has taken the interrupt.
        match await_counts(frozen.counted_until_ns(), machine::next_timer) {
            true => Ok(read(look)?.map(Captured::State)),
            false => look.not_now("the kernel is late with its timers"),
        }
    }

    fn refuse_sharing(look: &Look<'_>) -> io::Result<Option<Refusal>> {
        look.refuse_newcomers()
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let made = make(self, making.tracee.host, making.flags);
        making.during("making a timer", made).map(Ok)
    }

    fn change(&self, before: &TimerFd, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        if self.clock != before.clock {
            return Ok(false);
        }
        let changed = making.made().and_then(|fd| set(fd, self, making.tracee.host));
        making.during("setting a timer", changed)?;
        Ok(true)
    }

    fn is_shown_by(&self, info: &str) -> Result<bool, ParseError> {
        // The timer may have expired since.
        let found = special::timer(info)?;
        let shown = (found.clock, found.flags, found.interval_ns);
        Ok(shown == (self.clock, self.flags, self.interval_ns) && found.ticks >= self.ticks)
    }

    fn make_readable(&self, making: &mut Making<'_, '_>) -> io::Result<bool> {
        if self.ticks == 0 {
            fdcalls::set_ticks(making.made()?.as_fd(), 1)?;
        }
        Ok(self.ticks == 0)
    }

    fn undo_readable(&self, making: &mut Making<'_, '_>) -> io::Result<()> {
        set(making.made()?, self, making.tracee.host)
    }
}

fn read(look: &Look<'_>) -> Found<TimerFd> {
    let (info, now) = ask(look, look.handle()?)?;
    let clock = clock_of(info.clock, info.flags)?;
    let offset = match is_real(info.clock, info.flags) {
        true => 0,
        false => clock_offsets(look.dir)[usize::from(clock == ClockId::Boottime)],
    };
    if info.flags & CANCEL_ON_SET != 0 && info.interval_ns == 0 && info.ticks > 0 && info.remaining_ns > 0 {
        return look.refuse(
            "its clock was set, and the program does not know it yet (TFD_TIMER_CANCEL_ON_SET)",
            "try again when the program has read it",
        );
    }
    let (fd, period) = (look.handle()?, period(look.host, clock, info.interval_ns));
    let is_armed = info.remaining_ns > 0 || is_between_ticks(&info);
    Ok(Ok(TimerFd {
        clock: info.clock,
        flags: info.flags,
        expires_ns: is_armed.then(|| period.correct(fd, now + info.remaining_ns as i64) + offset),
        interval_ns: info.interval_ns,
        ticks: info.ticks,
    }))
}

fn period(host: i32, clock: ClockId, interval_ns: u64) -> Period {
    Period {
        host,
        clock,
        interval_ns: interval_ns as i64,
    }
}

/// Whether a timer with an interval is due again. It is armed, but does not show its next expiration.
fn is_between_ticks(info: &special::Timer) -> bool {
    info.remaining_ns == 0 && info.interval_ns > 0 && info.ticks > 0
}

/// Waits until the kernel has counted all expirations that are due now. Returns `false` if that takes too long.
fn await_counts(counted_until_ns: &mut i64, mut next_timer: impl FnMut() -> Option<i64>) -> bool {
    let began = now_ns(ClockId::Monotonic);
    while *counted_until_ns < began {
        let now = now_ns(ClockId::Monotonic);
        if now - began > COUNTED_WITHIN_NS {
            return false;
        }
        *counted_until_ns = now.saturating_add(next_timer().unwrap_or(-USUAL_DELAY_NS));
    }
    true
}

/// Reads a timer, and then its clock. The time between the two readings makes the restored timer late. So if it was
/// long, both are read again. So is a timer between two ticks, whose interval may be shorter than a look.
fn ask(look: &Look<'_>, fd: BorrowedFd<'_>) -> io::Result<(special::Timer, i64)> {
    const NEAR_NS: i64 = 10_000;
    const LOOKS: u32 = 4;
    const LOOKS_BETWEEN_TICKS: u32 = 32;
    let mut best = None;
    for looks in 1..=LOOKS_BETWEEN_TICKS {
        // This call makes the kernel count the expirations of an interval timer.
        timerfd_gettime(fd)?;
        let before = now_ns(ClockId::Monotonic);
        let info = special::timer(&look.info()?)?;
        let now = now_ns(clock_of(info.clock, info.flags)?);
        let doubt = (is_between_ticks(&info), now_ns(ClockId::Monotonic) - before);
        if best.is_none_or(|(_, _, least)| doubt < least) {
            best = Some((info, now, doubt));
        }
        if best.is_some_and(|(_, _, (is_between, took))| !is_between && (took < NEAR_NS || looks >= LOOKS)) {
            break;
        }
    }
    best.map(|(info, now, _)| (info, now))
        .ok_or(io::ErrorKind::TimedOut.into())
}

/// Makes a timer. `host` is the PID on this machine of the process whose clocks `timer` refers to.
fn make(timer: &TimerFd, host: i32, flags: OFlags) -> io::Result<OwnedFd> {
    let clock = match timer.clock {
        0 => TimerfdClockId::Realtime,
        1 => TimerfdClockId::Monotonic,
        7 => TimerfdClockId::Boottime,
        8 => TimerfdClockId::RealtimeAlarm,
        9 => TimerfdClockId::BoottimeAlarm,
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let mut how = TimerfdFlags::CLOEXEC;
    how.set(TimerfdFlags::NONBLOCK, flags.contains(OFlags::NONBLOCK));
    let fd = timerfd_create(clock, how)?;
    set(&fd, timer, host)?;
    Ok(fd)
}

/// Sets a timer that has the right clock already.
fn set(fd: &OwnedFd, timer: &TimerFd, host: i32) -> io::Result<()> {
    const TRIES: u32 = 16;
    let clock = clock_of(timer.clock, timer.flags)?;
    let offsets = clock_offsets(&ProcDir::process(host));
    let offset = match is_real(timer.clock, timer.flags) {
        true => 0,
        false => offsets[usize::from(clock == ClockId::Boottime)],
    };
    let mut timer = *timer;
    timer.expires_ns = timer.expires_ns.map(|expires_ns| expires_ns - offset);
    for tried in 0..TRIES {
        // An interval may be shorter than these calls take. So each further try counts more expirations in advance.
        let lead_ns = if timer.interval_ns > 0 {
            (1000 << tried) - 1000
        } else {
            0
        };
        count_passed(&mut timer, now_ns(clock) + lead_ns);
        arm(fd, &timer, clock)?;
        if timer.ticks > 0 {
            fdcalls::set_ticks(fd.as_fd(), timer.ticks)?;
        }
        let Some(expires_ns) = timer.expires_ns else {
            return Ok(());
        };
        // An expiration between these two calls would not be counted, so try again.
        if timer.ticks == 0 || now_ns(clock) < expires_ns {
            period(host, clock, timer.interval_ns).remember(fd.as_fd(), expires_ns);
            return Ok(());
        }
    }
    Err(io::Error::other("it expires faster than it can be set"))
}

/// Adds the expirations that are due by now to the count. The kernel would count only one for a relative timer. It counts
/// the only one of a timer without an interval itself.
fn count_passed(timer: &mut TimerFd, now: i64) {
    let is_counted = timer.ticks > 0 || timer.interval_ns > 0;
    let Some(expires_ns) = timer.expires_ns.as_mut().filter(|e| is_counted && **e <= now) else {
        return;
    };
    if timer.interval_ns == 0 {
        (timer.ticks, timer.expires_ns) = (timer.ticks + 1, None);
        return;
    }
    let passed = (now - *expires_ns) as u64 / timer.interval_ns + 1;
    timer.ticks += passed;
    *expires_ns += (passed * timer.interval_ns) as i64;
}

/// Arms a timer. `timer.expires_ns` must refer to this daemon's clocks.
fn arm(fd: &OwnedFd, timer: &TimerFd, clock: ClockId) -> io::Result<()> {
    let value = timer.expires_ns.map(|expires_ns| match timer.flags & ABSOLUTE {
        0 => expires_ns - now_ns(clock),
        _ => expires_ns,
    });
    let spec = Itimerspec {
        it_interval: timespec(timer.interval_ns as i64),
        // A value of 0 would turn the timer off.
        it_value: timespec(value.map_or(0, |value| value.max(1))),
    };
    timerfd_settime(fd, TimerfdTimerFlags::from_bits_retain(timer.flags), &spec)?;
    Ok(())
}

/// Whether the expiration follows the time of day.
fn is_real(clock: i32, flags: u32) -> bool {
    clock == 8 || (clock == 0 && flags & ABSOLUTE != 0)
}

/// The clock that `expires_ns` refers to.
fn clock_of(clock: i32, flags: u32) -> io::Result<ClockId> {
    match clock {
        0 if flags & ABSOLUTE == 0 => Ok(ClockId::Monotonic),
        0 | 8 => Ok(ClockId::Realtime),
        1 => Ok(ClockId::Monotonic),
        7 | 9 => Ok(ClockId::Boottime),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a timer of clock {clock}"),
        )),
    }
}

fn now_ns(clock: ClockId) -> i64 {
    let now = clock_gettime(clock);
    now.tv_sec * NANOS + now.tv_nsec
}

fn timespec(ns: i64) -> Timespec {
    Timespec {
        tv_sec: ns / NANOS,
        tv_nsec: ns % NANOS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    fn info(fd: &OwnedFd) -> special::Timer {
        let own = ProcDir::own();
        special::timer(&own.text(&format!("fdinfo/{}", fd.as_raw_fd())).unwrap()).unwrap()
    }

    #[test]
    fn a_timer_keeps_its_expiration_and_its_ticks() {
        let host = std::process::id() as i32;
        for (clock, flags) in [
            (1, 0),
            (1, ABSOLUTE),
            (7, ABSOLUTE),
            (0, 0),
            (0, ABSOLUTE | CANCEL_ON_SET),
        ] {
            let now = now_ns(clock_of(clock, flags).unwrap());
            let timer = TimerFd {
                clock,
                flags,
                expires_ns: Some(now + 3_600 * NANOS),
                interval_ns: 77,
                ticks: 5,
            };
            let fd = make(&timer, host, OFlags::NONBLOCK).unwrap();
            let found = info(&fd);
            assert_eq!(
                (found.clock, found.flags, found.interval_ns, found.ticks),
                (clock, flags, 77, 5)
            );
            assert!(found.remaining_ns > 3_590 * NANOS as u64 && found.remaining_ns <= 3_600 * NANOS as u64);
        }
    }

    #[test]
    fn a_periodic_timer_passes_its_exact_phase_on_until_it_is_set_anew() {
        let (host, clock, interval_ns) = (std::process::id() as i32, ClockId::Monotonic, 3_600 * NANOS as u64);
        let read = |fd: &OwnedFd| {
            period(host, clock, interval_ns).correct(fd.as_fd(), info(fd).remaining_ns as i64 + now_ns(clock))
        };
        for flags in [0, ABSOLUTE] {
            let wanted = now_ns(clock) + 3_000 * NANOS;
            let mut timer = TimerFd {
                clock: 1,
                flags,
                expires_ns: Some(wanted),
                interval_ns,
                ticks: 0,
            };
            let fd = make(&timer, host, OFlags::empty()).unwrap();
            assert_eq!(read(&fd), wanted);
            timer.expires_ns = Some(wanted + 600 * NANOS);
            arm(&fd, &timer, clock).unwrap();
            assert!(Some(read(&fd)) >= timer.expires_ns);
        }
    }

    #[test]
    fn a_due_timer_has_its_tick_after_the_wait() {
        for _ in 0..1000 {
            let fd = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK).unwrap();
            let (it_interval, it_value) = (timespec(0), timespec(20_000));
            timerfd_settime(&fd, TimerfdTimerFlags::empty(), &Itimerspec { it_interval, it_value }).unwrap();
            while timerfd_gettime(&fd).unwrap().it_value.tv_nsec > 0 {}
            while !await_counts(&mut 0, machine::next_timer) {}
            assert_eq!(rustix::io::read(&fd, &mut [0; 8]), Ok(8));
        }
    }

    #[test]
    fn a_kernel_that_stays_late_is_not_believed() {
        assert!(!await_counts(&mut 0, || Some(-NANOS)));
    }

    #[test]
    fn expirations_during_the_move_are_counted() {
        let mut timer = TimerFd {
            clock: 1,
            flags: 0,
            expires_ns: Some(100),
            interval_ns: 10,
            ticks: 2,
        };
        count_passed(&mut timer, 125);
        assert_eq!((timer.ticks, timer.expires_ns), (5, Some(130)));
        count_passed(&mut timer, 129);
        assert_eq!((timer.ticks, timer.expires_ns), (5, Some(130)));
        let mut all_read = TimerFd { ticks: 0, ..timer };
        count_passed(&mut all_read, 155);
        assert_eq!((all_read.ticks, all_read.expires_ns), (3, Some(160)));
        timer.interval_ns = 0;
        count_passed(&mut timer, 130);
        assert_eq!((timer.ticks, timer.expires_ns), (6, None));
    }
}
