//! Forwards connections to the abstract name of a moved server.
//!
//! The daemon cannot intercept such a connect(2). So each other node has a *forwarder*, which listens at that name.
//! A forwarder passes its callers to the original listener.

use super::origin::connect_to;
use crate::opening::Opening;
use crate::relay::export::RelayExport;
use crate::{CHECK_EVERY, RETRY_AFTER, Relays};
use dunlin_peers::failure::{failure, log};
use dunlin_peers::timers;
use dunlin_peers::watcher::Watcher;
use dunlin_peers::{Request, RequestHandlers, request};
use dunlin_process::relaying::{Inode, Original, Role};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_sys::critical::Section;
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::unix_name::name_of;
use dunlin_sys::socket::unix_peer::{listen_as, peer_of};
use rustix::net::sockopt::{set_socket_passcred, socket_type};
use rustix::net::{SocketAddrUnix, SocketFlags, SocketType, accept_with, bind, getsockname};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// Each takes a thread on each node.
const MOST_OF_A_USER: usize = 64;
const MOST_OF_A_NODE: usize = 1024;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct AbstractServer {
    /// Without the zero byte at its start.
    name: Vec<u8>,
    kind: u32,
    rights: Rights,
}

/// By the inode numbers of their listeners.
type Servers = BTreeMap<u64, AbstractServer>;

/// Tells a node all servers of the caller that it is to forward to.
#[derive(Debug, Serialize, Deserialize)]
struct ForwardNames(Servers);

request!(ForwardNames, "relay-forward", ());

/// Connects to one of those. The reply is `None` while its queue is full.
#[derive(Debug, Serialize, Deserialize)]
struct ForwardCaller {
    id: u64,
    listener: u64,
    rights: Rights,
}

impl Request for ForwardCaller {
    const NAME: &'static str = "relay-forward-caller";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = Option<Original>;
}

/// The node of a listener, and its inode number.
type Target = (Slot, u64);

struct Forwarder {
    name: Vec<u8>,
    listener: OwnedFd,
    told_at: Instant,
}

#[derive(Default)]
pub(crate) struct Forwarders {
    /// The servers that have left this node, and may have returned.
    own: Mutex<Servers>,
    /// Held while they are told. It says whether another node may forward to any.
    are_told: Mutex<bool>,
    listeners: Mutex<BTreeMap<Target, Forwarder>>,
}

impl Forwarders {
    /// Whether other nodes forward to the listener with this inode number.
    pub fn lead_to(&self, listener: u64) -> bool {
        lock(&self.own).contains_key(&listener)
    }

    /// Gives a socket an abstract name, which a forwarder may have.
    pub fn bind(&self, socket: std::os::fd::BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
        let (mut all, address) = (lock(&self.listeners), SocketAddrUnix::new_abstract_name(name)?);
        Ok(bind(socket, &address).or_else(|_| {
            all.retain(|_, it| it.name != name);
            bind(socket, &address)
        })?)
    }
}

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, ForwardNames(servers)| {
        let servers = Servers::from_iter(servers.into_iter().take(MOST_OF_A_NODE));
        let mut all = lock(&relays.forwarders.listeners);
        all.retain(|(node, inode), _| *node != from || servers.contains_key(inode));
        for (inode, server) in servers {
            // The server itself or another program may have the name here.
            if let Some(known) = all.get_mut(&(from, inode)) {
                known.told_at = Instant::now();
            } else if let Ok(listener) = start(relays, (from, inode), &server) {
                all.insert(
                    (from, inode),
                    Forwarder {
                        name: server.name,
                        listener,
                        told_at: Instant::now(),
                    },
                );
            }
        }
        Ok(())
    });
    handlers.add(relays, |relays, from, ForwardCaller { id, listener, rights }| {
        let server = lock(&relays.forwarders.own)
            .get(&listener)
            .cloned()
            .ok_or(io::Error::from(io::ErrorKind::ConnectionRefused));
        match server.and_then(|it| {
            let made = connect_to(
                relays,
                (id, from),
                it.kind,
                &SocketAddrUnix::new_abstract_name(&it.name)?,
                &rights,
                None,
            )?;
            // Anybody can take the name when the server has ended. The caller must not take that user for the server's.
            let is_server = made
                .peer
                .as_ref()
                .is_some_and(|peer| (peer.user, peer.group) == (it.rights.user, it.rights.group));
            is_server.then_some(made).ok_or(io::ErrorKind::ConnectionRefused.into())
        }) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            made => made
                .map(|it| Some(it.original))
                .map_err(|error| failure(FailureKind::Other, error.to_string(), None)),
        }
    });
}

