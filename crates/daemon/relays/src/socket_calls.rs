//! Prepares the connect(2), sendto(2) and bind(2) of programs in a view. The file service holds each call until it has a verdict.

pub(crate) mod unconnected;
mod waits;

use crate::Relays;
use crate::kinds::datagrams::Datagrams;
use crate::kinds::{acceptor, fifo};
use crate::named::origin::{ConnectByName, ListenByName};
use crate::named::senders::{self, SenderName};
use crate::named::volumes;
use crate::opening::{Opening, SocketFile};
use crate::relay::proxy::Proxy;
use crate::transfer::check_socket_counts;
use dunlin_files::control::{FileSet, SocketAct, SocketVerdict};
use dunlin_files::link::WaitingCall;
use dunlin_process::files::{identify, proc_fd};
use dunlin_process::labels;
use dunlin_process::relaying::Inode;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::unix_name::{file_of, name_of};
use dunlin_sys::socket::{STREAM, unix};
use dunlin_sys::{nr, poll};
use dunlin_tasks::calls::WorkerPool;
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::net::sockopt::{set_socket_passcred, socket_peercred};
use rustix::net::{SocketFlags, SocketType, accept_with, getsockname, listen};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Instant;
use unconnected::Unconnected;
use waits::{PAUSE, after, await_sender, when_full};

pub(crate) fn serve(relays: &Arc<Relays>) {
    let (weak, worker_pool) = (Arc::downgrade(relays), Arc::<WorkerPool>::default());
    relays.roots.on_socket_calls(move |waiting| {
        if let Some(relays) = weak.upgrade() {
            // Without a thread, the call is dropped, and the service asks again.
            let _ = worker_pool.take(waiting.call.rights.user, move || decide(&relays, &waiting));
        }
    });
}

fn decide(relays: &Relays, waiting: &WaitingCall) {
    let call = &waiting.call;
    if let SocketAct::Open(file, flags) = call.act {
        return waiting.answer(fifo::before_open(relays, call, file, OFlags::from_bits_retain(flags)));
    }
    if lock(&relays.local_callers).contains(&call.process) {
        return waiting.answer(SocketVerdict::Local);
    }
    let verdict = match (socket_of(relays, waiting), call.act.clone()) {
        (None, _) | (_, SocketAct::Open(..)) | (Some((_, SocketType::DGRAM, _)), SocketAct::Bind { .. }) => {
            Ok(SocketVerdict::Local)
        }
        (Some((_, SocketType::DGRAM, _)), _) if call.volume.is_some() => Ok(SocketVerdict::Local),
        (Some((socket, kind, Some(Unconnected::Named(name)))), SocketAct::Connect(file)) => {
            connect(relays, waiting, (socket, kind, Some(name)), file)
        }
        (Some((socket, kind, own)), SocketAct::Connect(file) | SocketAct::Send(file, ..)) => match own {
            Some(_) if is_confined(waiting, kind) => Ok(SocketVerdict::Failed(Errno::ACCESS.raw_os_error())),
            Some(own) => unconnected::prepare(relays, waiting, (socket, own), file),
            None => connect(relays, waiting, (socket, kind, None), file),
        },
        (Some((socket, kind, _)), SocketAct::Bind { at, mode, address }) => {
            let rights = call.rights.clone();
            bind(relays, waiting, socket, |id| ListenByName {
                id,
                kind: kind.as_raw(),
                at,
                mode,
                address,
                rights,
                is_deferred: relays.hears_listen,
            })
        }
    };
    waiting.answer(verdict.unwrap_or_else(|error| {
        tracing::info!(%error, act = ?call.act, "a unix socket does not reach the node of its file");
        SocketVerdict::Failed(Errno::IO.raw_os_error())
    }));
}

/// Whether the caller has a security label of its own. The server would see that of its daemon instead. AppArmor shows no
/// profile with a datagram.
fn is_confined(waiting: &WaitingCall, kind: SocketType) -> bool {
    let caller = ProcDir::thread(waiting.call.process, waiting.call.thread);
    match kind {
        SocketType::DGRAM => labels::is_confined(&caller),
        _ => labels::would_hide_caller(&caller),
    }
}

