//! Restores unix sockets and their waiting messages.
//!
//! A pair is made when its first end is needed. The messages that waited in one end are sent again by the other. If the
//! peer had closed its end, we close ours after that. A datagram in a socket that is not connected is sent again by a
//! socket with the address of its sender.

use crate::descriptors::Kit;
use crate::descriptors::unix::name;
use crate::descriptors::unix::{
    REFILL_BYTES, SO_PASSCRED, SO_PASSSEC, SO_SNDBUFFORCE, UnixMessage, UnixName, UnixSocket, UnixState, in_network,
    in_place_of,
};
use crate::error::{During, RestoreError};
use crate::files::proc_fd;
use crate::obstacle::obstacle;
use crate::tracee::Tracee;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use dunlin_sys::script::Script;
use dunlin_sys::socket;
use dunlin_sys::socket::options::{self, SocketOption};
use dunlin_sys::socket::tcp::{self, Buffers};
use dunlin_sys::socket::unix::{self, Credentials};
use dunlin_sys::socket::unix_name::{bind_without_file, file_of};
use rustix::fs::{Mode, OFlags};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, getsockname, socket_with, socketpair};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The blanks of a move, and the unix sockets in their tables.
#[derive(Default)]
pub struct Sockets<'a> {
    /// The processes that arrive.
    pub blanks: Vec<&'a Tracee>,
    /// Their unix sockets.
    pub open: Vec<Open<'a>>,
}

/// A unix socket of one blank.
pub struct Open<'a> {
    /// A process that has the socket.
    pub tracee: &'a Tracee,
    /// The key of its description.
    pub key: u64,
    /// Its lowest descriptor number. `None` if it is in flight.
    pub number: Option<i32>,
    /// Its captured state.
    pub socket: &'a UnixSocket,
}

/// The unix sockets of a move while they are being restored.
#[derive(Debug, Default)]
pub struct Making {
    /// Ends that were made with their peers and are not needed yet, by inode on the source.
    ready: BTreeMap<u64, OwnedFd>,
    /// The other end of each socket, by inode on the source. It sends the messages that waited in the socket.
    far: BTreeMap<u64, OwnedFd>,
    filled: Vec<u64>,
}

impl Making {
    /// Whether the socket with this inode has been made with its other end.
    pub(super) fn has(&self, inode: u64) -> bool {
        self.far.contains_key(&inode)
    }

    /// Has a process make the pair of this socket, and keeps it until it is needed.
    pub(super) fn pair_by(&mut self, maker: &Tracee, socket: &UnixSocket) -> Result<(), RestoreError> {
        let (near, far) = pair(maker, socket)?;
        if let UnixState::Connected(peer) = socket.state {
            return self.keep([(socket.inode, near), (peer, far)]).during(maker.pid, "dup");
        }
        self.ready.insert(socket.inode, near);
        self.far.insert(socket.inode, far);
        Ok(())
    }

    /// Keeps both ends of a connection until they are needed.
    pub(super) fn keep(&mut self, ends: [(u64, OwnedFd); 2]) -> io::Result<()> {
        let [(one, near), (other, far)] = &ends;
        self.far.extend([(*one, far.try_clone()?), (*other, near.try_clone()?)]);
        self.ready.extend(ends);
        Ok(())
    }
}

