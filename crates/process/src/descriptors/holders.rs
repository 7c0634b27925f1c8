//! Counts, in the freeze, the holders of the objects that the destination makes anew.
//!
//! The plan has only searched the descriptor tables of the nest. A holder that it has missed would keep the old object, and
//! with it a second copy of its content. Stopped threads are in no system call, so each of their references is a descriptor.

use crate::descriptors::queued::has_descriptors_queued;
use crate::descriptors::{DescriptionKind, Files};
use crate::obstacle;
use crate::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::{self, Access, Descriptor, Others};
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;

/// What to do about a move that needs the counts.
pub const COUNTS_HINT: &str = "use a kernel on which `dunlin doctor` finds the counts";

/// A description of the stopped processes.
struct Copied {
    /// One of its descriptors, after the PIDs in the nest and on this machine.
    first: (Pid, i32, i32),
    descriptors: u32,
    pipe: Option<u64>,
}

impl Surroundings<'_> {
    /// Reports a pipe, eventfd or timerfd that has a holder beside the stopped processes and dunlin. Each process comes with its
    /// PIDs in the nest and on this machine. For processes without such objects, this makes no system call.
    pub fn hidden_holder<'a>(
        &self,
        stopped: impl Iterator<Item = (Pid, i32, &'a Files)>,
    ) -> io::Result<Option<Obstacle>> {
        let stopped = Vec::from_iter(stopped);
        if let found @ Some(_) = stopped.iter().find_map(|(pid, _, files)| without_counts(*pid, files)) {
            return Ok(found);
        }
        let (copied, mut ends) = list(stopped.into_iter());
        let allowed = LazyCell::new(|| {
            let processes = self
                .moving
                .iter()
                .copied()
                .chain([std::process::id() as i32, self.init()]);
            Vec::from_iter(processes.flat_map(holders::descriptors))
        });
        for Copied {
            first: (pid, host, number),
            descriptors,
            pipe,
        } in copied.into_values()
        {
            let copy = take_descriptor(host, number)?;
            let references = holders::references(copy.as_fd()).ok_or(io::ErrorKind::Unsupported)?;
            let has_other_ends = |ends| holders::descriptions(copy.as_fd(), Access::Any) != Some(ends);
            if references == descriptors + 1 && !pipe.and_then(|it| ends.remove(&it)).is_some_and(has_other_ends) {
                continue;
            }
            // An empty pipe without writers has nothing to share.
            if PollFlags::from_bits_truncate(dunlin_sys::socket::readiness(copy.as_fd())? as u16) == PollFlags::HUP {
                continue;
            }
            // What is in flight to a moving process moves along, and may be this object.
            if allowed
                .iter()
                .any(|it| self.moving.contains(&it.process) && has_descriptors_queued(it))
            {
                break;
            }
            let own = Descriptor::own(&copy).ok_or(io::ErrorKind::NotFound)?;
            let known = Vec::from_iter(allowed.iter().copied().filter(|it| it.file == own.file));
            if holders::count(copy.as_fd(), Access::Any, &known) != Some(Others::NONE) {
                let why = "it has a holder that does not move along, such as a descriptor in flight or a process outside the nest";
                let hint = "try again when that descriptor is received or closed";
                let what = std::fs::read_link(own.link())?;
                return Ok(Some(obstacle::passing(obstacle::descriptor(
                    pid,
                    number,
                    what.display(),
                    why,
                    hint,
                ))));
            }
        }
        Ok(None)
    }
}

/// The obstacle of a process whose move needs the kernel's counts, if this node cannot read them.
pub fn without_counts(pid: Pid, files: &Files) -> Option<Obstacle> {
    let error = holders::prepare().err()?;
    let (number, what) = first_in_need(files)?;
    let why = format!(
        "this node cannot tell whether anybody else has it, without the kernel's counts of open files: {error}"
    );
    Some(obstacle::descriptor(pid, number, what, &why, COUNTS_HINT))
}

/// The first descriptor that an unseen holder would be parted from: it would keep a copy of the content, or lose the lock.
fn first_in_need(files: &Files) -> Option<(i32, &'static str)> {
    let copied = files.table.iter().find_map(|descriptor| {
        let what = match &files.descriptions[descriptor.description as usize].kind {
            DescriptionKind::Pipe(_) => "a pipe",
            DescriptionKind::Fifo(end) if !end.is_rooted() => "a named pipe",
            DescriptionKind::Event(_) => "an eventfd",
            DescriptionKind::Timer(_) => "a timerfd",
            _ => return None,
        };
        Some((descriptor.number, what))
    });
    copied.or_else(|| Some((files.locks_to_hand_over().first()?.0, "a locked file")))
}

/// The descriptions by key, and the sum of the readers and writers of each pipe.
fn list<'a>(stopped: impl Iterator<Item = (Pid, i32, &'a Files)>) -> (BTreeMap<u64, Copied>, BTreeMap<u64, u32>) {
    let (mut copied, mut ends) = (BTreeMap::new(), BTreeMap::new());
    for (pid, host, files) in stopped {
        for descriptor in &files.table {
            let description = &files.descriptions[descriptor.description as usize];
            let pipe = match &description.kind {
                DescriptionKind::Pipe(end) => Some(end.pipe),
                DescriptionKind::Fifo(end) if !end.is_rooted() => Some(end.id),
                DescriptionKind::Event(_) | DescriptionKind::Timer(_) => None,
                _ => continue,
            };
            let entry = copied.entry(description.key).or_insert_with(|| {
                if let Some(pipe) = pipe {
                    *ends.entry(pipe).or_insert(0) += 1 + u32::from(description.flags & OFlags::RDWR.bits() != 0);
                }
                Copied {
                    first: (pid, host, descriptor.number),
                    descriptors: 0,
                    pipe,
                }
            });
            entry.descriptors += 1;
        }
    }
    (copied, ends)
}
