//! Moves the events of inotify(7) into pipes. A proxy has one event in each packet, so that no read ends within one.

use super::Inotify;
use crate::relay::carrier::{Carrier, Step};
use crate::transfer::or_nothing;
use dunlin_peers::watcher::readiness;
use dunlin_sys::fuse;
use rustix::event::PollFlags;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, ioctl_fionread, read, write};
use rustix::pipe::PIPE_BUF;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// The size of a `struct inotify_event`. It ends with the length of the name, which is a multiple of this.
const HEADER_BYTES: usize = 16;
/// IN_Q_OVERFLOW for the watch -1.
const OVERFLOW: [u8; HEADER_BYTES] = [255, 255, 255, 255, 0, 0x40, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Is set while only the daemon's memory has some events, because an instance has no splice(2). The next daemon then reports
/// their loss as the kernel would. The mark is the byte after the position in a buffer's file.
struct EventMark<'a>(&'a File);

impl EventMark<'_> {
    const AT: u64 = 8;

    fn is_set(&self) -> io::Result<bool> {
        let mut byte = [0];
        self.0.read_at(&mut byte, Self::AT).map(|_| byte != [0])
    }

    fn set(&self, is_set: bool) -> io::Result<()> {
        self.0.write_all_at(&[is_set.into()], Self::AT)
    }
}

pub(super) struct Events;

impl Carrier for Events {
    fn resume(&mut self, step: &mut Step<'_>) -> io::Result<()> {
        let Some(proxy) = step.proxy else { return Ok(()) };
        match proxy.kind_as::<Inotify>().and_then(|it| it.local.get()) {
            Some(local) => pass_on(local, &proxy.far, &EventMark(step.turn.send_notes())),
            None => Ok(()),
        }
    }

    /// Moves up to a page of events into the empty buffer.
    fn take(&mut self, step: &mut Step<'_>, _: u64) -> io::Result<()> {
        let mark = EventMark(step.turn.send_notes());
        carry(step.turn.end, step.turn.inlet(), &mark, PIPE_BUF).map(drop)
    }

    fn waiting(&mut self, step: &mut Step<'_>) -> io::Result<u64> {
        let has_loss = EventMark(step.turn.send_notes()).is_set()?;
        Ok(ioctl_fionread(step.turn.end)? + u64::from(has_loss))
    }

    fn append(&mut self, step: &mut Step<'_>, bytes: &[u8]) -> io::Result<usize> {
        write_apart(step.turn.receive_inlet(), bytes)
    }
}

/// Moves events into a proxy while that has room.
fn pass_on(instance: &OwnedFd, far: &OwnedFd, mark: &EventMark<'_>) -> io::Result<()> {
    /// The origin's events and the flushes get their turn in between.
    const AT_ONCE: usize = 1024;
    for _ in 0..AT_ONCE {
        if readiness(far)? != PollFlags::OUT || !carry(instance.as_fd(), far, mark, HEADER_BYTES)? {
            break;
        }
    }
    Ok(())
}

/// Moves the events that fit into `room`, and at least one. Returns `false` if there is none.
fn carry(instance: BorrowedFd<'_>, to: &OwnedFd, mark: &EventMark<'_>, mut room: usize) -> io::Result<bool> {
    let mut buffer = [0; PIPE_BUF];
    let events = if mark.is_set()? {
        &OVERFLOW[..]
    } else if ioctl_fionread(instance)? == 0 {
        return Ok(false);
    } else {
        mark.set(true)?;
        loop {
            match read(instance, &mut buffer[..room]) {
                Err(Errno::INVAL) if room < PIPE_BUF => room += HEADER_BYTES,
                length => break &buffer[..length?],
            }
        }
    };
    fuse::step();
    write(to, events)?;
    mark.set(false).map(|()| true)
}

/// Makes each write to a pipe a packet.
pub(super) fn write_packets(to: &OwnedFd) -> io::Result<()> {
    Ok(fcntl_setfl(to, OFlags::NONBLOCK | OFlags::DIRECT)?)
}

/// Writes as many events as fit, each as a packet. Returns the number of bytes.
fn write_apart(to: &OwnedFd, events: &[u8]) -> io::Result<usize> {
    write_packets(to)?;
    let mut rest = events;
    while let Some(&[.., a, b, c, d]) = rest.first_chunk::<HEADER_BYTES>() {
        let length = HEADER_BYTES + u32::from_ne_bytes([a, b, c, d]) as usize;
        let (event, after) = rest
            .split_at_checked(length)
            .filter(|_| length <= PIPE_BUF)
            .ok_or(io::ErrorKind::InvalidData)?;
        if or_nothing(write(to, event))? == 0 {
            break;
        }
        rest = after;
    }
    Ok(events.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::pipe;
    use rustix::fs::inotify::{self, CreateFlags, ReadFlags};
    use rustix::fs::{MemfdFlags, memfd_create};
    use std::mem::MaybeUninit;

    #[test]
    fn events_that_a_daemon_has_lost_are_one_overflow() {
        let file = File::from(memfd_create("mark", MemfdFlags::CLOEXEC).unwrap());
        let (mark, (near, far)) = (EventMark(&file), pipe().unwrap());
        mark.set(true).unwrap();
        pass_on(&inotify::init(CreateFlags::CLOEXEC).unwrap(), &far, &mark).unwrap();
        let mut buffer = [MaybeUninit::uninit(); 99];
        let mut reader = inotify::Reader::new(near, &mut buffer);
        assert_eq!(
            reader.next().map(|it| (it.wd(), it.events())),
            Ok((-1, ReadFlags::QUEUE_OVERFLOW))
        );
        assert!(reader.next().is_err());
    }

    #[test]
    fn a_read_gets_one_event_and_a_cut_one_is_refused() {
        let (near, far) = pipe().unwrap();
        assert_eq!(write_apart(&far, &OVERFLOW.repeat(20)).unwrap(), 16 * HEADER_BYTES);
        assert_eq!(read(&near, &mut [0; 40]), Ok(HEADER_BYTES));
        assert!(write_apart(&far, &[255; 32]).is_err());
    }
}