/// Makes an unconnected socket, or one end of a pair. The pair is made when its first end is needed.
pub(super) fn make(
    tracee: &Tracee,
    rights: &Rights,
    socket: &UnixSocket,
    flags: OFlags,
    kit: &mut Kit<'_>,
) -> Result<OwnedFd, RestoreError> {
    let pid = tracee.pid;
    let kind = match socket.kind {
        1 => SocketType::STREAM,
        2 => SocketType::DGRAM,
        5 => SocketType::SEQPACKET,
        _ => {
            return Err(RestoreError::Unsound {
                pid,
                why: "a unix socket of no kind",
            });
        }
    };
    if let Some(name) = &socket.name
        && let Some(original) = name.kept_on(kit.relays.here())
    {
        let reclaim = || {
            let fd = kit.relays.reclaim(&original)?;
            rustix::fs::fcntl_setfl(&fd, flags & OFlags::NONBLOCK)?;
            set(&fd, socket).map(|()| fd)
        };
        return reclaim().map_err(|error| name::not_kept(pid, name, &error));
    }
    let making = &mut kit.common.unix;
    let fd = match (socket.state, making.ready.remove(&socket.inode)) {
        (UnixState::Connected(_) | UnixState::Alone, Some(fd)) => fd,
        (UnixState::Idle | UnixState::Listening(_), _) => in_network(tracee, || {
            socket_with(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)
        })
        .during(pid, "making a unix socket")?,
        (UnixState::Connected(_) | UnixState::Alone, _) => {
            let (near, far) = pair(tracee, socket)?;
            let copy = |fd: &OwnedFd| fd.try_clone().during(pid, "dup");
            making.far.insert(socket.inode, copy(&far)?);
            if let UnixState::Connected(peer) = socket.state {
                making.far.insert(peer, copy(&near)?);
                making.ready.insert(peer, far);
            }
            near
        }
    };
    if flags.contains(OFlags::NONBLOCK) {
        rustix::fs::fcntl_setfl(&fd, OFlags::NONBLOCK).during(pid, "setting flags")?;
    }
    set(&fd, socket).during(pid, "setting a unix socket's options")?;
    if let Some(logger) = socket.logger {
        let connected = logger.connect(Some(fd.as_fd()), pid, rights, &kit.files);
        connected.map_err(|refusal| RestoreError::Obstacles(vec![*refusal]))?;
    }
    // An accepted socket has the name of its listener.
    let is_nameless = || getsockname(&fd).is_ok_and(|address| address.addr_len() <= name::NAMELESS);
    if let Some(name) = socket.name.as_ref().filter(|_| is_nameless()) {
        name::give(tracee, rights, &fd, socket.inode, name, kit)?;
    }
    Ok(fd)
}

/// Makes the process create the pair, so that SO_PEERCRED names this process on both ends. If that would be the wrong one,
/// it names none.
pub(super) fn pair(tracee: &Tracee, socket: &UnixSocket) -> Result<(OwnedFd, OwnedFd), RestoreError> {
    const AF_UNIX: u64 = 1;
    const KEEP: u64 = u32::MAX as u64;
    let (pid, kind, (uid, gid)) = (tracee.pid, socket.socket_type(), socket.peer_credentials);
    let in_its_place = || {
        let make = || Ok(socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)?);
        let made = in_network(tracee, || Ok(in_place_of((uid, gid)).run(make)));
        made.and_then(|made| made).during(pid, "making a pair of unix sockets")
    };
    if socket.peer_process.or(socket.maker).is_some_and(|maker| maker != pid) {
        return in_its_place();
    }
    let status = ProcDir::process(tracee.host)
        .status()
        .during(pid, "reading its status")?;
    let (own_uid, own_gid) = (status.uids[1], status.gids[1]);
    let keeps_ids = tracee.has_own_users();
    let id = |id: u32| if keeps_ids { KEEP } else { id.into() };
    let mut script = Script::new(&tracee.foothold.arena);
    let ends = script.bytes(&[0xff; 8]);
    let as_group = script.attempt("setresgid", nr::SETRESGID, &[KEEP, id(gid), KEEP]);
    let as_user = script.attempt("setresuid", nr::SETRESUID, &[KEEP, id(uid), KEEP]);
    let kind_flags = u64::from(kind.as_raw()) | OFlags::CLOEXEC.bits() as u64;
    let made = script.attempt("socketpair", nr::SOCKETPAIR, &[AF_UNIX, kind_flags, 0, ends.address]);
    script.attempt("setresuid", nr::SETRESUID, &[KEEP, id(own_uid), KEEP]);
    script.attempt("setresgid", nr::SETRESGID, &[KEEP, id(own_gid), KEEP]);
    let answers = script
        .run(&tracee.leader)
        .during(pid, "making a pair of unix sockets")?;
    // The process's descriptor table is full, or it cannot become that user.
    if answers.of(made) != 0 {
        return in_its_place();
    }
    let was_that_user =
        answers.of(as_group) == 0 && answers.of(as_user) == 0 && (!keeps_ids || (uid, gid) == (own_uid, own_gid));
    let bytes = answers.bytes(ends);
    let number = |at: usize| i32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let take = |number| take_descriptor(tracee.host, number).during(pid, "taking a unix socket");
    let both = (take(number(0))?, take(number(4))?);
    let mut script = Script::new(&tracee.foothold.arena);
    script.call("close", nr::CLOSE, &[number(0) as u64]);
    script.call("close", nr::CLOSE, &[number(4) as u64]);
    tracee.run(tracee.host, script, "closing descriptors")?;
    if was_that_user { Ok(both) } else { in_its_place() }
}

