//! The packet filter of a socket. See SO_ATTACH_FILTER in socket(7).

use super::{get_word, set, set_word};
use crate::{Errno, check};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

const SO_GET_FILTER: i32 = 26;

/// A filter in classic BPF.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Each is a `struct sock_filter`.
    pub instructions: Vec<u64>,
    /// Whether SO_LOCK_FILTER is set.
    pub is_locked: bool,
}

impl Filter {
    /// One that lets no packet pass.
    pub fn dropping_all() -> Filter {
        /// The classic instruction `ret #0`.
        const DROP: u64 = 0x06;
        Filter {
            instructions: vec![DROP],
            is_locked: false,
        }
    }

    /// `None` if the socket has no filter. Errors: PermissionDenied for one in eBPF, which the kernel does not give out.
    pub fn of(socket: BorrowedFd<'_>) -> io::Result<Option<Filter>> {
        if read(socket, &mut [])? == 0 {
            return Ok(None);
        }
        let mut instructions = vec![0; libc::BPF_MAXINSNS as usize];
        let count = read(socket, &mut instructions)?;
        Ok(Some(Filter {
            instructions: instructions[..count].to_vec(),
            is_locked: get_word(socket, libc::SOL_SOCKET, libc::SO_LOCK_FILTER)? != 0,
        }))
    }

    /// Gives a socket this filter. The kernel checks it.
    pub fn attach(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let count = u16::try_from(self.instructions.len()).map_err(|_| io::ErrorKind::InvalidData)?;
        // struct sock_fprog
        let program = [usize::from(count), self.instructions.as_ptr().expose_provenance()];
        set(
            socket,
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            &program.map(usize::to_ne_bytes).concat(),
        )?;
        Ok(set_word(
            socket,
            libc::SOL_SOCKET,
            libc::SO_LOCK_FILTER,
            self.is_locked.into(),
        )?)
    }
}

/// Returns the number of instructions. An empty buffer only counts them.
fn read(socket: BorrowedFd<'_>, into: &mut [u64]) -> Result<usize, Errno> {
    let (buffer, mut count) = (into.as_mut_ptr().cast(), into.len() as libc::socklen_t);
    // SAFETY: this option counts instructions of eight bytes, and the kernel writes at most `count` of them.
    let answer = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_GET_FILTER,
            buffer,
            &raw mut count,
        )
    };
    check(answer.into()).map(|_| count as usize)
}
