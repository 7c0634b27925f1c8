//! Captures the sockets of processes that leave, and puts them back if the move is aborted.
//!
//! From [`Leaving::capture`] on, all processes that have these sockets must be stopped. Whatever fails,
//! [`Leaving::put_back`] restores the sockets. Every hold ends in [`Leaving::release`] or [`Leaving::hand_over`].

mod closer;
mod early;
mod lone;
mod sealed;

use crate::datapath::private::Belongings;
use crate::datapath::{Datapath, EdgeError, Hold};
use crate::sockets::callers::{Callers, may_have_overflowed};
use crate::sockets::endpoints;
use crate::sockets::error::{LeaveError, kernel};
use crate::sockets::taken::{Taken, look_at};
use crate::sockets::windows::Windows;
use closer::Closer;
use dunlin_peers::timers;
use dunlin_process::descriptors::socket::{FrozenSocket, Socket, SocketState};
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::halts::Queues;
use dunlin_process::obstacle;
use dunlin_process::parallel::map_parts;
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_sys::foothold::Table;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::tcp::{self};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

pub use early::{EarlyLook, EarlyLooks};
pub use sealed::Sealed;

/// How long a server may take to accept waiting connections before the freeze, and how often to check.
const ACCEPT_WITHIN: Duration = Duration::from_millis(100);
const ACCEPT_EVERY: Duration = Duration::from_micros(300);
/// How often sockets are read again because packets came in that were on their way when the hold began.
const ROUNDS: u32 = 20;

/// A process that leaves, and its descriptors.
#[derive(Clone, Copy)]
pub struct Owner<'a> {
    /// Its PID.
    pub pid: Pid,
    /// Its PID on the machine.
    pub host: i32,
    /// Its descriptors in the freeze.
    pub files: &'a Files,
}

impl<'a> Owner<'a> {
    /// Its sockets: the key, a descriptor number, the flags and the description of each.
    pub fn sockets(self) -> impl Iterator<Item = (u64, i32, u32, &'a Socket)> {
        let files = self.files;
        let numbered = files.descriptions.iter().zip(files.numbers());
        numbered.filter_map(|(description, number)| {
            let DescriptionKind::Socket(socket) = &description.kind else {
                return None;
            };
            Some((description.key, number?, description.flags, &**socket))
        })
    }
}

/// A socket of a plan: key, PID, PID on the machine, descriptor number and description.
pub type PlannedSocket = (u64, Pid, i32, i32, Socket);

/// The sockets of these processes, each once, and the PIDs on the machine of those that have any.
pub fn planned<'a>(owners: impl Iterator<Item = Owner<'a>>) -> (Vec<PlannedSocket>, BTreeSet<i32>) {
    let (mut all, mut keys, mut hosts) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for owner in owners {
        for (key, number, _, socket) in owner.sockets() {
            hosts.insert(owner.host);
            if keys.insert(key) {
                all.push((key, owner.pid, owner.host, number, socket.clone()));
            }
        }
    }
    (all, hosts)
}

/// The sockets of one move.
#[derive(Debug, Default)]
pub struct Leaving {
    /// The descriptions that the destination has, by key.
    planned: BTreeMap<u64, Socket>,
    /// The queues of the planned listening sockets, in their order.
    queues: Option<Queues>,
    holds: Vec<Hold>,
    /// The endpoints of the sockets, and the entries that are held for them. They differ in a private network.
    own: BTreeSet<Endpoint>,
    held: BTreeSet<Endpoint>,
    /// The connections that the datapath mutes.
    muted: Vec<Endpoint>,
    /// Copies of the sockets that wait in unix sockets of the processes (SCM_RIGHTS), by key.
    in_flight: BTreeMap<u64, OwnedFd>,
    taken: Vec<Taken>,
    callers: Callers,
    closer: Option<Closer>,
    /// The PID on the machine of a process in the network of the sockets. Their owners may have left that network.
    member: i32,
}

