//! Tells when devices, addresses or IPv6 routes change. See rtnetlink(7).

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// The changes of one network namespace.
#[derive(Debug)]
pub struct Changes(OwnedFd);

impl Changes {
    /// Begins to note the changes of the calling thread's network namespace.
    pub fn open() -> io::Result<Changes> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR | libc::RTMGRP_IPV6_ROUTE;
        bind(&socket, &SocketAddrNetlink::new(0, groups as u32))?;
        Ok(Changes(socket))
    }

    /// Waits until something has changed since the last call, at most for `within`.
    pub fn wait(&self, within: Duration) -> io::Result<()> {
        let timeout = Timespec::try_from(within).unwrap_or_default();
        match poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        loop {
            match rustix::io::read(&self.0, &mut [0u8; 64]) {
                // The second says that messages were lost. Nobody reads them anyway.
                Ok(_) | Err(Errno::NOBUFS) => {}
                Err(Errno::AGAIN) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }
}
