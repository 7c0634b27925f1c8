//! Decides whether a connection that other processes use can be relayed.

use crate::descriptors::kind::{Captured, Found};
use crate::descriptors::unix::in_flight::moves_along;
use crate::descriptors::unix::{
    SO_PEEK_OFF, SystemLogger, UnixName, UnixSocket, callers, name, passing, relations_of, settings,
};
use crate::descriptors::{Look, Refusal};
use crate::hint::Hint;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::unix_name::name_of;
use dunlin_sys::socket::{self, unix};
use rustix::net::sockopt::socket_peercred;
use rustix::net::{getpeername, getsockname};
use std::io;
use std::os::fd::BorrowedFd;

pub(super) const HINT: Hint = Hint::TreeOr("move the whole tree (--tree)", "close the connection");

/// What becomes of a connection that a process uses which does not move along. `None` for any other socket.
pub(super) fn capture<K>(look: &Look<'_>) -> Found<Option<Captured<K>>> {
    let fd = look.handle()?;
    let Ok(peer_name) = getpeername(fd) else {
        return Ok(Ok(refuse_senders(look)?.map(Captured::Shared)));
    };
    let mut names = Vec::from_iter(peer_name.into_iter().chain([getsockname(fd)?]));
    names.retain(|name| name.addr_len() > name::NAMELESS);
    if names.is_empty() {
        let peer = relations_of(look)?.peer;
        return Ok(Ok(refuse_users(look, peer.unwrap_or(0))?.map(Captured::Shared)));
    }
    match SystemLogger::of(fd) {
        Some(_) => Ok(Ok(None)),
        None => capture_named(look),
    }
}

/// Whether it takes datagrams from any socket.
pub(crate) fn is_datagram_server(fd: BorrowedFd<'_>) -> io::Result<bool> {
    let what = socket::what(fd)?;
    Ok((what.family, what.kind) == (unix::FAMILY, socket::DATAGRAM)
        && getpeername(fd).is_err()
        && getsockname(fd)?.addr_len() > name::NAMELESS)
}

/// A datagram server stays with its file root if senders that stay are connected to it. One with a file there also stays for later
/// senders, unless another socket of the move could be one.
fn refuse_senders(look: &Look<'_>) -> io::Result<Option<Refusal>> {
    let (fd, around) = (look.handle()?, look.around);
    let may_stay = around.may_split() && !look.is_in_flight() && around.files.follows() == Some(around.relays().here());
    if !may_stay || !is_datagram_server(fd)? {
        return Ok(None);
    }
    let mut others = unix::datagram_sockets(unix::diagnosis_beside(fd)?)?;
    others.extend(unix::datagram_sockets(unix::diagnosis()?)?);
    let (mut has_sender, mut has_companion) = (false, false);
    for other in others
        .iter()
        .filter(|it| it.inode != look.inode() && it.peer.is_none_or(|peer| peer == look.inode()))
    {
        match (other.peer.is_some(), around.moves(other.inode)?) {
            (true, true) => return Ok(None),
            (true, false) => has_sender = true,
            (false, moves) => has_companion |= moves,
        }
    }
    if !has_sender && (has_companion || !name::is_in_file_root(look)? || template_with(fd, None)?.is_err()) {
        return Ok(None);
    }
    Ok(look
        .refuse::<()>("a socket that does not move along sends to it", HINT)?
        .err())
}

