//! Finds the network namespace of a socket.

use crate::descriptors::Look;
use crate::files::proc_fd;
use dunlin_sys::namespace::open_of_socket;
use std::path::PathBuf;
use std::{fs, io};

pub(super) fn is_in_own_network(look: &Look<'_>) -> io::Result<bool> {
    Ok(!look.around.own_networks().is_empty() && look.around.own_networks().contains_key(&network_of(look)?))
}

pub(super) fn network_of(look: &Look<'_>) -> io::Result<PathBuf> {
    fs::read_link(proc_fd(&open_of_socket(look.handle()?)?))
}
