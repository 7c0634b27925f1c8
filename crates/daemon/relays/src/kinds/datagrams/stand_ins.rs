//! The further far ends of an unconnected datagram socket. See "Unconnected sockets" in docs/design/unix-messages.md.
//!
//! A *stand-in* has the name of a socket at the origin. It is connected to the program's socket, so nobody else can send to it.

use super::{Datagrams, LinkedTo};
use crate::relay::proxy::Proxy;
use crate::relay::record::{ProxyRecord, StandsFor, Store};
use dunlin_nest::Nest;
use dunlin_peers::watcher::readiness;
use dunlin_process::files::proc_fd;
use dunlin_process::relaying::Inode;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::open_of_socket;
use dunlin_sys::socket::unix_name::{bind_without_file, file_of};
use dunlin_sys::socket::{in_network, in_new_network, tcp};
use rustix::event::PollFlags;
use rustix::net::sockopt::set_socket_passcred;
use rustix::net::{SocketAddrUnix, bind, connect, getpeername};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

/// How many of each kind a proxy has at most.
pub(super) const MOST: usize = 32;

pub(crate) struct StandIn {
    pub stands_for: StandsFor,
    pub socket: OwnedFd,
    /// Whether another thread waits to see its datagram.
    pub is_watched: AtomicBool,
    pub inode: u64,
    /// Whether the origin has found no socket with its name.
    is_closed: AtomicBool,
}

impl StandIn {
    fn new(stands_for: StandsFor, socket: OwnedFd, is_watched: bool) -> Arc<StandIn> {
        Arc::new(StandIn {
            stands_for,
            inode: Inode::of(&socket).map_or(0, |it| it.number),
            socket,
            is_watched: is_watched.into(),
            is_closed: false.into(),
        })
    }

    /// See [`Enclosure::name`](dunlin_cluster::relay::Enclosure::name).
    pub fn addressee(&self) -> Vec<u8> {
        match &self.stands_for {
            StandsFor::Sender(name) => name.clone(),
            StandsFor::File(number) => number.to_string().into(),
        }
    }

    pub fn has_output(&self) -> bool {
        readiness(&self.socket).is_ok_and(|it| it.contains(PollFlags::IN))
    }

    /// Whether the program has not read its last datagram.
    pub fn is_unread(&self) -> bool {
        tcp::unacknowledged(self.socket.as_fd()).is_ok_and(|it| it > 1)
    }

    fn is_of_file(&self) -> bool {
        matches!(self.stands_for, StandsFor::File(_))
    }

    fn is_idle(&self) -> bool {
        !self.is_watched.load(SeqCst) && !self.has_output() && !self.is_unread()
    }
}

/// Those of a proxy.
pub(crate) struct StandIns {
    /// The one that was used last comes last.
    all: Mutex<Vec<Arc<StandIn>>>,
    /// The file of the program's socket, unless its name is abstract.
    file: Option<OwnedFd>,
}

impl StandIns {
    pub fn of(near: &OwnedFd) -> StandIns {
        StandIns::from_parts(Vec::new(), file_of(near.as_fd()))
    }

    /// Undoes [`StandIns::save`].
    pub fn from_parts(names: Vec<StandsFor>, fds: impl IntoIterator<Item = OwnedFd>) -> StandIns {
        let mut fds = fds.into_iter();
        let all = names
            .into_iter()
            .zip(&mut fds)
            .map(|(stands_for, socket)| StandIn::new(stands_for, socket, false));
        StandIns {
            all: Mutex::new(all.collect()),
            file: fds.next(),
        }
    }

    pub fn save(&self, mut record: ProxyRecord, store: Store<'_>) -> io::Result<()> {
        let all = lock(&self.all);
        record.stand_ins = Some(all.iter().map(|it| it.stands_for.clone()).collect());
        let fds = all.iter().map(|it| &it.socket).chain(&self.file);
        store(record, &Vec::from_iter(fds.map(AsFd::as_fd)))
    }

    pub fn attach(self, proxy: &Proxy) -> io::Result<()> {
        let kind = proxy.kind_as::<Datagrams>().ok_or(io::ErrorKind::InvalidData)?;
        let all = lock(&kind.stand_ins.get_or_init(|| self).all);
        all.iter().try_for_each(|it| proxy.watcher.add(&it.socket))
    }
}

impl Proxy {
    fn stand_ins(&self) -> Option<&StandIns> {
        self.kind_as::<Datagrams>()?.stand_ins.get()
    }

    pub fn is_unconnected(&self) -> bool {
        self.peer() == Some(LinkedTo::Nobody)
    }

    /// Whether its datagrams leave through stand-ins.
    pub fn names_addressees(&self) -> bool {
        matches!(self.peer(), Some(LinkedTo::Nobody | LinkedTo::StandIn(_)))
    }

