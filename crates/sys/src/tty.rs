//! The requests of ioctl_tty(2) that rustix does not offer.

use crate::{Errno, check};
use std::os::fd::{AsRawFd, BorrowedFd};

/// A number that a terminal tells.
#[derive(Debug, Clone, Copy)]
pub enum Query {
    /// The device number of the slave, also through its master and through `/dev/tty`.
    Device,
    /// Whether a master is in packet mode.
    Packets,
    /// Whether a slave may not be opened again.
    Exclusive,
}

/// Asks a terminal.
pub fn ask(terminal: BorrowedFd<'_>, query: Query) -> Result<u32, Errno> {
    let request = match query {
        Query::Device => libc::TIOCGDEV,
        Query::Packets => libc::TIOCGPKT,
        Query::Exclusive => libc::TIOCGEXCL,
    };
    let mut number = 0u32;
    // SAFETY: each of these requests writes one int.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), request, &raw mut number) }.into()).map(|_| number)
}

/// Turns the packet mode of a master on or off.
pub fn set_packets(master: BorrowedFd<'_>, is_on: bool) -> Result<(), Errno> {
    let number = i32::from(is_on);
    // SAFETY: the request reads one int.
    check(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCPKT, &raw const number) }.into()).map(drop)
}

/// Gives the line discipline of a slave one byte of input. Unlike a write to the master, this is done when it returns.
pub fn type_in(slave: BorrowedFd<'_>, byte: u8) -> Result<(), Errno> {
    // SAFETY: the request reads one byte.
    check(unsafe { libc::ioctl(slave.as_raw_fd(), libc::TIOCSTI, &raw const byte) }.into()).map(drop)
}
