//! Looks at one end of a TCP connection without a descriptor of it.

use super::{
    HEADER_BYTES, INFO, InetSocket, LISTENING, SOCK_DIAG_BY_FAMILY, attribute, parse_packet, request_for_one, u32_at,
};
use crate::socket::tcp::State;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;

const REQUEST: u16 = 1;
/// The places of `idiag_rqueue` and `idiag_wqueue`.
const QUEUES: [usize; 2] = [56, 60];
/// The places of `tcpi_bytes_received` and `tcpi_bytes_acked`.
const COUNTS: [usize; 2] = [128, 120];
const MAX_READINGS: usize = 1024;

/// One reading of a socket.
#[derive(Debug, Clone, Copy)]
pub struct TcpEnd {
    /// What a list shows of it.
    pub socket: InetSocket,
    queues: [u64; 2],
    /// The kernel reads the state and these counts under the socket's lock, after the queues.
    locked: Option<(State, [u64; 2])>,
}

/// How many bytes the programs of an accepted socket have moved in all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpTotals {
    /// The end of the stream counts as one more.
    pub read: u64,
    /// That includes what is not sent yet.
    pub written: u64,
}

impl TcpEnd {
    /// `diagnosis` is a socket of sock_diag(7). `None` if its network namespace has no such connection.
    pub fn find(diagnosis: BorrowedFd<'_>, local: SocketAddr, remote: SocketAddr) -> io::Result<Option<TcpEnd>> {
        Ok(TcpEnd::look_up(diagnosis, local, remote)?.filter(|it| it.socket.state != LISTENING))
    }

    /// The listener that a connection to this address would reach.
    pub fn listener(diagnosis: BorrowedFd<'_>, address: SocketAddr) -> io::Result<Option<InetSocket>> {
        Ok(TcpEnd::look_up(diagnosis, address, SocketAddr::new(address.ip(), 0))?.map(|it| it.socket))
    }

    fn look_up(diagnosis: BorrowedFd<'_>, local: SocketAddr, remote: SocketAddr) -> io::Result<Option<TcpEnd>> {
        send(
            diagnosis,
            &request_for_one((SOCK_DIAG_BY_FAMILY, REQUEST), local, remote),
            SendFlags::empty(),
        )?;
        let (mut buffer, mut found) = ([0; 2048], Vec::new());
        let (length, _) = recv(diagnosis, &mut buffer[..], RecvFlags::empty())?;
        match parse_packet(&buffer[..length], &mut found) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            parsed => parsed?,
        };
        Ok(found.pop().map(|socket| {
            let body = &buffer[HEADER_BYTES..length];
            let locked = attribute(body, INFO).and_then(|info| {
                let count = |at: usize| Some(u64::from_ne_bytes(*info.get(at..)?.first_chunk()?));
                Some((State::of(*info.first()?)?, [count(COUNTS[0])?, count(COUNTS[1])?]))
            });
            TcpEnd {
                socket,
                queues: QUEUES.map(|at| u32_at(body, at).into()),
                locked,
            }
        }))
    }

    /// Like [`TcpEnd::find`], but reads until no packet has come in between. A socket in TIME_WAIT has no totals.
    pub fn count(
        diagnosis: BorrowedFd<'_>,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> io::Result<Option<(InetSocket, Option<TcpTotals>)>> {
        let mut before = None;
        for _ in 0..MAX_READINGS {
            let Some(TcpEnd {
                socket,
                queues: [unread, unacknowledged],
                locked,
            }) = TcpEnd::find(diagnosis, local, remote)?
            else {
                return Ok(None);
            };
            if before.replace(locked) == Some(locked) {
                let totals = locked.map(|(state, [received, acknowledged])| TcpTotals {
                    read: received.saturating_sub(unread),
                    written: (acknowledged + unacknowledged).saturating_sub(state.fin_sent().into()),
                });
                return Ok(Some((socket, totals)));
            }
        }
        Err(io::Error::other("the connection keeps changing"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::os::fd::AsFd;

    #[test]
    fn unread_and_unsent_bytes_are_counted_exactly() {
        let diagnosis = crate::socket::unix::diagnosis().unwrap();
        for address in ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
            let listener = TcpListener::bind(address).unwrap();
            let local = listener.local_addr().unwrap();
            let mut far = TcpStream::connect(local).unwrap();
            let (mut near, remote) = listener.accept().unwrap();
            let totals = || {
                TcpEnd::count(diagnosis.as_fd(), local, remote)
                    .unwrap()
                    .map(|it| it.1.unwrap())
            };
            far.write_all(&[0; 100]).unwrap();
            near.read_exact(&mut [0; 7]).unwrap();
            near.set_nonblocking(true).unwrap();
            let written = std::iter::from_fn(|| near.write(&[0; 9999]).ok()).sum::<usize>() as u64;
            assert_eq!(totals(), Some(TcpTotals { read: 7, written }));
            near.shutdown(Shutdown::Write).unwrap();
            assert_eq!(totals(), Some(TcpTotals { read: 7, written }));
            rustix::net::connect_unspec(&near).unwrap();
            assert_eq!(totals(), None);
        }
    }
}