    /// The oldest one of which this holds.
    pub fn stand_in(&self, holds: impl Fn(&StandIn) -> bool) -> Option<Arc<StandIn>> {
        lock(&self.stand_ins()?.all).iter().find(|it| holds(it)).cloned()
    }

    /// Finds or makes the one for a sender. `None` if there is no room yet.
    pub fn stand_in_for(&self, nest: &Nest, name: &[u8]) -> io::Result<Option<Arc<StandIn>>> {
        let wanted = StandsFor::Sender(name.into());
        if let Some(mut all) = self.stand_ins().map(|it| lock(&it.all)) {
            if let Some(at) = all.iter().position(|it| it.stands_for == wanted) {
                all[at].is_closed.store(false, SeqCst);
                all[at..].rotate_left(1);
                return Ok(all.last().cloned());
            }
            if all.iter().filter(|it| !it.is_of_file()).count() >= MOST {
                let Some(at) = all.iter().position(|it| !it.is_of_file() && it.is_idle()) else {
                    return Ok(None);
                };
                all.remove(at);
            }
        }
        self.add_stand_in(nest, wanted, |socket| match name {
            [] => Ok(()),
            [0, name @ ..] => Ok(bind(socket, &SocketAddrUnix::new_abstract_name(name)?)?),
            path => bind_without_file(socket, path).map(drop),
        })
        .map(Some)
    }

    /// Closes those of files whose datagrams have arrived. Until then they keep the numbers valid. Those of closed names go too,
    /// but the count of unread messages needs one that has any. Returns whether that of another file has room.
    pub fn retire_stand_ins(&self, nest: &Nest) -> io::Result<bool> {
        let peer = self.peer();
        let is_peer = |it: &StandIn| peer == Some(LinkedTo::Coming) || peer == Some(LinkedTo::StandIn(it.inode));
        let Some((closed, left)) = self.stand_ins().map(|stand_ins| {
            let mut all = lock(&stand_ins.all);
            let closed = all
                .extract_if(.., |it| match it.is_of_file() {
                    true => it.is_idle() && !is_peer(it) && !self.is_sending.load(SeqCst),
                    false => it.is_closed.load(SeqCst) && !it.is_unread(),
                })
                .count();
            (closed, all.iter().filter(|it| it.is_of_file()).count())
        }) else {
            return Ok(false);
        };
        (closed > 0).then(|| self.keep(nest)).transpose()?;
        Ok(left < MOST)
    }

    /// Closes those of these senders, so that further answers fail.
    pub fn close_stand_ins(&self, nest: &Nest, names: &[Vec<u8>]) -> io::Result<()> {
        let is_named = |it: &StandIn| matches!(&it.stands_for, StandsFor::Sender(name) if names.contains(name));
        if let Some(stand_ins) = self.stand_ins() {
            let all = lock(&stand_ins.all);
            all.iter()
                .filter(|it| is_named(it))
                .for_each(|it| it.is_closed.store(true, SeqCst));
        }
        self.retire_stand_ins(nest).map(drop)
    }

    /// That of a file [is watched](StandIn::is_watched) at first.
    pub fn add_stand_in(
        &self,
        nest: &Nest,
        stands_for: StandsFor,
        bind: impl Fn(BorrowedFd<'_>) -> io::Result<()>,
    ) -> io::Result<Arc<StandIn>> {
        let stand_ins = self.stand_ins().ok_or(io::ErrorKind::InvalidData)?;
        let file = stand_ins.file.as_ref().map(proc_fd);
        let make = || {
            let socket = OwnedFd::from(UnixDatagram::unbound()?);
            match &file {
                Some(path) => connect(&socket, &SocketAddrUnix::new(path)?),
                None => connect(&socket, &getpeername(&self.far)?.ok_or(io::ErrorKind::NotConnected)?),
            }?;
            io::Result::Ok(socket)
        };
        let named = |socket: OwnedFd| bind(socket.as_fd()).map(|()| socket);
        let socket = named(in_network(open_of_socket(self.far.as_fd())?.as_fd(), make)??).or_else(|error| {
            match error.kind() {
                // The sender is on this node, and gets its answers directly.
                io::ErrorKind::AddrInUse => named(in_new_network(make)?),
                _ => Err(error),
            }
        })?;
        // With this option, the kernel would give a name to a socket that has none.
        set_socket_passcred(&socket, stands_for != StandsFor::Sender(Vec::new()))?;
        self.watcher.add(&socket)?;
        let is_watched = matches!(stands_for, StandsFor::File(_));
        let new = StandIn::new(stands_for, socket, is_watched);
        lock(&stand_ins.all).push(new.clone());
        self.keep(nest)
            .inspect_err(|_| new.is_watched.store(false, SeqCst))
            .map(|()| new)
    }
}
