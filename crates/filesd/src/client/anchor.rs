//! Holds a description of a view, so that the service can read and change its offset and its lease.
//!
//! The descriptor is in the table of one thread, which lacks the FUSE device. Closing it needs an answer of the service. In
//! the common table, that would keep a killed service from ending.

use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders;
use dunlin_sys::inspect::same_description;
use dunlin_sys::leases::{self, Strength};
use dunlin_sys::namespace::leave_descriptors;
use dunlin_sys::procfs;
use rustix::fs::{Mode, OFlags, SeekFrom, open, seek, tell};
use rustix::io::{Errno, Result};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::mpsc::{Sender, channel};

type Job = Box<dyn FnOnce(&mut Held) + Send>;

/// The thread ends when this is dropped.
pub(super) struct Anchor {
    pub thread: i32,
    jobs: Sender<Job>,
}

struct Held {
    file: OwnedFd,
    /// The process and the descriptor that were last found to have the description.
    user: (i32, i32),
}

impl Anchor {
    /// Takes a copy of this descriptor of this process.
    pub fn start(user @ (process, number): (i32, i32)) -> Result<Anchor> {
        let ((tell, started), (jobs, queue)) = (channel(), channel::<Job>());
        dunlin_files::spawn("anchor", move || {
            match leave_descriptors().and_then(|()| take_descriptor(process, number)) {
                Ok(file) => {
                    let (mut held, _) = (Held { file, user }, tell.send(Ok(own_thread())));
                    queue.into_iter().for_each(|job| job(&mut held));
                }
                Err(error) => drop(tell.send(Err(dunlin_files::errno(error)))),
            };
        });
        let thread = started.recv().unwrap_or(Err(Errno::AGAIN))?;
        Ok(Anchor { thread, jobs })
    }

    /// The offset. The kernel first lets a read(2) or write(2) end that is under way.
    pub fn offset(&self) -> Result<u64> {
        self.run(|held| tell(&held.file))
    }

    /// Changes the offset, unless a program has just done so. Returns whether it has.
    pub fn replace(&self, old: u64, new: u64) -> Result<bool> {
        self.run(move |held| Ok(tell(&held.file)? == old && seek(&held.file, SeekFrom::Start(new))? == new))
    }

    /// See [`leases::held`].
    pub fn lease(&self) -> Result<Option<Strength>> {
        self.run(|held| Ok(leases::held(held.file.as_fd())))
    }

    /// Has the kernel tell the holder that it may keep only so much. An open(2) does that, and fails.
    pub fn break_lease(&self, allowed: Strength) {
        let access = if allowed == Strength::Read {
            OFlags::RDONLY
        } else {
            OFlags::WRONLY
        };
        let _ = self.run(move |held| {
            open(
                format!("/proc/thread-self/fd/{}", held.file.as_raw_fd()),
                access | OFlags::NONBLOCK,
                Mode::empty(),
            )
            .map(drop)
        });
    }

    /// Whether any other process has the description. One search could miss it while a child takes it over.
    pub fn is_in_use(&self) -> bool {
        self.run(|held| Ok(held.find_user() || held.find_user())) != Ok(false)
    }

    /// Whether the description has no other reference. Unlike a search, that includes a descriptor in flight.
    pub fn is_alone(&self) -> Option<bool> {
        let references = self.run(|held| Ok(holders::references(held.file.as_fd())));
        Some(references.ok()?? == 1)
    }

    fn run<T: Send + 'static>(&self, job: impl FnOnce(&mut Held) -> Result<T> + Send + 'static) -> Result<T> {
        let (tell, done) = channel();
        let _ = self.jobs.send(Box::new(move |held| drop(tell.send(job(held)))));
        done.recv().unwrap_or(Err(Errno::IO))
    }
}

impl Held {
    fn find_user(&mut self) -> bool {
        if holders::references(self.file.as_fd()) == Some(1) {
            return false;
        }
        let (own, file) = (own_thread(), self.file.as_raw_fd());
        let has_it = |(process, number): &(i32, i32)| same_description((own, *process), (file, *number)) == Ok(true);
        let Ok(all) = procfs::pids() else { return true };
        let others = all.map(procfs::descriptor_numbers);
        let descriptors = others.flat_map(|(process, numbers)| numbers.into_iter().map(move |it| (process, it)));
        let found = std::iter::once(self.user).chain(descriptors).find(has_it);
        found.map(|user| self.user = user).is_some()
    }
}

fn own_thread() -> i32 {
    rustix::thread::gettid().as_raw_nonzero().get()
}