/// The socket of a call and its type, if it can be relayed. The last part is for a datagram socket with a name.
fn socket_of(relays: &Relays, waiting: &WaitingCall) -> Option<(OwnedFd, SocketType, Option<Unconnected>)> {
    let socket = take_descriptor(waiting.call.process, waiting.call.descriptor).ok()?;
    let inode = Inode::of(&socket).ok()?.number;
    let proxy = relays
        .proxies(|it| it.near.number == inode && it.is::<Datagrams>())
        .pop();
    // The program may just have dissolved its connection.
    if let Some(proxy) = proxy.as_ref().filter(|it| !it.is_unconnected())
        && proxy.follow_peer(&relays.nest, || socket.try_clone().ok()).is_ok()
        && proxy.has_untold_peer()
    {
        let _ = fifo::flush(relays, |it| it.id == proxy.id);
    }
    if let Some(proxy) = proxy.filter(|it| it.is_unconnected()) {
        let is_of_root = proxy.far_node() == waiting.call.root && waiting.still_waits();
        return is_of_root.then_some((socket, SocketType::DGRAM, Some(Unconnected::Relayed(proxy))));
    }
    // Only a connection of streams needs no further look at a socket in another network namespace.
    let apart = || {
        unix::relations(unix::diagnosis_beside(socket.as_fd()).ok()?.as_fd(), inode)
            .ok()
            .filter(|it| i32::from(it.kind) == STREAM && matches!(waiting.call.act, SocketAct::Connect(_)))
    };
    let found = relays.openings.relations(inode).ok()?.or_else(apart)?;
    let kind = SocketType::from_raw(found.kind.into());
    let name = match kind == SocketType::DGRAM && name_of(getsockname(&socket).ok()?).is_some() {
        true => Some(Unconnected::Named(SenderName::of(relays, &socket, waiting.call.root)?)),
        false => None,
    };
    let is_free = found.peer.is_none() || name.is_none() && matches!(waiting.call.act, SocketAct::Send(..));
    (is_free && !found.is_listening() && waiting.still_waits()).then_some((socket, kind, name))
}

/// The origin connects first, so the program gets the true error. Then the program's own call reaches a listener of the daemon.
fn connect(
    relays: &Relays,
    waiting: &WaitingCall,
    (socket, kind, name): (OwnedFd, SocketType, Option<SenderName>),
    file: u64,
) -> io::Result<SocketVerdict> {
    let (call, near) = (&waiting.call, Inode::of(&socket)?);
    let full = when_full(call, &socket)?;
    let sender = name.is_some().then_some(socket);
    let (origin, set) = match call
        .volume
        .map(|it| (volumes::origin_of(relays, it, file), FileSet::Volume(it)))
    {
        None => (call.root, FileSet::Root(call.root)),
        Some((Ok(Some(origin)), set)) => (origin, set),
        Some((Ok(None), _)) => return Ok(SocketVerdict::Local),
        Some((Err(_), _)) => return Ok(SocketVerdict::Again),
    };
    let Ok(_turn) = relays.openings.turn((call.root, file)) else {
        return Ok(SocketVerdict::Again);
    };
    if call.volume.is_none() && acceptor::takes_caller(relays, (call.root, file), call.process) {
        return Ok(SocketVerdict::Local);
    }
    if is_confined(waiting, kind) {
        return Ok(SocketVerdict::Failed(Errno::ACCESS.raw_os_error()));
    }
    if kind == SocketType::DGRAM && !flush_datagrams(relays, (call.root, file)) && call.act != SocketAct::Connect(file)
    {
        return Ok(full);
    }
    let mut opening = Opening::new(relays, near);
    let (id, rights) = (opening.id, call.rights.clone());
    let connection = match relays.peers.ask(
        origin,
        &ConnectByName {
            id,
            file,
            volume: call.volume,
            kind: kind.as_raw(),
            rights,
            name,
            is_lasting: call.act == SocketAct::Connect(file),
        },
    ) {
        Ok(Ok(connection)) => connection,
        // The server may have left with its volume.
        Ok(Err(number)) if number == Errno::CONNREFUSED.raw_os_error() && call.volume.is_some() => {
            return Ok(SocketVerdict::Again);
        }
        // This node may have a listener of which the origin does not know.
        Ok(Err(number)) if number == Errno::CONNREFUSED.raw_os_error() => return Ok(SocketVerdict::Local),
        Ok(Err(number)) if number == Errno::AGAIN.raw_os_error() => return Ok(full),
        Ok(Err(number)) => return Ok(SocketVerdict::Failed(number)),
        Err(error) if relays.peers.is_dead(origin) => return Err(io::Error::other(error)),
        Err(_) => return Ok(SocketVerdict::Again),
    };
    opening.original = Some(connection.original);
    if kind == SocketType::STREAM {
        check_socket_counts()?;
    }
    let (listener, address) = (relays.openings.socket(kind)?, connection.peer_path.unwrap_or_default());
    relays.roots.bind_socket(listener.as_fd(), (set, file), &address)?;
    set_socket_passcred(&listener, kind != SocketType::STREAM)?;
    sender.map(|it| senders::answer_by(&listener, it)).transpose()?;
    let proxy = match connection.peer {
        Some(server) => opening.proxy(near, accept_caller(waiting, listener, &server)?)?,
        None => {
            // Init keeps the socket before it can have a datagram. Without a near end, the relay ends after that one.
            let number = if call.act == SocketAct::Connect(file) {
                near.number
            } else {
                0
            };
            let proxy = opening.proxy(Inode { number, ..near }, listener)?;
            waiting.answer(SocketVerdict::Relayed);
            await_sender(call, &proxy.far, near);
            proxy
        }
    };
    relays.add(proxy).map(|()| SocketVerdict::Relayed)
}