impl Leaving {
    /// Takes over what an earlier daemon has held for this move.
    pub fn take_up(datapath: &Datapath, by: MoveId) -> Leaving {
        let holds = datapath.held().unwrap_or_else(|error| {
            tracing::error!(%error, "what is held cannot be read");
            Vec::new()
        });
        let holds: Vec<Hold> = holds.into_iter().filter(|hold| hold.by() == by).collect();
        Leaving {
            held: holds.iter().flat_map(Hold::endpoints).collect(),
            holds,
            callers: Callers::take_up(datapath, by),
            ..Leaving::default()
        }
    }

    /// Names a process in the network of the sockets. Call it before they are held or captured.
    pub fn use_network_of(&mut self, host: i32) {
        self.member = host;
    }

    /// Prepares [`Leaving::hold_ports`]. It halts the processes for a moment, so no connection may be held yet.
    pub fn watch_ports(&mut self, planned: &[PlannedSocket]) -> io::Result<()> {
        let listening = planned.iter().filter(|(.., socket)| socket.listening);
        let descriptors = Vec::from_iter(listening.map(|(_, _, host, number, _)| (*host, *number)));
        self.queues = (!descriptors.is_empty())
            .then(|| Queues::watch(&descriptors))
            .transpose()?;
        Ok(())
    }

    /// Holds the packets of the planned listening sockets, so that no new connections come in. Call it while the
    /// program still runs.
    ///
    /// It then waits up to 100 ms until handshakes that are under way are done, because those cannot be read. It also
    /// waits until the program has accepted the connections that cannot be put into a queue again. If the time is not
    /// enough, [`Leaving::capture`] reports that.
    pub fn hold_ports(&mut self, datapath: &Datapath, by: MoveId, planned: &[PlannedSocket]) -> Result<(), LeaveError> {
        let listening: Vec<_> = planned.iter().filter(|(.., socket)| socket.listening).collect();
        let Some((_, pid, _, number, _)) = listening.first() else {
            return Ok(());
        };
        let endpoints = listening
            .iter()
            .flat_map(|(.., socket)| endpoints::of(socket))
            .collect();
        self.hold_more(datapath, by, endpoints)?;
        self.callers
            .open(datapath, self.member)
            .map_err(kernel(*pid, *number))?;
        let ports: BTreeSet<u16> = listening
            .iter()
            .filter_map(|(.., socket)| Some(socket.local?.port()))
            .collect();
        let queues = self.queues.take();
        let ends = lone::loopback_ends(planned.iter().map(|(.., socket)| socket));
        timers::wait_until(ACCEPT_WITHIN, ACCEPT_EVERY, || {
            let filled = queues.iter().flat_map(Queues::filled);
            let must_accept = filled.filter_map(|index| listening.get(index)?.4.local).any(|address| {
                let moves = |from, to| ends.contains(&(from, to));
                !self.callers.can_be_taken() || self.callers.has_staying(address.port(), moves).unwrap_or(false)
            });
            !must_accept && !matches!(self.callers.half_way(&ports, |_| false), Ok(Some(_)))
        });
        Ok(())
    }

    /// Holds the packets of all planned sockets.
    pub fn hold(
        &mut self,
        datapath: &Datapath,
        by: MoveId,
        planned: impl Iterator<Item = (u64, Socket)>,
    ) -> Result<(), EdgeError> {
        self.planned = planned.collect();
        datapath.reserve(self.planned.values().filter_map(own_port))?;
        let endpoints = self.planned.values().flat_map(endpoints::of).collect();
        self.hold_more(datapath, by, endpoints)?;
        self.hold_entries(datapath, by, datapath.whole())
    }

    fn hold_more(&mut self, datapath: &Datapath, by: MoveId, news: BTreeSet<Endpoint>) -> Result<(), EdgeError> {
        self.own.extend(&news);
        self.hold_entries(datapath, by, datapath.steered(news.into_iter())?)
    }

    /// What a private network sends beside its sockets. Call it after [`Leaving::capture`].
    pub fn belongings(&mut self, datapath: &Datapath, by: MoveId) -> Result<Option<Belongings>, EdgeError> {
        if datapath.is_scoped() {
            // A socket gets a mask for each peer to which it has sent since the hold.
            let ports = self.own.iter().filter(|it| it.proto == Proto::Udp);
            self.hold_more(datapath, by, ports.copied().collect())?;
        }
        datapath.belongings(&self.own, &self.held)
    }

