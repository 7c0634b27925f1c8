//! Marks on a socket that outlive the daemon. Each is a bit in the mode of the socket's inode that means nothing there.
//!
//! The inode's times cannot serve alone: the kernel does not clear them, so a new socket has those of a closed one.

use rustix::fs::{Mode, fchmod, fstat};
use std::io;
use std::os::fd::BorrowedFd;

/// The bits of a socket's mode that are its program's own.
pub const PERMISSIONS: u32 = 0o777;

/// What a move has done to a socket.
#[derive(Debug, Clone, Copy)]
pub enum Mark {
    /// It has seen an empty datagram behind the first. The kernel shows that datagram to only one peek. So if the move is
    /// aborted, the next one would miss it.
    SeenEmpty,
    /// It has changed [two options](super::unix::borrowed).
    BorrowedOptions,
}

impl Mark {
    fn bit(self) -> Mode {
        match self {
            Mark::SeenEmpty => Mode::SVTX,
            Mark::BorrowedOptions => Mode::SUID,
        }
    }

    /// Whether the socket has the mark.
    pub fn is_on(self, socket: BorrowedFd<'_>) -> io::Result<bool> {
        Ok(mode_of(socket)?.contains(self.bit()))
    }

    /// Sets the mark, or removes it.
    pub fn set(self, socket: BorrowedFd<'_>, is_set: bool) -> io::Result<()> {
        let mut mode = mode_of(socket)?;
        mode.set(self.bit(), is_set);
        Ok(fchmod(socket, mode)?)
    }
}

fn mode_of(socket: BorrowedFd<'_>) -> io::Result<Mode> {
    Ok(Mode::from_raw_mode(fstat(socket)?.st_mode))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixDatagram;

    #[test]
    fn a_new_socket_inherits_no_mark_of_a_closed_one() {
        let many = || Vec::from_iter((0..200).map(|_| UnixDatagram::unbound().unwrap()));
        for mark in [Mark::SeenEmpty, Mark::BorrowedOptions] {
            for socket in many() {
                mark.set(socket.as_fd(), true).unwrap();
                assert!(mark.is_on(socket.as_fd()).unwrap());
            }
            // The kernel frees the inodes after a grace period.
            std::thread::sleep(std::time::Duration::from_millis(100));
            assert!(many().iter().all(|socket| !mark.is_on(socket.as_fd()).unwrap()));
        }
    }
}