/// Brings the forwarders of the other nodes up to date, and ends those here whose node has fallen silent.
pub(crate) fn tell(relays: &Relays) {
    lock(&relays.forwarders.listeners)
        .retain(|(node, _), it| !relays.peers.is_dead(*node) && it.told_at.elapsed() < 5 * CHECK_EVERY);
    let mut are_told = lock(&relays.forwarders.are_told);
    let describe = |fd: &OwnedFd| {
        Some(AbstractServer {
            name: name_of(getsockname(fd).ok()?)?.strip_prefix(&[0])?.to_vec(),
            kind: socket_type(fd).ok()?.as_raw(),
            rights: peer_of(fd).ok()?,
        })
    };
    let mut own = lock(&relays.forwarders.own);
    own.retain(|inode, _| !matches!(relays.openings.relations(*inode), Ok(None)));
    for export in relays
        .exports
        .lock()
        .all::<RelayExport>()
        .filter(|it| it.role() == Role::Acceptor)
    {
        if let Some(server) = describe(&export.fd)
            && own.values().filter(|it| it.rights.user == server.rights.user).count() < MOST_OF_A_USER
        {
            own.insert(export.inode().number, server);
        }
    }
    let all = ForwardNames(own.clone());
    drop(own);
    if std::mem::replace(&mut *are_told, !all.0.is_empty()) || *are_told {
        relays.peers.ask_others(&all, CHECK_EVERY);
    }
}

fn start(relays: &Relays, target: Target, server: &AbstractServer) -> io::Result<OwnedFd> {
    let kind = SocketType::from_raw(server.kind);
    let listener = relays.openings.socket(kind)?;
    bind(&listener, &SocketAddrUnix::new_abstract_name(&server.name)?)?;
    set_socket_passcred(&listener, kind != SocketType::STREAM)?;
    listen_as(&server.rights, &listener)?;
    let (watcher, own, relays) = (Watcher::new(Some(&listener))?, Inode::of(&listener)?, relays.me.clone());
    timers::spawn("forwarder", move || {
        while let Some(relays) = relays.upgrade() {
            let all = lock(&relays.forwarders.listeners);
            let Some(Forwarder { listener, .. }) = all
                .get(&target)
                .filter(|it| Inode::of(&it.listener).is_ok_and(|it| it == own))
            else {
                return;
            };
            let section = Section::begin();
            let caller = accept_with(listener, SocketFlags::CLOEXEC);
            drop(all);
            match caller {
                Ok(far) => log("forwarding a caller of a moved server", pass(&relays, target, far)),
                Err(_) => {
                    drop(section);
                    watcher.wait(CHECK_EVERY);
                }
            }
        }
    })?;
    Ok(listener)
}

fn pass(relays: &Relays, target @ (node, listener): Target, far: OwnedFd) -> io::Result<()> {
    dunlin_process::labels::check_caller(far.as_fd())?;
    let (inode, rights) = (Inode::of(&far)?, peer_of(&far)?);
    let mut opening = Opening::new(relays, inode);
    let request = ForwardCaller {
        id: opening.id,
        listener,
        rights,
    };
    while opening.original.is_none() {
        opening.original = relays.peers.ask(node, &request).map_err(io::Error::other)?;
        if opening.original.is_none() {
            lock(&relays.forwarders.listeners)
                .get(&target)
                .ok_or(io::ErrorKind::ConnectionReset)?;
            std::thread::sleep(RETRY_AFTER);
        }
    }
    let near = relays
        .openings
        .other_end(inode)?
        .unwrap_or(Inode { number: 0, ..inode });
    relays.add(opening.proxy(near, far)?)
}
