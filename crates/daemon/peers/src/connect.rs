//! TCP connections between daemons: socket options, and connecting from a given address and port before a deadline.

use dunlin_sys::poll;
use dunlin_sys::socket::tcp;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::addr::SocketAddrArg;
use rustix::net::{SocketFlags, SocketType, sockopt};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// A connection breaks if the peer does not acknowledge data for this long (`TCP_USER_TIMEOUT`, see tcp(7)). Keep-alive
/// probes detect a dead peer on an idle connection.
const SILENT_FOR: Duration = Duration::from_secs(20);

/// Connects from any port of `source`. A `source` of another address family than `to` is ignored.
pub fn connect(to: SocketAddr, source: Option<IpAddr>, deadline: Instant) -> io::Result<TcpStream> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(to.as_any().address_family(), SocketType::STREAM, flags, None)?;
    if let Some(source) = source.filter(|source| source.is_ipv4() == to.is_ipv4()) {
        rustix::net::bind(&socket, &SocketAddr::new(source, 0))?;
    }
    match rustix::net::connect(&socket, &to) {
        Err(Errno::INPROGRESS) if poll::until(&socket, PollFlags::OUT, deadline)? => sockopt::socket_error(&socket)??,
        Err(Errno::INPROGRESS) => return Err(io::Error::new(io::ErrorKind::TimedOut, "no answer in time")),
        connected => connected?,
    }
    let stream = TcpStream::from(socket);
    stream.set_nonblocking(false)?;
    tune(&stream)?;
    Ok(stream)
}

/// Sets the options of every connection: no delay for small messages, and detection of dead peers.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, SILENT_FOR / 2)?;
    sockopt::set_tcp_keepintvl(stream, SILENT_FOR / 4)?;
    sockopt::set_tcp_user_timeout(stream, SILENT_FOR.as_millis() as u32)?;
    Ok(())
}

/// Has the kernel probe the other machine each second, until the next [`tune`].
pub fn probe_often(stream: &TcpStream) -> io::Result<()> {
    const PROBE_EVERY: Duration = Duration::from_secs(1);
    sockopt::set_tcp_keepintvl(stream, PROBE_EVERY)?;
    sockopt::set_tcp_keepidle(stream, PROBE_EVERY)?;
    Ok(())
}

/// Has the kernel end the connection if the other machine answers no packet for 3 s, until the next [`tune`]. A full window
/// counts as no answer, so this suits only small messages.
pub fn end_if_silent(stream: &TcpStream) -> io::Result<()> {
    const SILENT_MS: u32 = 3000;
    probe_often(stream)?;
    Ok(sockopt::set_tcp_user_timeout(stream, SILENT_MS)?)
}

/// Whether the other machine keeps the connection, and answers packets. Its kernel does that however busy its daemon is.
pub fn is_answered(stream: &TcpStream) -> bool {
    // The answer to one packet may be on its way.
    tcp::info(stream.as_fd()).is_ok_and(|info| info.state == tcp::State::Established && info.unanswered <= 1)
}
