//! Pipes and sockets that a moving process shares with processes that stay.
//!
//! The kernel object stays on its node, the *origin*. The process gets a *proxy*: a new object of the same kind. The
//! daemons relay between the two. A process that returns to the origin gets its old description back.

use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::loopback::LoopbackEnd;
use crate::descriptors::unix::{self, UnixSocket};
use crate::descriptors::{Look, Refusal, listener, pipe};
use crate::error::RestoreError;
use crate::obstacle;
use crate::relaying::{Inode, Original, Role};
use rustix::fs::{FileType, OFlags, fcntl_getfl, fcntl_setfl, fstat};
use rustix::net::sockopt::socket_acceptconn;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

/// What a proxy is made like.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Template {
    /// A pipe with this user id, group id and permissions.
    Pipe((u32, u32, u32)),
    /// A unix socket. Its state and its queue are not used.
    Unix(Box<UnixSocket>),
    /// A TCP socket that listens at this address.
    Listener(SocketAddr),
    /// A TCP connection over loopback.
    Loopback(Box<LoopbackEnd>),
}

impl Template {
    /// Whether it is an end of a connection to a named unix socket.
    pub(super) fn is_named(&self) -> bool {
        matches!(self, Template::Unix(socket) if socket.name.is_some() || socket.peer_path.is_some())
    }
}

/// A description whose object stays at its origin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relayed {
    /// Where it is.
    pub original: Original,
    /// What its proxy is made like.
    pub template: Template,
    /// It is a connection to a server, and its program still runs. Most of those are closed before the freeze, so the plan may
    /// do without its relay.
    #[serde(default)]
    pub is_tentative: bool,
}

impl Relayed {
    fn new(original: Original, template: Template) -> Relayed {
        let is_tentative = template.is_named() || original.role == Role::Loopback;
        Relayed {
            original,
            template,
            is_tentative,
        }
    }

    fn in_freeze(self) -> Captured<Relayed> {
        Captured::State(Relayed {
            is_tentative: false,
            ..self
        })
    }

    /// Captures a description of this node that others use, too. `refusal` says who they are. It is the result if the
    /// description cannot be relayed.
    pub(super) fn instead_of(look: &Look<'_>, refusal: Refusal) -> Found<Relayed> {
        // A new child soon closes the descriptor or moves along, and then no relay is needed.
        if !may_relay(look) || refusal.is_passing {
            return Ok(Err(refusal));
        }
        let (role, template) = match describe(look)? {
            Ok(described) => described,
            Err(why) => return look.refuse(&format!("{}, and {why}", refusal.why), &refusal.hint),
        };
        Ok(Ok(Relayed::new(look.as_original(role)?, template)))
    }

    /// What a user should know before a process moves with this description.
    pub fn note(&self) -> &'static str {
        match self.template {
            Template::Pipe(_) => "its shared pipes are relayed: they end if the node that has them goes down",
            Template::Unix(_) => {
                "its shared unix sockets are relayed: they carry no descriptors (SCM_RIGHTS), and end if the node that \
                 has them goes down"
            }
            Template::Listener(_) => "it gets no new connections while it is away from its shared listening socket",
            Template::Loopback(_) => {
                "its connections over loopback are relayed, but new ones join only the programs of one node"
            }
        }
    }

    fn open(&self, making: &Making<'_, '_>) -> Result<io::Result<OwnedFd>, RestoreError> {
        if self.original.origin == making.kit.relays.here() {
            return Ok(self.reclaim(making));
        }
        Ok(self.proxy(making)?.and_then(|ends| self.connect(making, ends)))
    }

    fn proxy(&self, making: &Making<'_, '_>) -> Result<io::Result<(OwnedFd, OwnedFd)>, RestoreError> {
        Ok(match &self.template {
            Template::Pipe(owner) => pipe::proxy(*owner, self.original.role == Role::Writer),
            Template::Unix(socket) => Ok(unix::make::proxy(making.tracee, socket)?),
            Template::Listener(address) => listener::proxy(*address, self.original.inode.owner),
            Template::Loopback(end) => end.proxy(!self.is_tentative),
        })
    }

    fn reclaim(&self, making: &Making<'_, '_>) -> io::Result<OwnedFd> {
        let fd = making.kit.relays.reclaim(&self.original)?;
        // Others may share the description. Their flags hold, unless the process has changed its own.
        let is_nonblocking = making.flags.contains(OFlags::NONBLOCK);
        if is_nonblocking != self.original.was_nonblocking {
            let mut flags = fcntl_getfl(&fd)?;
            flags.set(OFlags::NONBLOCK, is_nonblocking);
            fcntl_setfl(&fd, flags)?;
        }
        self.set_options(&fd)?;
        Ok(fd)
    }

    fn connect(&self, making: &Making<'_, '_>, (near, far): (OwnedFd, OwnedFd)) -> io::Result<OwnedFd> {
        self.set_options(&near)?;
        let fd = making.kit.relays.connect(&self.original, near, far)?;
        fcntl_setfl(&fd, making.flags & (OFlags::NONBLOCK | OFlags::APPEND))?;
        Ok(fd)
    }

    fn set_options(&self, fd: &OwnedFd) -> io::Result<()> {
        match &self.template {
            Template::Unix(socket) => unix::make::set(fd, socket),
            Template::Loopback(end) => end.set_options(fd),
            Template::Pipe(_) | Template::Listener(_) => Ok(()),
        }
    }
}

