//! Captures the *callers* of a unix listener: connections that nobody has accepted yet.
//!
//! They are copied from the kernel's memory and go on waiting, so an aborted move has nothing to put back. The destination
//! [repeats](super::repeat) their calls. See docs/design/unix-names.md.

use crate::descriptors::kind::{Found, Frozen};
use crate::descriptors::unix::in_flight::{moves_along, portable};
use crate::descriptors::unix::{ELSEWHERE, UnixMessage, UnixName, UnixSocket, passing, relations_beside, relations_of};
use crate::descriptors::{Look, Refusal};
use crate::surroundings::nest_pid;
use dunlin_proto::ids::Pid;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::unix::hidden::{self, Caller, CallerMark};
use dunlin_sys::socket::unix::{Relations, called_listeners};
use serde::{Deserialize, Serialize};
use std::io;

/// What sock_diag(7) shows as the inode of a caller that is closed.
const CLOSED: u64 = 0;

/// A connection in the queue of a listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixCaller {
    /// The socket that has called.
    pub end: CallingEnd,
    /// The process that SO_PEERCRED will show. It is 0 if that does not move.
    pub process: Pid,
    /// The user and the groups that SO_PEERCRED and SO_PEERGROUPS will show.
    pub rights: Rights,
    /// What it has written, the oldest first.
    pub queue: Vec<UnixMessage>,
    /// Set if the old connection outlasts the move, because the listener stays with its file root.
    pub leftover: Option<CallerMark>,
}

/// The socket that has made a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallingEnd {
    /// It moves along, and has this inode on the source.
    Open(u64),
    /// It is closed. accept(2) still returns its name, if it had one.
    Closed(Option<Vec<u8>>),
}

/// Whether a socket has called a listener that moves along, and is not accepted yet.
pub(super) fn is_waiting(look: &Look<'_>) -> io::Result<bool> {
    for listener in called_listeners(look.around.diagnosis()?)? {
        let is_in_queue = || {
            let relations = relations_beside(look, listener);
            relations.is_ok_and(|relations| relations.waiting.contains(&look.inode()))
        };
        if is_in_queue() {
            return moves_along(look, listener);
        }
    }
    Ok(false)
}

/// The refusal for the plan if a process that stays waits at a listener that does not.
pub(super) fn refuse_staying(
    look: &Look<'_>,
    listener: &Relations,
    name: Option<&UnixName>,
) -> io::Result<Option<Refusal>> {
    hidden::prepare();
    let has_original = name.is_some_and(|name| name.original.is_some());
    let stays = |caller: &u64| *caller != CLOSED && !look.around.is_open_in_passing(*caller);
    match !has_original && listener.waiting.iter().any(stays) {
        true => Ok(refuse_outsider::<()>(look)?.err()),
        false => Ok(None),
    }
}

/// Reads the callers that move with a listener, in the freeze.
pub(super) fn capture(look: &Look<'_>, listener: &UnixSocket, frozen: &mut dyn Frozen) -> Found<Vec<UnixCaller>> {
    if !frozen.is_first_holder(listener.inode) {
        return Ok(Ok(Vec::new()));
    }
    let name = listener.name.as_ref();
    let stays = name.is_some_and(|name| name.kept_on(look.around.relays().here()).is_some());
    let waiting = relations_of(look)?.waiting;
    let mut are_moving = Vec::new();
    for &caller in &waiting {
        // A listener that stays may have many callers from outside, and the search among descriptors in flight is slow.
        are_moving.push(match (caller, stays) {
            (CLOSED, _) => false,
            (_, true) => look.around.moves(caller)?,
            (_, false) => moves_along(look, caller)?,
        });
    }
    // No call puts a connection back into a queue. So only the front of one that stays can be taken away.
    let is_inside = |(caller, moves): &(&u64, &bool)| **caller == CLOSED || **moves;
    let inside = waiting.iter().zip(&are_moving).take_while(is_inside).count();
    if inside < waiting.len() && (!stays || are_moving[inside..].contains(&true)) {
        return refuse_outsider(look);
    }
    if inside == 0 {
        return Ok(Ok(Vec::new()));
    }
    let mut callers = match hidden::callers(look.handle()?) {
        Ok(callers) => callers,
        Err(_) if stays && !are_moving.contains(&true) => return Ok(Ok(Vec::new())),
        Err(error) => return refuse_unread(look, &error),
    };
    let inodes = callers.iter().map(|caller| caller.socket.unwrap_or(CLOSED));
    if !inodes.take(inside).eq(waiting[..inside].iter().copied()) {
        return look.not_now("a process that does not move has just accepted one of its connections");
    }
    callers.truncate(inside);
    if stays {
        // The closed calls of other programs reach the server through its acceptor.
        let is_own = |caller: &Caller| caller.socket.is_some() || look.around.moving.contains(&caller.process);
        callers.truncate(callers.iter().rposition(is_own).map_or(0, |last| last + 1));
    }
    copy(look, callers, stays, frozen)
}

fn copy(look: &Look<'_>, callers: Vec<Caller>, stays: bool, frozen: &mut dyn Frozen) -> Found<Vec<UnixCaller>> {
    let queues = match hidden::written_by(&callers, look.handle()?) {
        Ok(queues) => queues,
        Err(error) => return refuse_unread(look, &error),
    };
    let mut copies = Vec::new();
    for (caller, queue) in callers.into_iter().zip(queues) {
        let queue = match portable(look, queue, frozen)? {
            Ok(queue) => queue,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let moves = look.around.moving.contains(&caller.process);
        copies.push(UnixCaller {
            end: caller.socket.map_or(CallingEnd::Closed(caller.name), CallingEnd::Open),
            process: if moves { nest_pid(caller.process) } else { ELSEWHERE },
            rights: caller.rights,
            queue,
            leftover: stays.then_some(caller.mark),
        });
    }
    Ok(Ok(copies))
}

fn refuse_outsider<T>(look: &Look<'_>) -> Found<T> {
    passing(look.refuse(
        "a process that does not move along has connected to it, and the program has not accepted that yet",
        "try again when the program has accepted the connection",
    )?)
}

fn refuse_unread<T>(look: &Look<'_>, error: &io::Error) -> Found<T> {
    passing(look.refuse(
        &format!("connections wait in it that the program has not accepted, and their bytes cannot be read: {error}"),
        "try again when the program has accepted them",
    )?)
}
