//! The processes that may have written to the proxy of a pipe or a stream. An ended process shows no descriptors, so they are
//! noted while they live. Only their exits wait for a reader whose pipe cannot grow any more.

use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How many a proxy remembers.
const MAX_WRITERS: usize = 1024;

pub(crate) struct Writers {
    /// The newest comes first.
    pids: Mutex<VecDeque<Pid>>,
    searched_at: Mutex<Option<Instant>>,
}

impl Writers {
    pub fn of(pids: &[Pid]) -> Writers {
        Writers {
            pids: Mutex::new(pids.iter().copied().collect()),
            searched_at: Mutex::default(),
        }
    }

    pub fn all(&self) -> Vec<Pid> {
        lock(&self.pids).iter().copied().collect()
    }

    pub fn add(&self, new: impl IntoIterator<Item = Pid>) {
        let mut pids = lock(&self.pids);
        for pid in new {
            pids.retain(|it| *it != pid);
            pids.truncate(MAX_WRITERS - 1);
            pids.push_front(pid);
        }
    }

    /// Whether the last search is at least so old. The next one then counts as begun.
    pub fn begin_search(&self, every: Duration) -> bool {
        let mut searched_at = lock(&self.searched_at);
        let is_due = searched_at.is_none_or(|it| it.elapsed() >= every);
        if is_due {
            *searched_at = Some(Instant::now());
        }
        is_due
    }

    pub fn has_any(&self, wanted: &[Pid]) -> bool {
        lock(&self.pids).iter().any(|it| wanted.contains(it))
    }
}
