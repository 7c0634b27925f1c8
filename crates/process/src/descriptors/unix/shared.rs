//! Decides whether a socket pair that other processes use can be relayed.

use crate::descriptors::unix::{UnixSocket, name, settings};
use crate::descriptors::{Look, Refusal};
use dunlin_sys::socket::{self, unix};
use rustix::net::{getpeername, getsockname};
use std::io;

pub(super) const HINT: &str = "move the whole tree (--tree), or close the connection";
const SO_PEEK_OFF: i32 = 42;

/// The refusal if a socket is of a socketpair(2) that a process which does not move along uses.
pub(super) fn refuse_pair(look: &Look<'_>) -> io::Result<Option<Refusal>> {
    let (fd, inode) = (look.handle()?, look.inode());
    let names = [getsockname(fd).ok(), getpeername(fd).ok().flatten()];
    if names.iter().flatten().any(|name| name.addr_len() > name::NAMELESS) {
        return Ok(None);
    }
    let Some(peer) = unix::relations(look.around.diagnosis()?, inode)?.peer else {
        return Ok(None);
    };
    match look.refuse_users(inode, "the socket", HINT)? {
        None if peer != 0 => look.refuse_users(peer, "its other end", HINT),
        refusal => Ok(refusal),
    }
}

/// The settings for the proxy of a socket, or the reason why it can have none. A relay carries nothing but bytes.
pub(crate) fn template(look: &Look<'_>) -> io::Result<Result<UnixSocket, &'static str>> {
    let socket = settings(look)?;
    Ok(if socket.kind != socket::STREAM {
        Err("a socket of datagrams or packets cannot be relayed")
    } else if socket.passes.contains(&true) {
        Err("credentials (SO_PASSCRED, SO_PASSSEC) cannot be relayed")
    } else if unix::option(look.handle()?, SO_PEEK_OFF)? as i32 >= 0 {
        Err("a socket with a peek offset (SO_PEEK_OFF) cannot be relayed")
    } else if unix::has_descriptors(&look.info()?) {
        Err("the descriptors that wait in it (SCM_RIGHTS) cannot be relayed")
    } else {
        Ok(socket)
    })
}
