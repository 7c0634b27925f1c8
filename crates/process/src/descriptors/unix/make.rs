//! Restores unix sockets and their waiting messages.
//!
//! A pair is made when its first end is needed. The messages that waited in one end are sent again by the other. If the
//! peer had closed its end, we close ours after that.

use crate::descriptors::Kit;
use crate::descriptors::unix::datagrams::Datagrams;
use crate::descriptors::unix::name;
use crate::descriptors::unix::queues::{Hosts, send_all};
use crate::descriptors::unix::repeat::repeat_calls;
use crate::descriptors::unix::sockets::{Open, Sockets};
use crate::descriptors::unix::{SO_PASSCRED, SO_PASSSEC, UnixSocket, UnixState, in_network, in_place_of};
use crate::error::{During, RestoreError};
use crate::obstacle::{obstacle, passing};
use crate::tracee::Tracee;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use dunlin_sys::script::Script;
use dunlin_sys::socket;
use dunlin_sys::socket::filter::Filter;
use dunlin_sys::socket::options::{self, SocketOption};
use dunlin_sys::socket::tcp::{self, Buffers};
use dunlin_sys::socket::unix;
use rustix::fs::{Mode, OFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType, getsockname, socket_with, socketpair};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The unix sockets of a move while they are being restored.
#[derive(Debug, Default)]
pub struct Making {
    /// Ends that were made with their peers and are not needed yet, by inode on the source.
    ready: BTreeMap<u64, OwnedFd>,
    /// The other end of each socket, by inode on the source. It sends the messages that waited in the socket.
    far: BTreeMap<u64, OwnedFd>,
    /// The sockets that were made by a [call](super::call). A plan that has only one end of a connection gets a pair instead.
    pub(super) called: BTreeSet<u64>,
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
        self.keep_alone(socket.inode, near, far);
        Ok(())
    }

    /// Keeps a socket until it is needed, and its other end until that has sent the messages.
    pub(super) fn keep_alone(&mut self, inode: u64, near: OwnedFd, far: OwnedFd) {
        self.ready.insert(inode, near);
        self.far.insert(inode, far);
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
        (UnixState::Idle | UnixState::Calling | UnixState::Listening(_), _) => in_network(tracee, || {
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
        (UnixState::Idle, UnixState::Calling) => true,
        (then, now) => then == now,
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

/// Sends the waiting messages again, repeats the calls that waited, and then shuts down what was shut down. All descriptions of
/// the move must exist.
pub fn fill(sockets: &Sockets<'_>, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let hosts: Hosts = sockets.blanks.iter().map(|blank| (blank.pid, blank.host)).collect();
    // The ends that no process has are closed with this.
    let making = std::mem::take(&mut kit.common.unix);
    for Open { tracee, socket, .. } in &sockets.open {
        for key in socket.in_flight() {
            kit.common.unstow(key).during(tracee.pid, "dup")?;
        }
    }
    let all = sockets.by_inode();
    for open in all.values() {
        if let UnixState::Connected(peer) = open.socket.state
            && !all.contains_key(&peer)
        {
            let why = "its other end has not come along";
            let found = obstacle(open.tracee.pid, "socket", "a unix connection", why, "try again");
            return Err(RestoreError::Obstacles(vec![passing(found)]));
        }
        if matches!(open.socket.state, UnixState::Connected(_) | UnixState::Alone) {
            fill_end(open, &making, &hosts, kit).during(open.tracee.pid, "filling a unix socket")?;
        }
    }
    Datagrams::among(&all, &hosts, kit).restore()?;
    repeat_calls(sockets, &hosts, kit)?;
    for open in all.values() {
        finish(open, kit).during(open.tracee.pid, "finishing a unix socket")?;
    }
    Ok(())
}

/// Fills one end of a connection.
fn fill_end(open: &Open<'_>, making: &Making, hosts: &Hosts, kit: &Kit<'_>) -> io::Result<()> {
    let socket = open.socket;
    if socket.queue.is_empty() && !socket.is_reset {
        return Ok(());
    }
    let near = open.made(kit)?;
    let far = making.far.get(&socket.inode);
    let far = far.ok_or_else(|| io::Error::other("its other end is not there"))?;
    send_all(
        &socket.queue,
        Some(near),
        (far, None),
        socket.kind == socket::STREAM,
        hosts,
        kit,
    )?;
    // An end that is closed with unread bytes resets the other.
    if socket.is_reset {
        unix::send(near.as_fd(), &[0], &[], None)?;
    }
    Ok(())
}

/// Sets what would have kept a message or a caller out.
fn finish(open: &Open<'_>, kit: &Kit<'_>) -> io::Result<()> {
    let socket = open.socket;
    let made = open.made(kit)?;
    // No process can [`listen`] at a socket that is in flight.
    if let (UnixState::Listening(backlog), None) = (socket.state, open.number) {
        let backlog = backlog.try_into().unwrap_or(i32::MAX);
        in_place_of(socket.peer_credentials).run(|| Ok(rustix::net::listen(made, backlog)?))?;
    }
    // A listener that has stayed with its file root may have its filter, and that may be locked.
    if let Some(filter) = &socket.filter
        && Filter::of(made.as_fd())?.as_ref() != Some(filter)
    {
        filter.attach(made.as_fd())?;
    }
    if socket.state != UnixState::Alone {
        socket::shut_down(made.as_fd(), socket.shutdown)?;
    }
    Ok(())
}
