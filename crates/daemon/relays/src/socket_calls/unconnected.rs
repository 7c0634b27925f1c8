//! Prepares the sendto(2) and connect(2) of a datagram socket that has a name and no peer. Its original makes the real call.

use super::waits::{await_sender, when_full};
use crate::Relays;
use crate::kinds::datagrams::LinkedTo;
use crate::kinds::datagrams::stand_ins::StandIns;
use crate::named::origin;
use crate::named::senders::{self, SenderName};
use crate::opening::Opening;
use crate::relay::proxy::Proxy;
use crate::relay::record::StandsFor;
use dunlin_files::control::{FileSet, SocketAct, SocketVerdict};
use dunlin_files::link::WaitingCall;
use dunlin_peers::{Request, RequestHandlers};
use dunlin_process::files::proc_fd;
use dunlin_process::relaying::{Inode, Original, Relaying, Role};
use dunlin_proto::ids::Slot;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::unix_name::{name_of, path_of};
use dunlin_sys::socket::unix_peer::connect_as;
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_passcred;
use rustix::net::{SocketAddrUnix, SocketType, getpeername, getsockname};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// Asks whether a datagram socket is bound to the file with this number. The reply has the original of the relay and the name
/// of its peer, or the error number of the call.
#[derive(Debug, Serialize, Deserialize)]
struct ReachByName {
    id: u64,
    file: u64,
    rights: Rights,
    /// Whether the original is to be connected there.
    connects: bool,
    /// The name of a new original.
    name: Option<SenderName>,
}

type Reached = (Original, Option<Vec<u8>>);

impl Request for ReachByName {
    const NAME: &'static str = "relay-reach";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = Result<Reached, i32>;
}

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, request| {
        Ok(reach(relays, from, &request).map_err(|it| origin::number_of(&it)))
    });
}

fn reach(relays: &Relays, from: Slot, request: &ReachByName) -> io::Result<Reached> {
    let (file, rights) = (relays.roots.own_file(request.file)?, &request.rights);
    let (to, new) = (SocketAddrUnix::new(proc_fd(&file))?, || {
        relays.openings.socket(SocketType::DGRAM)
    });
    // A connected socket refuses this probe, and may still take the datagrams of the original.
    connect_as(rights, new()?, &to).or_else(|it| {
        if Errno::from_io_error(&it) == Some(Errno::PERM) {
            Ok(())
        } else {
            Err(it)
        }
    })?;
    let export = match &request.name {
        Some(name) => {
            let export = origin::export(relays, (request.id, from), Role::Datagrams, new()?, rights)?;
            name.give(relays, &export.fd, rights).map(|()| export)?
        }
        None => relays.export(request.id, from).ok_or(Errno::CONNREFUSED)?,
    };
    if request.connects {
        connect_as(rights, &export.fd, &to)?;
        export.kind.poll_original(relays, &export);
    }
    Ok((
        export.original(relays),
        getpeername(&export.fd).ok().flatten().and_then(path_of),
    ))
}

/// Whether the socket is a proxy yet.
pub(super) enum Unconnected {
    Relayed(Arc<Proxy>),
    Named(SenderName),
}

