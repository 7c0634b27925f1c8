//! Finds a socket of a process again, for a later daemon.

use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::procfs::{ProcDir, socket_inode};
use dunlin_sys::socket::{self, STREAM, unix};
use rustix::fs::fstat;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// Where a process has a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Place {
    Descriptor(i32),
    /// It waits in one of the process's unix sockets, and has this inode.
    InFlight(u64),
}

impl Place {
    pub(super) fn open(self, host: i32) -> io::Result<OwnedFd> {
        match self {
            Place::Descriptor(number) => take_descriptor(host, number),
            Place::InFlight(inode) => {
                let is_it = |fd: &OwnedFd| fstat(fd).is_ok_and(|stat| stat.st_ino == inode);
                let found = sockets_in_flight(host)?.into_iter().find(is_it);
                found.ok_or_else(|| io::ErrorKind::NotFound.into())
            }
        }
    }
}

/// Copies of the sockets that wait in the unix sockets of a stopped process, or in those sockets in turn.
pub(super) fn sockets_in_flight(host: i32) -> io::Result<Vec<OwnedFd>> {
    let has_descriptors = |dir: &ProcDir, number: i32| {
        let info = dir.text(&format!("fdinfo/{number}"));
        info.is_ok_and(|info| unix::has_descriptors(&info))
    };
    let mut receivers = Vec::new();
    for number in socket_numbers(host)? {
        if has_descriptors(&ProcDir::process(host), number) {
            receivers.push(take_descriptor(host, number)?);
        }
    }
    let mut found = BTreeMap::new();
    while let Some(receiver) = receivers.pop() {
        let is_stream = socket::what(receiver.as_fd())?.kind == STREAM;
        // The queue of a listener cannot be read, and a move takes no socket that is only there.
        let messages = unix::queue(receiver.as_fd(), is_stream).unwrap_or_default();
        for fd in messages.into_iter().flat_map(|message| message.descriptors) {
            if socket::what(fd.as_fd()).is_ok()
                && let Entry::Vacant(entry) = found.entry(fstat(&fd)?.st_ino)
            {
                if has_descriptors(&ProcDir::own(), fd.as_raw_fd()) {
                    receivers.push(fd.try_clone()?);
                }
                entry.insert(fd);
            }
        }
    }
    Ok(found.into_values().collect())
}

pub(super) fn socket_numbers(host: i32) -> io::Result<Vec<i32>> {
    let dir = ProcDir::process(host);
    let mut numbers = dir.numbers("fd")?;
    numbers.retain(|number| {
        let link = dir.link(&format!("fd/{number}"));
        link.is_ok_and(|link| socket_inode(link.as_os_str().as_encoded_bytes()).is_some())
    });
    Ok(numbers)
}
