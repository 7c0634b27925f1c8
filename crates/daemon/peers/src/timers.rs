//! Timers, threads, and waits that poll. See docs/design/timers.md.
//!
//! A [`Timer`] runs the steps of a part of the daemon on a shared pool of threads, one step at a time. It does not keep
//! the part alive. A step may block. It must leave its thread as it found it: namespaces, credentials, priority, tracees.

mod queue;
#[cfg(test)]
mod tests;
mod trigger;
mod watched;

pub use trigger::Trigger;
pub use watched::{Condition, Guard, Watched};

use queue::{Handle, Source};
use rustix::event::epoll::EventFlags;
use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};
use trigger::Waker;

/// When the next step of a timer is due, unless an event wakes it before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// After this pause, in place of those of its conditions.
    After(Duration),
    /// After this pause, or up to 250 ms earlier, together with other polls. A condition may have a shorter pause.
    Within(Duration),
    /// When one of its conditions says so.
    Idle,
    /// The timer ends.
    Never,
}

/// A timer that has not started yet.
#[must_use]
#[derive(Default)]
pub struct Timer<'a> {
    name: &'a str,
    delay: Duration,
    triggers: Vec<&'a Trigger>,
    conditions: Vec<(Condition, Duration)>,
    source: Option<(OwnedFd, EventFlags)>,
}

impl<'a> Timer<'a> {
    /// A thread has this name while it runs a step.
    pub fn new(name: &'a str) -> Timer<'a> {
        Timer {
            name,
            ..Timer::default()
        }
    }

    /// Delays the first step, which is otherwise due at the start. An event or a condition may end the delay.
    pub fn after(self, delay: Duration) -> Self {
        Timer { delay, ..self }
    }

    /// Has a step begin at once after each firing.
    pub fn woken_by(mut self, trigger: &'a Trigger) -> Self {
        self.triggers.push(trigger);
        self
    }

    /// Has a step follow the other for as long as a descriptor is readable.
    pub fn woken_by_input(self, fd: OwnedFd) -> Self {
        let source = Some((fd, EventFlags::IN | EventFlags::ONESHOT));
        Timer { source, ..self }
    }

    /// Has a step begin after each POLLPRI, by which a file of /proc announces a change.
    pub fn woken_by_change(self, fd: OwnedFd) -> Self {
        let source = Some((fd, EventFlags::PRI | EventFlags::ET));
        Timer { source, ..self }
    }

    /// Has a step begin [within](Next::Within) `pause` whenever a condition holds.
    pub fn polls(mut self, pause: Duration, condition: Condition) -> Self {
        self.conditions.push((condition, pause));
        self
    }

    /// Starts the timer. Each step says when the next one is due.
    pub fn start<T: Send + Sync + 'static>(
        self,
        part: &Arc<T>,
        mut step: impl FnMut(&Arc<T>) -> Next + Send + 'static,
    ) -> io::Result<()> {
        let part = Arc::downgrade(part);
        self.enqueue(Box::new(move || part.upgrade().map_or(Next::Never, |part| step(&part))))
    }

    /// Starts a timer that only its events and conditions arm, after its first step.
    pub fn run<T: Send + Sync + 'static>(
        self,
        part: &Arc<T>,
        mut step: impl FnMut(&Arc<T>) + Send + 'static,
    ) -> io::Result<()> {
        self.start(part, move |part| {
            step(part);
            Next::Idle
        })
    }

    fn enqueue(self, mut step: Box<dyn FnMut() -> Next + Send>) -> io::Result<()> {
        let (name, handle) = (CString::new(self.name)?, Handle::reserve()?);
        let source = self.source.map(|(fd, events)| handle.watch(fd, events)).transpose()?;
        let (waker, conditions) = (Waker::new(handle, &self.triggers), self.conditions);
        handle.run_after(self.delay);
        conditions.iter().for_each(|(it, pause)| it.arm(handle, *pause));
        handle.fill(Box::new(move || {
            let _ = rustix::thread::set_name(&name);
            waker.reset();
            let next = step();
            match next {
                Next::After(pause) => handle.run_after(pause),
                Next::Within(pause) => handle.run_within(pause),
                Next::Idle => {}
                Next::Never => return false,
            }
            if !matches!(next, Next::After(_)) {
                conditions.iter().for_each(|(it, pause)| it.arm(handle, *pause));
            }
            source.iter().for_each(Source::rearm);
            true
        }));
        Ok(())
    }
}

/// Runs `work` on a thread of its own that nobody joins.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    dunlin_sys::threads::spawn(name, work).map(drop)
}

/// Starts a timer that calls `step` after `delay`, and again after each pause that it returns.
pub fn repeat<T: Send + Sync + 'static>(
    name: &str,
    part: &Arc<T>,
    delay: Duration,
    mut step: impl FnMut(&Arc<T>) -> Option<Duration> + Send + 'static,
) -> io::Result<()> {
    let timer = Timer::new(name).after(delay);
    timer.start(part, move |part| step(part).map_or(Next::Never, Next::After))
}

/// Starts a timer that calls `step` now, and again [within](Next::Within) each `pause`.
pub fn every<T: Send + Sync + 'static>(
    name: &str,
    part: &Arc<T>,
    pause: Duration,
    mut step: impl FnMut(&Arc<T>) + Send + 'static,
) -> io::Result<()> {
    Timer::new(name).start(part, move |part| {
        step(part);
        Next::Within(pause)
    })
}

/// Pauses that double up to `longest`, without end.
pub fn backoff(first: Duration, longest: Duration) -> impl Iterator<Item = Duration> {
    std::iter::successors(Some(first), move |pause| Some(longest.min(*pause * 2)))
}

/// Polls until `holds` is true, at most for `within`. Returns whether it is. For the daemon's own state, see [`Watched`].
pub fn wait_until(within: Duration, pause: Duration, holds: impl FnMut() -> bool) -> bool {
    retry(within, pause, holds, |holds| !holds)
}

/// Repeats `attempt` while its result `is_early`, at most for `within`. Returns the last result.
pub fn retry<T>(within: Duration, pause: Duration, mut attempt: impl FnMut() -> T, is_early: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + within;
    loop {
        let result = attempt();
        if !is_early(&result) || Instant::now() >= deadline {
            return result;
        }
        thread::sleep(pause);
    }
}
