//! A connection of the daemon to the file service of its node.

use crate::control::{self, Fulfilled, Order, SOCKET_NAME, ServiceIdentity, SocketCall, SocketVerdict, Wish};
use dunlin_sys::mutex::lock;
use rustix::event::PollFlags;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, AddressFamily, Shutdown, SocketAddrUnix, SocketFlags, SocketType};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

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
        answer(&socket, control::send(&*socket, order, fd.as_slice()))
    }

    /// Gives an order that has no result.
    pub fn tell(&self, order: &Order, fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        self.ask(order, fd).map(drop)
    }

    /// Like [`Link::tell`], but waits until `goes_on` fails.
    pub fn tell_patiently(self, order: &Order, goes_on: impl Fn() -> io::Result<()>) -> io::Result<()> {
        const LOOK_EVERY: Duration = Duration::from_millis(100);
        let socket = lock(&self.0);
        control::send(&*socket, order, &[])?;
        while !dunlin_sys::poll::until(&*socket, PollFlags::IN, Instant::now() + LOOK_EVERY)? {
            goes_on()?;
        }
        match control::receive(&*socket)? {
            (Fulfilled::Failed(number), _) => Err(io::Error::from_raw_os_error(number)),
            _ => Ok(()),
        }
    }

    /// Lends a file by this order, and returns its number.
    pub fn lend(&self, order: &Order, file: BorrowedFd<'_>) -> io::Result<u64> {
        self.ask(order, Some(file)).and_then(number)
    }

    /// Lends several files, and does not wait for one answer before it gives the next order.
    pub fn lend_all(&self, all: &[(Order, BorrowedFd<'_>)]) -> io::Result<Vec<u64>> {
        /// So many answers fit into the socket.
        const AT_ONCE: usize = 32;
        let (socket, mut answers) = (lock(&self.0), Vec::new());
        for some in all.chunks(AT_ONCE) {
            let sent = Vec::from_iter(
                some.iter()
                    .map(|(order, file)| control::send(&*socket, order, &[*file])),
            );
            answers.extend(sent.into_iter().map(|sent| answer(&socket, sent).and_then(number)));
        }
        answers.into_iter().collect()
    }

    /// Gets a file by this order.
    pub fn reclaim(&self, order: &Order) -> io::Result<OwnedFd> {
        self.ask(order, None)?.1.ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Makes this the link for the service's wishes. They end when the service does.
    pub fn listen(self) -> io::Result<(ServiceIdentity, impl Iterator<Item = (Wish, Option<OwnedFd>)>)> {
        let (Fulfilled::Welcome(identity), _) = self.ask(&Order::Listen, None)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        sockopt::set_socket_timeout(&*lock(&self.0), Timeout::Recv, None)?;
        Ok((
            identity,
            std::iter::from_fn(move || control::receive(&*lock(&self.0)).ok()),
        ))
    }
}

/// Waits for the answer to the oldest order.
fn answer(socket: &OwnedFd, sent: io::Result<()>) -> io::Result<(Fulfilled, Option<OwnedFd>)> {
    match sent.and_then(|()| control::receive(socket)) {
        Ok((Fulfilled::Failed(number), _)) => Err(io::Error::from_raw_os_error(number)),
        Ok((Fulfilled::Refused(why), _)) => Err(io::Error::other(why)),
        Ok(answer) => Ok(answer),
        Err(error) => {
            // A late answer would be taken for that of the next order.
            let _ = net::shutdown(socket, Shutdown::Both);
            Err(io::Error::other(format!("the file service does not answer: {error}")))
        }
    }
}

fn number(answer: (Fulfilled, Option<OwnedFd>)) -> io::Result<u64> {
    match answer {
        (Fulfilled::Number(number), _) => Ok(number),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// What has come with a [`Wish::Socket`].
#[derive(Debug)]
pub struct WaitingCall {
    /// The call.
    pub call: SocketCall,
    line: OwnedFd,
}

impl WaitingCall {
    /// Reads the call, which was sent before the wish.
    pub fn on(line: OwnedFd) -> io::Result<WaitingCall> {
        control::receive(&line).map(|(call, _)| WaitingCall { call, line })
    }

    /// If not, the caller's PID may be another process's by now.
    pub fn still_waits(&self) -> bool {
        dunlin_sys::socket::readiness(self.line.as_fd()).is_ok_and(|ready| ready as u16 & PollFlags::HUP.bits() == 0)
    }

    /// Only the first verdict counts.
    pub fn answer(&self, verdict: SocketVerdict) {
        let _ = control::send(&self.line, &verdict, &[]);
    }
}