    fn hold_entries(&mut self, datapath: &Datapath, by: MoveId, news: BTreeSet<Endpoint>) -> Result<(), EdgeError> {
        if datapath.inside().is_none() {
            return Ok(());
        }
        let news: Vec<Endpoint> = news.difference(&self.held).copied().collect();
        if !news.is_empty() {
            self.holds.push(datapath.hold(by, &news)?);
            self.held.extend(news);
        }
        Ok(())
    }

    /// Gives [`Leaving::capture`] the sockets among the descriptions in flight, because no process may have them open.
    pub fn note_in_flight(&mut self, owners: &[Owner<'_>], descriptions: &[(u64, OwnedFd)]) -> io::Result<()> {
        let sockets = || owners.iter().flat_map(|owner| owner.files.sockets());
        for (key, fd) in descriptions {
            if sockets().any(|(socket, _)| socket == *key) {
                self.in_flight.insert(*key, fd.try_clone()?);
            }
        }
        Ok(())
    }

    /// Captures all sockets of stopped processes. After an error, call [`Leaving::put_back`] and [`Leaving::release`].
    pub fn capture(
        &mut self,
        datapath: &Datapath,
        by: MoveId,
        owners: &[Owner<'_>],
        early: EarlyLooks,
    ) -> Result<Vec<FrozenSocket>, LeaveError> {
        self.take(datapath, owners, early)?;
        let changed = self.taken.iter().filter_map(|taken| taken.look.changed.as_ref());
        datapath.reserve(changed.clone().filter_map(own_port))?;
        let news: BTreeSet<Endpoint> = changed.flat_map(endpoints::of).collect();
        self.hold_more(datapath, by, news)?;
        self.take_callers(datapath, by)?;
        let taken = &mut self.taken;
        map_parts(taken, |part| part.iter_mut().try_for_each(Taken::enter_repair))?;
        let mut frozen = map_parts(taken, |part| {
            let each = part.iter_mut().map(|taken| taken.capture(None));
            each.collect::<Result<Vec<_>, _>>()
        })?
        .concat();
        for _ in 0..ROUNDS {
            let mut changed = self.take_callers(datapath, by)?;
            for (taken, frozen) in self.taken.iter_mut().zip(&mut frozen) {
                if taken.has_received()? {
                    changed = true;
                    *frozen = taken.capture(Some(frozen))?;
                }
            }
            if !changed {
                for frozen in &mut frozen {
                    if let SocketState::Listening { callers, .. } = &mut frozen.state {
                        *callers = self.callers.of(frozen.key);
                    }
                }
                let closed_ends = lone::closed_ends(&self.taken, &frozen, &self.planned)?;
                let (mut portals, mut hints) = match datapath.is_scoped() {
                    true => Default::default(),
                    false => (datapath.portals(&self.held)?, datapath.hints(&self.held)?),
                };
                for (taken, frozen) in self.taken.iter().zip(&mut frozen) {
                    if !taken.mute()? {
                        let socket = taken.socket(&self.planned);
                        self.muted.extend(socket.into_iter().flat_map(endpoints::of));
                    }
                    frozen.hints = hints.remove(&taken.look.port).unwrap_or_default();
                    frozen.portals = portals.remove(&taken.look.port).unwrap_or_default();
                    taken.check_waiting(&frozen.state)?;
                }
                datapath.mute(&self.muted, true)?;
                frozen.extend(closed_ends);
                return Ok(frozen);
            }
        }
        let why = "packets come in for its sockets though they are held";
        Err(LeaveError::Obstacles(vec![obstacle::obstacle(
            owners[0].pid,
            "network",
            "the inside address",
            why,
            "this should not be; please report it",
        )]))
    }

    /// Copies a descriptor of each socket, and checks the socket again: it may have been bound or connected since the
    /// plan was made.
    fn take(&mut self, datapath: &Datapath, owners: &[Owner<'_>], mut early: EarlyLooks) -> Result<(), LeaveError> {
        // Keys are consecutive numbers, and each worker of a server repeats them.
        let mut seen = Vec::new();
        let mut is_first = |key: usize| {
            seen.resize(seen.len().max(key + 1), false);
            !std::mem::replace(&mut seen[key], true)
        };
        let mut wanted = Vec::new();
        for owner in owners {
            let table = Table::of(owner.host).map_err(kernel(owner.pid, -1))?;
            for (key, number, flags, _) in owner.sockets().filter(|(key, ..)| is_first(*key as usize)) {
                let looked = early
                    .0
                    .remove(&key)
                    .filter(|(host, at, ..)| (*host, *at) == (owner.host, number));
                let (fd, looked) = match looked {
                    Some((_, _, fd, looked)) => (fd, Some(looked)),
                    None => (table.take(number).map_err(kernel(owner.pid, number))?, None),
                };
                wanted.push((*owner, key, number, flags, self.planned.get(&key), fd, looked));
            }
        }
        // They get negative numbers, which no descriptor has.
        for ((key, fd), number) in std::mem::take(&mut self.in_flight).into_iter().zip(1..) {
            let mut listed = owners.iter().flat_map(|owner| {
                owner
                    .files
                    .descriptions
                    .iter()
                    .map(move |description| (owner, description))
            });
            if let Some((owner, description)) = listed.find(|(_, description)| description.key == key)
                && is_first(key as usize)
            {
                wanted.push((
                    *owner,
                    key,
                    -number,
                    description.flags,
                    self.planned.get(&key),
                    fd,
                    None,
                ));
            }
        }
        let looked = map_parts(&mut wanted, |part| -> Result<Vec<_>, LeaveError> {
            let each = part.iter_mut().map(|(owner, key, number, flags, seen, fd, looked)| {
                let looked = match looked.take() {
                    Some(looked) => looked,
                    None => look_at((owner.pid, owner.host), *number, fd, *seen, false, datapath.inside())?,
                };
                Ok(looked.map(|looked| (*key, *flags, looked)))
            });
            each.collect::<Result<Vec<_>, _>>()
        })?;
        let mut obstacles = Vec::new();
        for ((owner, _, number, _, _, fd, _), looked) in wanted.into_iter().zip(looked.into_iter().flatten()) {
            match looked {
                Ok((key, flags, look)) => self.taken.push(Taken {
                    owner: (owner.pid, number),
                    host: owner.host,
                    key,
                    flags,
                    fd,
                    look,
                    in_repair: false,
                    info: None,
                    queued: 0,
                    window: None,
                    may_send: false,
                }),
                Err(obstacle) => obstacles.push(*obstacle),
            }
        }
        match obstacles.is_empty() {
            true => Ok(()),
            false => Err(LeaveError::Obstacles(obstacles)),
        }
    }

    /// Takes the callers out of all listening sockets and captures them. Returns whether there was anything new.
    fn take_callers(&mut self, datapath: &Datapath, by: MoveId) -> Result<bool, LeaveError> {
        let listening: Vec<&Taken> = self.taken.iter().filter(|taken| taken.look.listening).collect();
        let Some(first) = listening.first() else {
            return Ok(false);
        };
        self.callers.open(datapath, self.member).map_err(first.kernel())?;
        let ports: BTreeSet<u16> = listening.iter().map(|taken| taken.look.port).collect();
        let member = self.member;
        let hears_all = |port| {
            let mut same = listening.iter().filter(|taken| taken.look.port == port);
            same.all(|taken| !may_have_overflowed(member, taken.fd.as_fd()))
        };
        // Check handshakes first, and complete connections after that. In this order, none is missed between the two.
        if let Some((port, from)) = self.callers.half_way(&ports, hears_all).map_err(first.kernel())? {
            return Err(LeaveError::Obstacles(vec![obstacle::passing(obstacle::obstacle(
                first.owner.0,
                "network",
                format_args!("port {port}"),
                format!("a connection from {from} is being opened"),
                "try again in a moment",
            ))]));
        }
        let mut flows = BTreeSet::new();
        for taken in &listening {
            if tcp::info(taken.fd.as_fd()).map_err(taken.kernel())?.waiting == 0 {
                continue;
            }
            let can_be_taken = self.callers.can_be_taken();
            let ends = lone::loopback_ends(self.taken.iter().filter_map(|taken| taken.socket(&self.planned)));
            let moves = |from, to| ends.contains(&(from, to));
            if !can_be_taken
                || self
                    .callers
                    .has_staying(taken.look.port, moves)
                    .map_err(taken.kernel())?
            {
                let why = match can_be_taken {
                    true => lone::STAYING_CALLER,
                    false => {
                        "connections wait in it that the program has not accepted yet, and this kernel cannot have them wait elsewhere"
                    }
                };
                let hint = "try again when it has; `dunlin doctor` says what the kernel lacks";
                return Err(taken.refuse("a listening socket", why, hint));
            }
            let at = (taken.key, (taken.host, taken.owner.1));
            let news = self.callers.take(datapath, by, at, taken.fd.as_fd());
            flows.extend(news.map_err(taken.kernel())?);
        }
        let ((pid, number), failed) = (first.owner, first.kernel());
        self.hold_more(datapath, by, flows)?;
        self.callers.capture().map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                let why = "a connection with an urgent byte waits in it that the program has not accepted yet";
                LeaveError::Obstacles(vec![obstacle::descriptor(
                    pid,
                    number,
                    "a listening socket",
                    why,
                    "try again when it has",
                )])
            }
            _ => failed(error),
        })
    }

