//! The timer queue of this process, and the pool of threads that runs what is due.
//!
//! All free workers wait in one epoll set, of which the kernel wakes one. The last free worker starts another before it
//! runs a job, so a job may block.

use dunlin_sys::mutex::lock;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, eventfd};
use rustix::time::{self, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Polls are due at multiples of this, so that they share their wakes.
const GRID: Duration = Duration::from_millis(250);
/// How long a poll waits for the one before it, before another worker takes it.
const GRACE: Duration = Duration::from_millis(5);
/// How many free workers stay, and how long further ones do.
const MIN_FREE: usize = 2;
const LINGER: Duration = Duration::from_secs(3);
/// The epoll key of the clock and the bell. No job has it.
const ALARM: u64 = 0;

/// Returns whether it stays in the queue.
type Job = Box<dyn FnMut() -> bool + Send>;

struct Queue {
    set: OwnedFd,
    /// A timerfd for the next deadline, and an eventfd for what is due now. Both are edge-triggered, and never read.
    clock: OwnedFd,
    bell: OwnedFd,
    started: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<u64, Entry>,
    last_key: u64,
    /// The armed jobs that do not run, by their deadlines.
    urgent: BTreeSet<(Duration, u64)>,
    polls: BTreeSet<(Duration, u64)>,
    /// No poll begins before this time.
    polls_from: Duration,
    clock_set_to: Option<Duration>,
    free_workers: usize,
}

#[derive(Default)]
struct Entry {
    /// `None` while it runs.
    job: Option<Job>,
    due: Option<Due>,
}

#[derive(Clone, Copy)]
struct Due {
    /// Counted from the start of the queue.
    at: Duration,
    is_poll: bool,
}

/// The place of a job in the queue. Of several deadlines the earliest counts. One that is set during a run causes another.
#[derive(Clone, Copy)]
pub(super) struct Handle {
    queue: &'static Queue,
    pub(super) key: u64,
}

impl Handle {
    /// A place that collects deadlines until it gets its job. The first call starts the queue.
    pub(super) fn reserve() -> io::Result<Handle> {
        static QUEUE: Mutex<Option<&'static Queue>> = Mutex::new(None);
        let queue = match &mut *lock(&QUEUE) {
            Some(queue) => *queue,
            none => *none.insert(Queue::start()?),
        };
        let mut state = lock(&queue.state);
        state.last_key += 1;
        let key = state.last_key;
        state.entries.insert(key, Entry::default());
        Ok(Handle { queue, key })
    }

    pub(super) fn fill(self, job: Job) {
        let mut state = lock(&self.queue.state);
        state.change(self.key, |entry| entry.job = Some(job));
        self.queue.set_alarm(state);
    }

    pub(super) fn run_after(self, pause: Duration) {
        self.arm(self.queue.now() + pause, false);
    }

    pub(super) fn run_within(self, pause: Duration) {
        self.arm(on_grid(self.queue.now(), pause), true);
    }

    fn arm(self, at: Duration, is_poll: bool) {
        let mut state = lock(&self.queue.state);
        if state.arm(self.key, Due { at, is_poll }) {
            self.queue.set_alarm(state);
        }
    }

    /// Has these events of a descriptor wake the job.
    pub(super) fn watch(self, fd: OwnedFd, events: EventFlags) -> io::Result<Source> {
        epoll::add(&self.queue.set, &fd, EventData::new_u64(self.key), events)?;
        let handle = self;
        Ok(Source { handle, fd, events })
    }
}

/// A descriptor in the epoll set.
pub(super) struct Source {
    handle: Handle,
    fd: OwnedFd,
    events: EventFlags,
}

impl Source {
    pub(super) fn rearm(&self) {
        let Handle { queue, key } = self.handle;
        if self.events.contains(EventFlags::ONESHOT) {
            // This fails only for a descriptor that is not in the set.
            let _ = epoll::modify(&queue.set, &self.fd, EventData::new_u64(key), self.events);
        }
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        // Closing does not remove a descriptor that has a duplicate.
        let _ = epoll::delete(&self.handle.queue.set, &self.fd);
    }
}

/// The deadline of a poll. Half of the pause always remains, so that a slow poll cannot take a whole CPU.
fn on_grid(now: Duration, pause: Duration) -> Duration {
    let latest = now + pause;
    if pause < GRID {
        return latest;
    }
    let excess = Duration::from_nanos((latest.as_nanos() % GRID.as_nanos()) as u64);
    latest - excess.min(pause / 2)
}

impl Queue {
    fn start() -> io::Result<&'static Queue> {
        let queue = Queue {
            set: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            clock: time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?,
            bell: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            started: Instant::now(),
            state: Mutex::default(),
        };
        for fd in [&queue.clock, &queue.bell] {
            epoll::add(
                &queue.set,
                fd,
                EventData::new_u64(ALARM),
                EventFlags::IN | EventFlags::ET,
            )?;
        }
        let queue: &'static Queue = Box::leak(Box::new(queue));
        queue.add_worker().map(|()| queue)
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// A thread inherits namespaces, credentials and priority. So only workers start further ones, between two jobs.
    fn add_worker(&'static self) -> io::Result<()> {
        lock(&self.state).free_workers += 1;
        let started = dunlin_sys::threads::spawn("timers", || self.work());
        started.map(drop).inspect_err(|_| lock(&self.state).free_workers -= 1)
    }

    /// A job that panics ends with its worker, which does not count as free then.
    fn work(&'static self) {
        let mut state = lock(&self.state);
        loop {
            let Some((key, mut job, is_poll)) = state.take(self.now()) else {
                self.set_alarm(state);
                let _ = rustix::thread::set_name(c"timers");
                let ready = dunlin_sys::epoll::wait(self.set.as_fd(), LINGER);
                state = lock(&self.state);
                if ready.is_empty() && state.free_workers > MIN_FREE {
                    state.free_workers -= 1;
                    return;
                }
                let at = self.now();
                for key in ready {
                    state.arm(key, Due { at, is_poll: false });
                }
                continue;
            };
            state.free_workers -= 1;
            let is_last = state.free_workers == 0;
            self.set_alarm(state);
            if is_last && let Err(error) = self.add_worker() {
                tracing::warn!(%error, "timers wait for each other, because no thread can be started");
            }
            // What a job owns may use the queue when it is dropped.
            let job = job().then_some(job);
            state = lock(&self.state);
            state.free_workers += 1;
            if is_poll {
                state.polls_from = Duration::ZERO;
            }
            if job.is_some() {
                state.change(key, |entry| entry.job = job);
            } else {
                state.entries.remove(&key);
            }
        }
    }

    /// Has a free worker wake when the next job is due, and unlocks the queue.
    fn set_alarm(&self, mut state: MutexGuard<'_, State>) {
        let firsts = [false, true].map(|is_poll| state.first(is_poll));
        let (next, now) = (firsts.into_iter().flatten().map(|(at, _)| at).min(), self.now());
        if next.is_some_and(|at| at <= now) {
            drop(state);
            // This fails only after 2^64 writes.
            let _ = rustix::io::write(&self.bell, &1u64.to_ne_bytes());
        } else if std::mem::replace(&mut state.clock_set_to, next) != next {
            let setting = Itimerspec {
                it_interval: Timespec::default(),
                it_value: next.and_then(|at| (at - now).try_into().ok()).unwrap_or_default(),
            };
            // This fails only for an invalid time.
            let _ = time::timerfd_settime(&self.clock, TimerfdTimerFlags::empty(), &setting);
        }
    }
}

impl State {
    /// Changes an entry, and keeps the deadlines in step. Returns whether its job waits for a deadline now.
    fn change(&mut self, key: u64, change: impl FnOnce(&mut Entry)) -> bool {
        let Some(entry) = self.entries.get_mut(&key) else {
            return false;
        };
        let lists = [&mut self.urgent, &mut self.polls];
        if let Some(due) = entry.due {
            lists[usize::from(due.is_poll)].remove(&(due.at, key));
        }
        change(entry);
        let due = entry.due.filter(|_| entry.job.is_some());
        due.is_some_and(|due| lists[usize::from(due.is_poll)].insert((due.at, key)))
    }

    fn arm(&mut self, key: u64, new: Due) -> bool {
        self.change(key, |entry| {
            let due = entry.due.get_or_insert(new);
            due.at = due.at.min(new.at);
            due.is_poll &= new.is_poll;
        })
    }

    /// When the next job of a kind may begin, and its key.
    fn first(&self, is_poll: bool) -> Option<(Duration, u64)> {
        match is_poll {
            true => self.polls.first().map(|&(at, key)| (at.max(self.polls_from), key)),
            false => self.urgent.first().copied(),
        }
    }

    /// Takes a job that is due, with its key and whether it is a poll.
    fn take(&mut self, now: Duration) -> Option<(u64, Job, bool)> {
        let due = |is_poll| Some((self.first(is_poll).filter(|(at, _)| *at <= now)?.1, is_poll));
        let ((key, is_poll), mut job) = (due(false).or_else(|| due(true))?, None);
        if is_poll {
            self.polls_from = now + GRACE;
        }
        self.change(key, |entry| job = std::mem::take(entry).job);
        Some((key, job?, is_poll))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_share_deadlines_and_are_never_late() {
        let due = |now, pause| on_grid(Duration::from_millis(now), Duration::from_millis(pause)).as_millis();
        assert_eq!([due(3, 1000), due(240, 1000), due(752, 250)], [1000; 3]);
        assert_eq!(due(249, 250), 374, "a slow poll has a pause");
        assert_eq!(due(200, 100), 300);
    }

    #[test]
    fn only_a_poll_waits_for_another_and_only_for_a_moment() {
        let (mut state, at) = (State::default(), Duration::ZERO);
        for key in 1..=3 {
            state.entries.entry(key).or_default().job = Some(Box::new(|| true));
            state.arm(key, Due { at, is_poll: true });
        }
        let take = |state: &mut State, now| state.take(now).map(|(key, ..)| key);
        assert_eq!([take(&mut state, at), take(&mut state, at)], [Some(1), None]);
        state.arm(3, Due { at, is_poll: false });
        assert_eq!([take(&mut state, at), take(&mut state, GRACE)], [Some(3), Some(2)]);
    }
}
