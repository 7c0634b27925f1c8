//! One socket that is made anew at the destination.

use crate::datapath::{Entrance, Injector};
use crate::sockets::callers::portable;
use crate::sockets::error::{ArriveError, about};
use crate::sockets::{connection, finish, settable, what};
use dunlin_process::descriptors::internet::{is_loopback, is_tcp};
use dunlin_process::descriptors::socket as image;
use dunlin_process::descriptors::socket::{FrozenSocket, Socket, SocketState};
use dunlin_sys::mutex::lock;
use dunlin_sys::sockdiag::{self, SockDiag};
use dunlin_sys::socket::tcp::{self, Finish, State};
use dunlin_sys::socket::wire::{self, Loop, Segment};
use dunlin_sys::socket::{self, callers, options};
use rustix::fs::OFlags;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};

pub(super) struct Made {
    pub(super) fd: Arc<OwnedFd>,
    pub(super) socket: Socket,
    pub(super) then: Then,
}

/// What remains to be done when a socket may send.
pub(super) enum Then {
    Nothing,
    Finish(Finish),
    LetIn(Vec<callers::Caller>),
    Connect {
        remote: SocketAddr,
        first: u32,
        finish: Finish,
        flags: OFlags,
    },
}

/// Delivers packets to the new sockets that the old ones had received.
pub(super) struct Ways {
    pub(super) around: Loop,
    pub(super) injector: Option<Injector>,
    pub(super) diag: Mutex<SockDiag>,
    /// For the callers of listening sockets.
    pub(super) entrance: Option<Entrance>,
}

impl Ways {
    fn deliver(&self, packet: &[u8]) -> io::Result<()> {
        if wire::destination(packet).is_some_and(is_loopback) {
            return self.around.send(packet);
        }
        let injector = self.injector.as_ref().ok_or(io::ErrorKind::NetworkUnreachable)?;
        injector.deliver(packet)
    }

    /// Removes the connections in TIME_WAIT that keep a new socket from its addresses.
    fn clear_time_wait(&self, is_in_the_way: impl Fn(&sockdiag::InetSocket) -> bool) -> io::Result<()> {
        let mut diag = lock(&self.diag);
        let all = diag.list_both(socket::TCP as u8, &[sockdiag::TIME_WAIT])?;
        for old in all.iter().filter(|old| is_in_the_way(old)) {
            diag.destroy(old)?;
        }
        Ok(())
    }
}

/// Makes a socket without its content.
pub(super) fn make(socket: &Socket) -> Result<Made, ArriveError> {
    let made = || -> io::Result<OwnedFd> {
        let fd = socket::make(what(socket))?;
        let options = settable(&socket.options);
        socket::give_to(fd.as_fd(), socket.owner.0, socket.owner.1)?;
        options::set_early(fd.as_fd(), &options)?;
        // Bind only TCP sockets now: a UDP socket would receive datagrams from then on.
        if let Some(local) = socket.local.filter(|_| is_tcp(socket)) {
            tcp::prepare(fd.as_fd(), local)?;
        }
        Ok(fd)
    };
    Ok(Made {
        fd: Arc::new(made().map_err(about(socket))?),
        socket: socket.clone(),
        then: Then::Nothing,
    })
}

impl Made {
    /// Applies what has changed since the plan.
    pub(super) fn update(&mut self, new: &FrozenSocket) -> io::Result<()> {
        if let Some(now) = &new.changed {
            if self.socket.options != now.options {
                options::set_early(self.fd.as_fd(), &settable(&now.options))?;
            }
            self.socket = now.clone();
        }
        Ok(())
    }

    /// The ports of a connection over loopback, in the same order for both of its ends.
    pub(super) fn loopback_ports(&self) -> Option<(u16, u16)> {
        let (local, remote) = self.socket.local.zip(self.socket.remote)?;
        is_loopback(local.ip()).then_some((local.port().min(remote.port()), local.port().max(remote.port())))
    }

