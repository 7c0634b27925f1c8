//! Connects, binds and accepts on the node of a file root, for the programs of other nodes. Each new socket is exported.

use super::copies;
use super::senders::SenderName;
use crate::Relays;
use crate::relay::export::RelayExport;
use dunlin_files::wire::EntryName;
use dunlin_peers::failure::failure;
use dunlin_peers::watcher::readiness;
use dunlin_peers::{Request, RequestHandlers, request};
use dunlin_process::files::proc_fd;
use dunlin_process::relaying::{Original, Role};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::critical::Section;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::give_to;
use dunlin_sys::socket::unix_name::{bind_hidden, file_of, path_of};
use dunlin_sys::socket::unix_peer::{connect_as, listen_as, peer_of};
use rustix::event::PollFlags;
use rustix::fs::{AtFlags, RenameFlags, fstat, renameat_with, unlinkat};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::net::sockopt::{socket_acceptconn, socket_type};
use rustix::net::{SocketAddrUnix, SocketFlags, SocketType, accept_with, getpeername};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// Connects to the socket file with this number. The reply can be the error number of connect(2).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ConnectByName {
    pub id: u64,
    pub file: u64,
    /// Its volume, unless it is of the file root.
    #[serde(default)]
    pub volume: Option<VolumeId>,
    /// The type of the socket.
    pub kind: u32,
    pub rights: Rights,
    pub name: Option<SenderName>,
    /// Whether it is for a connect(2). The relay of a sendto(2) ends after one datagram.
    #[serde(default)]
    pub is_lasting: bool,
}

impl Request for ConnectByName {
    const NAME: &'static str = "relay-connect";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = Result<NamedConnection, i32>;
}

/// Makes a socket file with a listener. The reply has the number of the file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListenByName {
    pub id: u64,
    pub kind: u32,
    pub at: EntryName,
    pub mode: u32,
    pub address: Vec<u8>,
    pub rights: Rights,
    /// Whether the socket listens only after [`BeginListening`].
    #[serde(default)]
    pub is_deferred: bool,
}

request!(ListenByName, "relay-listen", (Original, u64));

/// Has the original of an acceptor listen, unless it does.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BeginListening {
    pub acceptor: u64,
    /// Those of the server. Without them, its user and group stand in.
    pub rights: Option<Rights>,
}

request!(BeginListening, "relay-begin-listening", ());

/// Accepts a caller at the listener of an acceptor. A repeated request gets the same one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FetchCaller {
    pub acceptor: u64,
    pub id: u64,
}

impl Request for FetchCaller {
    const NAME: &'static str = "relay-accept";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = FetchedCaller;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FetchedCaller {
    One(NamedConnection),
    Nobody,
    /// The listener is gone.
    Never,
}

/// One end of a connection, and what it shows of the other.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NamedConnection {
    pub original: Original,
    /// A datagram socket shows none.
    pub peer: Option<Rights>,
    pub peer_path: Option<Vec<u8>>,
}

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    let failed = |error: io::Error| failure(FailureKind::Other, error.to_string(), None);
    handlers.add(relays, |relays, from, request| {
        Ok(connect(relays, from, &request).map_err(|it| number_of(&it)))
    });
    handlers.add(relays, move |relays, from, request| {
        listen(relays, from, &request).map_err(failed)
    });
    handlers.add(relays, move |relays, from, request| {
        begin_listening(relays, from, request).map_err(failed)
    });
    handlers.add(relays, move |relays, from, request| {
        let _section = Section::begin();
        accept(relays, from, &request).map_err(failed)
    });
}

/// The error that a program gets.
pub(crate) fn number_of(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or_else(|| {
        tracing::warn!(%error, "a program of another node cannot connect to a unix socket");
        Errno::NOBUFS.raw_os_error()
    })
}

fn connect(relays: &Relays, from: Slot, request: &ConnectByName) -> io::Result<NamedConnection> {
    let connect = |file: OwnedFd| {
        let (relay, to) = ((request.id, from), SocketAddrUnix::new(proc_fd(&file))?);
        connect_to(relays, relay, request.kind, &to, &request.rights, request.name.as_ref())
    };
    let connection = match request.volume {
        Some(volume) => {
            let _turn = (from != relays.peers.own())
                .then(|| super::volumes::turn(relays, request.file))
                .transpose()?;
            connect(super::volumes::server_file(relays, volume, request.file)?.ok_or(Errno::CONNREFUSED)?)
        }
        None => connect(relays.roots.own_file(request.file)?),
    }?;
    if let Some(export) = relays.export(request.id, from).filter(|_| request.is_lasting) {
        export.kind.poll_original(relays, &export);
    }
    Ok(connection)
}

