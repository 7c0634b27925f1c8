//! Unix sockets. Both ends of a connection move together, or it is [relayed](super::relayed).
//!
//! The messages that wait in a socket travel during the freeze. On the new node, the other end sends them again, one by
//! one, with the descriptors in flight and the sender's credentials. Processes of the move make the pair or
//! [the connection](call), so SO_PEERCRED names them. The daemon stands in for a process that does not move, which shows
//! as PID 0.

use crate::descriptors::internet::EXTENDED_FILTER;
use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::hint::Hint;
use crate::obstacle;
use crate::relaying::Inode;
use crate::surroundings::nest_pid;
use crate::tracee::Tracee;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket;
use dunlin_sys::socket::filter::Filter;
use dunlin_sys::socket::marks::{self, Mark};
use dunlin_sys::socket::options;
use dunlin_sys::socket::tcp::{self, Buffers};
use dunlin_sys::socket::unix::{self, Credentials, Relations, Waiting, hidden};
use dunlin_sys::socket::unix_name::name_of;
use rustix::event::{PollFd, PollFlags};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

/// A message that waits in a unix socket, or a part of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixMessage {
    /// The content.
    #[serde(with = "dunlin_proto::bytes")]
    pub bytes: Vec<u8>,
    /// The [keys](crate::descriptors::Description::key) of descriptions in flight (SCM_RIGHTS).
    pub descriptors: Vec<u64>,
    /// The sender's PID, user id and group id, if the socket recorded them (SCM_CREDENTIALS).
    pub credentials: Option<(Pid, u32, u32)>,
    /// In a socket that is not connected: the sender's address, which is empty if it has none.
    #[serde(default)]
    pub from: Option<Vec<u8>>,
    /// Whether it is the urgent byte (MSG_OOB).
    #[serde(default)]
    pub is_urgent: bool,
}

/// Whether a unix socket is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnixState {
    /// It was never connected.
    Idle,
    /// It is connected with the socket that has this inode.
    Connected(u64),
    /// It has called a listener of the move, which has not accepted it yet.
    Calling,
    /// The other end is closed.
    Alone,
    /// It listens, and so many connections may wait.
    Listening(u32),
}

/// A unix socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixSocket {
    /// The inode on the source, which identifies the socket within the move.
    pub inode: u64,
    /// SOCK_STREAM, SOCK_DGRAM or SOCK_SEQPACKET.
    pub kind: i32,
    /// Whether it is connected.
    pub state: UnixState,
    /// The sum of 1 if receiving was shut down, and 2 if sending was.
    pub shutdown: u8,
    /// The level, number and value of each option, in the order in which they must be set.
    pub options: Vec<(i32, i32, Vec<u8>)>,
    /// Whether SO_PASSCRED and SO_PASSSEC are set.
    pub passes: [bool; 2],
    /// The values of SO_SNDBUF, SO_RCVBUF and SO_BUF_LOCK.
    pub buffers: [u32; 3],
    /// The user id, group id and mode of the inode.
    pub owner: (u32, u32, u32),
    /// The user id and group id that SO_PEERCRED returns.
    pub peer_credentials: (u32, u32),
    /// The process that SO_PEERCRED returns, in a connection to a named socket or a pair that one of several moving
    /// processes has made.
    #[serde(default)]
    pub peer_process: Option<Pid>,
    /// The same for a proxy, and for a pair whose maker has changed its user since. It is 0 if that process does not move.
    #[serde(default)]
    pub maker: Option<Pid>,
    /// The name by which others find it.
    #[serde(default)]
    pub name: Option<UnixName>,
    /// The name of its other end, if it is a proxy or that end is closed. The state of a datagram socket is then `Idle`.
    #[serde(default)]
    pub peer_path: Option<Vec<u8>>,
    /// For a proxy: whether it is a datagram socket without a peer.
    #[serde(default)]
    pub is_unconnected: bool,
    /// The logger that it sends to. Its state is then `Idle`.
    #[serde(default)]
    pub logger: Option<SystemLogger>,
    /// The inode of a named datagram socket of the move that it is connected to. Its state is then `Idle`.
    #[serde(default)]
    pub receiver: Option<u64>,
    /// The waiting messages, the oldest first. They are read only during the freeze.
    pub queue: Vec<UnixMessage>,
    /// The connections that wait in a listener, the oldest first. Only the freeze reads them, and for only one of its processes.
    #[serde(default)]
    pub callers: Vec<UnixCaller>,
    /// Whether the program is yet to get ECONNRESET, because the other end was closed with unread bytes.
    #[serde(default)]
    pub is_reset: bool,
    /// Its packet filter (SO_ATTACH_FILTER).
    #[serde(default)]
    pub filter: Option<Filter>,
}

