//! The threads that answer system calls of programs, with a limit for each user.
//!
//! An answer may have to wait for another node. Without a limit, a user with thousands of threads could make thousands
//! of the daemon's threads wait, and leave none for others. Calls beyond the limit wait in a queue of their user.

use dunlin_peers::timers;
use dunlin_sys::critical::Section;
use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex};

/// How many calls of one user are served at the same time.
const MAX_THREADS: usize = 32;

type Work = Box<dyn FnOnce() + Send>;

/// The threads and queues of all users.
#[derive(Default)]
pub struct WorkerPool(Mutex<BTreeMap<u32, Share>>);

#[derive(Default)]
struct Share {
    threads: usize,
    waiting: VecDeque<Work>,
}

impl WorkerPool {
    /// Does the work for a user, now or after earlier work. After an error, the work will not be done.
    pub fn take(self: &Arc<Self>, uid: u32, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let work: Work = Box::new(work);
        {
            let mut shares = lock(&self.0);
            let share = shares.entry(uid).or_default();
            if share.threads >= MAX_THREADS {
                share.waiting.push_back(work);
                return Ok(());
            }
            share.threads += 1;
        }
        let worker_pool = self.clone();
        let serve = move || {
            let mut next = Some(work);
            while let Some(work) = next {
                let _section = Section::begin();
                work();
                next = worker_pool.next(uid);
            }
        };
        let started = timers::spawn("notified call", serve);
        if started.is_err() {
            Self::leave(&mut lock(&self.0), uid);
        }
        started
    }

    /// The next work for a thread of this user. If there is none, the thread must end, and is not counted any more.
    fn next(&self, uid: u32) -> Option<Work> {
        let mut shares = lock(&self.0);
        let next = shares.get_mut(&uid).and_then(|share| share.waiting.pop_front());
        // Under the same lock: work that comes in between would wait for a thread that ends.
        if next.is_none() {
            Self::leave(&mut shares, uid);
        }
        next
    }

    fn leave(shares: &mut BTreeMap<u32, Share>, uid: u32) {
        if let Some(share) = shares.get_mut(&uid) {
            share.threads -= 1;
            if share.threads == 0 && share.waiting.is_empty() {
                shares.remove(&uid);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn many_calls_of_one_user_do_not_delay_another() {
        let worker_pool = Arc::<WorkerPool>::default();
        let (open, blocked) = channel::<()>();
        let blocked = Arc::new(Mutex::new(blocked));
        let (done, served) = channel();
        for call in 0..3 * MAX_THREADS {
            let (blocked, done) = (blocked.clone(), done.clone());
            let work = move || {
                // Ends when the sender is dropped.
                let _ = blocked.lock().unwrap().recv();
                done.send(call).unwrap();
            };
            worker_pool.take(1, work).unwrap();
        }
        assert_eq!(lock(&worker_pool.0)[&1].threads, MAX_THREADS);
        worker_pool.take(2, move || done.send(usize::MAX).unwrap()).unwrap();
        assert_eq!(served.recv(), Ok(usize::MAX), "another user's call waited");
        drop(open);
        let mut calls: Vec<usize> = served.iter().collect();
        calls.sort_unstable();
        assert!(calls.into_iter().eq(0..3 * MAX_THREADS));
    }
}
