//! Remembers who has made the newest tasks. The kernel forgets that when a maker ends.

use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

const MAX_REMEMBERED: usize = 4096;

#[derive(Debug, Default)]
pub struct Forks {
    /// Each maker, which is a thread, and its new task. The oldest comes first.
    newest: Mutex<VecDeque<(Pid, Pid)>>,
    is_awaited: AtomicBool,
}

impl Forks {
    /// A thread makes a task. Returns whether the daemon [awaits](Forks::await_next) that.
    pub fn note(&self, maker: Pid, task: Pid) -> bool {
        let mut newest = lock(&self.newest);
        if newest.len() == MAX_REMEMBERED {
            newest.pop_front();
        }
        newest.push_back((maker, task));
        self.is_awaited.swap(false, Ordering::SeqCst)
    }

    pub fn await_next(&self) {
        self.is_awaited.store(true, Ordering::SeqCst);
    }

    /// See [`Request::Offspring`](crate::wire::Request::Offspring).
    pub fn offspring(&self, makers: &BTreeSet<Pid>, known: &BTreeSet<Pid>) -> Vec<Pid> {
        let mut found = BTreeSet::new();
        for (maker, task) in lock(&self.newest).iter() {
            let is_theirs = makers.contains(maker) || found.contains(maker);
            match (is_theirs, makers.contains(task)) {
                (true, false) if !known.contains(task) => drop(found.insert(*task)),
                // Until here, another task had the number of this maker.
                (false, true) => found.clear(),
                _ => drop(found.remove(task)),
            }
        }
        Vec::from_iter(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offspring_of_1(forks: &[(i32, i32)], known: &[i32]) -> Vec<i32> {
        let all = Forks::default();
        for (maker, task) in forks {
            all.note(Pid(*maker), Pid(*task));
        }
        let found = all.offspring(&[Pid(1)].into(), &known.iter().copied().map(Pid).collect());
        found.into_iter().map(|it| it.0).collect()
    }

    #[test]
    fn offspring_ends_at_known_tasks_and_at_reused_numbers() {
        assert_eq!(offspring_of_1(&[(1, 2), (2, 3), (9, 4)], &[]), [2, 3]);
        assert_eq!(offspring_of_1(&[(1, 2), (2, 3), (1, 4)], &[2]), [4]);
        assert_eq!(offspring_of_1(&[(1, 2), (2, 3), (9, 2), (2, 4)], &[]), [3]);
        assert_eq!(offspring_of_1(&[(1, 2), (9, 1), (1, 3)], &[]), [3]);
    }

    #[test]
    fn only_the_next_fork_is_awaited() {
        let all = Forks::default();
        let before = all.note(Pid(1), Pid(2));
        all.await_next();
        let after = [3, 4].map(|task| all.note(Pid(1), Pid(task)));
        assert_eq!((before, after), (false, [true, false]));
    }
}
