//! What the service knows of the daemon of its node.

use dunlin_files::control::{self, SocketCall, Wish};
use dunlin_proto::form;
use dunlin_sys::fdpass;
use dunlin_sys::mutex::lock;
use rustix::event::PollFlags;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Mutex;
use std::time::Instant;

#[derive(Default)]
pub(crate) struct Daemon {
    /// The connection for the service's wishes, and the PID at its other end.
    listener: Mutex<Option<(OwnedFd, i32)>>,
    /// See [`Order::Outside`](control::Order::Outside).
    pub outside: Mutex<Vec<u64>>,
}

impl Daemon {
    /// Whether a process is the daemon or the service. They have files open for moves, and map none.
    pub fn is_ours(&self, process: i32) -> bool {
        [std::process::id() as i32, self.pid()].contains(&process)
    }

    /// Sends the wishes on this connection from now on.
    pub fn listens_on(&self, connection: &OwnedFd) {
        let pid = socket_peercred(connection).map(|peer| peer.pid.as_raw_nonzero().get());
        *lock(&self.listener) = connection.try_clone().ok().zip(pid.ok());
    }

    /// Returns whether a daemon has got the wish.
    pub fn wish(&self, wish: Wish) -> bool {
        self.wish_with(wish, &[])
    }

    /// Returns the connection on which the verdict comes. It ends if no daemon has the call.
    pub fn report(&self, call: &SocketCall) -> io::Result<OwnedFd> {
        let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        control::send(&ours, call, &[])?;
        self.wish_with(Wish::Socket, &[theirs.as_fd()]);
        Ok(ours)
    }

    /// Waits for [`Wish::MountPoints`]. Returns `false` if there is no daemon.
    pub fn keep_mount_points(&self, deadline: Instant) -> io::Result<bool> {
        self.await_wish(Wish::MountPoints, deadline)
    }

    /// The same for any wish that comes with a pipe.
    pub fn await_wish(&self, wish: Wish, deadline: Instant) -> io::Result<bool> {
        let (ours, theirs) = io::pipe()?;
        let is_there = self.wish_with(wish, &[theirs.as_fd()]);
        drop(theirs);
        dunlin_sys::poll::until(&ours, PollFlags::IN, deadline)?
            .then_some(is_there)
            .ok_or(io::ErrorKind::TimedOut.into())
    }

    fn wish_with(&self, wish: Wish, fds: &[BorrowedFd<'_>]) -> bool {
        let send = |(socket, _): &(OwnedFd, i32)| fdpass::send(socket, &form::encode(&wish)?, fds, None, false);
        lock(&self.listener).as_ref().is_some_and(|daemon| send(daemon).is_ok())
    }

    pub fn pid(&self) -> i32 {
        lock(&self.listener).as_ref().map_or(0, |(_, pid)| *pid)
    }
}
