//! Captures one socket of a process that leaves: checks it against the plan, puts it into repair, and reads it.

use crate::sockets::connection::{from_image, to_image};
use crate::sockets::error::{LeaveError, kernel};
use dunlin_process::descriptors::internet::{is_tcp, look, look_again};
use dunlin_process::descriptors::socket as image;
use dunlin_process::descriptors::socket::{FrozenSocket, Socket, SocketState};

use dunlin_process::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::endpoint::Inside;
use dunlin_proto::ids::Pid;
use dunlin_sys::socket::tcp::{self, State};
use dunlin_sys::socket::{self, FAMILY_V6, options, udp};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// A socket of a stopped process.
#[derive(Debug)]
pub(crate) struct Taken {
    pub(crate) owner: (Pid, i32),
    /// The process's PID on the machine.
    pub(crate) host: i32,
    pub(crate) key: u64,
    pub(crate) flags: u32,
    pub(crate) fd: OwnedFd,
    pub(crate) look: Look,
    pub(crate) in_repair: bool,
    /// The kernel's information about it, since it is in repair.
    pub(crate) info: Option<tcp::Info>,
    /// The memory of its waiting datagrams, before they were read.
    pub(crate) queued: u32,
    pub(crate) window: Option<[u32; 5]>,
    /// Whether its timers have something to send.
    pub(crate) may_send: bool,
}

/// The result of checking a socket in the freeze: what must be known to read it.
#[derive(Debug)]
pub(crate) struct Look {
    tcp: bool,
    v6: bool,
    is_filtered: bool,
    pub(crate) listening: bool,
    pub(crate) port: u16,
    /// Whether it has SO_REUSEADDR.
    pub(crate) reuse: bool,
    /// The socket's description, if it differs from the plan.
    pub(crate) changed: Option<Socket>,
}

impl Taken {
    pub(crate) fn kernel(&self) -> impl Fn(io::Error) -> LeaveError + use<> {
        kernel(self.owner.0, self.owner.1)
    }

    /// Its present description.
    pub(crate) fn socket<'a>(&'a self, planned: &'a BTreeMap<u64, Socket>) -> Option<&'a Socket> {
        self.look.changed.as_ref().or(planned.get(&self.key))
    }

    /// The error for a socket that cannot move now.
    pub(crate) fn refuse(&self, what: &str, why: &str, hint: &str) -> LeaveError {
        LeaveError::Obstacles(vec![obstacle::descriptor(self.owner.0, self.owner.1, what, why, hint)])
    }

    /// Fails unless the destination can deliver again what waits in the socket. A filter may drop the new packets, whose
    /// headers differ. A datagram for a group would reach its other members twice.
    pub(crate) fn check_waiting(&self, state: &SocketState) -> Result<(), LeaveError> {
        let is_for_group = |it: &image::Datagram| it.to.is_some_and(|to| to.to_canonical().is_multicast());
        let is_stuck = match state {
            SocketState::Datagrams(all) => all.iter().any(|it| self.look.is_filtered || is_for_group(it)),
            SocketState::Listening { callers, .. } => self.look.is_filtered && !callers.is_empty(),
            _ => false,
        };
        if !is_stuck {
            return Ok(());
        }
        let why = "packets wait in it that came through its filter or for a multicast group";
        let found = obstacle::descriptor(
            self.owner.0,
            self.owner.1,
            "socket",
            why,
            "try again when the program has read them",
        );
        Err(LeaveError::Obstacles(vec![obstacle::passing(found)]))
    }

    /// `None` for a datagram socket. The state of a TCP socket that does not listen is read when it is in repair.
    pub(crate) fn tcp_state(&self) -> Option<State> {
        let listening = self.look.listening.then_some(State::Listening);
        listening.or(self.info.map(|info| info.state))
    }

    pub(crate) fn enter_repair(&mut self) -> Result<(), LeaveError> {
        let kernel = self.kernel();
        if self.look.tcp && !self.look.listening {
            tcp::enter_repair(self.fd.as_fd()).map_err(&kernel)?;
            self.in_repair = true;
            self.info = Some(tcp::info(self.fd.as_fd()).map_err(&kernel)?);
        }
        Ok(())
    }

    /// Keeps the peer from hearing this copy of a captured connection, whose timestamps differ from those of the next.
    /// Returns `false` if the datapath has to do that.
    pub(crate) fn mute(&self) -> Result<bool, LeaveError> {
        match self.may_send {
            true => tcp::mute(self.fd.as_fd()).map_err(self.kernel()),
            false => Ok(true),
        }
    }

