//! Moves *callers*: connections that wait in the queue of a listening socket, and that no program has accepted yet.
//!
//! Init accepts them and keeps them, so that none is lost if a daemon is killed. Captured callers are in repair, so
//! closing them sends nothing. If the move is aborted, they are put back in the same way in which they would get into a
//! queue on another node.
//!
//! The caller of this module must ensure that no new connections come in, and must hold the packets of the endpoints
//! that [`Callers::take`] returns.

use crate::datapath::{Datapath, Entrance};
use crate::sockets::connection::{from_image, to_image, to_reset};
use crate::sockets::endpoints;
use crate::sockets::place::Place;
use dunlin_nest::{Entry, Record};
use dunlin_process::descriptors::internet::{canonical, is_loopback};
use dunlin_process::descriptors::socket as image;
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::MoveId;
use dunlin_sys::namespace::in_network;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::sockdiag::{self, SockDiag};
use dunlin_sys::socket::tcp::{self, State};
use dunlin_sys::socket::{self, callers};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// A peer counts as silent when it was sent so many SYN-ACKs. Linux sends the fourth after 7 s, or sooner if the SYN is repeated.
const SILENT_AFTER: u32 = 4;
/// The states of an end that has shut down its sending.
const FIN_WAIT_1: u8 = State::FinWait1 as u8;
const FIN_WAIT_2: u8 = State::FinWait2 as u8;

/// The record of a batch of callers. Init keeps it with their descriptors. It says whose socket they are from, and has
/// the state of those without a descriptor.
#[derive(Debug, Serialize, Deserialize)]
struct Kept {
    host: i32,
    /// The listener's descriptor. It is negative if the listener is in flight.
    number: i32,
    /// The listener's inode.
    #[serde(default)]
    inode: u64,
    callers: Vec<image::Caller>,
}

impl Record for Kept {
    const KIND: &'static str = "callers";
    const VERSION: u16 = 2;
}

/// What is needed to inspect the listening sockets of a network, and to put callers into them. The kernel takes tens of
/// milliseconds to close these descriptors, so that must not happen while packets are held ([`Callers::close`]).
#[derive(Debug)]
struct Access {
    diag: SockDiag,
    entrance: Option<Entrance>,
}

/// The callers that were taken out for one move.
#[derive(Debug, Default)]
pub struct Callers {
    access: Option<Access>,
    queues: Vec<Queue>,
}

/// The callers of one listening socket.
#[derive(Debug)]
struct Queue {
    /// The key of its open file description.
    key: u64,
    /// The process's PID on the machine, and the number of the descriptor.
    at: (i32, i32),
    listening: OwnedFd,
    inode: u64,
    keys: Vec<String>,
    accepted: Vec<Accepted>,
    /// Callers that an earlier daemon has recorded, and that have no descriptor any more.
    known: Vec<image::Caller>,
}

#[derive(Debug)]
struct Accepted {
    fd: OwnedFd,
    from: SocketAddr,
    to: SocketAddr,
    segments: u32,
    captured: Option<image::Caller>,
}

impl Callers {
    /// Takes over the callers that an earlier daemon had taken out for this move.
    pub fn take_up(datapath: &Datapath, by: MoveId) -> Callers {
        let mut found = Callers::default();
        let Some(shelf) = datapath.shelf::<Kept>() else {
            return found;
        };
        let prefix = format!("{by}/");
        let keys = shelf.keys().unwrap_or_default();
        for key in keys.into_iter().filter(|key| key.starts_with(&prefix)) {
            let restored = shelf
                .get(&key)
                .and_then(|entry| entry.map_or(Ok(()), |entry| found.restore(entry)));
            if let Err(error) = restored {
                tracing::error!(key, %error, "connections that nobody has accepted are lost");
            }
        }
        found
    }

    fn restore(&mut self, entry: Entry<Kept>) -> io::Result<()> {
        let kept = &entry.record;
        let at = (kept.host, kept.number);
        let place = match kept.number {
            0.. => Place::Descriptor(kept.number),
            _ => Place::InFlight(kept.inode),
        };
        let is_it = |queue: &Queue| queue.at == at && (kept.number >= 0 || queue.inode == kept.inode);
        let queue = self.queue(is_it, (0, at), || place.open(kept.host))?;
        queue.keys.push(entry.key.clone());
        queue.add(entry)
    }

