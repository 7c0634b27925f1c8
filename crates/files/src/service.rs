//! Starts the file service, whose code is in the crate `filesd`.

use crate::control::SOCKET_NAME;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// The first argument that makes `dunlin` the file service.
pub const ROLE: &str = "files";

/// Listens at a path to which only root can connect.
pub fn listen_for_root(path: &Path, kind: SocketType) -> io::Result<OwnedFd> {
    let socket = net::socket_with(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)?;
    // The name gets the mode of the socket.
    rustix::fs::fchmod(&socket, rustix::fs::Mode::from_raw_mode(0o600))?;
    let _ = std::fs::remove_file(path);
    net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    net::listen(&socket, i32::MAX)?;
    Ok(socket)
}

/// Starts the service of a nest. `root` is the nest's root directory, and `init` a pidfd of its PID 1.
pub fn start(
    exe: &Path,
    state_dir: &Path,
    cgroup: Option<&Path>,
    root: BorrowedFd<'_>,
    init: BorrowedFd<'_>,
) -> io::Result<()> {
    let socket = listen_for_root(&state_dir.join(SOCKET_NAME), SocketType::SEQPACKET)?;
    crate::process::start(exe, ROLE, state_dir, cgroup, &[socket.as_fd(), root, init])
}
