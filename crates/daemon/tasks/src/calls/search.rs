//! Gives [the search for a name](dunlin_cluster::search) its clock and its lock.

use dunlin_cluster::search::{Answer, Reservations, Rules, Search, Step, Verdict};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use std::sync::Mutex;
use std::time::Instant;

/// This node's searches for one kind of name.
pub struct Searches<N> {
    here: Slot,
    epoch: Instant,
    reservations: Mutex<Reservations<N>>,
}

/// The search of one call. Dropping it gives up its reservation.
pub struct Rounds<'a, N: Ord + Clone>(&'a Searches<N>, Search<N>);

impl<N: Ord + Clone> Searches<N> {
    /// No name is reserved yet.
    pub fn new(here: Slot) -> Searches<N> {
        Searches {
            here,
            epoch: Instant::now(),
            reservations: Mutex::default(),
        }
    }

    /// Call this before the kernel is asked: a reservation ends only after its object exists.
    pub fn is_reserved(&self, name: &N) -> bool {
        lock(&self.reservations).contains(self.epoch.elapsed(), name)
    }

    /// Begins the first round. `new` is the name, if the call may create it.
    pub fn begin(&self, rules: Rules, new: Option<N>) -> Rounds<'_, N> {
        let mut search = Search::new(self.epoch.elapsed(), self.here, rules, new);
        search.begin_round(self.epoch.elapsed(), &mut lock(&self.reservations));
        Rounds(self, search)
    }
}

impl<N: Ord + Clone> Rounds<'_, N> {
    /// Ends a round. Without a verdict, it pauses and begins the next one.
    pub fn decide(&mut self, answers: &[(Slot, Answer)]) -> Option<Verdict> {
        let Rounds(all, search) = self;
        let step = search.end_round(all.epoch.elapsed(), &mut lock(&all.reservations), answers);
        match step {
            Step::End(verdict) => return Some(verdict),
            Step::Pause(pause) => std::thread::sleep(pause),
        }
        search.begin_round(all.epoch.elapsed(), &mut lock(&all.reservations));
        None
    }
}

impl<N: Ord + Clone> Drop for Rounds<'_, N> {
    fn drop(&mut self) {
        self.1.release(self.0.epoch.elapsed(), &mut lock(&self.0.reservations));
    }
}
