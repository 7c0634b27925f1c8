//! Chooses how many bulk pages to handle at once while a program faults.
//!
//! The pager looks for faults between two steps of the bulk. A program that works between its faults waits for half a
//! step on average, so it gets small steps. A program that faults again at once needs bandwidth rather than latency, so
//! the steps grow until the bulk has most of the time.

use std::time::{Duration, Instant};

/// The smallest and the largest step, in pages.
const STEP_PAGES: (u32, u32) = (8, 64);
/// If a program has not faulted for this long, the steps are as large as possible.
const CALM: Duration = Duration::from_millis(2);
/// If a program has faulted within this time, it counts as running.
const RUNNING: Duration = Duration::from_millis(100);
/// How long a tree works off what has piled up in its freeze: for each process, and at most.
const CATCH_UP: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(500));
/// For so long after that, the source cleans up. A rest is twice as long as the work before it then, and half as long later.
const CLEANUP: Duration = Duration::from_secs(1);
const LONGEST_REST: Duration = Duration::from_millis(10);

/// Spaces the comparison of a stock out while its programs run. No link limits it, so it would take all CPUs.
///
/// The work includes waits for a CPU at both nodes. So the rests grow with their load.
pub(crate) struct Rests {
    caught_up: Instant,
    until: Instant,
    working_since: Option<Instant>,
}

impl Rests {
    pub(crate) fn new(now: Instant, processes: usize) -> Rests {
        let caught_up = now + (CATCH_UP.0 * processes as u32).min(CATCH_UP.1);
        Rests {
            caught_up,
            until: caught_up,
            working_since: None,
        }
    }

    pub(crate) fn is_catching_up(&self, now: Instant) -> bool {
        now < self.caught_up
    }

    /// Whether the next requests may go. The last ones must be answered.
    pub(crate) fn is_over(&mut self, now: Instant) -> bool {
        if let Some(since) = self.working_since {
            let halves = if now < self.caught_up + CLEANUP { 4 } else { 1 };
            self.until = now + ((now - since) / 2 * halves).min(LONGEST_REST);
        }
        self.working_since = (self.until <= now).then_some(now);
        self.working_since.is_some()
    }

    /// When to ask again, after [`Rests::is_over`] has said no.
    pub(crate) fn next_look(&self, now: Instant) -> Instant {
        self.until.min(now + LONGEST_REST)
    }
}

/// The step size for one family of address spaces.
#[derive(Debug)]
pub(crate) struct Pace {
    step_pages: u32,
    last_fault: Option<Instant>,
    /// The number of steps since the last fault.
    steps: u32,
}

impl Pace {
    pub(crate) fn new() -> Pace {
        Pace {
            step_pages: STEP_PAGES.1,
            last_fault: None,
            steps: 0,
        }
    }

    /// Notes that a thread waits for a page.
    pub(crate) fn fault(&mut self, now: Instant) {
        let calm = self.last_fault.is_none_or(|at| now.duration_since(at) > CALM);
        self.step_pages = if self.steps > 1 || calm {
            STEP_PAGES.0
        } else {
            (self.step_pages * 2).min(STEP_PAGES.1)
        };
        self.last_fault = Some(now);
        self.steps = 0;
    }

    /// Notes that a step is done.
    pub(crate) fn stepped(&mut self) {
        self.steps = self.steps.saturating_add(1);
    }

    /// Whether the program has faulted recently.
    pub(crate) fn is_pressed(&self, now: Instant) -> bool {
        self.last_fault.is_some_and(|at| now.duration_since(at) <= CALM)
    }

    /// Whether the program runs, as far as its faults tell.
    pub(crate) fn is_running(&self, now: Instant) -> bool {
        self.last_fault.is_some_and(|at| now.duration_since(at) <= RUNNING)
    }

    /// The number of pages to handle before the next look for faults.
    pub(crate) fn step_pages(&self, now: Instant) -> u32 {
        if self.is_pressed(now) {
            self.step_pages
        } else {
            STEP_PAGES.1
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_waits_for_a_tree_and_then_rests_in_proportion() {
        let start = Instant::now();
        let mut rests = Rests::new(start, 20);
        let over = [99, 100, 102, 105, 106, 900, 910].map(|ms| rests.is_over(start + Duration::from_millis(ms)));
        assert_eq!(over, [false, true, false, false, true, false, true]);
    }

    #[test]
    fn steps_are_small_for_programs_that_work_between_faults_and_grow_for_others() {
        let (mut pace, start) = (Pace::new(), Instant::now());
        let at = |us| start + Duration::from_micros(us);
        assert_eq!(pace.step_pages(at(0)), 64);
        pace.fault(at(10));
        assert_eq!(pace.step_pages(at(20)), 8);
        for us in [30, 60, 90] {
            pace.stepped();
            pace.stepped();
            pace.fault(at(us));
            assert_eq!(pace.step_pages(at(us)), 8, "it has worked while two steps were done");
        }
        for (us, pages) in [(100, 16), (110, 32), (120, 64), (130, 64)] {
            pace.stepped();
            pace.fault(at(us));
            assert_eq!(pace.step_pages(at(us)), pages, "it faults at once");
        }
        assert_eq!(pace.step_pages(at(5000)), 64, "it is calm");
        pace.fault(at(6000));
        assert_eq!(pace.step_pages(at(6000)), 8);
    }
}
