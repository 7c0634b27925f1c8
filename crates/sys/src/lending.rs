//! Sends memory of another process into a socket without copying it.
//!
//! A [lending](crate::script::Script::child_lends) child shares the memory. We take copies of two of its descriptors: 1
//! is a socket for requests, 2 is the pipe from which the pages come.
//!
//! - Nobody may write to borrowed memory: the socket may still hold the pages, and send them once more.
//! - The pipe is empty between two loans.
//! - After any error nothing more can be borrowed. The memory must then be copied.

use crate::script::MAX_LENT;
use crate::vmcopy::Span;
use rustix::fs::FileType;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{RecvFlags, SendFlags, SocketType, recv, send};
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, splice};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// How many bytes can be borrowed at once.
pub const MAX_BYTES: usize = 1 << 20;
/// How long the lender may take to answer. If it takes longer, it is stopped or gone.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// A process that lends its memory.
#[derive(Debug)]
pub struct Lender {
    requests: OwnedFd,
    pipe: OwnedFd,
}

impl Lender {
    /// The lender with this PID. `None` if the process lends nothing, or if somebody has borrowed from it before: pages
    /// that were not fetched might still be in the pipe.
    pub fn of(pid: i32) -> io::Result<Option<Lender>> {
        let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
        let fetch = |fd| match pidfd_getfd(&pidfd, fd, PidfdGetfdFlags::empty()) {
            Ok(fd) => Ok(Some(fd)),
            Err(Errno::BADF) => Ok(None),
            Err(errno) => Err(errno),
        };
        let (Some(requests), Some(pipe)) = (fetch(1)?, fetch(2)?) else {
            return Ok(None);
        };
        let is_pipe = FileType::from_raw_mode(rustix::fs::fstat(&pipe)?.st_mode) == FileType::Fifo;
        let is_socket = sockopt::socket_type(&requests).is_ok_and(|kind| kind == SocketType::SEQPACKET);
        // Every borrower enlarges the pipe. So a large pipe shows that there was one.
        if !is_pipe || !is_socket || fcntl_getpipe_size(&pipe)? >= MAX_BYTES {
            return Ok(None);
        }
        fcntl_setpipe_size(&pipe, MAX_BYTES)?;
        sockopt::set_socket_timeout(&requests, Timeout::Recv, Some(ANSWER_TIMEOUT))?;
        Ok(Some(Lender { requests, pipe }))
    }

    /// Borrows all of these ranges. They must be whole pages, at most [`MAX_BYTES`] in total.
    pub fn borrow(self, spans: &[Span]) -> io::Result<Loan> {
        let bytes: usize = spans.iter().map(|span| span.len).sum();
        assert!(spans.len() <= MAX_LENT && bytes <= MAX_BYTES, "more than can be lent");
        let mut list = [0u8; MAX_LENT * 16];
        for (slot, span) in list.as_chunks_mut::<16>().0.iter_mut().zip(spans) {
            slot[..8].copy_from_slice(&span.address.to_le_bytes());
            slot[8..].copy_from_slice(&(span.len as u64).to_le_bytes());
        }
        let list = &list[..spans.len() * 16];
        retry_on_intr(|| send(&self.requests, list, SendFlags::NOSIGNAL))?;
        let mut answer = [0u8; 8];
        retry_on_intr(|| recv(&self.requests, &mut answer, RecvFlags::empty()))?;
        if i64::from_le_bytes(answer) == bytes as i64 {
            Ok(Loan { lender: self, bytes })
        } else {
            Err(io::Error::other("not all of the memory could be lent"))
        }
    }
}

/// Borrowed memory that was not sent yet.
#[derive(Debug)]
pub struct Loan {
    lender: Lender,
    bytes: usize,
}

impl Loan {
    /// Sends all of it into the socket `to`, and returns the lender for the next loan. `more` says that more data
    /// follows at once.
    pub fn send(mut self, to: impl AsFd, more: bool) -> io::Result<Lender> {
        let flags = if more { SpliceFlags::MORE } else { SpliceFlags::empty() };
        while self.bytes > 0 {
            let sent = retry_on_intr(|| splice(&self.lender.pipe, None, &to, None, self.bytes, flags))?;
            if sent == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.bytes -= sent;
        }
        Ok(self.lender)
    }
}
