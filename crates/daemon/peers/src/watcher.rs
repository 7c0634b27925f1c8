//! Watches the pipes and sockets that the daemon shares with programs, and opens further ends of such pipes.

use dunlin_sys::procfs::ProcDir;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fs::{Mode, OFlags};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

/// Lets a thread sleep until a descriptor changes, or another thread wakes it.
///
/// The watch is datapath-triggered, because bytes may stay unread for long. So wait only after a call that would block.
pub struct Watcher {
    set: OwnedFd,
    bell: OwnedFd,
}

impl Watcher {
    /// Watches these descriptors.
    pub fn new(fds: impl IntoIterator<Item: AsFd>) -> io::Result<Watcher> {
        let set = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let bell = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        epoll::add(&set, &bell, EventData::new_u64(0), EventFlags::IN | EventFlags::ET)?;
        let watcher = Watcher { set, bell };
        fds.into_iter().try_for_each(|fd| watcher.add(fd))?;
        Ok(watcher)
    }

    /// Watches one more.
    pub fn add(&self, fd: impl AsFd) -> io::Result<()> {
        let changes = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        Ok(epoll::add(&self.set, fd, EventData::new_u64(0), changes)?)
    }

    /// Ends the present wait, or the next one.
    pub fn wake(&self) {
        // This fails only if the counter is full.
        let _ = rustix::io::write(&self.bell, &1u64.to_ne_bytes());
    }

    /// Returns `false` if `longest` has passed without a change. After an error, this returns early.
    pub fn wait(&self, longest: impl Into<Option<Duration>>) -> bool {
        // epoll_wait(2) counts in milliseconds.
        let timeout = longest
            .into()
            .and_then(|longest| Timespec::try_from(longest).ok())
            .map(|longest| {
                let _ = poll(&mut [PollFd::new(&self.set, PollFlags::IN)], Some(&longest));
                Timespec::default()
            });
        let mut events = Vec::with_capacity(4);
        let events = rustix::buffer::spare_capacity(&mut events);
        epoll::wait(&self.set, events, timeout.as_ref()) != Ok(0)
    }
}

/// The present state by poll(2). Unlike FIONREAD, this does not wait for the lock of a pipe.
pub fn readiness(fd: impl AsFd) -> io::Result<PollFlags> {
    let ready = dunlin_sys::socket::readiness(fd.as_fd())?;
    Ok(PollFlags::from_bits_truncate(ready as u16))
}

/// Opens another description of the same pipe.
pub fn reopen(end: impl AsFd, access: OFlags) -> io::Result<OwnedFd> {
    let path = ProcDir::own().path(&format!("fd/{}", end.as_fd().as_raw_fd()));
    Ok(rustix::fs::open(path, access | OFlags::CLOEXEC, Mode::empty())?)
}
