//! Pipes, sockets and terminals that a moving process shares with processes that stay.
//!
//! The kernel object stays on its node, the *origin*. The process gets a *proxy*: a new object of the same kind. The
//! daemons relay between the two. A process that returns to the origin gets its old description back.

use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::template::Template;
use crate::descriptors::{Look, Refusal, listener, unix};
use crate::error::RestoreError;
use crate::hint::Hint;
use crate::obstacle;
use crate::relaying::{Inode, Original, Role};
use crate::terminal::proxy::PROXY_PATH;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::unix::{datagram_sockets, diagnosis_beside, queue};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl, fstat};
use rustix::net::AddressFamily;
use rustix::net::sockopt::{socket_acceptconn, socket_domain};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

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

    fn is_unconnected(&self) -> bool {
        matches!(&self.template, Template::Unix(socket) if socket.is_unconnected)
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
            Err(why) => return look.refuse(&format!("{}, and {why}", refusal.why), Hint::of(&refusal)),
        };
        Ok(Ok(Relayed::new(look.as_original(role)?, template)))
    }

    /// What a user should know before a process moves with this description.
    pub fn note(&self) -> &'static str {
        match self.template {
            Template::Pipe(_) => "its shared pipes are relayed: they end if the node that has them goes down",
            Template::Unix(_) => "its shared unix sockets are relayed: they end if the node that has them goes down",
            Template::Terminal(_) => "its terminal is relayed: it hangs up if the node that has it goes down",
            Template::Listener(_) => "it gets no new connections while it is away from its shared listening socket",
            Template::Loopback(_) => {
                "its connections over loopback are relayed: they end if the node that has them goes down"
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
            Template::Unix(socket) if !socket.is_apart() => Ok(socket.proxy_by(making.tracee)?),
            template => File::open(ProcDir::process(making.tracee.host).path("ns/net"))
                .and_then(|network| template.proxy(&self.original, network.as_fd(), !self.is_tentative)),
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
        self.template.set_options(&fd)?;
        Ok(fd)
    }

    fn connect(&self, making: &Making<'_, '_>, (near, far): (OwnedFd, OwnedFd)) -> io::Result<OwnedFd> {
        self.template.set_options(&near)?;
        let fd = making
            .kit
            .relays
            .connect(&self.original, making.rights.user, near, far)?;
        fcntl_setfl(&fd, making.flags & (OFlags::NONBLOCK | OFlags::APPEND))?;
        Ok(fd)
    }
}

impl Kind for Relayed {
    const CHANGES_UNSEEN: bool = true;

    /// Recognizes proxies. The other kinds hand their descriptions over by [`Captured::Shared`].
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(!look.is_path() && look.around.relays().original_of(number_of(look)?).is_some())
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
        // Nor does a user decide on each connection to a moved server, so a drain takes those along.
        let is_forwarded = original.role == Role::Loopback && look.around.may_leave_objects();
        if !(may_relay(look) || (is_of_root || is_forwarded) && !look.is_in_flight()) {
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
                Hint::Tree("move both (--tree)"),
            );
        }
        if original.role.reads() && look.around.relays().is_exported(inode.number) {
            return look.refuse("it is relayed, and a process on another node may read it too", HINT);
        }
        if original.role == Role::Datagrams
            && let Some(other) = local_sender(look)?
        {
            let why = format!("it is relayed, and process {other}, which stays here, is connected to it directly");
            return look.refuse(&why, "close that socket, or keep the process on this node");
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
        match relays.settle(number_of(look)?) {
            Ok(()) if original.role == Role::Datagrams && has_local_datagram(look)? => {
                look.not_now("it is relayed, and the process has not read a datagram from a sender on its own node")
            }
            Ok(()) => Ok(Self::capture(look)?.map(|found| match found {
                Captured::State(relayed) => relayed.in_freeze(),
                other => other,
            })),
            Err(why) => look.not_now(why),
        }
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let (kit, origin) = (&making.kit, self.original.origin);
        if self.is_unconnected() && origin != kit.relays.here() && kit.files.outer().follows() != Some(origin) {
            let (why, hint) = (
                "its name is among the files that the process would leave",
                "move it back to the node of those files first",
            );
            return Ok(Err(Box::new(obstacle::obstacle(
                making.tracee.pid,
                "descriptor",
                "a relayed datagram socket",
                why,
                hint,
            ))));
        }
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
            || self.is_unconnected() != before.is_unconnected()
            || is_shut
            || object(&self.original) != object(&before.original)
        {
            return Ok(false);
        }
        let set = making.made().and_then(|fd| self.template.set_options(fd));
        making.during("setting a relayed socket", set).map(|()| true)
    }
}

