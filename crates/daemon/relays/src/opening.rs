//! Relays that are being opened while their programs run. The origin and the program may have their ends before the proxy
//! is listed.

use crate::Relays;
use crate::messages::CloseRelay;
use crate::relay::proxy::Proxy;
use dunlin_process::relaying::{Inode, Original};
use dunlin_proto::ids::Slot;
use dunlin_sys::critical::Section;
use dunlin_sys::mutex::{lock, lock_after};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::in_network;
use dunlin_sys::socket::unix::{self, Relations};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

/// How long a thread waits for its turn at a socket file.
const TURN_WITHIN: Duration = Duration::from_secs(2);
/// How long a move waits for a relay that is being opened.
const OPENED_WITHIN: Duration = Duration::from_millis(200);

/// The node of a socket file, and its number there.
pub(super) type SocketFile = (Slot, u64);

pub(super) struct Openings {
    /// The nest's network namespace, and its socket diagnosis.
    pub network: File,
    diagnosis: Mutex<Option<OwnedFd>>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The inode of one end of each relay's proxy, by id.
    sockets: BTreeMap<u64, u64>,
    turns: BTreeSet<SocketFile>,
}

impl Openings {
    pub fn new(init: i32) -> io::Result<Openings> {
        Ok(Openings {
            network: File::open(ProcDir::process(init).path("ns/net"))?,
            diagnosis: Mutex::default(),
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    pub fn has(&self, id: u64) -> bool {
        lock(&self.state).sockets.contains_key(&id)
    }

    /// Waits until no relay is being opened for one of these sockets. Returns `false` if that takes too long.
    pub fn await_end(&self, inodes: [u64; 2]) -> bool {
        let has_one = |state: &State| state.sockets.values().any(|inode| inodes.contains(inode));
        !has_one(&lock_after(&self.state, &self.changed, OPENED_WITHIN, has_one))
    }

    /// A new socket of the nest that does not block.
    pub(super) fn socket(&self, kind: SocketType) -> io::Result<OwnedFd> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        Ok(in_network(self.network.as_fd(), || {
            socket_with(AddressFamily::UNIX, kind, flags, None)
        })??)
    }

    /// Calls `ask` with the nest's socket of sock_diag(7).
    pub(super) fn diagnose<T>(&self, ask: impl FnOnce(BorrowedFd<'_>) -> io::Result<T>) -> io::Result<T> {
        let mut kept = lock(&self.diagnosis);
        let diagnosis = kept
            .take()
            .map_or_else(|| in_network(self.network.as_fd(), unix::diagnosis)?, Ok)?;
        ask(OwnedFd::as_fd(kept.insert(diagnosis)))
    }

    /// `None` if the nest has no such socket.
    pub(super) fn relations(&self, inode: u64) -> io::Result<Option<Relations>> {
        match self.diagnose(|it| unix::relations(it, inode)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// The program's end of a connection, which gets its inode in accept(2). The number is 0 if it is closed already.
    pub(super) fn other_end(&self, far: Inode) -> io::Result<Option<Inode>> {
        let found = self.relations(far.number)?.ok_or(io::ErrorKind::NotFound)?;
        Ok(match found.peer.unwrap_or(0) {
            0 => (found.shutdown != 0).then_some(Inode { number: 0, ..far }),
            number => self.relations(number)?.map(|near| Inode {
                number,
                owner: near.owner,
                ..far
            }),
        })
    }

    /// Whether the peer of a datagram socket is closed. Nothing announces that. A server has a name, and no peer.
    pub(super) fn has_lost_peer(&self, inode: u64) -> bool {
        matches!(
            self.relations(inode),
            Ok(Some(
                Relations { peer: Some(0), .. }
                    | Relations {
                        peer: None,
                        is_named: false,
                        ..
                    }
            ))
        )
    }

    /// A caller reaches the socket that was bound to its file last. So the daemon's threads take turns with a file.
    pub(super) fn turn(&self, file: SocketFile) -> io::Result<Turn<'_>> {
        let is_free = lock_after(&self.state, &self.changed, TURN_WITHIN, |it| it.turns.contains(&file))
            .turns
            .insert(file);
        match is_free {
            true => Ok(Turn(self, file)),
            false => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "other callers hold up its socket file",
            )),
        }
    }
}

/// See [`Openings::turn`].
pub(super) struct Turn<'a>(&'a Openings, SocketFile);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).turns.remove(&self.1);
        self.0.changed.notify_all();
    }
}

/// One such relay. Its origin keeps the export for as long as this exists.
pub(super) struct Opening<'a> {
    relays: &'a Relays,
    pub id: u64,
    /// What the origin has exported for it.
    pub original: Option<Original>,
    _section: Section,
}

impl<'a> Opening<'a> {
    pub fn new(relays: &'a Relays, socket: Inode) -> Opening<'a> {
        let id = dunlin_sys::random();
        lock(&relays.openings.state).sockets.insert(id, socket.number);
        Opening {
            relays,
            id,
            original: None,
            _section: Section::begin(),
        }
    }

    /// The proxy, which must be listed before this is dropped.
    pub fn proxy(&mut self, near: Inode, far: OwnedFd) -> io::Result<std::sync::Arc<Proxy>> {
        let original = self.original.take().ok_or(io::ErrorKind::InvalidData)?;
        Proxy::new(&self.relays.nest, self.id, (original, None), near, far)
    }
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        lock(&self.relays.openings.state).sockets.remove(&self.id);
        self.relays.openings.changed.notify_all();
        if let Some(original) = self.original {
            // If this is lost, the origin finds out by its next check.
            let _ = self.relays.peers.ask(
                original.origin,
                &CloseRelay {
                    id: self.id,
                    has_read_all: false,
                    is_reset: None,
                },
            );
        }
    }
}