    /// The windows of the sockets that [`Leaving::capture`] has returned.
    pub fn windows(&self, captured: &[FrozenSocket]) -> io::Result<Option<Windows>> {
        let network = File::open(ProcDir::process(self.member).path("ns/net"))?;
        let described = captured.iter().filter_map(|frozen| {
            let socket = frozen.changed.as_ref().or_else(|| self.planned.get(&frozen.key))?;
            Some((socket, frozen))
        });
        Windows::of(network.as_fd(), described)
    }

    /// Restores the sockets on this node. After this, the processes may run.
    pub fn put_back(&mut self, datapath: &Datapath) {
        self.in_flight.clear();
        self.callers.put_back(datapath);
        if let Err(error) = datapath.mute(&std::mem::take(&mut self.muted), false) {
            tracing::error!(%error, "connections stay muted until their hold ends");
        }
        for taken in std::mem::take(&mut self.taken) {
            if taken.in_repair
                && let Err(error) = tcp::leave_repair(taken.fd.as_fd(), taken.look.reuse, taken.window)
            {
                let (pid, number) = taken.owner;
                tracing::error!(%pid, number, %error, "a socket could not be put back as it was");
            }
        }
    }

    /// Delivers the held packets here. Call it after [`Leaving::put_back`].
    pub fn release(&mut self, datapath: &Datapath) {
        self.end_holds("released", |hold| datapath.release(hold));
    }

