//! Waits for the effect of a program's call on a socket file, or has the call wait.

use dunlin_files::control::{SocketAct, SocketCall, SocketVerdict};
use dunlin_peers::timers;
use dunlin_process::relaying::Inode;
use dunlin_sys::procfs::{ProcDir, parse_call};
use dunlin_sys::socket::unix;
use dunlin_sys::{nr, poll};
use rustix::event::PollFlags;
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::io::Errno;
use rustix::net::SendFlags;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

/// How long a call may take after its verdict.
const RETURNS_WITHIN: Duration = Duration::from_secs(5);
/// The pause between looks whether it has returned.
pub(super) const PAUSE: Duration = Duration::from_micros(200);

/// The verdict on a call that has to wait for room.
pub(super) fn when_full(call: &SocketCall, socket: &OwnedFd) -> io::Result<SocketVerdict> {
    let is_hasty = matches!(call.act, SocketAct::Send(.., flags) if SendFlags::from_bits_retain(flags).contains(SendFlags::DONTWAIT));
    Ok(match is_hasty || fcntl_getfl(socket)?.contains(OFlags::NONBLOCK) {
        true => SocketVerdict::Failed(Errno::AGAIN.raw_os_error()),
        false => SocketVerdict::Again,
    })
}

/// Waits until a datagram socket has reached the far end. If its call fails, the relay ends at once.
pub(super) fn await_sender(call: &SocketCall, far: &OwnedFd, near: Inode) {
    let number = if let SocketAct::Send(_, number, _) = call.act {
        number
    } else {
        nr::CONNECT
    };
    let _ = after(call, number, || {
        let has_come = poll::until(far, PollFlags::IN, Instant::now() + PAUSE)?
            || number == nr::CONNECT
                && unix::relations(unix::diagnosis_beside(far.as_fd())?.as_fd(), near.number)?.peer
                    == Some(Inode::of(far)?.number);
        has_come.then_some(()).ok_or(io::ErrorKind::NotConnected.into())
    });
}

/// Looks for the effect of a call, until its thread has left it. `look` must pause if it finds none.
pub(super) fn after<T>(call: &SocketCall, number: i64, look: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let may_be_in_it = || {
        let text = ProcDir::process(call.thread).text("syscall");
        text.is_ok_and(|text| text.starts_with("running") || parse_call(&text).is_some_and(|it| it.0 == number))
    };
    timers::retry(RETURNS_WITHIN, Duration::ZERO, &look, |found| {
        found.is_err() && may_be_in_it()
    })
    .or_else(|_| look())
}
