//! Keeps shared threads from waiting for what a user can stall: a file on FUSE, memory that maps one, the lock of a pipe.
//!
//! Such work runs on a [`Worker`] thread, which is abandoned when it is late. An abandoned worker goes on when its call
//! returns. Until then, its [`Task`] is refused for the same [`Subject`]. See docs/design/stalls.md.

mod apart;
pub mod closer;
mod sampling;
mod turns;

pub use apart::{apart, reserve_low_descriptors};
pub use turns::{Turn, Turns};

use crate::mutex::lock;
use crate::procfs::ProcDir;
use crate::threads::{self, Monitor};
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A task is refused for a user who has so many abandoned workers of it.
const MAX_ABANDONED: usize = 8;
/// How often a thread is looked at within its patience.
const SAMPLES: u32 = 8;

static ABANDONED: Mutex<Vec<Abandoned>> = Mutex::new(Vec::new());

struct Abandoned {
    task: &'static str,
    subject: Subject,
    user: Option<u32>,
    /// Dangles when the work has ended.
    running: Weak<()>,
}

/// What a worker touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The process or thread with this PID on this machine. It counts for its real user, unless it is our own.
    Process(i32),
    /// Something of this user, with a number of the task's choice.
    OfUser(u32, u64),
    /// Something of which a node has a limited number anyway.
    Object(u64),
}

impl Subject {
    fn user(self) -> Option<u32> {
        match self {
            Subject::Process(host) => {
                let status = ProcDir::process(host).status().ok()?;
                (status.tgid != std::process::id() as i32).then_some(status.uids[0])
            }
            Subject::OfUser(user, _) => Some(user),
            Subject::Object(_) => None,
        }
    }
}

/// Why work has no result.
#[derive(Debug, thiserror::Error)]
pub enum StallError {
    /// The work has begun, and may still end.
    #[error("a file server, memory or a pipe does not answer")]
    Late,
    /// The work has not begun.
    #[error("an earlier attempt still waits for a file server, memory or a pipe")]
    Refused,
    /// The work has not begun.
    #[error("no thread can be started: {0}")]
    NoThread(io::Error),
}

impl From<StallError> for io::Error {
    fn from(error: StallError) -> io::Error {
        match error {
            StallError::Late | StallError::Refused => io::Error::new(io::ErrorKind::TimedOut, error),
            StallError::NoThread(error) => error,
        }
    }
}

/// A kind of work, with the name of its threads.
#[derive(Debug, Clone, Copy)]
pub struct Task {
    name: &'static str,
    patience: Patience,
}

#[derive(Debug, Clone, Copy)]
enum Patience {
    Total(Duration),
    PerCall(Duration),
}

impl Task {
    /// Work that is late after this time. Waits for a CPU do not count.
    pub const fn within(name: &'static str, time: Duration) -> Task {
        let patience = Patience::Total(time);
        Task { name, patience }
    }

    /// Work that is late if one system call sleeps for this time. Waits for a CPU, a mutex or a peer do not count.
    pub const fn per_call(name: &'static str, time: Duration) -> Task {
        let patience = Patience::PerCall(time);
        Task { name, patience }
    }

    /// Runs `work` on a worker, and waits for it.
    pub fn run<T: Send + 'static>(
        self,
        subject: Subject,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, StallError> {
        self.start(subject, work)?.wait()
    }

    /// Starts `work` on a worker.
    pub fn start<T: Send + 'static>(
        self,
        subject: Subject,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<Worker<T>, StallError> {
        self.admit(subject)?;
        self.spawn(subject, work)
    }

