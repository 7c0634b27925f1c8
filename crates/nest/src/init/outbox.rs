//! The queue of events from init's threads to the daemon.
//!
//! While no daemon is connected, events wait here. A full queue drops the end of an orphan first, because any user can
//! make any number of orphans. After that, it drops the oldest event that is not a notified call: a program waits for
//! the answer to such a call.

use crate::wire::Event;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::seccomp::Notification;
use rustix::event::EventfdFlags;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Mutex, MutexGuard};

/// The most events that wait.
pub const CAPACITY: usize = 32 << 10;

/// The queue, and an eventfd that becomes readable when something is added.
#[derive(Debug)]
pub struct Outbox {
    events: Mutex<VecDeque<Event>>,
    /// Programs that init started for the daemon. Their ends are never dropped as those of orphans are.
    started: Mutex<BTreeSet<Pid>>,
    /// The ends that have left the queue, until the daemon has recorded them. Oldest first.
    unconfirmed: Mutex<VecDeque<(Pid, i32)>>,
    wake: OwnedFd,
}

impl Outbox {
    /// An empty queue.
    pub fn new() -> io::Result<Outbox> {
        Ok(Outbox {
            events: Mutex::default(),
            started: Mutex::default(),
            unconfirmed: Mutex::default(),
            wake: rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        })
    }

    /// Appends an event and makes the eventfd readable.
    pub fn push(&self, event: Event) {
        let mut events = self.events();
        if events.len() >= CAPACITY {
            let started = self.started();
            let orphan = |e: &Event| matches!(e, Event::Reaped { pid, .. } if !started.contains(pid));
            let victim = events.iter().position(orphan);
            let victim = victim.or_else(|| events.iter().position(|e| !matches!(e, Event::Notification { .. })));
            let lost = events.remove(victim.unwrap_or(0));
            if !lost.as_ref().is_some_and(orphan) {
                super::complain(format_args!("no daemon takes events; lost {lost:?}"));
            }
        }
        events.push_back(event);
        drop(events);
        // The write fails only if the counter would overflow, and then the eventfd is already readable.
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }

    /// Appends an event that is worthless if it comes late. Returns `false` if too many wait, as when there is no daemon.
    pub fn offer(&self, event: Event) -> bool {
        const MAX_AHEAD: usize = 256;
        let is_taken = self.events().len() < MAX_AHEAD;
        if is_taken {
            self.push(event);
        }
        is_taken
    }

    /// Passes a notified call to the daemon.
    pub fn push_call(&self, call: &Notification) {
        self.push(Event::Notification {
            id: call.id,
            tid: Pid(call.tid as i32),
            nr: call.number(),
            args: call.args,
        });
    }

    /// Notes that the daemon will need to know the end of this program.
    pub fn started_program(&self, pid: Pid) {
        self.started().insert(pid);
    }

    /// Reports the end of a child of init. `status` is as wait(2) returns it.
    pub fn reaped(&self, pid: Pid, status: i32) {
        self.push(Event::Reaped { pid, status });
    }

    /// Removes the oldest event.
    pub fn pop(&self) -> Option<Event> {
        let event = self.events().pop_front();
        if let Some(Event::Reaped { pid, status }) = event {
            let mut unconfirmed = lock(&self.unconfirmed);
            if unconfirmed.len() >= CAPACITY {
                let started = self.started();
                let orphan = unconfirmed.iter().position(|(pid, _)| !started.contains(pid));
                unconfirmed.remove(orphan.unwrap_or(0));
            }
            unconfirmed.push_back((pid, status));
        }
        event
    }

    /// Forgets an end that the daemon has recorded.
    pub fn confirm_end(&self, pid: Pid) {
        let mut unconfirmed = lock(&self.unconfirmed);
        if let Some(at) = unconfirmed.iter().position(|(its, _)| *its == pid) {
            unconfirmed.remove(at);
            self.started().remove(&pid);
        }
    }

    /// Puts the unconfirmed ends and these undelivered events back at the front, in their order.
    pub fn give_back(&self, undelivered: Vec<Event>) {
        let ends = std::mem::take(&mut *lock(&self.unconfirmed)).into_iter();
        let ends = ends.map(|(pid, status)| Event::Reaped { pid, status });
        let mut events = self.events();
        for event in ends.chain(undelivered).rev() {
            events.push_front(event);
        }
    }

    /// Whether the queue is at least half full. Senders that can wait should then wait.
    pub fn is_busy(&self) -> bool {
        self.events().len() >= CAPACITY / 2
    }

    /// Resets the eventfd.
    pub fn seen(&self) {
        let mut count = [0u8; 8];
        let _ = rustix::io::read(&self.wake, &mut count);
    }

    fn started(&self) -> MutexGuard<'_, BTreeSet<Pid>> {
        lock(&self.started)
    }

    fn events(&self) -> MutexGuard<'_, VecDeque<Event>> {
        lock(&self.events)
    }
}

impl AsFd for Outbox {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_keeps_notified_calls() {
        let outbox = Outbox::new().unwrap();
        let call = Event::Notification {
            id: 7,
            tid: Pid(1),
            nr: 62,
            args: [0; 6],
        };
        outbox.push(call);
        for i in 0..CAPACITY {
            outbox.reaped(Pid(i as i32), 0);
        }
        assert!(matches!(outbox.pop(), Some(Event::Notification { id: 7, .. })));
        assert!(matches!(outbox.pop(), Some(Event::Reaped { pid: Pid(1), .. })));
    }

    #[test]
    fn no_number_of_orphans_hides_the_end_of_a_program() {
        let outbox = Outbox::new().unwrap();
        outbox.started_program(Pid(7));
        outbox.reaped(Pid(7), 256);
        for _ in 0..2 * CAPACITY {
            outbox.reaped(Pid(8), 0);
        }
        assert!(matches!(
            outbox.pop(),
            Some(Event::Reaped {
                pid: Pid(7),
                status: 256
            })
        ));
        assert!(matches!(outbox.pop(), Some(Event::Reaped { pid: Pid(8), .. })));
    }
}