    /// Opens what [`Callers::take`] needs. Call it before the freeze.
    pub fn open(&mut self, datapath: &Datapath, host: i32) -> io::Result<()> {
        if self.access.is_none() {
            let network = File::open(ProcDir::process(host).path("ns/net"))?;
            self.access = Some(Access {
                diag: in_network(network.as_fd(), SockDiag::open)?,
                entrance: datapath.entrance(network.as_fd())?,
            });
        }
        Ok(())
    }

    /// Whether callers can be taken out and put into a queue again. Not every kernel allows that.
    pub fn can_be_taken(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.entrance.is_some())
    }

    /// A port and peer of a connection whose handshake is under way at one of these ports, if there is one.
    /// A peer that has stopped answering does not count at a port for which `may_give_up` holds.
    pub fn half_way(
        &mut self,
        ports: &BTreeSet<u16>,
        may_give_up: impl Fn(u16) -> bool,
    ) -> io::Result<Option<(u16, SocketAddr)>> {
        let found = self.list(&[sockdiag::SYN_RECEIVED, sockdiag::NEW_SYN_RECEIVED])?;
        // A flood of SYNs must not repeat the question.
        let mut answers = BTreeMap::new();
        let mut may_give_up = |port| *answers.entry(port).or_insert_with(|| may_give_up(port));
        let mut own = found.iter().filter(|socket| ports.contains(&socket.local.port()));
        let found = own.find(|socket| socket.segments < SILENT_AFTER || !may_give_up(socket.local.port()));
        Ok(found.map(|socket| (socket.local.port(), socket.remote)))
    }

    /// Whether a connection over loopback waits at the port whose calling end would stay. `moves` gets the addresses of that end.
    pub fn has_staying(&mut self, port: u16, moves: impl Fn(SocketAddr, SocketAddr) -> bool) -> io::Result<bool> {
        let connections = self.list(&[sockdiag::ESTABLISHED, sockdiag::CLOSE_WAIT, FIN_WAIT_1, FIN_WAIT_2])?;
        let ends = |socket: &sockdiag::InetSocket| (canonical(socket.local), canonical(socket.remote));
        let open: BTreeSet<_> = connections
            .iter()
            .filter(|socket| socket.inode != 0)
            .map(ends)
            .collect();
        let mut waiting = connections.iter().filter(|socket| {
            let is_unaccepted = socket.inode == 0 && ![FIN_WAIT_1, FIN_WAIT_2].contains(&socket.state);
            is_unaccepted && socket.local.port() == port && is_loopback(socket.local.ip())
        });
        Ok(waiting.any(|socket| {
            let (to, from) = ends(socket);
            // A closed end has nothing left to send once its FIN has arrived.
            !moves(from, to) && (socket.state != sockdiag::CLOSE_WAIT || open.contains(&(from, to)))
        }))
    }

    fn list(&mut self, states: &[u8]) -> io::Result<Vec<sockdiag::InetSocket>> {
        let access = self.access.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        access.diag.list_both(socket::TCP as u8, states)
    }

    /// Takes the callers out of the listening socket `key`, which is the descriptor `at` of a stopped process. Returns
    /// their endpoints, whose packets must be held before [`Callers::capture`].
    pub fn take(
        &mut self,
        datapath: &Datapath,
        by: MoveId,
        (key, at): (u64, (i32, i32)),
        listening: BorrowedFd<'_>,
    ) -> io::Result<Vec<Endpoint>> {
        let queue = self.queue(|queue| queue.key == key, (key, at), || listening.try_clone_to_owned())?;
        queue.take(datapath, by)
    }

    /// Finds a queue, or adds it.
    fn queue(
        &mut self,
        is_it: impl Fn(&Queue) -> bool,
        (key, at): (u64, (i32, i32)),
        listening: impl FnOnce() -> io::Result<OwnedFd>,
    ) -> io::Result<&mut Queue> {
        let index = self.queues.iter().position(is_it).unwrap_or(self.queues.len());
        if index == self.queues.len() {
            let listening = listening()?;
            self.queues.push(Queue {
                key,
                at,
                inode: rustix::fs::fstat(&listening)?.st_ino,
                listening,
                keys: Vec::new(),
                accepted: Vec::new(),
                known: Vec::new(),
            });
        }
        Ok(&mut self.queues[index])
    }

    /// Captures the callers that were taken out, and again those that have got packets since. Returns whether there
    /// were any.
    pub fn capture(&mut self) -> io::Result<bool> {
        let mut any = false;
        for accepted in self.queues.iter_mut().flat_map(|queue| &mut queue.accepted) {
            any |= accepted.capture()?;
        }
        Ok(any)
    }

    /// The captured callers of a socket.
    pub fn of(&self, key: u64) -> Vec<image::Caller> {
        let queues = self.queues.iter().filter(|queue| queue.key == key);
        let all = queues.flat_map(|queue| queue.accepted.iter().filter_map(|accepted| accepted.captured.clone()));
        all.collect()
    }

    /// Puts all callers back into their queues. After this, the processes may run.
    pub fn put_back(&mut self, datapath: &Datapath) {
        for mut queue in std::mem::take(&mut self.queues) {
            let opened = self.open(datapath, queue.at.0);
            let entrance = self.access.as_ref().and_then(|access| access.entrance.as_ref());
            let put_back = opened.and_then(|()| queue.put_back(datapath, entrance.ok_or(io::ErrorKind::Unsupported)?));
            if let Err(error) = put_back {
                let (host, number) = queue.at;
                tracing::error!(host, number, %error, "connections that nobody had accepted could not be put back");
            }
        }
    }

    /// Closes what [`Callers::open`] has opened. Call it when no packets are held any more.
    pub fn close(&mut self) {
        self.access = None;
    }

    /// Closes the callers here without telling their peers, because they are on another node now.
    pub fn leave(&mut self, datapath: &Datapath) {
        for queue in std::mem::take(&mut self.queues) {
            for accepted in &queue.accepted {
                if let Err(error) = tcp::enter_repair(accepted.fd.as_fd()) {
                    tracing::error!(from = %accepted.from, %error, "a connection that has left may be ended here");
                }
            }
            queue.forget(datapath);
        }
    }
}

