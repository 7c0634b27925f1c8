//! Identifies the process that connected a unix socket: its supplementary groups, its security label, and a pidfd of it.
//!
//! `/proc/PID/status` would not do, because the PID may belong to another process by now.

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

/// The supplementary groups that the peer had when it connected (SO_PEERGROUPS).
pub fn peer_groups(socket: impl AsFd) -> io::Result<Vec<u32>> {
    const MAX_GROUPS: usize = 65536;
    let mut groups = vec![0u32; 64];
    loop {
        let mut bytes = (groups.len() * 4) as libc::socklen_t;
        // SAFETY: the buffer is as long as `bytes` says, and the kernel writes at most that much.
        let r = unsafe {
            libc::getsockopt(
                socket.as_fd().as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERGROUPS,
                groups.as_mut_ptr().cast(),
                &mut bytes,
            )
        };
        if r == 0 {
            groups.truncate(bytes as usize / 4);
            return Ok(groups);
        }
        let error = io::Error::last_os_error();
        if error.raw_os_error() != Some(libc::ERANGE) || groups.len() >= MAX_GROUPS {
            return Err(error);
        }
        groups.resize(MAX_GROUPS, 0);
    }
}

/// The security label of the peer (SO_PEERSEC). It is empty if no security module gives one.
pub fn peer_label(socket: impl AsFd) -> io::Result<Vec<u8>> {
    const MAX_LABEL: usize = 4096;
    let (mut label, mut bytes) = (vec![0u8; MAX_LABEL], MAX_LABEL as libc::socklen_t);
    // SAFETY: the buffer is as long as `bytes` says, and the kernel writes at most that much.
    let r = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERSEC,
            label.as_mut_ptr().cast(),
            &mut bytes,
        )
    };
    match (r != 0).then(io::Error::last_os_error) {
        None => label.truncate(bytes as usize),
        Some(error) if error.raw_os_error() == Some(libc::ENOPROTOOPT) => label.clear(),
        Some(error) => return Err(error),
    }
    Ok(label)
}

/// A pidfd of the process that connected, even if another one has its end of the socket by now (SO_PEERPIDFD, Linux
/// 6.5).
pub fn peer_pidfd(socket: impl AsFd) -> io::Result<OwnedFd> {
    const SO_PEERPIDFD: libc::c_int = 77;
    let mut fd: libc::c_int = -1;
    let mut bytes = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the kernel writes one int into `fd`.
    let r = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            SO_PEERPIDFD,
            (&raw mut fd).cast(),
            &mut bytes,
        )
    };
    match r {
        // SAFETY: the call returned a new descriptor that nobody else knows.
        0 => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_socket_reports_the_groups_of_its_peer() {
        let (a, _b) = std::os::unix::net::UnixStream::pair().unwrap();
        let mut seen = super::peer_groups(&a).unwrap();
        let mut own: Vec<u32> = rustix::process::getgroups()
            .unwrap()
            .iter()
            .map(|g| g.as_raw())
            .collect();
        seen.sort();
        own.sort();
        assert_eq!(seen, own);
    }
}