/// Sets the options and the owner.
pub fn set(fd: &OwnedFd, socket: &UnixSocket) -> io::Result<()> {
    let all = socket.options.iter().cloned();
    let all: Vec<SocketOption> = all
        .map(|(level, name, value)| SocketOption { level, name, value })
        .collect();
    options::set_early(fd.as_fd(), &all)?;
    options::set_late(fd.as_fd(), &all)?;
    for (name, wanted) in [(SO_PASSCRED, socket.passes[0]), (SO_PASSSEC, socket.passes[1])] {
        if unix::option(fd.as_fd(), name).unwrap_or(0) != u32::from(wanted) {
            unix::set_option(fd.as_fd(), name, u32::from(wanted))?;
        }
    }
    let [send, receive, locked] = socket.buffers;
    tcp::set_buffers(fd.as_fd(), Buffers { send, receive, locked })?;
    let (uid, gid, mode) = socket.owner;
    let meta = rustix::fs::fstat(fd)?;
    if (meta.st_uid, meta.st_gid) != (uid, gid) {
        socket::give_to(fd.as_fd(), uid, gid)?;
    }
    if meta.st_mode & 0o7777 != mode {
        rustix::fs::fchmod(fd, Mode::from_raw_mode(mode))?;
    }
    Ok(())
}

/// Changes an existing socket. Returns `false` if it must be made anew.
pub(super) fn change(fd: &OwnedFd, before: &UnixSocket, now: &UnixSocket) -> io::Result<bool> {
    let stays = match (before.state, now.state) {
        (UnixState::Connected(_), UnixState::Alone) => true,
        (UnixState::Idle | UnixState::Listening(_), UnixState::Listening(_)) => true,
        (a, b) => a == b,
    };
    if !stays
        || before.name != now.name
        || (before.inode, before.kind, before.logger) != (now.inode, now.kind, now.logger)
    {
        return Ok(false);
    }
    set(fd, now)?;
    Ok(true)
}

/// Has the processes listen again. The kernel shows whoever connects the process that has called listen(2). All processes
/// must have their users.
pub fn listen(sockets: &Sockets<'_>) -> Result<(), RestoreError> {
    let mut done = BTreeSet::new();
    for &Open {
        tracee, number, socket, ..
    } in &sockets.open
    {
        let UnixState::Listening(backlog) = socket.state else {
            continue;
        };
        if let Some(number) = number.filter(|_| done.insert(socket.inode)) {
            let mut script = Script::new(&tracee.foothold.arena);
            script.call("listen", nr::LISTEN, &[number as u64, backlog.into()]);
            tracee.run(tracee.host, script, "listening again")?;
        }
    }
    Ok(())
}