pub mod call;
mod callers;
mod datagrams;
mod in_flight;
mod logger;
pub mod make;
mod name;
mod proxy;
mod queues;
mod repeat;
mod shared;
pub mod sockets;

pub use callers::{CallingEnd, UnixCaller};
pub use logger::SystemLogger;
pub use name::{SocketFile, UnixName};
pub(super) use shared::{is_datagram_server, template, template_with};

const SO_PASSCRED: i32 = 16;
const SO_PASSSEC: i32 = 34;
const SO_PEEK_OFF: i32 = 42;
/// Stands for a process that does not move.
const ELSEWHERE: Pid = Pid(0);

impl UnixSocket {
    /// The keys of the descriptions in its messages, and in those of its callers.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = u64> {
        let of_callers = self.callers.iter().flat_map(|caller| &caller.queue);
        let messages = self.queue.iter().chain(of_callers);
        messages.flat_map(|message| message.descriptors.iter().copied())
    }
}

impl Kind for Box<UnixSocket> {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target().starts_with(b"socket:") && socket::what(look.handle()?)?.family == unix::FAMILY)
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        if let Some(shared) = shared::capture(look)?.transpose() {
            return Ok(shared);
        }
        Ok(read(look, None)?.map(|socket| Captured::State(Box::new(socket))))
    }

    fn recapture(&self, look: &Look<'_>, frozen: &mut dyn Frozen) -> Found<Captured<Self>> {
        let relays = look.around.relays();
        // It may have been bound or connected since the plan.
        if matches!(self.state, UnixState::Idle | UnixState::Calling) {
            if !matches!(shared::capture::<Self>(look)?, Ok(None)) {
                return look.not_now("it has just been connected");
            }
            if !relays.await_opening([self.inode; 2]) || relays.original_of(self.inode).is_some() {
                return look.not_now("its relay is being opened");
            }
        }
        if relays.listener_of(Inode::of(look.handle()?)?).is_some()
            && let Err(why) = relays.settle(self.inode)
        {
            return look.not_now(why);
        }
        let mut socket = match read(look, Some(self))? {
            Ok(socket) => socket,
            Err(refusal) => return Ok(Err(refusal)),
        };
        socket.peer_process = socket.peer_process.or(self.peer_process);
        socket.maker = self.maker;
        let filled = match socket.state {
            UnixState::Listening(_) => callers::capture(look, &socket, frozen)?.map(|callers| socket.callers = callers),
            UnixState::Idle | UnixState::Calling | UnixState::Connected(_) | UnixState::Alone => {
                messages(look, &socket, frozen)?.map(|queue| socket.queue = queue)
            }
        };
        Ok(filled.map(|()| Captured::State(Box::new(socket))))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        make::make(making.tracee, making.rights, self, making.flags, making.kit).map(Ok)
    }

    fn change(&self, before: &Self, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        let changed = making.made().and_then(|fd| make::change(fd, before, self));
        making.during("setting a unix socket", changed)
    }

    fn needs_all_processes(&self) -> bool {
        self.peer_process.is_some() || self.maker.is_some_and(|it| it != ELSEWHERE)
    }
}