/// A description in flight (SCM_RIGHTS) is not relayed, because no process has it open.
fn may_relay(look: &Look<'_>) -> bool {
    look.around.may_split() && !look.is_in_flight()
}

/// A socket that was bound here before it became a proxy also gets datagrams of which its origin has no copy.
fn has_local_datagram(look: &Look<'_>) -> io::Result<bool> {
    let relayed = || usize::from(look.around.relays().has_message(look.inode()));
    let waiting = || io::Result::Ok(queue(look.handle()?, false)?.len());
    // The relay may deliver its message between the first two looks.
    Ok(relayed() < waiting()? && relayed() < waiting()?)
}

/// A process that stays and is connected to such a socket. What it sends during the freeze would be lost.
fn local_sender(look: &Look<'_>) -> io::Result<Option<Pid>> {
    if !unix::is_datagram_server(look.handle()?)? {
        return Ok(None);
    }
    let all = datagram_sockets(diagnosis_beside(look.handle()?)?)?;
    let mut senders = all.iter().filter(|it| it.peer == Some(look.inode()));
    senders
        .find_map(|it| look.around.open_outside(it.inode).transpose())
        .transpose()
}

/// The [`Inode::number`] of what may be a proxy.
fn number_of(look: &Look<'_>) -> io::Result<u64> {
    match look.target() == PROXY_PATH {
        true => Ok(Inode::of(look.handle()?)?.number),
        false => Ok(look.inode()),
    }
}

/// Like [`Template::of`], with the reasons that depend on the processes.
fn describe(look: &Look<'_>) -> io::Result<Result<(Role, Template), &'static str>> {
    let (fd, stat) = (look.handle()?, fstat(look.handle()?)?);
    if socket_acceptconn(fd) == Ok(true) && socket_domain(fd)? != AddressFamily::UNIX {
        return Ok(listener::address(look)?.map(|address| (Role::Listener, Template::Listener(address))));
    }
    if socket_domain(fd).is_ok() && unix::is_datagram_server(fd)? {
        return Ok(unix::template_with(fd, None)?.map(|it| (Role::Datagrams, Template::Unix(Box::new(it)))));
    }
    Ok(match Template::of(fd)? {
        Ok((_, Template::Pipe(_))) if look.around.has_packet_writer(stat.st_dev, stat.st_ino) => Err(Template::PACKETS),
        Ok((Role::Terminal, _)) if look.target() != PROXY_PATH && look.dir.stat()?.terminal() == stat.st_rdev => {
            Err(Template::CONTROLLING)
        }
        Ok((role, Template::Unix(mut socket))) => {
            socket.maker = Some(unix::maker_of_proxy(look)?);
            Ok((role, Template::Unix(socket)))
        }
        described => described,
    })
}

/// The program may just have closed the descriptor, or the daemon of the origin may be starting.
fn not_made(making: &Making<'_, '_>, error: &io::Error) -> Refusal {
    let (pid, hint) = (
        making.tracee.pid,
        Hint::OrTree("try again", "move the whole tree (--tree)"),
    );
    let found = obstacle::obstacle(pid, "descriptor", "a relayed pipe or socket", error.to_string(), hint);
    Box::new(obstacle::passing(found))
}