    /// The part of rebuilding a connection after which it sends nothing by itself. [`Made::rebuild`] does the rest.
    pub(super) fn connect(&self, new: &FrozenSocket, ways: &Ways) -> io::Result<()> {
        let (SocketState::Connected(connection), Some(local), Some(remote)) =
            (&new.state, self.socket.local, self.socket.remote)
        else {
            return Ok(());
        };
        let connection = connection::with_queues(connection, connection.received.clone(), Vec::new())?;
        match tcp::rebuild_receiver(self.fd.as_fd(), remote, &connection) {
            // An earlier connection with the same ports has ended on this node.
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                ways.clear_time_wait(|old| (old.local.port(), old.remote.port()) == (local.port(), remote.port()))?;
                tcp::rebuild_receiver(self.fd.as_fd(), remote, &connection)
            }
            connected => connected,
        }
    }

    pub(super) fn rebuild(&mut self, new: &FrozenSocket, ways: &Ways) -> io::Result<()> {
        let fd = self.fd.as_fd();
        let done = finish(new.buffers, &self.socket.options);
        let flags = OFlags::from_bits_retain(new.flags);
        let unsound = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why.to_owned());
        if !self.socket.ip_options.is_empty() {
            options::set_ip_options(fd, &self.socket.ip_options)?;
        }
        // No packet may slip past the filter. But the packets that rebuild a connection have passed it already.
        let attach_filter = || self.socket.filter.iter().try_for_each(|filter| filter.attach(fd));
        let is_connection = matches!(new.state, SocketState::Connected(_) | SocketState::Over { .. });
        if !is_connection {
            attach_filter()?;
        }
        match (&new.state, is_tcp(&self.socket)) {
            (SocketState::Idle, true) => self.then = Then::Finish(done),
            (
                SocketState::Over {
                    received,
                    peer,
                    is_reset,
                },
                true,
            ) => {
                self.end(received, *peer, ways)?;
                // Otherwise the program has already got this error from the old socket.
                if !is_reset {
                    socket::take_error(fd)?;
                }
                self.then = Then::Finish(done);
            }
            (SocketState::Listening { backlog, callers }, true) => {
                match tcp::listen(fd, *backlog, &done) {
                    Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                        let port = self.socket.local.map_or(0, |local| local.port());
                        ways.clear_time_wait(|old| old.local.port() == port)?;
                        tcp::listen(fd, *backlog, &done)?;
                    }
                    listening => listening?,
                }
                if !callers.is_empty() {
                    if ways.entrance.is_none() {
                        let why = "connections wait in it that the program has not accepted, which needs Linux 6.9 on this node";
                        return Err(io::Error::new(io::ErrorKind::Unsupported, why));
                    }
                    // Put the callers in only when the move is decided, because closing a queue resets them.
                    let outside = callers.iter().filter(|caller| !is_loopback(caller.to.ip()));
                    self.then = Then::LetIn(outside.map(portable).collect::<io::Result<_>>()?);
                }
            }
            (SocketState::Opening { first }, true) => {
                let remote = self.socket.remote.ok_or_else(|| unsound("nobody to connect to"))?;
                self.then = Then::Connect {
                    remote,
                    first: *first,
                    finish: done,
                    flags,
                };
            }
            (SocketState::Connected(connection), true) => {
                let ends = self.socket.local.zip(self.socket.remote);
                let (local, remote) = ends.ok_or_else(|| unsound("a connection of nobody"))?;
                let connection = connection::from_image(connection)?;
                tcp::rebuild_sender(fd, local, remote, &connection, &|packet| ways.deliver(packet))?;
                self.then = Then::Finish(done);
            }
            (SocketState::Datagrams(waiting), false) => {
                tcp::set_buffers(fd, done.buffers)?;
                options::set_late(fd, &done.options)?;
                if let Some(local) = self.socket.local {
                    rustix::net::bind(fd, &local)?;
                }
                if let Some(remote) = self.socket.remote {
                    rustix::net::connect(fd, &remote)?;
                }
                for datagram in waiting {
                    self.redeliver(datagram, ways)?;
                }
                self.socket.multicast.set(fd)?;
                socket::shut_down(fd, self.socket.shutdown)?;
            }
            _ => return Err(unsound("a state of another protocol")),
        }
        if is_connection {
            attach_filter()?;
        }
        rustix::fs::fcntl_setfl(fd, flags & (OFlags::NONBLOCK | OFlags::from_bits_retain(0o20000)))?;
        Ok(())
    }

    /// Puts the callers over loopback into the queue of a listener. Their other ends move along, so an abort resets no client.
    pub(super) fn let_own_callers_in(&self, new: &FrozenSocket, ways: &Ways) -> io::Result<()> {
        let (SocketState::Listening { callers, .. }, Some(entrance)) = (&new.state, &ways.entrance) else {
            return Ok(());
        };
        let own = callers.iter().filter(|caller| is_loopback(caller.to.ip()));
        match &own.map(portable).collect::<io::Result<Vec<_>>>()?[..] {
            [] => Ok(()),
            own => entrance.let_in(self.fd.as_fd(), own),
        }
    }

    /// What differs from the captured socket, if anything.
    pub(super) fn differs(&self, new: &FrozenSocket) -> io::Result<Option<String>> {
        let fd = self.fd.as_fd();
        let address = |any| SocketAddr::try_from(any).ok();
        let local = address(rustix::net::getsockname(fd)?).filter(|_| self.socket.local.is_some());
        if local != self.socket.local {
            let (is, was) = (named(local), named(self.socket.local));
            return Ok(Some(format!("its address is {is}, where it was {was}")));
        }
        let wanted = settable(&self.socket.options);
        let now = options::read(fd, what(&self.socket), false);
        let ip = local.map(|local| local.ip());
        let seen = |option: &&options::SocketOption| {
            options::is_seen_in_repair(option, ip) && !options::is_withdrawn(fd, option)
        };
        if let Some(was) = wanted.iter().filter(seen).find(|option| !now.contains(option)) {
            let is = now.iter().find(|is| (is.level, is.name) == (was.level, was.name));
            let is = is.map_or_else(|| "not there".to_owned(), |is| format!("{:?}", is.value));
            let (level, name) = (was.level, was.name);
            return Ok(Some(format!(
                "option {level}/{name} is {is}, where it was {:?}",
                was.value
            )));
        }
        match &new.state {
            SocketState::Connected(was) => {
                let is = tcp::capture(fd)?;
                tcp::set_window(fd, is.window)?;
                let was = connection::from_image(was)?;
                let window = was.window;
                // Ignore the clock, which goes on, and the window, which the peer sets.
                let is = tcp::Connection {
                    timestamp: was.timestamp,
                    window,
                    ..is
                };
                Ok((is != was).then(|| "the connection differs".to_owned()))
            }
            SocketState::Datagrams(was) => {
                let is = dunlin_sys::socket::udp::queue(fd, self.socket.family == socket::FAMILY_V6)?;
                let same = is.len() == was.len()
                    && is
                        .iter()
                        .zip(was)
                        .all(|(is, was)| (is.from, &is.bytes) == (was.from, &was.bytes));
                Ok((!same).then(|| "its queue differs".to_owned()))
            }
            SocketState::Over { received, .. } => {
                Ok((tcp::unread(fd)? != *received).then(|| "its queue differs".to_owned()))
            }
            SocketState::Idle | SocketState::Listening { .. } | SocketState::Opening { .. } => Ok(None),
        }
    }

    fn redeliver(&self, datagram: &image::Datagram, ways: &Ways) -> io::Result<()> {
        let Some(local) = self.socket.local else { return Ok(()) };
        let to = datagram.to.filter(|to| !to.is_unspecified()).unwrap_or(local.ip());
        let to = SocketAddr::new(to, local.port());
        ways.deliver(&wire::datagram(datagram.from, to, &datagram.bytes)?)
    }

    /// Gives the socket the state after a connection has ended. For that, it gets a connection with its last peer,
    /// which is then reset. Without a peer, or if a new connection has the same ends, an address that nobody has is taken.
    fn end(&self, received: &[u8], peer: Option<SocketAddr>, ways: &Ways) -> io::Result<()> {
        let fd = self.fd.as_fd();
        let local = match self.socket.local {
            Some(local) => local,
            None => {
                let any: IpAddr = match self.socket.family {
                    socket::FAMILY_V6 => Ipv6Addr::LOCALHOST.into(),
                    _ => Ipv4Addr::LOCALHOST.into(),
                };
                tcp::prepare(fd, SocketAddr::new(any, 0))?;
                let named = rustix::net::getsockname(fd)?;
                SocketAddr::try_from(named).map_err(io::Error::from)?
            }
        };
        // An address for documentation, which nobody has (RFC 5737, RFC 3849), in the family of the socket.
        let nobody: IpAddr = match (local.ip(), is_loopback(local.ip())) {
            (_, true) => local.ip(),
            (IpAddr::V4(_), false) => Ipv4Addr::new(192, 0, 2, 1).into(),
            (IpAddr::V6(ip), false) if ip.to_ipv4_mapped().is_some() => {
                Ipv4Addr::new(192, 0, 2, 1).to_ipv6_mapped().into()
            }
            (IpAddr::V6(_), false) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
        };
        let nobody = SocketAddr::new(nobody, 9);
        let connection = connection::to_reset(received.to_vec(), 1 << 16, 536);
        let deliver = |packet: &[u8]| ways.deliver(packet);
        let connect = |remote| tcp::rebuild(fd, local, remote, &connection, &deliver).map(|()| remote);
        let is_taken = |error: &io::Error| error.kind() == io::ErrorKind::AddrNotAvailable;
        let peer = peer.filter(|_| self.socket.local.is_some()).unwrap_or(nobody);
        let remote = match connect(peer) {
            Err(error) if is_taken(&error) => {
                ways.clear_time_wait(|old| (old.local.port(), old.remote.port()) == (local.port(), peer.port()))?;
                connect(peer).or_else(|error| if is_taken(&error) { connect(nobody) } else { Err(error) })?
            }
            connected => connected?,
        };
        let broken_off = Segment {
            from: remote,
            to: local,
            sequence: 1u32.wrapping_add(received.len() as u32),
            acknowledges: 1,
            flags: wire::RST | wire::ACK,
            window: 0,
            bytes: &[],
        };
        deliver(&broken_off.packet()?)?;
        match tcp::info(fd)?.state {
            State::Closed => Ok(()),
            state => Err(io::Error::other(format!(
                "a connection that is over came to be {state:?}"
            ))),
        }
    }

    pub(super) fn speak(&self, entrance: Option<&Entrance>) -> io::Result<()> {
        let fd = self.fd.as_fd();
        match &self.then {
            Then::Nothing => Ok(()),
            Then::LetIn(callers) => entrance.ok_or(io::ErrorKind::NotConnected)?.let_in(fd, callers),
            Then::Finish(done) => tcp::finish(fd, done),
            Then::Connect {
                remote,
                first,
                finish,
                flags,
            } => {
                rustix::fs::fcntl_setfl(fd, *flags | OFlags::NONBLOCK)?;
                tcp::connect_again(fd, *remote, *first, finish)?;
                rustix::fs::fcntl_setfl(fd, *flags)?;
                Ok(())
            }
        }
    }
}

/// For fewer endpoints than this, starting a thread takes longer than steering them.
pub(super) const FEW: usize = 64;

fn named(address: Option<SocketAddr>) -> String {
    address.map_or_else(|| "none".to_owned(), |address| address.to_string())
}
