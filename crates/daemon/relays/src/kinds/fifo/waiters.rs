//! Finds the readers of a named pipe on all nodes, for the [spill](super::spill) of one.

use super::file_of;
use super::rendezvous::FifoRendezvous;
use super::spill::FindFifoReaders;
use crate::readers::Readers;
use crate::relay::Kind;
use crate::relay::proxy::Proxy;
use crate::{FLUSH_WITHIN, Relays};
use dunlin_peers::failure::failure;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::relaying::Role;
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_sys::holders::{Access, Descriptor, FileId, descriptions};
use dunlin_sys::mutex::lock;
use rustix::fs::{FileType, OFlags, fcntl_getfl};
use rustix::io::ioctl_fionread;
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

/// Asks a node whether a program waits for bytes at a named pipe of the caller.
#[derive(Debug, Serialize, Deserialize)]
struct IsFifoAwaited {
    file: u64,
}

request!(IsFifoAwaited, "fifo-awaited", bool);

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, request| {
        find(relays, from, &request).map_err(|error| failure(FailureKind::Other, error.to_string(), None))
    });
    handlers.add(relays, |relays, from, IsFifoAwaited { file }| {
        let all = relays.proxies(|it| it.is::<FifoRendezvous>() && it.far_node() == from);
        let waits =
            |it: &Arc<Proxy>| file_of(it).is_some_and(|own| own.1 == file && is_awaited(relays, &*it.kind, own, 0));
        Ok(all.iter().any(waits))
    });
}

fn find(relays: &Relays, from: Slot, request: &FindFifoReaders) -> io::Result<Option<bool>> {
    // A user can hold the lock of the pipe for any time. That may stop one request, but no more.
    let turn = relays.openings.turn((relays.peers.own(), request.file))?;
    let path = relays.roots.own_file(request.file)?;
    let found = Descriptor::own(&path).filter(|it| it.kind == FileType::Fifo);
    let file = found.ok_or(io::ErrorKind::InvalidInput)?.file;
    let door = relays
        .export(request.door, from)
        .filter(|it| it.role() == Role::Door && fcntl_getfl(&it.fd).is_ok_and(|it| !it.contains(OFlags::WRONLY)));
    let mut nodes = relays.users_of(|inode| inode == file.1);
    nodes.retain(|node| *node != from);
    let others = descriptions(path.as_fd(), Access::Read).map(|all| all.saturating_sub(door.is_some().into()));
    let has_others = others.map_or_else(
        || !nodes.is_empty() || Readers::of_fifo(file, false).has_program(relays),
        |others| others > 0,
    );
    let is_due = has_others && request.has_bytes;
    let empty = door.filter(|it| is_due && ioctl_fionread(&it.fd) == Ok(0));
    let Some(kind) = empty.map(|it| it.kind.clone()) else {
        return Ok(has_others.then_some(false));
    };
    drop(turn);
    if is_awaited(relays, &*kind, file, others.unwrap_or(0)) {
        return Ok(Some(true));
    }
    let request = IsFifoAwaited { file: request.file };
    let replies = relays.peers.ask_each(&nodes, &request, FLUSH_WITHIN / 4);
    Ok(Some(replies.iter().any(|it| matches!(it.1, Ok(true)))))
}

/// Whether a program of this node waits for bytes. `kind` is that of a rendezvous or of its door.
///
/// The whole machine is searched only if the nest cannot have all of so many `descriptions`.
fn is_awaited(relays: &Relays, kind: &dyn Kind, file: FileId, descriptions: u32) -> bool {
    let state = (kind as &dyn Any).downcast_ref::<FifoRendezvous>();
    state.is_some_and(|it| {
        let mut waiters = lock(&it.waiters);
        let [inside, outside] =
            waiters.get_or_insert_with(|| [Readers::waiting_at(file), Readers::waiting_outside_at(file)]);
        inside.demand(relays) > 0 || descriptions > inside.knows_one().into() && outside.demand(relays) > 0
    })
}
