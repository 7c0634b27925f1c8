//! Finds the network namespace of a socket. A process keeps its sockets when it enters another namespace, as a worker of
//! vsftpd does with the connection of its client.

use crate::descriptors::Look;
use crate::files::proc_fd;
use crate::namespaces::CarriedKind;
use dunlin_sys::namespace::{in_network, open_of_socket};
use dunlin_sys::procfs::ProcDir;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::{fs, io};

/// Reads the tables in /proc/PID/net that list a socket of the process `host`.
pub fn read_tables<T: Send>(
    host: i32,
    socket: BorrowedFd<'_>,
    read: impl FnOnce(&ProcDir) -> io::Result<T> + Send,
) -> io::Result<T> {
    let dir = ProcDir::process(host);
    let network = open_of_socket(socket)?;
    if fs::read_link(proc_fd(&network))? == dir.link("ns/net")? {
        return read(&dir);
    }
    in_network(network.as_fd(), || {
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        read(&ProcDir::process(thread))
    })
}

pub(super) fn id_of(socket: BorrowedFd<'_>) -> io::Result<u64> {
    Ok(rustix::fs::fstat(open_of_socket(socket)?)?.st_ino)
}

pub(super) fn is_in_own_network(look: &Look<'_>) -> io::Result<bool> {
    Ok(!look.around.own_networks().is_empty() && look.around.own_networks().contains_key(&network_of(look)?))
}

pub(super) fn is_in_nest_network(look: &Look<'_>) -> io::Result<bool> {
    Ok(network_of(look)? == look.around.namespaces()?[CarriedKind::Network as usize])
}

pub(super) fn network_of(look: &Look<'_>) -> io::Result<PathBuf> {
    fs::read_link(proc_fd(&open_of_socket(look.handle()?)?))
}