    fn end_holds(&mut self, how: &str, end: impl Fn(&Hold) -> Result<(), EdgeError>) {
        for error in self.holds.drain(..).filter_map(|hold| end(&hold).err()) {
            tracing::error!(%error, "held packets could not be {how}");
        }
        self.held.clear();
        self.own.clear();
        self.callers.close();
    }

    /// Gives up the sockets, because they are on another node now. They are closed, without telling their peers, with
    /// the old process or soon after it.
    pub fn leave(&mut self, datapath: &Datapath) {
        self.callers.leave(datapath);
        let connections = self
            .taken
            .drain(..)
            .filter(|taken| taken.tcp_state() == Some(tcp::State::Established));
        self.closer = Closer::start(connections.map(|taken| taken.fd).collect());
    }

    /// Sends the held packets to the node `to`. Call it after that node has said that the processes run there.
    pub fn hand_over(&mut self, datapath: &Datapath, to: Slot) {
        self.end_holds("handed over", |hold| datapath.hand_over(hold, to));
        if let Some(closer) = self.closer.take() {
            closer.finish();
        }
    }
}

/// The port that a socket is bound to, and whether it is connected.
fn own_port(socket: &Socket) -> Option<(u16, bool)> {
    Some((socket.local?.port(), socket.remote.is_some()))
}