/// Reads the properties of a unix socket, or tells why it cannot move. The waiting messages are not read yet. The freeze has
/// the `planned` state.
fn read(look: &Look<'_>, planned: Option<&UnixSocket>) -> io::Result<Result<UnixSocket, Refusal>> {
    let is_frozen = planned.is_some();
    let fd = look.handle()?;
    let meta = std::fs::metadata(look.link()?)?;
    let Ok(filter) = Filter::of(fd) else {
        return look.refuse(EXTENDED_FILTER, "detach it (SO_DETACH_BPF) before the move");
    };
    let relations = || relations_of(look);
    if let logger @ Some(_) = SystemLogger::of(fd)
        && let Relations {
            peer: Some(peer),
            shutdown,
            ..
        } = relations()?
        && !look.around.moves(peer)?
    {
        return Ok(Ok(UnixSocket {
            logger,
            shutdown,
            filter,
            ..settings(fd)?
        }));
    }
    if let Some(refusal) = look.refuse_users(meta.ino(), "the socket", shared::HINT)? {
        return Ok(Err(refusal));
    }
    let relations = relations()?;
    let mut name = match name::read(look, &relations)? {
        Ok(name) => name,
        Err(refusal) => return Ok(Err(refusal)),
    };
    if let Some(name) = &mut name {
        name.find_namer(&look.around.files, planned.and_then(|socket| socket.name.as_ref()));
    }
    if !is_frozen
        && relations.is_listening()
        && let Some(refusal) = callers::refuse_staying(look, &relations, name.as_ref())?
    {
        return Ok(Err(refusal));
    }
    let socket = settings(fd)?;
    let is_datagram = socket.kind == socket::DATAGRAM;
    let peer_name = rustix::net::getpeername(fd).ok().flatten().and_then(name_of);
    // A datagram socket can connect to a name at any time, so that is restored last. Only socketpair(2) gives a peer to one
    // without a name.
    let (receiver, is_unpaired) = match relations.peer.filter(|_| is_datagram && peer_name.is_some()) {
        Some(0) => (None, true),
        Some(peer)
            if in_flight::moves_along(look, peer)?
                && (name.is_some() || relations_beside(look, peer)?.peer != Some(meta.ino())) =>
        {
            (Some(peer), true)
        }
        Some(_) | None => (None, false),
    };
    let is_peer_closed = relations.peer == Some(0);
    let relations = Relations {
        peer: relations.peer.filter(|_| !is_unpaired),
        ..relations
    };
    let is_named = relations.peer.is_some() && (name.is_some() || peer_name.is_some());
    let state = match state(look, meta.ino(), &relations, is_frozen)? {
        Ok(state) => state,
        // Most such connections are short.
        Err(refusal) if is_named => return passing(Err(refusal)),
        Err(refusal) => return Ok(Err(refusal)),
    };
    let events = events_of(fd)?;
    // The only error of a connection is its reset.
    let has_error = events.contains(PollFlags::ERR);
    if has_error && is_datagram {
        return look.refuse(
            "an error waits in it, which cannot be made again",
            "try again when the program has read it",
        );
    }
    if has_error && is_frozen && state != UnixState::Alone {
        return look.not_now("its other end has just been closed");
    }
    let has_messages = socket.kind != socket::STREAM && events.contains(PollFlags::IN);
    if has_messages && unix::option(fd, SO_PEEK_OFF)? as i32 >= 0 {
        return look.refuse(
            "messages wait behind a peek offset (SO_PEEK_OFF), which hides the empty ones that the program has seen",
            "try again when the program has read them",
        );
    }
    let (peer_process, maker) = match is_named && !is_datagram {
        true => (Some(moving_peer(look, fd).map_or(ELSEWHERE, nest_pid)), None),
        false if !is_frozen && relations.peer.is_some() => maker(look, fd, socket.peer_credentials),
        false => (None, None),
    };
    Ok(Ok(UnixSocket {
        state,
        peer_process,
        maker,
        shutdown: relations.shutdown,
        name,
        peer_path: peer_name.filter(|_| state == UnixState::Alone || is_unpaired && is_peer_closed),
        receiver,
        is_reset: has_error,
        filter,
        ..socket
    }))
}

fn events_of(socket: BorrowedFd<'_>) -> io::Result<PollFlags> {
    let mut polled = [PollFd::new(&socket, PollFlags::PRI | PollFlags::IN)];
    rustix::event::poll(&mut polled, Some(&rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 }))?;
    Ok(polled[0].revents())
}

/// The PID on this machine of the process that SO_PEERCRED names, if that moves.
fn moving_peer(look: &Look<'_>, fd: BorrowedFd<'_>) -> Option<i32> {
    let peer = rustix::net::sockopt::socket_peercred(fd).ok()?;
    Some(peer.pid.as_raw_nonzero().get()).filter(|host| look.around.moving.contains(host))
}

