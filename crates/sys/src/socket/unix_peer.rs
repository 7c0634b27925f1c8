//! Connects and listens in the name of a user of another node. See SO_PEERCRED in unix(7).
//!
//! The kernel shows a peer the effective IDs and the PID of whoever has made the call. Some servers grant rights by what
//! /proc shows of that PID. So it must not be the daemon's: a process makes the call, and ends.

use crate::errand::in_own_process;
use crate::peergroups::peer_groups;
use crate::rights::Rights;

use rustix::net::sockopt::socket_peercred;

use std::io;
use std::os::fd::AsFd;

/// The user and the groups of a socket's peer, without capabilities.
pub fn peer_of(socket: impl AsFd) -> io::Result<Rights> {
    let peer = socket_peercred(&socket)?;
    Ok(Rights {
        user: peer.uid.as_raw(),
        group: peer.gid.as_raw(),
        groups: peer_groups(&socket)?,
        capabilities: 0,
    })
}

/// connect(2) with these rights. The socket must not block.
pub fn connect_as(rights: &Rights, socket: impl AsFd, to: &rustix::net::SocketAddrUnix) -> io::Result<()> {
    let socket = socket.as_fd();
    rights.run(|| in_own_process(&|| rustix::net::connect(socket, to)))
}

/// listen(2) with these rights, and with the longest queue that the kernel allows.
pub fn listen_as(rights: &Rights, socket: impl AsFd) -> io::Result<()> {
    let socket = socket.as_fd();
    rights.run(|| in_own_process(&|| rustix::net::listen(socket, i32::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::Errno;
    use rustix::net::{AddressFamily, SocketAddrUnix, SocketType, accept, bind, socket};

    #[test]
    fn a_peer_sees_the_user_and_a_process_that_has_ended() {
        let [server, client] = [1234, 2345].map(|id| Rights {
            user: id,
            group: id + 1,
            groups: vec![id + 2],
            capabilities: 0,
        });
        let [listener, calling] = [(); 2].map(|()| socket(AddressFamily::UNIX, SocketType::STREAM, None).unwrap());
        let name = SocketAddrUnix::new_abstract_name(&crate::random().to_ne_bytes()).unwrap();
        bind(&listener, &name).unwrap();
        assert_eq!(
            connect_as(&client, &calling, &name).unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
        listen_as(&server, &listener).unwrap();
        connect_as(&client, &calling, &name).unwrap();
        for (end, peer) in [(accept(&listener).unwrap(), client), (calling, server)] {
            assert_eq!(peer_of(&end).unwrap(), peer);
            assert_eq!(
                rustix::process::test_kill_process(socket_peercred(&end).unwrap().pid),
                Err(Errno::SRCH)
            );
        }
    }
}