/// Sends the waiting messages again, and then shuts down what was shut down. All descriptions of the move must exist.
pub fn fill(sockets: &Sockets<'_>, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let hosts: BTreeMap<Pid, i32> = sockets.blanks.iter().map(|blank| (blank.pid, blank.host)).collect();
    let mut making = std::mem::take(&mut kit.common.unix);
    for &Open {
        tracee, key, socket, ..
    } in &sockets.open
    {
        let pid = tracee.pid;
        if socket.queue.is_empty() || making.filled.contains(&socket.inode) {
            continue;
        }
        making.filled.push(socket.inode);
        if let (UnixState::Idle, Some(near)) = (socket.state, kit.common.descriptions.get(&key)) {
            send_datagrams(tracee, socket, near, sockets, &hosts, kit).map_err(|error| {
                let why = format!("a datagram waits in it that the destination cannot send again: {error}");
                let name = socket.name.as_ref().map(UnixName::to_string).unwrap_or_default();
                let hint = "try again when the program has read it";
                RestoreError::Obstacles(vec![obstacle(pid, "socket", name, why, hint)])
            })?;
            continue;
        }
        let (Some(near), Some(far)) = (kit.common.descriptions.get(&key), making.far.get(&socket.inode)) else {
            return Err(RestoreError::Unsound {
                pid,
                why: "a unix socket whose other end is not there",
            });
        };
        let send = || {
            send_all(
                &socket.queue,
                near,
                (far, None),
                socket.kind == socket::STREAM,
                &hosts,
                kit,
            )
        };
        send().during(pid, "filling a unix socket")?;
    }
    sockets
        .open
        .iter()
        .try_for_each(|open| connect_sender(open, sockets, kit))?;
    for &Open {
        tracee, key, socket, ..
    } in &sockets.open
    {
        let Some(fd) = kit
            .common
            .descriptions
            .get(&key)
            .filter(|_| socket.state != UnixState::Alone)
        else {
            continue;
        };
        socket::shut_down(fd.as_fd(), socket.shutdown).during(tracee.pid, "shutting down a unix socket")?;
    }
    Ok(())
}

/// Connects a socket to its [receiver](UnixSocket::receiver), if it has one.
fn connect_sender(sender: &Open<'_>, sockets: &Sockets<'_>, kit: &Kit<'_>) -> Result<(), RestoreError> {
    let Some(inode) = sender.socket.receiver else {
        return Ok(());
    };
    let made = |open: &Open<'_>| kit.common.descriptions.get(&open.key).ok_or(io::ErrorKind::NotFound);
    let connect = || -> io::Result<()> {
        let receiver = sockets.open.iter().find(|open| open.socket.inode == inode);
        let receiver = receiver.ok_or_else(|| io::Error::other("that one is relayed, or does not move"))?;
        let (address, file) = present_address(receiver.socket, made(receiver)?)?;
        let address = match &address[..] {
            [0, name @ ..] => SocketAddrUnix::new_abstract_name(name)?,
            path if file.is_some() => SocketAddrUnix::new(path)?,
            // The daemon must not follow a path that the program has chosen.
            _ => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(rustix::net::connect(made(sender)?, &address)?)
    };
    connect().map_err(|error| {
        let why = format!("the destination cannot connect it to its receiver: {error}");
        let hint = "move the process without the other end, or close the connection";
        RestoreError::Obstacles(vec![obstacle(sender.tracee.pid, "socket", "for datagrams", why, hint)])
    })
}

/// The address at which the daemon reaches a new named socket. Its file has a hidden name until the commit, so a path leads
/// through the returned descriptor, and works only while that is open.
fn present_address(socket: &UnixSocket, made: &OwnedFd) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let name = socket.name.as_ref().ok_or(io::ErrorKind::InvalidData)?;
    if name.file.is_none() {
        return Ok((name.address.clone(), None));
    }
    let file = file_of(made.as_fd())?;
    let path = proc_fd(&file).into_os_string().into_encoded_bytes();
    Ok((path, Some(file)))
}

