//! The unix sockets of a move at its destination.

use crate::descriptors::Kit;
use crate::descriptors::unix::UnixSocket;
use crate::tracee::Tracee;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

/// The blanks of a move, and the unix sockets in their tables.
#[derive(Default)]
pub struct Sockets<'a> {
    /// The processes that arrive.
    pub blanks: Vec<&'a Tracee>,
    /// Their unix sockets.
    pub open: Vec<Open<'a>>,
}

/// A unix socket of one blank.
pub struct Open<'a> {
    /// A process that has the socket.
    pub tracee: &'a Tracee,
    /// The key of its description.
    pub key: u64,
    /// Its lowest descriptor number. `None` if it is in flight.
    pub number: Option<i32>,
    /// Its captured state.
    pub socket: &'a UnixSocket,
}

impl<'a> Sockets<'a> {
    /// Each socket once, by its inode on the source. A process that has it in its table goes before one that is to receive it.
    pub(super) fn by_inode(&self) -> BTreeMap<u64, &Open<'a>> {
        let mut all = BTreeMap::new();
        for open in &self.open {
            let known: &mut &Open<'a> = all.entry(open.socket.inode).or_insert(open);
            if known.number.is_none() && open.number.is_some() {
                *known = open;
            }
        }
        all
    }
}

impl Open<'_> {
    /// The daemon's descriptor of the new socket.
    pub(super) fn made<'kit>(&self, kit: &'kit Kit<'_>) -> io::Result<&'kit OwnedFd> {
        let made = kit.common.descriptions.get(&self.key).map(AsRef::as_ref);
        made.ok_or_else(|| io::Error::other("a unix socket that was not made"))
    }
}
