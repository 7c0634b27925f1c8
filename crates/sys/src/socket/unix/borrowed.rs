//! The two options that the reading of a queue changes. With SO_PASSCRED left on, a program's buffer has no room for the
//! descriptors of a message, and the kernel closes those.
//!
//! Their values are noted in the modification time of the socket's inode, which counts while the socket has its [`Mark`]. So
//! the note outlives the daemon.

use super::{SO_PEEK_OFF, SOL};
use crate::socket::marks::Mark;
use crate::socket::{get_word, set_word};
use rustix::fs::{Timespec, Timestamps, fstat, futimens};
use std::io;
use std::os::fd::BorrowedFd;

pub(super) fn note(socket: BorrowedFd<'_>) -> io::Result<()> {
    let note = Timespec {
        tv_sec: get_word(socket, SOL, SO_PEEK_OFF)?.into(),
        tv_nsec: get_word(socket, SOL, libc::SO_PASSCRED)?.into(),
    };
    let times = Timestamps {
        last_access: note,
        last_modification: note,
    };
    futimens(socket, &times)?;
    Mark::BorrowedOptions.set(socket, true)
}

/// Sets the options as the program had them. It does nothing to a socket without a note.
pub fn give_back(socket: BorrowedFd<'_>) -> io::Result<()> {
    if !Mark::BorrowedOptions.is_on(socket)? {
        return Ok(());
    }
    let stat = fstat(socket)?;
    set_word(socket, SOL, libc::SO_PASSCRED, stat.st_mtime_nsec as u32)?;
    set_word(socket, SOL, SO_PEEK_OFF, stat.st_mtime as u32)?;
    Mark::BorrowedOptions.set(socket, false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn the_next_reader_gives_back_what_a_killed_one_has_changed() {
        let (socket, _peer) = UnixStream::pair().unwrap();
        let socket = socket.as_fd();
        let options = || [libc::SO_PASSCRED, SO_PEEK_OFF].map(|name| get_word(socket, SOL, name).unwrap());
        let before = options();
        note(socket).unwrap();
        set_word(socket, SOL, libc::SO_PASSCRED, 1).unwrap();
        set_word(socket, SOL, SO_PEEK_OFF, 7).unwrap();
        super::super::queue(socket, true).unwrap();
        assert_eq!(options(), before);
        assert!(!Mark::BorrowedOptions.is_on(socket).unwrap());
    }
}