impl Kind for Relayed {
    const CHANGES_UNSEEN: bool = true;

    /// Recognizes proxies. The other kinds hand their descriptions over by [`Captured::Shared`].
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(!look.is_path() && look.around.relays().original_of(look.inode()).is_some())
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        const HINT: &str = "close it, or keep the process on this node";
        let inode = Inode::of(look.handle()?)?;
        let Some(original) = look.around.relays().original_of(inode.number) else {
            return look.not_now("its relay has just ended");
        };
        let described = describe(look)?;
        // A process needs the node of its file root anyway, and gets such connections without a user's decision.
        let is_of_root = look.around.files.follows() == Some(original.origin)
            && described.as_ref().is_ok_and(|(_, template)| template.is_named());
        if !(may_relay(look) || is_of_root && !look.is_in_flight()) {
            return look.refuse(
                "it is relayed to another node",
                "move the process by `dunlin move`, when the descriptor is not in flight",
            );
        }
        // The proxy may hold bytes that either process reads next.
        if original.role.reads()
            && let Some(other) = look.around.open_outside(inode.number)?
        {
            return look.refuse_shared(
                &format!("it is relayed from another node, and process {other}, which stays here, may read it too"),
                "move both (--tree)",
            );
        }
        match described {
            Ok((role, template)) if role == original.role && look.around.relays().is_proxy(inode) => {
                Ok(Ok(Captured::State(Relayed::new(original, template))))
            }
            Ok(_) if look.around.relays().original_of(inode.number).is_none() => {
                look.not_now("its relay has just ended")
            }
            Ok(_) => look.refuse("it is relayed, and its owner or direction has changed", HINT),
            Err(why) => look.refuse(why, HINT),
        }
    }

    fn recapture(&self, look: &Look<'_>, _: &mut dyn Frozen) -> Found<Captured<Self>> {
        let (relays, original) = (look.around.relays(), self.original);
        if original.origin == relays.here() {
            return match describe(look)? {
                Ok((_, template)) => Ok(Ok(Relayed::new(original, template).in_freeze())),
                Err(why) => look.not_now(why),
            };
        }
        match relays.settle(look.inode()) {
            Ok(()) => Ok(Self::capture(look)?.map(|found| match found {
                Captured::State(relayed) => relayed.in_freeze(),
                other => other,
            })),
            Err(why) => look.not_now(why),
        }
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let mut opened = self.open(making)?;
        if opened.is_err() && self.is_tentative {
            making.kit.common.unrelayed.insert(making.key);
            opened = self.proxy(making)?.map(|(near, _)| near);
        }
        Ok(opened.map_err(|error| not_made(making, &error)))
    }

    fn change(&self, before: &Relayed, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        let object = |original: &Original| (original.origin, original.inode, original.role);
        let is_shut = matches!(&self.template, Template::Loopback(end) if end.is_shut);
        if making.kit.common.unrelayed.remove(&making.key)
            || is_shut
            || object(&self.original) != object(&before.original)
        {
            return Ok(false);
        }
        let set = making.made().and_then(|fd| self.set_options(fd));
        making.during("setting a relayed socket", set).map(|()| true)
    }
}

/// A description in flight (SCM_RIGHTS) is not relayed, because no process has it open.
fn may_relay(look: &Look<'_>) -> bool {
    look.around.may_split() && !look.is_in_flight()
}

/// What the proxy of a description must be like, or why it can have none.
fn describe(look: &Look<'_>) -> io::Result<Result<(Role, Template), &'static str>> {
    let stat = fstat(look.handle()?)?;
    if FileType::from_raw_mode(stat.st_mode) == FileType::Socket {
        return Ok(match <Box<UnixSocket>>::recognizes(look)? {
            true => unix::template(look)?.map(|socket| (Role::Peer, Template::Unix(Box::new(socket)))),
            false if !socket_acceptconn(look.handle()?)? => {
                LoopbackEnd::of(look)?.map(|end| (Role::Loopback, Template::Loopback(Box::new(end))))
            }
            false => listener::address(look)?.map(|address| (Role::Listener, Template::Listener(address))),
        });
    }
    let flags = OFlags::from_bits_retain(look.glimpse.info.flags);
    let template = Template::Pipe((stat.st_uid, stat.st_gid, stat.st_mode & 0o7777));
    Ok(if flags.contains(OFlags::RDWR) {
        Err("a pipe that is open for reading and writing cannot be relayed")
    } else if flags.contains(OFlags::DIRECT) || look.around.has_packet_writer(stat.st_dev, stat.st_ino) {
        Err("a pipe of packets (O_DIRECT) cannot be relayed")
    } else if flags.contains(OFlags::WRONLY) {
        Ok((Role::Writer, template))
    } else {
        Ok((Role::Reader, template))
    })
}

/// The program may just have closed the descriptor, or the daemon of the origin may be starting.
fn not_made(making: &Making<'_, '_>, error: &io::Error) -> Refusal {
    let (pid, hint) = (making.tracee.pid, "try again, or move the whole tree (--tree)");
    let found = obstacle::obstacle(pid, "descriptor", "a relayed pipe or socket", error.to_string(), hint);
    Box::new(obstacle::passing(found))
}