impl Queue {
    fn take(&mut self, datapath: &Datapath, by: MoveId) -> io::Result<Vec<Endpoint>> {
        let shelf = datapath.shelf::<Kept>().ok_or(io::ErrorKind::Unsupported)?;
        let mut flows = Vec::new();
        // Each message to init brings a limited number, so repeat until none is left.
        loop {
            let key = format!("{by}/{}/{:04}", self.key, self.keys.len());
            let Some(entry) = shelf.accept(key, &self.kept(Vec::new()), self.listening.as_fd())? else {
                return Ok(flows);
            };
            self.keys.push(entry.key.clone());
            let before = self.accepted.len();
            self.add(entry)?;
            let news = self.accepted[before..].iter().map(|one| (one.from, one.to));
            flows.extend(endpoints::of_callers(news));
        }
    }

    /// Adds the callers of a record that init keeps.
    fn add(&mut self, entry: Entry<Kept>) -> io::Result<()> {
        self.known.extend(entry.record.callers);
        for (fd, from) in entry.fds.into_iter().zip(entry.callers) {
            let to = SocketAddr::try_from(rustix::net::getsockname(&fd)?)?;
            self.accepted.push(Accepted {
                fd,
                from,
                to,
                segments: 0,
                captured: None,
            });
        }
        Ok(())
    }

    fn kept(&self, callers: Vec<image::Caller>) -> Kept {
        let (host, number) = self.at;
        Kept {
            host,
            number,
            inode: self.inode,
            callers,
        }
    }

