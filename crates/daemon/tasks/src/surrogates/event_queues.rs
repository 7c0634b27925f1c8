//! Queues the events of processes and surrogates on this node until they have been forwarded, in order for each process.
//!
//! A program that signals a surrogate continues at once, and the process on the other node gets the signal later. Signals
//! stay in order while all of them are forwarded in this way. But if the sender moves to the node of the process, or the
//! process comes here, the next signal is delivered directly, and a SIGCONT could overtake the SIGSTOP before it. So such
//! a move first [waits](EventQueues::wait) until the queues of its processes are empty.

use crate::surrogates::job_control::next_sequence;
use dunlin_nest::NestEvent;
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use dunlin_sys::critical::Section;
use dunlin_sys::mutex::{lock, lock_after};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Condvar, Mutex};
use std::time::Instant;

/// An event of a process or of its surrogate.
#[derive(Debug)]
pub enum ProcessEvent {
    /// An event that the nest has reported.
    Event(NestEvent),
    /// A watched process has ended.
    Ended(ExitStatus),
}

/// The queue of each process, the oldest event first.
#[derive(Debug, Default)]
pub struct EventQueues {
    state: Mutex<State>,
    changed: Condvar,
    /// Locked while a mark is set, so that marks come back in their order.
    marking: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The queues. A process stays in the map until its last event has been forwarded.
    queues: BTreeMap<Pid, (VecDeque<ProcessEvent>, Section)>,
    /// All events before this mark are in the queues.
    reached: u64,
}

impl EventQueues {
    /// Adds an event to the queue of a process. Returns `true` if no thread works on that queue: then the caller has to
    /// make sure that [`EventQueues::next`] is called until the queue is empty.
    pub fn add(&self, pid: Pid, event: ProcessEvent) -> bool {
        let mut state = lock(&self.state);
        let is_first = !state.queues.contains_key(&pid);
        let (queue, _) = state
            .queues
            .entry(pid)
            .or_insert_with(|| (VecDeque::new(), Section::begin()));
        queue.push_back(event);
        is_first
    }

    /// Takes the next event of a process. Call it only after the event before has been forwarded.
    pub fn next(&self, pid: Pid) -> Option<ProcessEvent> {
        let mut state = lock(&self.state);
        let next = state.queues.get_mut(&pid)?.0.pop_front();
        if next.is_none() {
            state.queues.remove(&pid);
            self.changed.notify_all();
        }
        next
    }

    /// How many events wait. Each queue counts one more, for the event that is being forwarded.
    pub fn backlog(&self) -> usize {
        let state = lock(&self.state);
        state.queues.values().map(|(queue, _)| queue.len() + 1).sum()
    }

    /// Calls `set` to put a mark into the nest's event stream, behind all events so far.
    /// [`EventQueues::reached`] must be called when the mark comes out.
    pub fn mark<E>(&self, set: impl FnOnce(u64) -> Result<(), E>) -> Result<u64, E> {
        let _turn = lock(&self.marking);
        // A mark of an earlier daemon may still come out. It is lower than this one.
        let mark = next_sequence();
        set(mark).map(|()| mark)
    }

    /// Records that everything before the mark is in the queues.
    pub fn reached(&self, mark: u64) {
        lock(&self.state).reached = mark;
        self.changed.notify_all();
    }

    /// Waits until all events of these processes before the mark have been forwarded. Returns `false` if
    /// that took longer than `until`.
    pub fn wait(&self, pids: &[Pid], mark: u64, until: Instant) -> bool {
        let is_behind = |state: &State| state.reached < mark || pids.iter().any(|pid| state.queues.contains_key(pid));
        let within = until.saturating_duration_since(Instant::now());
        !is_behind(&lock_after(&self.state, &self.changed, within, is_behind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const PID: Pid = Pid(193);

    fn ended(code: i32) -> ProcessEvent {
        ProcessEvent::Ended(ExitStatus::Code(code))
    }

    #[test]
    fn events_of_a_process_are_taken_in_their_order() {
        let queues = EventQueues::default();
        assert_eq!([1, 2].map(|code| queues.add(PID, ended(code))), [true, false]);
        assert!(queues.add(Pid(194), ended(3)));
        let mut codes = Vec::new();
        while let Some(ProcessEvent::Ended(ExitStatus::Code(code))) = queues.next(PID) {
            codes.push(code);
        }
        assert_eq!(codes, [1, 2]);
        assert!(queues.add(PID, ended(4)));
    }

    #[test]
    fn waiting_ends_when_all_events_before_the_mark_are_forwarded() {
        let queues = EventQueues::default();
        let wait = |mark, within| queues.wait(&[PID], mark, Instant::now() + Duration::from_millis(within));
        let mark = queues.mark(|_| Ok::<(), ()>(())).unwrap();
        assert!(!wait(mark, 1));
        queues.add(PID, ended(1));
        queues.add(Pid(194), ended(2));
        queues.reached(mark);
        // It was taken from the queue, but is not forwarded yet.
        assert!(queues.next(PID).is_some());
        assert!(!wait(mark, 1));
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| wait(mark, 60_000));
            assert!(queues.next(PID).is_none());
            assert!(waits.join().unwrap());
        });
    }
}
