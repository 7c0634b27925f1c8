//! A connection of the daemon to the file service of its node.

use crate::control::{self, Fulfilled, Order, SOCKET_NAME, ServiceIdentity, Wish};
use dunlin_sys::mutex::lock;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, AddressFamily, Shutdown, SocketAddrUnix, SocketFlags, SocketType};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

/// How long an order may take. It may need an answer of another node.
const PATIENCE: Duration = Duration::from_secs(8);

/// What was lent over a link is closed when the link is dropped, unless another node holds it by then.
#[derive(Debug)]
pub struct Link(Mutex<OwnedFd>);

impl Link {
    /// Fails with `NotFound` or `ConnectionRefused` if the node has no service.
    pub fn connect(state_dir: &Path) -> io::Result<Link> {
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        net::connect(&socket, &SocketAddrUnix::new(state_dir.join(SOCKET_NAME))?)?;
        sockopt::set_socket_timeout(&socket, Timeout::Recv, Some(PATIENCE))?;
        Ok(Link(Mutex::new(socket)))
    }

    /// Gives an order. Returns its result, and the descriptor that has come with it.
    pub fn ask(&self, order: &Order, fd: Option<BorrowedFd<'_>>) -> io::Result<(Fulfilled, Option<OwnedFd>)> {
        let socket = lock(&self.0);
        match control::send(&*socket, order, fd.as_slice()).and_then(|()| control::receive(&*socket)) {
            Ok((Fulfilled::Failed(number), _)) => Err(io::Error::from_raw_os_error(number)),
            Ok((Fulfilled::Refused(why), _)) => Err(io::Error::other(why)),
            Ok(answer) => Ok(answer),
            Err(error) => {
                // A late answer would be taken for that of the next order.
                let _ = net::shutdown(&*socket, Shutdown::Both);
                Err(io::Error::other(format!("the file service does not answer: {error}")))
            }
        }
    }

    /// Gives an order that has no result.
    pub fn tell(&self, order: &Order, fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        self.ask(order, fd).map(drop)
    }

    /// Lends a file by this order, and returns its number.
    pub fn lend(&self, order: &Order, file: BorrowedFd<'_>) -> io::Result<u64> {
        match self.ask(order, Some(file))? {
            (Fulfilled::Number(number), _) => Ok(number),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Gets a file by this order.
    pub fn reclaim(&self, order: &Order) -> io::Result<OwnedFd> {
        self.ask(order, None)?.1.ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Makes this the link for the service's wishes. They end when the service does.
    pub fn listen(self) -> io::Result<(ServiceIdentity, impl Iterator<Item = Wish>)> {
        let (Fulfilled::Welcome(identity), _) = self.ask(&Order::Listen, None)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        sockopt::set_socket_timeout(&*lock(&self.0), Timeout::Recv, None)?;
        Ok((
            identity,
            std::iter::from_fn(move || Some(control::receive(&*lock(&self.0)).ok()?.0)),
        ))
    }
}