pub(super) fn prepare(
    relays: &Relays,
    waiting: &WaitingCall,
    (socket, own): (OwnedFd, Unconnected),
    file: u64,
) -> io::Result<SocketVerdict> {
    let (call, near) = (&waiting.call, Inode::of(&socket)?);
    let (connects, mut opening) = (call.act == SocketAct::Connect(file), Opening::new(relays, near));
    let (proxy, name) = match own {
        Unconnected::Relayed(proxy) if !proxy.retire_stand_ins(&relays.nest)? => return when_full(call, &socket),
        Unconnected::Relayed(proxy) => (Some(proxy), None),
        Unconnected::Named(name) => (None, Some(name)),
    };
    // Two threads can make the first call of a socket. No view has files of this node, so the key is free.
    let own_turn = name
        .as_ref()
        .map(|_| relays.openings.turn((relays.peers.own(), near.number)));
    if own_turn.as_ref().is_some_and(|it| it.is_err() || relays.is_proxy(near)) {
        return Ok(SocketVerdict::Again);
    }
    let Ok(_turn) = relays.openings.turn((call.root, file)) else {
        return Ok(SocketVerdict::Again);
    };
    let (id, rights) = (proxy.as_ref().map_or(opening.id, |it| it.id), call.rights.clone());
    let (original, peer) = match relays.peers.ask(
        call.root,
        &ReachByName {
            id,
            file,
            rights,
            connects,
            name,
        },
    ) {
        Ok(Ok(reached)) => reached,
        // This node may have a socket of which the origin does not know. A stand-in there would be taken for that.
        Ok(Err(number))
            if number == Errno::CONNREFUSED.raw_os_error()
                && proxy
                    .as_ref()
                    .is_none_or(|it| it.stand_in(|it| it.stands_for == StandsFor::File(file)).is_none()) =>
        {
            return Ok(SocketVerdict::Local);
        }
        Ok(Err(number)) => return Ok(SocketVerdict::Failed(number)),
        Err(error) if relays.peers.is_dead(call.root) => return Err(io::Error::other(error)),
        Err(_) => return Ok(SocketVerdict::Again),
    };
    let proxy = proxy.map_or_else(
        || {
            opening.original = Some(original);
            adopt(relays, &mut opening, socket)
        },
        Ok,
    )?;
    if connects {
        proxy.set_peer(LinkedTo::Coming);
        let peer = offer_peer(relays, waiting, &proxy, (file, &peer.unwrap_or_default()));
        // If the call has failed, the pump dissolves the connection of the original.
        proxy.set_peer(*peer.as_ref().unwrap_or(&LinkedTo::Far));
        proxy.watcher.wake();
        return peer.map(|_| SocketVerdict::Relayed);
    }
    let stand_in = proxy.add_stand_in(&relays.nest, StandsFor::File(file), |it| {
        relays
            .roots
            .bind_socket(it, (FileSet::Root(call.root), file), b"addressee")
    })?;
    waiting.answer(SocketVerdict::Relayed);
    await_sender(call, &stand_in.socket, near);
    stand_in.is_watched.store(false, SeqCst);
    proxy.watcher.wake();
    Ok(SocketVerdict::Relayed)
}

/// Binds a far end to a file, and lets the connect(2) go on. The first far end can have only one name.
fn offer_peer(
    relays: &Relays,
    waiting: &WaitingCall,
    proxy: &Proxy,
    (file, name): (u64, &[u8]),
) -> io::Result<LinkedTo> {
    let call = &waiting.call;
    let bind = |socket: BorrowedFd<'_>| relays.roots.bind_socket(socket, (FileSet::Root(call.root), file), name);
    let stand_in = match name_of(getsockname(&proxy.far)?) {
        Some(_) => Some(proxy.add_stand_in(&relays.nest, StandsFor::File(file), bind)?),
        None => {
            bind(proxy.far.as_fd())?;
            set_socket_passcred(&proxy.far, true)?;
            None
        }
    };
    waiting.answer(SocketVerdict::Relayed);
    await_sender(call, stand_in.as_ref().map_or(&proxy.far, |it| &it.socket), proxy.near);
    stand_in.iter().for_each(|it| it.is_watched.store(false, SeqCst));
    Ok(stand_in.map_or(LinkedTo::Far, |it| LinkedTo::StandIn(it.inode)))
}

/// Makes a proxy of the program's socket.
fn adopt(relays: &Relays, opening: &mut Opening<'_>, socket: OwnedFd) -> io::Result<Arc<Proxy>> {
    let (near, stand_ins, far) = (
        Inode::of(&socket)?,
        StandIns::of(&socket),
        relays.openings.socket(SocketType::DGRAM)?,
    );
    senders::answer_by(&far, socket)?;
    let proxy = opening.proxy(near, far)?;
    stand_ins.attach(&proxy)?;
    proxy.set_peer(LinkedTo::Nobody);
    proxy.keep(&relays.nest)?;
    relays.add(proxy.clone()).map(|()| proxy)
}