    /// Runs `work` on one item after the other. One worker does them all; if it is late, a new one goes on with the next item.
    pub fn each<I: Send + 'static, T: Send + 'static>(
        self,
        items: impl IntoIterator<Item = (Subject, I)>,
        work: impl Fn(I) -> T + Send + Sync + 'static,
    ) -> Vec<Result<T, StallError>> {
        let (subjects, items): (Vec<Subject>, Vec<I>) = items.into_iter().unzip();
        let (mut left, work) = (subjects.clone().into_iter().zip(items), Arc::new(work));
        let mut results = Vec::new();
        while let Some(&first) = subjects.get(results.len()) {
            // An abandoned worker finds its batch gone.
            let batch = Arc::new(Mutex::new(Some((left, results))));
            let (theirs, work) = (batch.clone(), work.clone());
            let run = move || -> Option<()> {
                loop {
                    let (subject, item) = lock(&theirs).as_mut()?.0.next()?;
                    let result = self.admit(subject).map(|()| work(item));
                    lock(&theirs).as_mut()?.1.push(result);
                }
            };
            let worker = self.spawn(first, run).inspect(|worker| _ = worker.ends_in_time());
            (left, results) = lock(&batch).take().expect("only this thread takes it");
            match worker {
                Ok(worker) if results.len() + left.len() < subjects.len() => {
                    results.push(Err(worker.abandon(subjects[results.len()])));
                }
                Ok(_) => {}
                Err(error) => results.extend(left.next().map(|_| Err(error))),
            }
        }
        results
    }

    fn admit(self, subject: Subject) -> Result<(), StallError> {
        let mut all = lock(&ABANDONED);
        all.retain(|it| it.running.strong_count() > 0);
        let own = all.iter().filter(|it| it.task == self.name);
        let (subjects, users): (Vec<_>, Vec<_>) = own.map(|it| (it.subject, it.user)).unzip();
        drop(all);
        let has_too_many = |user| users.iter().filter(|it| **it == Some(user)).count() >= MAX_ABANDONED;
        match subjects.contains(&subject) || users.len() >= MAX_ABANDONED && subject.user().is_some_and(has_too_many) {
            true => Err(StallError::Refused),
            false => Ok(()),
        }
    }

    fn spawn<T: Send + 'static>(
        self,
        subject: Subject,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<Worker<T>, StallError> {
        let (monitor, token, (sender, ended)) = (Arc::<Monitor>::default(), Arc::new(()), channel());
        let (theirs, running) = (monitor.clone(), Arc::downgrade(&token));
        let thread = threads::spawn(self.name, move || {
            let _until_the_end = (token, sender);
            theirs.follow_caller();
            work()
        });
        Ok(Worker {
            task: self,
            subject,
            began: Instant::now(),
            thread: thread.map_err(StallError::NoThread)?,
            monitor,
            running,
            ended,
        })
    }
}

/// Runs `look`, which needs a lock of a thread, such as that of its memory. `None` if that takes too long.
pub fn unless_stalled<T: Send + 'static>(thread: i32, look: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    const LOOK: Task = Task::within("look", Duration::from_secs(2));
    LOOK.run(Subject::Process(thread), look).ok()
}

/// A thread whose work may stall.
pub struct Worker<T> {
    task: Task,
    subject: Subject,
    began: Instant,
    thread: JoinHandle<T>,
    monitor: Arc<Monitor>,
    running: Weak<()>,
    /// Nothing is sent. The worker drops the sender.
    ended: Receiver<()>,
}

impl<T> Worker<T> {
    /// Waits for the end of the thread, or abandons it.
    pub fn wait(self) -> Result<T, StallError> {
        match self.ends_in_time() {
            true => self.thread.join().map_err(|panic| std::panic::resume_unwind(panic)),
            false => Err(self.abandon(self.subject)),
        }
    }

    fn ends_in_time(&self) -> bool {
        let ends_within = |time| self.ended.recv_timeout(time) != Err(RecvTimeoutError::Timeout);
        match self.task.patience {
            Patience::Total(time) => {
                let mut left = time.saturating_sub(self.began.elapsed());
                while !ends_within(left) {
                    if self.monitor.own_share_of(self.began.elapsed()) >= time {
                        return false;
                    }
                    left = time / SAMPLES;
                }
                true
            }
            Patience::PerCall(time) => loop {
                let has_ended = ends_within(time / SAMPLES);
                if has_ended || self.monitor.stalled_for() >= time {
                    return has_ended;
                }
            },
        }
    }

    fn abandon(&self, subject: Subject) -> StallError {
        let worker = Abandoned {
            task: self.task.name,
            subject,
            user: subject.user(),
            running: self.running.clone(),
        };
        lock(&ABANDONED).push(worker);
        StallError::Late
    }
}

#[cfg(test)]
mod tests;
