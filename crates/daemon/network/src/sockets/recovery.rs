//! Finishes or puts back sockets that a killed daemon has left in repair.
//!
//! They are found by asking the kernel about each socket. What else must be known about rebuilt sockets is stored as
//! [`SocketRecord`]s. When a process runs again, none of its sockets is in repair.

use crate::datapath::Datapath;
use crate::sockets::arriving::Arriving;
use crate::sockets::place::{Place, socket_numbers, sockets_in_flight};
use crate::sockets::{callers, endpoints, finish, late};
use dunlin_process::descriptors::Files;
use dunlin_process::descriptors::internet::is_loopback;
use dunlin_process::descriptors::socket::{Caller, FrozenSocket, SocketOption, SocketState};
use dunlin_proto::endpoint::Endpoint;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::namespace::open_of_socket;
use dunlin_sys::socket::{self, FAMILY_V4, FAMILY_V6, STREAM, tcp, unix};
use rustix::fs::fstat;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// What is needed to finish a rebuilt socket whose process does not run yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketRecord {
    place: Place,
    buffers: [u32; 3],
    options: Vec<SocketOption>,
    /// Where its packets are addressed.
    pub endpoints: Vec<Endpoint>,
    /// The connections that wait in it.
    callers: Vec<Caller>,
}

/// The records of a process's sockets, for storage. `first` gives the state for a key, unless another process has the
/// record of that socket.
pub fn kept<'a>(
    arriving: &Arriving,
    mut first: impl FnMut(u64) -> Option<&'a FrozenSocket>,
    files: &Files,
) -> io::Result<Vec<SocketRecord>> {
    let mut all = Vec::new();
    for (description, number) in files.descriptions.iter().zip(files.numbers()) {
        if let Some(new) = first(description.key)
            && let Some((socket, fd)) = arriving.socket(description.key)
        {
            let mut callers = match &new.state {
                SocketState::Listening { callers, .. } => callers.clone(),
                _ => Vec::new(),
            };
            // Those over loopback are in the queue already.
            callers.retain(|caller| !is_loopback(caller.to.ip()));
            let place = match number {
                Some(number) => Place::Descriptor(number),
                None => Place::InFlight(fstat(fd)?.st_ino),
            };
            let mut endpoints = endpoints::of(socket);
            endpoints.extend(endpoints::of_callers(callers.iter().map(|c| (c.from, c.to))));
            all.push(SocketRecord {
                place,
                buffers: new.buffers,
                options: late(&socket.options).cloned().collect(),
                endpoints,
                callers,
            });
        }
    }
    Ok(all)
}

/// Finishes the sockets of a rebuilt process that may run now, as
/// [`Arriving::speak`](crate::sockets::arriving::Arriving::speak) would have done.
pub fn speak(datapath: &Datapath, host: i32, kept: &[SocketRecord]) -> io::Result<()> {
    let endpoints: Vec<Endpoint> = kept
        .iter()
        .flat_map(|socket| socket.endpoints.iter().copied())
        .collect();
    if !endpoints.is_empty() {
        datapath.arrive(&endpoints).map_err(io::Error::other)?;
    }
    for socket in kept {
        let fd = socket.place.open(host)?;
        if is_in_repair(&fd) {
            tcp::finish(fd.as_fd(), &finish(socket.buffers, &socket.options))?;
        }
        if !socket.callers.is_empty() {
            let network = open_of_socket(fd.as_fd())?;
            let entrance = datapath.entrance(network.as_fd())?.ok_or(io::ErrorKind::Unsupported)?;
            let callers = socket.callers.iter().map(callers::portable);
            entrance.go_on(fd.as_fd(), &callers.collect::<io::Result<Vec<_>>>()?)?;
        }
    }
    Ok(())
}

/// Takes the sockets of a process out of repair, and gives them their options back, because it continues on its old node. Returns how many were in repair.
pub fn put_back(host: i32) -> io::Result<u32> {
    let mut count = 0;
    let in_table = socket_numbers(host)?
        .into_iter()
        .map(|number| take_descriptor(host, number));
    for fd in in_table.chain(sockets_in_flight(host)?.into_iter().map(Ok)) {
        let fd = fd?;
        if is_in_repair(&fd) {
            // Repair changes SO_REUSEADDR, and the old value was lost with the daemon. It matters only for the next
            // socket that binds the port.
            tcp::leave_repair(fd.as_fd(), true, None)?;
            count += 1;
        } else if let Err(error) = unix::borrowed::give_back(fd.as_fd()) {
            tracing::warn!(host, %error, "a unix socket keeps the options with which its queue was read");
        }
    }
    Ok(count)
}

fn is_in_repair(fd: &OwnedFd) -> bool {
    let tcp =
        socket::what(fd.as_fd()).is_ok_and(|what| matches!(what.family, FAMILY_V4 | FAMILY_V6) && what.kind == STREAM);
    tcp && tcp::in_repair(fd.as_fd()).unwrap_or(false)
}
