//! Looks at one end of a TCP connection without a descriptor of it.

use super::{InetSocket, LISTENING, Reading, parse, request_for_one};
use crate::netlink;
use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;

const MAX_READINGS: usize = 1024;

/// One reading of a socket.
#[derive(Debug, Clone, Copy)]
pub struct TcpEnd {
    /// What a list shows of it.
    pub socket: InetSocket,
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
        let reading = connection(diagnosis, local, remote)?;
        Ok(reading.map(|reading| TcpEnd { socket: reading.socket }))
    }

    /// The listener that a connection to this address would reach.
    pub fn listener(diagnosis: BorrowedFd<'_>, address: SocketAddr) -> io::Result<Option<InetSocket>> {
        let reading = look_up(diagnosis, address, SocketAddr::new(address.ip(), 0))?;
        Ok(reading.map(|reading| reading.socket))
    }

    /// Like [`TcpEnd::find`], but reads until no packet has come in between. A socket in TIME_WAIT has no totals.
    pub fn count(
        diagnosis: BorrowedFd<'_>,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> io::Result<Option<(InetSocket, Option<TcpTotals>)>> {
        let mut before = None;
        for _ in 0..MAX_READINGS {
            let Some(reading) = connection(diagnosis, local, remote)? else {
                return Ok(None);
            };
            let counts = reading
                .info
                .and_then(|info| Some((info.state?, info.received, info.acknowledged)));
            if before.replace(counts) == Some(counts) {
                let totals = counts.map(|(state, received, acknowledged)| TcpTotals {
                    read: received.saturating_sub(reading.unread.into()),
                    written: (acknowledged + u64::from(reading.unacknowledged)).saturating_sub(state.fin_sent().into()),
                });
                return Ok(Some((reading.socket, totals)));
            }
        }
        Err(io::Error::other("the connection keeps changing"))
    }
}

fn connection(diagnosis: BorrowedFd<'_>, local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Reading>> {
    Ok(look_up(diagnosis, local, remote)?.filter(|reading| reading.socket.state != LISTENING))
}

/// The socket that a packet with these ends would reach.
fn look_up(diagnosis: BorrowedFd<'_>, local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Reading>> {
    let mut found = None;
    let asked = netlink::ask(diagnosis, request_for_one(local, remote), 0, |body| {
        found = Some(parse(body)?);
        Ok(())
    });
    match asked {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        asked => asked.map(|()| found),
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