/// [`UnixSocket::peer_process`] and [`UnixSocket::maker`] of a pair that was made with these IDs.
fn maker(look: &Look<'_>, fd: BorrowedFd<'_>, ids: (u32, u32)) -> (Option<Pid>, Option<Pid>) {
    let status = match moving_peer(look, fd) {
        // Its only holder has made it.
        Some(_) if look.around.moving.len() == 1 => return (None, None),
        host => host.and_then(|host| ProcDir::process(host).status().ok()),
    };
    match status {
        Some(it) if (it.uids[1], it.gids[1]) == ids => (Some(Pid(it.nest_pid())), None),
        other => (None, Some(other.map_or(ELSEWHERE, |it| Pid(it.nest_pid())))),
    }
}

/// [`UnixSocket::maker`] for the proxy of a socket.
pub(super) fn maker_of_proxy(look: &Look<'_>) -> io::Result<Pid> {
    Ok(match moving_peer(look, look.handle()?) {
        Some(host) if host == look.host => look.pid,
        host => host.map_or(ELSEWHERE, nest_pid),
    })
}

fn relations_of(look: &Look<'_>) -> io::Result<Relations> {
    relations_beside(look, look.inode())
}

/// An accepted socket is in the network namespace of its caller. A connection with an abstract name may have one of its own.
fn relations_beside(look: &Look<'_>, inode: u64) -> io::Result<Relations> {
    match unix::relations(look.around.diagnosis()?, inode) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            unix::relations(unix::diagnosis_beside(look.handle()?)?.as_fd(), inode)
        }
        found => found,
    }
}

/// Reads the properties of a socket that do not depend on its name and its connection.
fn settings(fd: BorrowedFd<'_>) -> io::Result<UnixSocket> {
    let what = socket::what(fd.as_fd())?;
    let meta = std::fs::metadata(crate::files::proc_fd(&fd))?;
    let peer_credentials = rustix::net::sockopt::socket_peercred(fd).map(|c| (c.uid.as_raw(), c.gid.as_raw()));
    let number = |name| unix::option(fd.as_fd(), name);
    let Buffers { send, receive, locked } = tcp::buffers(fd)?;
    Ok(UnixSocket {
        inode: meta.ino(),
        kind: what.kind,
        state: UnixState::Idle,
        shutdown: 0,
        options: options::read(fd.as_fd(), what, true)
            .into_iter()
            .map(|option| (option.level, option.name, option.value))
            .collect(),
        passes: [number(SO_PASSCRED)? != 0, number(SO_PASSSEC).unwrap_or(0) != 0],
        buffers: [send, receive, locked],
        owner: (meta.uid(), meta.gid(), meta.mode() & marks::PERMISSIONS),
        peer_credentials: peer_credentials.unwrap_or((0, 0)),
        peer_process: None,
        maker: None,
        name: None,
        peer_path: None,
        is_unconnected: false,
        logger: None,
        receiver: None,
        queue: Vec::new(),
        callers: Vec::new(),
        is_reset: false,
        filter: None,
    })
}

/// Finds out with which socket this one is connected, or why that one cannot move along.
fn state(
    look: &Look<'_>,
    inode: u64,
    relations: &Relations,
    is_frozen: bool,
) -> io::Result<Result<UnixState, Refusal>> {
    Ok(Ok(match relations.peer {
        _ if relations.is_listening() => UnixState::Listening(relations.backlog),
        None => UnixState::Idle,
        Some(0) => return without_peer(look, relations, is_frozen),
        Some(peer) => {
            if let Some(refusal) = look.refuse_users(peer, "its other end", shared::HINT)? {
                return Ok(Err(refusal));
            }
            let back = relations_beside(look, peer).ok().and_then(|peer| peer.peer);
            if back != Some(inode) || !in_flight::moves_along(look, peer)? {
                // A running peer may have closed its end meanwhile.
                if relations_of(look)?.peer == Some(0) {
                    return Ok(Ok(UnixState::Alone));
                }
                let is_call =
                    relations.is_named || rustix::net::getpeername(look.handle()?)?.and_then(name_of).is_some();
                if !is_frozen && is_call && back == Some(inode) && shared::may_join_later(look)? {
                    return Ok(Ok(UnixState::Connected(peer)));
                }
                return look.refuse(
                    "it is connected with a socket that does not move along",
                    Hint::Texts(
                        "close the connection, or have both ends in one tree that moves as a whole (--tree)".into(),
                        Some("close the connection, or have both ends in one tree that moves as a whole".into()),
                    ),
                );
            }
            UnixState::Connected(peer)
        }
    }))
}

