//! Starts a thread for a job when its time has come, or its descriptor has input. So what is idle needs no thread.
//!
//! One thread waits for all jobs, and carries out none. A job inherits neither the rights nor the umask of the thread that
//! has asked for it. A job for which there is no thread is tried again.

use dunlin_sys::mutex::lock;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// How long a thread without work waits for more, before it ends.
pub const LINGER: Duration = Duration::from_secs(2);
/// The pause after the service has lacked a thread, a descriptor or memory.
pub const RETRY_AFTER: Duration = Duration::from_millis(100);
const EVENTS_AT_ONCE: usize = 64;

static REACTOR: OnceLock<Reactor> = OnceLock::new();

struct Reactor {
    epoll: OwnedFd,
    /// An eventfd that tells of a new deadline.
    bell: OwnedFd,
    jobs: Mutex<Jobs>,
}

#[derive(Default)]
struct Jobs {
    /// The number of the last job. No job has 0.
    last: u64,
    timed: BTreeMap<(Instant, u64), Job>,
    awaiting_input: BTreeMap<u64, Job>,
}

/// The name of a thread, and its work.
type Job = (&'static str, Box<dyn FnOnce() + Send>);

/// Must precede the first job.
pub fn start() -> io::Result<()> {
    let (epoll, bell) = (epoll::create(CreateFlags::CLOEXEC)?, eventfd(0, EventfdFlags::CLOEXEC)?);
    // Each write is an edge, so nobody has to read it.
    epoll::add(&epoll, &bell, EventData::new_u64(0), EventFlags::IN | EventFlags::ET)?;
    let jobs = Mutex::default();
    let reactor = REACTOR.get_or_init(|| Reactor { epoll, bell, jobs });
    dunlin_sys::threads::spawn("reactor", move || reactor.run()).map(drop)
}

pub fn now(name: &'static str, work: impl FnOnce() + Send + 'static) {
    after(Duration::ZERO, name, work);
}

pub fn after(pause: Duration, name: &'static str, work: impl FnOnce() + Send + 'static) {
    reactor().add_timed(pause, (name, Box::new(work)));
}

/// Runs `work` when `source` has input or an error. It runs earlier if the kernel cannot watch that.
pub fn on_input<T: AsFd + Send + 'static>(source: T, name: &'static str, work: impl FnOnce(T) + Send + 'static) {
    let reactor = reactor();
    let mut jobs = lock(&reactor.jobs);
    let (number, once) = (jobs.next_number(), EventFlags::IN | EventFlags::ONESHOT);
    let watched = epoll::add(&reactor.epoll, &source, EventData::new_u64(number), once);
    let work = Box::new(move || {
        let _ = epoll::delete(&reactor.epoll, &source);
        work(source);
    });
    if watched.is_ok() {
        jobs.awaiting_input.insert(number, (name, work));
    } else {
        drop(jobs);
        reactor.add_timed(RETRY_AFTER, (name, work));
    }
}

fn reactor() -> &'static Reactor {
    REACTOR.get().expect("the service starts it first")
}

impl Jobs {
    fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }
}

impl Reactor {
    fn add_timed(&self, pause: Duration, job: Job) {
        let mut jobs = lock(&self.jobs);
        let key = (Instant::now() + pause, jobs.next_number());
        jobs.timed.insert(key, job);
        drop(jobs);
        let _ = rustix::io::write(&self.bell, &1u64.to_ne_bytes());
    }

    fn run(&self) {
        let mut events = Vec::<epoll::Event>::with_capacity(EVENTS_AT_ONCE);
        loop {
            let next = lock(&self.jobs).timed.keys().next().map(|(due, _)| *due);
            let left = next.and_then(|due| Timespec::try_from(due.saturating_duration_since(Instant::now())).ok());
            // It fails only for a signal.
            let _ = epoll::wait(&self.epoll, spare_capacity(&mut events), left.as_ref());
            let mut jobs = lock(&self.jobs);
            let later = jobs.timed.split_off(&(Instant::now(), u64::MAX));
            let mut due = Vec::from_iter(std::mem::replace(&mut jobs.timed, later).into_values());
            due.extend(
                events
                    .drain(..)
                    .filter_map(|it| jobs.awaiting_input.remove(&it.data.u64())),
            );
            drop(jobs);
            due.into_iter().for_each(|job| self.launch(job));
        }
    }

    fn launch(&self, (name, work): Job) {
        // A failed start drops its closure, so the work is passed beside that.
        let kept = Arc::new(Mutex::new(Some(work)));
        let passed = kept.clone();
        let started = dunlin_sys::threads::spawn(name, move || {
            let work = lock(&passed).take();
            work.into_iter().for_each(|work| work());
        });
        if let Err(error) = started {
            tracing::error!(%error, name, "the file service gets no thread");
            let work = lock(&kept).take();
            work.into_iter()
                .for_each(|work| self.add_timed(RETRY_AFTER, (name, work)));
        }
    }
}
