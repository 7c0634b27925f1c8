//! Event counters, see eventfd(2).

use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use dunlin_sys::procfs::{ParseError, special};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;

/// The state of an event counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counter {
    /// The value that a read would return.
    pub count: u64,
    /// Whether it was made with EFD_SEMAPHORE.
    pub semaphore: bool,
}

impl Kind for Counter {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target() == b"anon_inode:[eventfd]")
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        if let Some(refusal) = look.refuse_sharers()? {
            return Ok(Err(refusal));
        }
        Ok(Ok(Captured::State(read(&look.glimpse.steady)?)))
    }

    fn refuse_sharing(look: &Look<'_>) -> io::Result<Option<Refusal>> {
        look.refuse_newcomers()
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        making.during("making an eventfd", make(*self, making.flags)).map(Ok)
    }

    fn change(&self, before: &Counter, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        if self.semaphore != before.semaphore {
            return Ok(false);
        }
        let changed = making.made().and_then(|fd| change(fd, before.count, self.count));
        making.during("setting an eventfd", changed)?;
        Ok(true)
    }

    fn is_shown_by(&self, info: &str) -> Result<bool, ParseError> {
        Ok(read(info)? == *self)
    }
}

fn read(info: &str) -> Result<Counter, ParseError> {
    let (count, semaphore) = special::event(info)?;
    Ok(Counter { count, semaphore })
}

fn make(counter: Counter, flags: OFlags) -> io::Result<OwnedFd> {
    let mut how = EventfdFlags::CLOEXEC;
    how.set(EventfdFlags::SEMAPHORE, counter.semaphore);
    how.set(EventfdFlags::NONBLOCK, flags.contains(OFlags::NONBLOCK));
    let fd = eventfd(0, how)?;
    raise(&fd, counter.count)?;
    Ok(fd)
}

/// Changes a counter's value from `from` to `to`.
fn change(fd: &OwnedFd, from: u64, to: u64) -> io::Result<()> {
    if to < from {
        // Reading a semaphore takes only one at a time, so read until nothing is left.
        let flags = rustix::fs::fcntl_getfl(fd)?;
        rustix::fs::fcntl_setfl(fd, flags | OFlags::NONBLOCK)?;
        let mut word = [0; 8];
        while rustix::io::read(fd, &mut word).is_ok() {}
        rustix::fs::fcntl_setfl(fd, flags)?;
        return raise(fd, to);
    }
    raise(fd, to - from)
}

fn raise(fd: &OwnedFd, by: u64) -> io::Result<()> {
    if by > 0 {
        rustix::io::write(fd, &by.to_le_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_goes_up_and_down() {
        for semaphore in [false, true] {
            let fd = make(Counter { count: 5, semaphore }, OFlags::empty()).unwrap();
            for (from, to) in [(5, 9), (9, 2), (2, 0), (0, 1)] {
                change(&fd, from, to).unwrap();
                let own = dunlin_sys::procfs::ProcDir::own();
                let text = own.text(&format!("fdinfo/{}", std::os::fd::AsRawFd::as_raw_fd(&fd)));
                assert_eq!(special::event(&text.unwrap()).unwrap(), (to, semaphore));
            }
        }
    }
}