/// The other end of a connection has no inode before it is accepted, and after it is closed.
fn without_peer(look: &Look<'_>, relations: &Relations, is_frozen: bool) -> Found<UnixState> {
    const BOTH_DIRECTIONS: u8 = 3;
    let peer_name = rustix::net::getpeername(look.handle()?)?.and_then(name_of);
    if i32::from(relations.kind) == socket::DATAGRAM || peer_name.is_none() {
        return Ok(Ok(UnixState::Alone));
    }
    match (callers::is_waiting(look)?, relations.shutdown) {
        (true, _) => Ok(Ok(UnixState::Calling)),
        (false, BOTH_DIRECTIONS) => Ok(Ok(UnixState::Alone)),
        // A running server may just have accepted it.
        (false, _) if !is_frozen => Ok(Ok(UnixState::Calling)),
        (false, _) => look.not_now("it has called a listener that does not move along, and is not accepted yet"),
    }
}

/// Marks a refusal as one that may be over soon.
fn passing<T>(refused: Result<T, Refusal>) -> io::Result<Result<T, Refusal>> {
    Ok(refused.map_err(|refusal| Box::new(obstacle::passing(*refusal))))
}

/// The waiting messages in the form in which they travel.
fn messages(look: &Look<'_>, socket: &UnixSocket, frozen: &mut dyn Frozen) -> Found<Vec<UnixMessage>> {
    // A peek would take the error away, and not show the place of the urgent byte.
    if socket.is_reset || events_of(look.handle()?)?.contains(PollFlags::PRI) {
        return match hidden::unread(look.handle()?) {
            Ok(queue) => in_flight::portable(look, queue, frozen),
            Err(error) => passing(look.refuse(
                &format!("an error or an urgent byte waits in it, and its bytes cannot be read: {error}"),
                "try again when the program has read it",
            )?),
        };
    }
    let waiting = match queue(look, socket)? {
        Ok(waiting) => waiting,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let mut messages = Vec::new();
    for message in waiting {
        let mut descriptors = Vec::new();
        for fd in message.descriptors {
            match frozen.in_flight(fd)? {
                Ok(key) => descriptors.push(key),
                Err(refusal) => return Ok(Err(refusal)),
            }
        }
        messages.push(UnixMessage {
            bytes: message.bytes,
            descriptors,
            credentials: message.credentials.map(sender),
            from: (socket.state == UnixState::Idle).then_some(message.from),
            is_urgent: false,
        });
    }
    Ok(Ok(messages))
}

/// Reads the waiting messages without removing them.
fn queue(look: &Look<'_>, socket: &UnixSocket) -> io::Result<Result<Vec<Waiting>, Refusal>> {
    let fd = look.handle()?;
    let is_stream = socket.kind == socket::STREAM;
    if is_stream {
        return unix::queue(fd.as_fd(), true).map(Ok);
    }
    let waits = socket::readiness(fd.as_fd())? & PollFlags::IN.bits() as i16 != 0;
    let was_seen = Mark::SeenEmpty.is_on(fd)?;
    if was_seen && waits {
        return look.refuse(
            "an empty message may wait in it that was seen by a move which was given up, and is not seen again",
            "try again when the program has read it",
        );
    }
    let all = unix::queue(fd.as_fd(), false)?;
    let is_seen = all.iter().skip(1).any(|waiting| waiting.bytes.is_empty());
    (is_seen != was_seen)
        .then(|| Mark::SeenEmpty.set(fd, is_seen))
        .transpose()?;
    Ok(Ok(all))
}

/// The sender of a message, with its PID in the nest.
fn sender(credentials: Credentials) -> (Pid, u32, u32) {
    (nest_pid(credentials.pid), credentials.uid, credentials.gid)
}

/// The rights with which the daemon makes a call for a process that cannot. The other end then sees this user and group,
/// and no PID.
fn in_place_of((user, group): (u32, u32)) -> Rights {
    Rights {
        user,
        group,
        groups: Vec::new(),
        capabilities: 0,
    }
}

/// Creates sockets in the process's network namespace, because the next move looks for them there.
fn in_network<T: Send>(tracee: &Tracee, make: impl FnOnce() -> rustix::io::Result<T> + Send) -> io::Result<T> {
    let network = std::fs::File::open(ProcDir::process(tracee.host).path("ns/net"))?;
    Ok(socket::in_network(network.as_fd(), make)??)
}
