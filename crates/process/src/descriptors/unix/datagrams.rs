//! Restores what a datagram socket has received by its name, and its connection to another name.
//!
//! Each datagram is sent again by a socket with the address of its sender.

use crate::descriptors::Kit;
use crate::descriptors::unix::name::{PresentAddress, bind_unreachable};
use crate::descriptors::unix::queues::{Hosts, send_all};
use crate::descriptors::unix::sockets::Open;
use crate::descriptors::unix::{UnixName, UnixState, in_network};
use crate::error::RestoreError;
use crate::obstacle::obstacle;
use dunlin_sys::socket::DATAGRAM;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

/// The longest row of sockets, each connected to the next, that is restored in the right order.
const MAX_CHAIN: usize = 16;

/// The datagram sockets of a move that are no pairs.
pub(super) struct Datagrams<'a, 'kit> {
    /// By their inodes on the source.
    all: BTreeMap<u64, &'a Open<'a>>,
    hosts: &'a Hosts,
    kit: &'a Kit<'kit>,
}

impl<'a, 'kit> Datagrams<'a, 'kit> {
    pub(super) fn among(sockets: &BTreeMap<u64, &'a Open<'a>>, hosts: &'a Hosts, kit: &'a Kit<'kit>) -> Self {
        let mut all = sockets.clone();
        all.retain(|_, open| open.socket.kind == DATAGRAM && open.socket.state == UnixState::Idle);
        Datagrams { all, hosts, kit }
    }

    /// Fills the sockets, and then connects them.
    pub(super) fn restore(&self) -> Result<(), RestoreError> {
        for open in self.all.values().filter(|open| !open.socket.queue.is_empty()) {
            self.fill(open).map_err(|error| {
                let why = format!("a datagram waits in it that the destination cannot send again: {error}");
                refused(open, why, "try again when the program has read it")
            })?;
        }
        // Nobody else can connect to a socket that has a peer.
        let mut senders = Vec::from_iter(self.all.values().copied());
        senders.sort_by_cached_key(|sender| {
            let chain = std::iter::successors(Some(*sender), |open| self.receiver_of(open));
            Reverse(chain.take(MAX_CHAIN).count())
        });
        for sender in senders {
            self.connect(sender).map_err(|error| {
                let why = format!("the destination cannot connect it to its receiver: {error}");
                refused(
                    sender,
                    why,
                    "move the process without the other end, or close the connection",
                )
            })?;
        }
        Ok(())
    }

    fn receiver_of(&self, sender: &Open<'_>) -> Option<&'a Open<'a>> {
        self.all.get(&sender.socket.receiver?).copied()
    }

    fn fill(&self, open: &Open<'_>) -> io::Result<()> {
        let near = open.made(self.kit)?;
        let to = PresentAddress::of(near)?;
        let runs = Vec::from_iter(open.socket.queue.chunk_by(|one, next| one.from == next.from));
        for (index, run) in runs.iter().enumerate() {
            let from = run[0].from.as_deref();
            let from = from.ok_or_else(|| io::Error::other("the source does not tell its sender"))?;
            let from = without_terminator(from);
            // Only one socket can have an abstract name.
            let has_address = |other: &&Open<'_>| other.socket.name.as_ref().is_some_and(|name| name.address == from);
            let peer = self.receiver_of(open).filter(has_address);
            let is_mutual = peer.is_some_and(|peer| peer.socket.receiver == Some(open.socket.inode));
            // net.unix.max_dgram_qlen does not limit what a socket gets from its peer.
            if is_mutual && index + 1 == runs.len() {
                self.connect(open)?;
            }
            let far = match peer.or_else(|| self.all.values().copied().find(has_address)) {
                Some(sender) => sender.made(self.kit)?.try_clone()?,
                None => stand_in(open, from)?,
            };
            send_all(run, Some(near), (&far, Some(&to.name())), false, self.hosts, self.kit)?;
        }
        Ok(())
    }

    fn connect(&self, sender: &Open<'_>) -> io::Result<()> {
        let receiver = match (sender.socket.receiver, &sender.socket.peer_path) {
            (Some(_), _) => {
                let receiver = self.receiver_of(sender);
                let receiver = receiver.ok_or_else(|| io::Error::other("that one is relayed, or does not move"))?;
                receiver.made(self.kit)?.try_clone()?
            }
            (None, Some(closed)) => stand_in(sender, closed)?,
            (None, None) => return Ok(()),
        };
        PresentAddress::of(&receiver)?.connect(sender.made(self.kit)?)
    }
}

/// recvmsg(2) returns a path with a zero byte at its end.
fn without_terminator(address: &[u8]) -> &[u8] {
    match address {
        [1..=u8::MAX, ..] => address.split(|byte| *byte == 0).next().unwrap_or_default(),
        [0, ..] | [] => address,
    }
}

/// A socket with this address, which is empty for none. Its datagrams and its peers keep the address when it is closed.
fn stand_in(beside: &Open<'_>, address: &[u8]) -> io::Result<OwnedFd> {
    let new = || socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None);
    let socket = in_network(beside.tracee, new)?;
    if !address.is_empty() {
        bind_unreachable(&socket, address)?;
    }
    Ok(socket)
}

fn refused(open: &Open<'_>, why: String, hint: &'static str) -> RestoreError {
    let name = open.socket.name.as_ref();
    let name = name.map_or_else(|| "for datagrams".to_owned(), UnixName::to_string);
    RestoreError::Obstacles(vec![obstacle(open.tracee.pid, "socket", name, why, hint)])
}