fn capture_named<K>(look: &Look<'_>) -> Found<Option<Captured<K>>> {
    let (relays, inode) = (look.around.relays(), look.inode());
    let relations = relations_of(look)?;
    let peer = relations.peer.unwrap_or(0);
    if !relays.await_opening([inode, peer]) {
        return look.not_now("its relay is being opened");
    }
    if relays.original_of(inode).is_some() {
        return Ok(Ok(Some(Captured::Unknown)));
    }
    // A peer has no inode before it is accepted, and after it is closed.
    let is_elsewhere = match (peer, i32::from(relations.kind)) {
        // A relay lets it find the next server of its file root.
        (0, socket::DATAGRAM) => look.around.may_split(),
        (0, _) => relations.shutdown != 3 && !callers::is_waiting(look)?,
        _ => !look.around.moves(peer)?,
    };
    // The list of the sockets that move may be older than a connection within the tree.
    let is_of_tree =
        socket_peercred(look.handle()?).is_ok_and(|it| look.around.moving.contains(&it.pid.as_raw_nonzero().get()));
    let refusal = match refuse_users(look, peer)? {
        None if is_elsewhere && !is_of_tree && !may_join_later(look)? && is_still_outside(look, peer)? => look
            .refuse::<()>("it is connected with a socket that does not move along", HINT)?
            .err(),
        refusal => refusal,
    };
    match refusal {
        // Most such connections are short.
        Some(refusal) if !look.around.may_split() => passing(Err(refusal)),
        refusal => Ok(Ok(refusal.map(Captured::Shared))),
    }
}

/// Whether the other end may belong to a child that is too young for a plan. Processes that cannot be parted take all their
/// children along, so the freeze decides.
pub(super) fn may_join_later(look: &Look<'_>) -> io::Result<bool> {
    const MAX_DEPTH: usize = 16;
    let peer = socket_peercred(look.handle()?).ok();
    let peer = peer.map(|credentials| credentials.pid.as_raw_nonzero().get());
    let parent = |host: &i32| Some(ProcDir::process(*host).stat().ok()?.ppid);
    let mut lineage = std::iter::successors(peer, parent).take(MAX_DEPTH);
    Ok(!look.around.may_split() && lineage.any(|host| look.around.moving.contains(&host)))
}

/// A running program may have got the other end since the list of the moving sockets was made, or have closed it.
fn is_still_outside(look: &Look<'_>, peer: u64) -> io::Result<bool> {
    Ok(peer == 0 || !moves_along(look, peer)? && relations_of(look)?.peer != Some(0))
}

fn refuse_users(look: &Look<'_>, peer: u64) -> io::Result<Option<Refusal>> {
    match look.refuse_users(look.inode(), "the socket", HINT)? {
        None if peer != 0 => look.refuse_users(peer, "its other end", HINT),
        refusal => Ok(refusal),
    }
}

/// The settings for the proxy of a connected socket, or the reason why it can have none.
pub fn template(fd: BorrowedFd<'_>) -> io::Result<Result<UnixSocket, &'static str>> {
    let Ok(peer) = getpeername(fd) else {
        return Ok(Err("a unix socket that is not connected cannot be relayed"));
    };
    let is_of_server = socket::what(fd)?.kind != socket::DATAGRAM && name_of(getsockname(fd)?).is_some();
    if is_of_server && crate::labels::check_caller(fd).is_err() {
        return Ok(Err(
            "its caller has a security label of its own, and a relay would show that of the daemon",
        ));
    }
    template_with(fd, peer.and_then(name_of))
}

/// The same for any socket, whose peer has this name.
pub(crate) fn template_with(
    fd: BorrowedFd<'_>,
    peer_path: Option<Vec<u8>>,
) -> io::Result<Result<UnixSocket, &'static str>> {
    let socket = UnixSocket {
        name: name_of(getsockname(fd)?).map(UnixName::without_file),
        is_unconnected: getpeername(fd).is_err(),
        peer_path,
        ..settings(fd)?
    };
    let [credentials, labels] = socket.passes;
    Ok(if labels || credentials && socket.kind == socket::STREAM {
        Err("security labels (SO_PASSSEC) and the credentials in a stream (SO_PASSCRED) cannot be relayed")
    } else if unix::option(fd, SO_PEEK_OFF)? as i32 >= 0 {
        Err("a socket with a peek offset (SO_PEEK_OFF) cannot be relayed")
    } else {
        Ok(socket)
    })
}