/// Fills a socket that is not connected. `near` is the new one.
fn send_datagrams(
    tracee: &Tracee,
    socket: &UnixSocket,
    near: &OwnedFd,
    sockets: &Sockets<'_>,
    hosts: &BTreeMap<Pid, i32>,
    kit: &Kit<'_>,
) -> io::Result<()> {
    let (to, _file) = present_address(socket, near)?;
    for some in socket.queue.chunk_by(|one, next| one.from == next.from) {
        let from = some[0].from.as_deref();
        let from = from.ok_or_else(|| io::Error::other("the source does not tell its sender"))?;
        let far = sender(tracee, from, sockets, kit)?;
        send_all(some, near, (&far, Some(&to)), false, hosts, kit)?;
    }
    Ok(())
}

/// A datagram socket with this address. Its datagrams keep the address when it is closed.
fn sender(tracee: &Tracee, address: &[u8], sockets: &Sockets<'_>, kit: &Kit<'_>) -> io::Result<OwnedFd> {
    let new = || socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None);
    let [0, name @ ..] = address else {
        let fd = in_network(tracee, new)?;
        if let Some(path) = address.split(|byte| *byte == 0).next().filter(|path| !path.is_empty()) {
            bind_without_file(fd.as_fd(), path)?;
        }
        return Ok(fd);
    };
    // Only one socket can have an abstract name.
    let has_it = |socket: &UnixSocket| {
        socket.kind == socket::DATAGRAM && socket.name.as_ref().is_some_and(|name| name.address == address)
    };
    let moved = sockets.open.iter().find(|open| has_it(open.socket));
    match moved.and_then(|open| kit.common.descriptions.get(&open.key)) {
        Some(fd) => fd.try_clone(),
        None => in_network(tracee, || {
            let fd = new()?;
            rustix::net::bind(&fd, &SocketAddrUnix::new_abstract_name(name)?)?;
            Ok(fd)
        }),
    }
}

/// `far` sends the messages to `near`, whose address is `to` if the two are not connected.
fn send_all(
    queue: &[UnixMessage],
    near: &OwnedFd,
    (far, to): (&OwnedFd, Option<&[u8]>),
    is_stream: bool,
    hosts: &BTreeMap<Pid, i32>,
    kit: &Kit<'_>,
) -> io::Result<()> {
    // If an end asks for credentials, the kernel would add ours to messages that had none. So turn that off for now.
    let passes = [near, far].map(|fd| unix::option(fd.as_fd(), SO_PASSCRED));
    let buffers = tcp::buffers(far.as_fd())?;
    let pass = |fd: &OwnedFd, value: u32| unix::set_option(fd.as_fd(), SO_PASSCRED, value);
    pass(near, 0)?;
    pass(far, 0)?;
    unix::set_option(far.as_fd(), SO_SNDBUFFORCE, REFILL_BYTES)?;
    for message in queue {
        let fds = message
            .descriptors
            .iter()
            .map(|key| kit.common.descriptions.get(key).map(AsFd::as_fd));
        let fds: Option<Vec<_>> = fds.collect();
        let fds = fds.ok_or_else(|| io::Error::other("a descriptor in flight that is not there"))?;
        let credentials = message.credentials.map(|(pid, uid, gid)| {
            let host = hosts.get(&pid).copied();
            // If the sender does not move, its user is still known. Its PID is replaced by ours, which is no process of
            // the nest.
            let pid = host.unwrap_or(std::process::id() as i32);
            Credentials { pid, uid, gid }
        });
        let mut sent = unix::send_to(far.as_fd(), to, &message.bytes, &fds, credentials)?;
        while is_stream && sent < message.bytes.len() {
            sent += unix::send(far.as_fd(), &message.bytes[sent..], &[], credentials)?;
        }
    }
    tcp::set_buffers(far.as_fd(), buffers)?;
    for (fd, passes) in [near, far].into_iter().zip(passes) {
        pass(fd, passes?)?;
    }
    Ok(())
}
