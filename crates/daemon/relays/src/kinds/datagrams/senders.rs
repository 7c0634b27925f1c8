//! Finds out at the origin which abstract names of senders are closed, so that an answer to one fails at the proxy.

use super::stand_ins::MOST;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::open_of_socket;
use dunlin_sys::socket::in_network;
use rustix::io::Errno;
use rustix::net::{SocketAddrUnix, connect, connect_unspec};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Mutex;

#[derive(Default)]
pub(super) struct Senders {
    /// The names that may have stand-ins. The newest comes first.
    open: Mutex<VecDeque<Vec<u8>>>,
    /// See [`Enclosures::closed_names`](dunlin_cluster::relay::Enclosures::closed_names).
    closed: Mutex<Vec<Vec<u8>>>,
}

impl Senders {
    pub fn note(&self, name: &[u8]) {
        if name.starts_with(&[0]) {
            lock(&self.closed).retain(|it| it != name);
            let mut open = lock(&self.open);
            open.retain(|it| it != name);
            open.truncate(MOST - 1);
            open.push_front(name.into());
        }
    }

    pub fn note_closed(&self, name: &[u8]) {
        let mut closed = lock(&self.closed);
        if name.starts_with(&[0]) && !closed.iter().any(|it| it == name) {
            closed.push(name.into());
        }
    }

    pub fn take_closed(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut lock(&self.closed))
    }

    /// Tries each name. Returns whether the proxy has to hear of a closed one.
    pub fn probe(&self, original: BorrowedFd<'_>) -> io::Result<bool> {
        let mut open = lock(&self.open);
        if !open.is_empty() {
            let probe = in_network(open_of_socket(original)?.as_fd(), UnixDatagram::unbound)??;
            open.retain(|name| {
                let reached = SocketAddrUnix::new_abstract_name(&name[1..]).and_then(|to| connect(&probe, &to));
                // The other socket would count as connected otherwise.
                let _ = connect_unspec(&probe);
                let is_closed = reached == Err(Errno::CONNREFUSED);
                is_closed.then(|| self.note_closed(name));
                !is_closed
            });
        }
        Ok(!lock(&self.closed).is_empty())
    }
}
