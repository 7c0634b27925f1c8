//! The program that a surrogate runs: it waits for signals and for its children, and reports them to a socket.
//!
//! The [`program()`] keeps all signals blocked: so it takes each one with its payload, and none but SIGKILL and SIGSTOP
//! takes effect. While nobody reads its reports, it waits. If its tracer dies in an injected call, it begins anew,
//! provided that it was [secured](secure()).

mod program;
mod secure;
pub mod title;

pub use program::program;
pub use secure::{begin_anew, secure, secure_child, secure_for_clone};

use crate::fdpass;
use crate::procfs::ProcDir;
use crate::siginfo::SigInfo;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The system calls that the program makes, with sample arguments.
pub const CALLS: [crate::verdict::Call; 10] = [
    ("rt_sigprocmask", libc::SYS_rt_sigprocmask, [2, 0, 0, 8, 0, 0]),
    ("rt_sigaction", libc::SYS_rt_sigaction, [17, 0, 0, 8, 0, 0]),
    ("prctl", libc::SYS_prctl, [libc::PR_SET_NAME as u64, 0, 0, 0, 0, 0]),
    ("socket", libc::SYS_socket, [1, 0x80002, 0, 0, 0, 0]),
    ("connect", libc::SYS_connect, [0; 6]),
    ("rt_sigtimedwait", libc::SYS_rt_sigtimedwait, [0, 0, 0, 8, 0, 0]),
    ("waitid", libc::SYS_waitid, [0, 0, 0, 0x4000_000f, 0, 0]),
    ("sendto", libc::SYS_sendto, [0, 0, 136, 0x4000, 0, 0]),
    ("close_range", libc::SYS_close_range, [0, u32::MAX as u64, 0, 0, 0, 0]),
    ("pause", libc::SYS_pause, [0; 6]),
];

/// A report is an eight-byte tag and a `siginfo_t`.
const REPORT_BYTES: usize = 8 + 128;

/// One message of a surrogate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Report {
    /// The surrogate received this signal.
    Signal(SigInfo),
    /// A child of the surrogate ended, stopped or continued, as waitid(2) reports it. A child that ended is reaped.
    Child(SigInfo),
    /// The message is no report: somebody else sent it.
    Nothing,
}

/// The socket that receives the reports of `program(name)`, in the caller's network namespace.
pub fn reports(name: &[u8]) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::DGRAM, flags, None)?;
    rustix::net::sockopt::set_socket_passcred(&socket, true)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new_abstract_name(name)?)?;
    Ok(socket)
}

/// The next message and its sender's PID in the caller's PID namespace. `None` if no message waits. Every process of
/// the nest can send, so the sender must be checked.
pub fn receive(socket: impl AsFd) -> io::Result<Option<(i32, Report)>> {
    let mut bytes = [0u8; REPORT_BYTES + 1];
    match fdpass::receive_raw(socket.as_fd(), &mut bytes, false) {
        Ok((REPORT_BYTES, _, Some(pid))) => {
            let info = bytes[8..REPORT_BYTES].try_into().expect("128 bytes");
            Ok(Some(match bytes[0] {
                1 => (pid, Report::Signal(info)),
                2 => (pid, Report::Child(info)),
                _ => (pid, Report::Nothing),
            }))
        }
        Ok(_) => Ok(Some((0, Report::Nothing))),
        Err(e) if e.raw_os_error() == Some(libc::EMSGSIZE) => Ok(Some((0, Report::Nothing))),
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(e) => Err(e),
    }
}

/// The name of the program in `/proc/PID/exe`.
const NAME: &str = "/memfd:surrogate";
/// Whether this process runs the program of a surrogate.
pub fn is_one(process: i32) -> bool {
    let runs = ProcDir::process(process).link("exe").unwrap_or_default();
    runs.as_os_str().as_encoded_bytes().starts_with(NAME.as_bytes())
}

#[cfg(test)]
mod tests;
