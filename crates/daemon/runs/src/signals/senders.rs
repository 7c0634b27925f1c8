//! Remembers which processes have signalled surrogates, so that the news of their end does not overtake those signals.
//!
//! kill(2) returns when the surrogate has the signal. The end of the sender takes other ways to the same process. On one
//! machine, a parent has its child's last signal before wait(2) returns.

use super::notified::{SI_TKILL, SI_USER};
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_sys::mutex::lock;
use dunlin_sys::siginfo::{self, SigInfo};
use std::collections::BTreeSet;
use std::sync::Mutex;

const SI_QUEUE: i32 = -1;
/// Above this number, the pairs of the lowest senders are dropped. Senders that end unwatched, or move away, leave theirs.
const MAX_PAIRS: usize = 4096;

/// Pairs of a sender and a surrogate that it has signalled.
#[derive(Debug, Default)]
pub struct Senders(Mutex<BTreeSet<(Pid, Pid)>>);

impl Senders {
    /// Records that a process is about to signal a surrogate.
    pub(super) fn add(&self, sender: Pid, surrogate: Pid) {
        let mut pairs = lock(&self.0);
        if pairs.len() >= MAX_PAIRS {
            pairs.pop_first();
        }
        pairs.insert((sender, surrogate));
    }

    /// Records the sender of a signal that a surrogate reports. The filter does not show all.
    ///
    /// The kernel does not check the sender that sigqueue(3) names. A false one only delays the news of that process's end.
    pub fn add_reported(&self, surrogate: Pid, info: &SigInfo) {
        if [SI_USER, SI_QUEUE, SI_TKILL].contains(&siginfo::code(info)) && siginfo::pid(info) > LAST_OWN_PID {
            self.add(Pid(siginfo::pid(info)), surrogate);
        }
    }

    /// The surrogates that a process has signalled.
    pub fn signalled_by(&self, sender: Pid) -> Vec<Pid> {
        let pairs = lock(&self.0);
        let own = pairs.range((sender, Pid(0))..=(sender, Pid(i32::MAX)));
        own.map(|(_, surrogate)| *surrogate).collect()
    }

    /// Records that all signals of a process have been passed on.
    pub fn forget(&self, sender: Pid) {
        lock(&self.0).retain(|(by, _)| *by != sender);
    }
}