/// Whether the origin has all earlier datagrams for a file.
fn flush_datagrams(relays: &Relays, file: SocketFile) -> bool {
    let number = |it: &Proxy| Some(identify(proc_fd(&file_of(it.far.as_fd()).ok()?))?.1);
    let is_earlier =
        |it: &Proxy| it.is::<Datagrams>() && it.far_node() == file.0 && it.has_output() && number(it) == Some(file.1);
    fifo::flush(relays, is_earlier).is_ok()
}

/// Listens as the server's user, and lets the call go on.
fn accept_caller(waiting: &WaitingCall, listener: OwnedFd, server: &Rights) -> io::Result<OwnedFd> {
    server.run(|| Ok(listen(&listener, 1)?))?;
    waiting.answer(SocketVerdict::Relayed);
    after(&waiting.call, nr::CONNECT, || {
        poll::until(&listener, PollFlags::IN, Instant::now() + PAUSE)?;
        let far = accept_with(&listener, SocketFlags::CLOEXEC)?;
        let is_caller = socket_peercred(&far)?.pid.as_raw_nonzero().get() == waiting.call.process;
        is_caller.then_some(far).ok_or(io::ErrorKind::PermissionDenied.into())
    })
}

/// The origin makes the file, and binds a socket there. The program's socket becomes an acceptor.
fn bind(
    relays: &Relays,
    waiting: &WaitingCall,
    socket: OwnedFd,
    request: impl FnOnce(u64) -> ListenByName,
) -> io::Result<SocketVerdict> {
    let (call, near) = (&waiting.call, Inode::of(&socket)?);
    // A second bind(2) of a socket fails.
    if file_of(socket.as_fd()).is_ok() {
        return Ok(SocketVerdict::Local);
    }
    check_socket_counts()?;
    let mut opening = Opening::new(relays, near);
    let (original, number) = relays
        .peers
        .ask(call.root, &request(opening.id))
        .map_err(io::Error::other)?;
    opening.original = Some(original);
    // The program's first caller must find the acceptor.
    let _turn = relays.openings.turn((call.root, number));
    waiting.answer(SocketVerdict::Relayed);
    let file = after(call, nr::BIND, || {
        file_of(socket.as_fd()).inspect_err(|_| std::thread::sleep(PAUSE))
    })?;
    let proxy = opening.proxy(near, file)?;
    acceptor::await_listen(&proxy, &call.rights);
    acceptor::open(&proxy);
    acceptor::watch(relays, &proxy, socket.as_fd());
    relays.add(proxy).map(|()| SocketVerdict::Relayed)
}
