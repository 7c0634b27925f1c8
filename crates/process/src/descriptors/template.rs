//! Reads what a proxy must be like, and makes one.

use crate::descriptors::loopback::LoopbackEnd;
use crate::descriptors::unix::{self, UnixSocket};
use crate::descriptors::{listener, pipe};
use crate::relaying::{Original, Role};
use crate::terminal::numbers::number_of;
use crate::terminal::proxy::SlaveTemplate;
use dunlin_sys::socket::{self, What};
use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};

/// What a proxy is made like.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Template {
    /// A pipe with this user id, group id and permissions.
    Pipe((u32, u32, u32)),
    /// A unix socket. Its state and its queue are not used.
    Unix(Box<UnixSocket>),
    /// A TCP socket that listens at this address.
    Listener(SocketAddr),
    /// A TCP connection.
    Loopback(Box<LoopbackEnd>),
    /// The slave of a pseudo-terminal.
    Terminal(Box<SlaveTemplate>),
}

impl Template {
    pub(super) const PACKETS: &str = "a pipe of packets (O_DIRECT) cannot be relayed";
    pub(super) const CONTROLLING: &str = "a controlling terminal cannot be relayed";

    /// Describes anything but a listener. The error says why it can have no proxy.
    pub fn of(fd: BorrowedFd<'_>) -> io::Result<Result<(Role, Template), &'static str>> {
        const OTHER: &str = "a descriptor of this kind cannot be relayed";
        let (stat, flags) = (fstat(fd)?, fcntl_getfl(fd)?);
        let owner = (stat.st_uid, stat.st_gid, stat.st_mode & 0o7777);
        Ok(match FileType::from_raw_mode(stat.st_mode) {
            _ if flags.contains(OFlags::PATH) => Err(OTHER),
            FileType::Socket => match socket::what(fd)? {
                What {
                    family: socket::unix::FAMILY,
                    ..
                } => unix::template(fd)?.map(|it| (Role::of_unix(it.socket_type()), Template::Unix(Box::new(it)))),
                What {
                    kind: socket::STREAM,
                    protocol: socket::TCP,
                    ..
                } => LoopbackEnd::of(fd)?.map(|end| (Role::Loopback, Template::Loopback(Box::new(end)))),
                _ => Err(OTHER),
            },
            FileType::Fifo if flags.contains(OFlags::RDWR) => {
                Err("a pipe that is open for reading and writing cannot be relayed")
            }
            FileType::Fifo if flags.contains(OFlags::DIRECT) => Err(Template::PACKETS),
            FileType::Fifo if flags.contains(OFlags::WRONLY) => Ok((Role::Writer, Template::Pipe(owner))),
            FileType::Fifo => Ok((Role::Reader, Template::Pipe(owner))),
            FileType::CharacterDevice if number_of(stat.st_rdev).is_some() => match flags.contains(OFlags::RDWR) {
                true => Ok((
                    Role::Terminal,
                    Template::Terminal(Box::new(SlaveTemplate::of(fd, owner)?)),
                )),
                false => Err("a terminal that is open in one direction cannot be relayed"),
            },
            _ => Err(OTHER),
        })
    }

    /// Whether it is an end of a connection to a named unix socket.
    pub(super) fn is_named(&self) -> bool {
        matches!(self, Template::Unix(socket) if socket.name.is_some() || socket.peer_path.is_some())
    }

    /// Returns the end for the program, and that for the daemon. `network` is the namespace of the nest. The proxy `is_last`
    /// if no older one can have output.
    pub fn proxy(&self, original: &Original, network: BorrowedFd<'_>, is_last: bool) -> io::Result<(OwnedFd, OwnedFd)> {
        match self {
            Template::Pipe(owner) => pipe::proxy(*owner, original.role == Role::Writer),
            Template::Unix(socket) => socket.proxy(network),
            Template::Listener(address) => listener::proxy(*address, original.inode.owner),
            Template::Loopback(end) => end.proxy(is_last),
            Template::Terminal(slave) => slave.proxy(),
        }
    }

    /// Gives the program's end its options and its owner.
    pub fn set_options(&self, fd: &OwnedFd) -> io::Result<()> {
        match self {
            Template::Unix(socket) => unix::make::set(fd, socket),
            Template::Loopback(end) => end.set_options(fd),
            Template::Pipe(_) | Template::Listener(_) | Template::Terminal(_) => Ok(()),
        }
    }
}