/// `relay` is the id of the new export, and the node of its proxy.
pub(crate) fn connect_to(
    relays: &Relays,
    relay: (u64, Slot),
    kind: u32,
    to: &SocketAddrUnix,
    rights: &Rights,
    name: Option<&SenderName>,
) -> io::Result<NamedConnection> {
    let kind = SocketType::from_raw(kind);
    let socket = relays.openings.socket(kind)?;
    connect_as(rights, &socket, to)?;
    name.map(|it| it.give(relays, &socket, rights)).transpose()?;
    describe(relays, &*export(relays, relay, Role::of_unix(kind), socket, rights)?)
}

fn listen(relays: &Relays, from: Slot, request: &ListenByName) -> io::Result<(Original, u64)> {
    let ListenByName {
        id,
        kind,
        at,
        mode,
        address,
        rights,
        is_deferred,
    } = request;
    if at.name.contains(&b'/') {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let (directory, socket) = (
        relays.roots.own_file(at.parent)?,
        relays.openings.socket(SocketType::from_raw(*kind))?,
    );
    let hidden = format!(".dunlin-socket-{:x}", dunlin_sys::random());
    bind_hidden(socket.as_fd(), address, directory.as_fd(), &hidden, *mode, rights)?;
    let publish = || {
        (!is_deferred).then(|| listen_as(rights, &socket)).transpose()?;
        let number = relays.roots.number_of(file_of(socket.as_fd())?.as_fd())?;
        let export = export(relays, (*id, from), Role::Acceptor, socket, rights)?;
        rights.lend(|| renameat_with(&directory, &hidden, &directory, &at.name[..], RenameFlags::NOREPLACE))??;
        Ok((export.original(relays), number))
    };
    publish().inspect_err(|_| {
        let _ = rights.lend(|| unlinkat(&directory, &hidden, AtFlags::empty()));
    })
}

fn begin_listening(relays: &Relays, from: Slot, request: BeginListening) -> io::Result<()> {
    let export = relays.export(request.acceptor, from);
    let Some(export) = export.filter(|it| it.role() == Role::Acceptor && socket_acceptconn(&it.fd) == Ok(false)) else {
        return Ok(());
    };
    let owner = fstat(&export.fd)?;
    let rights = request.rights.unwrap_or(Rights {
        user: owner.st_uid,
        group: owner.st_gid,
        groups: Vec::new(),
        capabilities: 0,
    });
    listen_as(&rights, &export.fd)
}

fn accept(relays: &Relays, from: Slot, request: &FetchCaller) -> io::Result<FetchedCaller> {
    let Some(listener) = relays
        .export(request.acceptor, from)
        .filter(|it| it.role() == Role::Acceptor)
    else {
        return Ok(FetchedCaller::Never);
    };
    let _answering = listener.answer_alone()?;
    let connection = match relays.export(request.id, from) {
        Some(earlier) => earlier,
        // The listener may block, but nobody else takes its callers.
        None if has_caller(relays, &listener)? => {
            let socket = accept_with(&listener.fd, SocketFlags::CLOEXEC)?;
            let caller = peer_of(&socket)?;
            let tell =
                |error: &io::Error| tracing::warn!(%error, user = caller.user, "a caller of a moved server is dropped");
            dunlin_process::labels::check_caller(socket.as_fd()).inspect_err(tell)?;
            export(
                relays,
                (request.id, from),
                Role::of_unix(socket_type(&socket)?),
                socket,
                &caller,
            )
            .inspect_err(tell)?
        }
        None => return Ok(FetchedCaller::Nobody),
    };
    describe(relays, &connection).map(FetchedCaller::One)
}

/// Whether the next connection of a listener is one to pass on.
fn has_caller(relays: &Relays, listener: &RelayExport) -> io::Result<bool> {
    // A copy that comes into an empty queue after the look for copies must not count.
    while readiness(&listener.fd)?.contains(PollFlags::IN) {
        if copies::drop_first(relays, listener)?.dropped == 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The export counts for the limit of `user`.
pub(crate) fn export(
    relays: &Relays,
    (id, node): (u64, Slot),
    role: Role,
    socket: OwnedFd,
    user: &Rights,
) -> io::Result<Arc<RelayExport>> {
    ioctl_fionbio(&socket, false)?;
    give_to(socket.as_fd(), user.user, user.group)?;
    RelayExport::keep_for(relays, id, node, role, socket)
}

fn describe(relays: &Relays, export: &RelayExport) -> io::Result<NamedConnection> {
    Ok(NamedConnection {
        original: export.original(relays),
        peer: (export.role() != Role::Datagrams)
            .then(|| peer_of(&export.fd))
            .transpose()?,
        peer_path: getpeername(&export.fd)?.and_then(path_of),
    })
}