    fn put_back(&mut self, datapath: &Datapath, entrance: &Entrance) -> io::Result<()> {
        let mut all = std::mem::take(&mut self.known);
        let mut urgent = BTreeMap::new();
        for mut accepted in std::mem::take(&mut self.accepted) {
            // A caller that cannot be captured is lost, and that is logged.
            match accepted.capture().map(|_| None).or_else(|_| accepted.capture_urgent()) {
                Ok(position) => urgent.extend(position.map(|at| ((accepted.from, accepted.to), at))),
                Err(error) => {
                    tracing::error!(from = %accepted.from, %error, "a connection that nobody had accepted is lost")
                }
            }
            all.extend(accepted.captured.take());
        }
        let mut seen = BTreeSet::new();
        all.retain(|caller| seen.insert((caller.from, caller.to)));
        // Their addresses must be free before they can be used again. So init stores the state of all as bytes, and
        // closes its copies of the sockets.
        if let (Some((first, others)), Some(shelf)) = (self.keys.split_first(), datapath.shelf::<Kept>()) {
            shelf.keep(first, &self.kept(all.clone()), &[])?;
            others.iter().try_for_each(|key| shelf.forget(key))?;
        }
        let mut callers = all.iter().map(portable).collect::<io::Result<Vec<_>>>()?;
        for caller in &mut callers {
            caller.urgent = urgent.remove(&(caller.from, caller.to));
        }
        entrance.go_on(self.listening.as_fd(), &callers)?;
        self.forget(datapath);
        Ok(())
    }

    fn forget(&self, datapath: &Datapath) {
        for key in &self.keys {
            if let Some(Err(error)) = datapath.shelf::<Kept>().map(|shelf| shelf.forget_soon(key)) {
                tracing::error!(key, %error, "init keeps connections that are elsewhere");
            }
        }
    }
}

impl Accepted {
    /// Captures a connection that an urgent byte keeps from moving. Returns the position of that byte.
    fn capture_urgent(&mut self) -> io::Result<Option<usize>> {
        let (connection, position) = tcp::capture_urgent(self.fd.as_fd())?;
        self.captured = Some(image::Caller {
            from: self.from,
            to: self.to,
            connection: to_image(connection),
            reset: false,
        });
        Ok(position)
    }

    /// Captures the connection, if it has changed. Returns whether it has.
    fn capture(&mut self) -> io::Result<bool> {
        let fd = self.fd.as_fd();
        if self.captured.is_none() {
            tcp::enter_repair(fd)?;
        }
        let info = tcp::info(fd)?;
        let (is_over, segments) = (info.state == State::Closed, info.segments_in);
        let before = self.captured.as_ref();
        if before.is_some_and(|before| before.reset == is_over && segments == self.segments) {
            return Ok(false);
        }
        let connection = match before.filter(|before| !before.reset) {
            _ if is_over => to_image(to_reset(tcp::unread(fd)?, 1 << 15, 1460)),
            Some(before) => to_image(tcp::capture_again(fd, &from_image(&before.connection)?)?),
            None => to_image(tcp::capture(fd)?),
        };
        self.segments = segments;
        self.captured = Some(image::Caller {
            from: self.from,
            to: self.to,
            connection,
            reset: is_over,
        });
        Ok(true)
    }
}

/// Whether the queue of a listener may have been full. It has then dropped the ACK of a peer that takes its connection for
/// open. The listener's own count includes repeated SYNs, and the exact one is for the whole network of its process.
pub fn may_have_overflowed(host: i32, listening: BorrowedFd<'_>) -> bool {
    let is_exact_count_zero = || {
        let text = ProcDir::process(host).text("net/netstat").ok()?;
        let mut lines = text.lines().map(str::split_ascii_whitespace);
        let (names, values) = (lines.next()?, lines.next()?);
        Some(names.zip(values).any(|it| it == ("ListenOverflows", "0")))
    };
    tcp::has_dropped(listening).unwrap_or(true) && is_exact_count_zero() != Some(true)
}

/// Converts a caller from the form that is sent.
pub fn portable(caller: &image::Caller) -> io::Result<callers::Caller> {
    Ok(callers::Caller {
        from: caller.from,
        to: caller.to,
        connection: from_image(&caller.connection)?,
        reset: caller.reset,
        urgent: None,
    })
}
