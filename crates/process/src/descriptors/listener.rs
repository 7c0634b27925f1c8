//! Listening TCP sockets that a moving process shares with processes that stay.
//!
//! A port is bound on one node only, so new connections go to the processes that stay. The moved process gets a proxy
//! that nobody can reach. To the program, its siblings seem to win every accept(2).

use crate::descriptors::Look;
use dunlin_sys::socket;
use rustix::event::epoll;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

/// The address of a shared socket, or the reason why the process cannot leave the socket behind.
pub(super) fn address(look: &Look<'_>) -> io::Result<Result<SocketAddr, &'static str>> {
    let fd = look.handle()?;
    let stat = rustix::fs::fstat(fd)?;
    let is_proxy = look.around.relays().original_of(stat.st_ino).is_some();
    if !is_proxy && !look.around.is_awaited_outside(stat.st_dev, stat.st_ino) {
        return Ok(Err("no process that stays waits for its connections"));
    }
    Ok(Ok(SocketAddr::try_from(net::getsockname(fd)?)?))
}

/// Makes a socket that listens in an empty network namespace, and an epoll set that watches it. The set does not keep
/// the socket open, and becomes empty when the socket is closed.
pub(super) fn proxy(address: SocketAddr, owner: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let listen = move || -> io::Result<OwnedFd> {
        let family = match address {
            SocketAddr::V4(_) => AddressFamily::INET,
            SocketAddr::V6(_) => AddressFamily::INET6,
        };
        let fd = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        sockopt::set_ip_freebind(&fd, true)?;
        net::bind(&fd, &address)?;
        net::listen(&fd, 1)?;
        Ok(fd)
    };
    let near = socket::in_new_network(listen)?;
    socket::give_to(near.as_fd(), owner, 0)?;
    let set = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    epoll::add(&set, &near, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
    Ok((near, set))
}