    /// Whether a packet has come in since it was captured.
    pub(crate) fn has_received(&mut self) -> Result<bool, LeaveError> {
        let kernel = self.kernel();
        if !self.look.tcp {
            return Ok(udp::queued_bytes(self.fd.as_fd()).map_err(&kernel)? != self.queued);
        }
        if !self.in_repair {
            return Ok(false);
        }
        let info = tcp::info(self.fd.as_fd()).map_err(&kernel)?;
        let before = self.info.replace(info);
        Ok(before.is_none_or(|before| (before.state, before.segments_in) != (info.state, info.segments_in)))
    }

    pub fn capture(&mut self, before: Option<&FrozenSocket>) -> Result<FrozenSocket, LeaveError> {
        let kernel = self.kernel();
        let state = match self.state(before) {
            Err(error) if !self.look.tcp && error.kind() == io::ErrorKind::WouldBlock => {
                let why = "an empty datagram may wait in it, which the kernel has shown to an earlier attempt or to SO_PEEK_OFF";
                let found = obstacle::descriptor(
                    self.owner.0,
                    self.owner.1,
                    "socket",
                    why,
                    "try again when the program has read it",
                );
                return Err(LeaveError::Obstacles(vec![obstacle::passing(found)]));
            }
            state => state.map_err(&kernel)?,
        };
        let why = "it has failed, or got an urgent byte, and the program does not know yet";
        let state = state.ok_or_else(|| self.refuse("a connection", why, "try again when it does"))?;
        let tcp::Buffers { send, receive, locked } = tcp::buffers(self.fd.as_fd()).map_err(&kernel)?;
        Ok(FrozenSocket {
            key: self.key,
            flags: self.flags,
            buffers: [send, receive, locked],
            changed: self.look.changed.clone(),
            state,
            portals: Vec::new(),
            hints: Vec::new(),
        })
    }

    /// Reads the state of the socket. `None` if that is not possible now.
    fn state(&mut self, before: Option<&FrozenSocket>) -> io::Result<Option<SocketState>> {
        let fd = self.fd.as_fd();
        let Some(state) = self.tcp_state() else {
            self.queued = udp::queued_bytes(fd)?;
            let waiting = udp::queue(fd, self.look.v6)?;
            let datagram = |udp::Waiting { from, to, bytes }| image::Datagram { from, to, bytes };
            return Ok(Some(SocketState::Datagrams(
                waiting.into_iter().map(datagram).collect(),
            )));
        };
        Ok(Some(match state {
            State::Listening => SocketState::Listening {
                backlog: tcp::info(fd)?.backlog,
                callers: Vec::new(),
            },
            State::SynSent => SocketState::Opening {
                first: tcp::first_sequence(fd)?,
            },
            State::Closed => {
                let ready = socket::readiness(fd)?;
                if ready & socket::FAILED != 0 {
                    return Ok(None);
                }
                match ready & socket::ENDED != 0 {
                    true => SocketState::Over {
                        is_reset: false,
                        received: tcp::unread(fd)?,
                        peer: tcp::last_peer(fd),
                    },
                    false => SocketState::Idle,
                }
            }
            _ => {
                let captured = match before.map(|before| &before.state) {
                    Some(SocketState::Connected(before)) => tcp::capture_again(fd, &from_image(before)?),
                    // If a packet comes in after this, the connection is captured again.
                    _ => match &self.info {
                        Some(info) => tcp::capture_as(fd, info),
                        None => tcp::capture(fd),
                    },
                };
                match captured {
                    Ok(connection) => {
                        (self.window, self.may_send) = (Some(connection.window), connection.may_send());
                        SocketState::Connected(Box::new(to_image(connection)))
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                    Err(error) => return Err(error),
                }
            }
        }))
    }
}

pub(crate) type Looked = Result<Look, Box<Obstacle>>;

pub(crate) fn look_at(
    (pid, host): (Pid, i32),
    number: i32,
    fd: &OwnedFd,
    planned: Option<&Socket>,
    is_sealed: bool,
    inside: Option<Inside>,
) -> Result<Looked, LeaveError> {
    let failed = kernel(pid, number);
    let looked = match planned {
        Some(planned) => look_again(host, fd.as_fd(), planned, is_sealed, inside),
        None => look(host, fd.as_fd(), inside),
    };
    let changed = match looked.map_err(&failed)? {
        Some(Ok(socket)) => Some(socket),
        Some(Err(reason)) => {
            let refused = obstacle::descriptor(pid, number, "socket", &reason.why, reason.hint);
            return Ok(Err(Box::new(refused)));
        }
        None => None,
    };
    let Some(now) = changed.as_ref().or(planned) else {
        return Err(failed(io::ErrorKind::InvalidData.into()));
    };
    Ok(Ok(Look {
        tcp: is_tcp(now),
        v6: now.family == FAMILY_V6,
        is_filtered: now.filter.is_some(),
        listening: now.listening,
        port: now.local.map_or(0, |local| local.port()),
        reuse: now
            .options
            .iter()
            .any(|o| options::is_address_reuse(o.level, o.name, &o.value)),
        changed,
    }))
}
