//! Watches the queues of running processes, and keeps no copy of their descriptors for that.

use super::Halts;
use dunlin_sys::foothold::take_descriptor;
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use std::io;
use std::os::fd::OwnedFd;

/// An epoll set. Its watches outlive our copies, and end when the program closes their descriptions.
#[derive(Debug)]
pub struct Queues {
    set: OwnedFd,
    watches: usize,
}

impl Queues {
    /// Watches these descriptors, each after the PID on this machine of its process. One that is closed is left out.
    pub fn watch(descriptors: &[(i32, i32)]) -> io::Result<Queues> {
        let set = epoll::create(CreateFlags::CLOEXEC)?;
        let halts = Halts::of_running();
        for (index, &(host, number)) in descriptors.iter().enumerate() {
            halts.give_turn();
            halts.add(host)?;
            if let Ok(copy) = take_descriptor(host, number) {
                // The number may stand for something else by now, which cannot be watched.
                let _ = epoll::add(&set, copy, EventData::new_u64(index as u64), EventFlags::IN);
            }
        }
        Ok(Queues {
            set,
            watches: descriptors.len(),
        })
    }

    /// The indexes of the descriptors that have something to read or to accept.
    pub fn filled(&self) -> Vec<usize> {
        let mut events = Vec::with_capacity(self.watches.max(1));
        // Without a wait, the call is not interrupted.
        let _ = epoll::wait(&self.set, spare_capacity(&mut events), Some(&Timespec::default()));
        let readable = events
            .into_iter()
            .filter(|event| { event.flags }.contains(EventFlags::IN));
        readable.map(|event| event.data.u64() as usize).collect()
    }
}
