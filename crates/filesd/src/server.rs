//! Carries out the calls of other nodes on this node's files.
//!
//! Each busy connection has a thread. A call names one component of a path, and follows no link. So it cannot leave the nest's
//! root directory.

mod authors;
pub(crate) mod blocker;
mod covers;
mod data;
pub(crate) mod followers;
mod grants;
pub(crate) mod guards;
mod holdings;
mod leases;
mod listings;
mod lockouts;
mod locks;
mod mounts;
mod movable;
mod names;
mod natives;
mod nodes;
mod offsets;
mod oplocks;
mod positions;
mod rhythm;
mod sizes;
mod table;
mod traces;
mod turns;
mod turnstile;
mod watches;

pub(crate) use holdings::Staged;
pub use holdings::{HeldFile, SessionState};
pub(crate) use movable::Movable;
pub(crate) use table::Numbering;
pub(crate) use turnstile::Passage;

use crate::daemon::Daemon;
use crate::outlet::Outlet;
use crate::reactor::{self, LINGER};
use covers::Covers;
use dunlin_files::barrier::Flag;
use dunlin_files::errno;
use dunlin_files::local::{file_system, link_of};
use dunlin_files::wire::{
    FileAnswer, FileCall, FileReply, FileRequest, Greeting, MAX_FRAME, MAX_LANES, OWN_OFFSET, ROOT, Stamp,
};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::traces::RemoteTraces;
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use dunlin_sys::sigwait::SignalFd;
use dunlin_transport::Channel;
use grants::Coherence;
use guards::Guards;
use offsets::Offsets;
use oplocks::Oplocks;
use rustix::event::PollFlags;
use rustix::io::{Errno, Result};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use table::Table;
use traces::Traces;
use watches::Watches;

/// How long a client may pause within a frame.
const PATIENCE: Duration = Duration::from_secs(30);
/// The most nodes and names that a client may cache.
const MOST_ROOM: u64 = 1 << 16;

/// This node's file root, or a volume, as clients use it.
pub(crate) struct Server {
    pub table: Table,
    pub covers: Covers,
    /// `None` for a file root.
    pub movable: Option<Movable>,
    pub offsets: Offsets,
    pub guards: Guards,
    /// `None` if no client may cache.
    coherence: Option<Arc<Coherence>>,
    oplocks: Arc<Oplocks>,
    /// `None` for a volume.
    traces: Option<Traces>,
    sessions: Mutex<BTreeMap<Slot, Arc<Session>>>,
}

/// What the server keeps for one client.
struct Session {
    client: u64,
    holder: u64,
    /// The number and the reply of the last request of each lane. A lane is locked while its request is carried out.
    lanes: Vec<Mutex<(u64, Vec<u8>)>>,
    outlet: Outlet,
}

impl Session {
    fn new(client: u64, holder: u64) -> Arc<Session> {
        Arc::new(Session {
            client,
            holder,
            lanes: (0..MAX_LANES).map(|_| Mutex::default()).collect(),
            outlet: Outlet::default(),
        })
    }
}

/// One call of a client.
struct CallContext<'a> {
    table: &'a Table,
    covers: &'a Covers,
    movable: Option<&'a Movable>,
    offsets: &'a Offsets,
    guards: &'a Guards,
    coherence: Option<&'a Coherence>,
    oplocks: &'a Arc<Oplocks>,
    holder: u64,
    rights: Option<&'a Rights>,
    /// Whether the client is on this node.
    is_local: bool,
}

impl Server {
    /// `root` is the nest's root directory, and `breaks` has the signal of leases.
    pub fn new(root: OwnedFd, breaks: SignalFd, daemon: Arc<Daemon>, flag: Arc<Flag>) -> Result<Server> {
        let coherence = Coherence::start(&root, breaks, daemon.clone());
        let coherence =
            coherence.inspect_err(|error| tracing::warn!(%error, "other nodes cannot cache this node's files"));
        Ok(Server {
            table: Table::new(root)?.with_subvolumes(),
            covers: Covers::default(),
            movable: None,
            offsets: Offsets::new(flag),
            guards: Guards::default(),
            coherence: coherence.ok(),
            traces: Some(Traces::new(daemon.clone())),
            oplocks: Oplocks::new(daemon),
            sessions: Mutex::default(),
        })
    }

    pub fn watches(&self) -> Option<&Watches> {
        self.coherence.as_deref().map(|it| &it.watches)
    }

    /// Closes everything of the nodes that are not listed.
    pub fn keep_only(&self, living: &[Slot]) {
        let mut sessions = lock(&self.sessions);
        let (kept, dead) = std::mem::take(&mut *sessions)
            .into_iter()
            .partition(|(node, _)| living.contains(node));
        *sessions = kept;
        drop(sessions);
        BTreeMap::into_values(dead).for_each(|session| self.end(&session));
    }

    /// See [`Order::TakeHome`](dunlin_files::control::Order::TakeHome).
    pub fn take_home(&self, node: u64, from: Slot) -> Result<()> {
        self.oplocks.take_home(&self.table, node, self.holder_of(from))
    }

    /// See [`Order::HasLockouts`](dunlin_files::control::Order::HasLockouts).
    pub fn has_lockouts(&self) -> bool {
        self.oplocks.lockouts.has_any()
    }

    /// See [`Order::TakeTraces`](dunlin_files::control::Order::TakeTraces).
    pub fn take_traces(&self) -> Vec<RemoteTraces> {
        self.traces.as_ref().map(Traces::take).unwrap_or_default()
    }

    /// See [`Order::AwaitedFile`](dunlin_files::control::Order::AwaitedFile).
    pub fn awaited_by(&self, thread: i32) -> Result<OwnedFd> {
        self.oplocks.lockouts.awaited_by(thread)
    }

    /// See [`Order::DenyOpen`](dunlin_files::control::Order::DenyOpen).
    pub fn deny_open(&self, thread: i32) -> Result<()> {
        self.oplocks.lockouts.deny(thread)
    }

    /// See [`Order::LendOpening`](dunlin_files::control::Order::LendOpening).
    pub fn lend(&self, holder: u64, node: u64, file: OwnedFd) -> Result<u64> {
        // The locks come first. On NFS or FUSE, fstatfs(2) waits for a server, and the program is frozen.
        let held = locks::all_of(&file)?;
        let is_lock_file = held.iter().any(|(_, lock)| lock.write == Some(true)) && file_system(&file).is_none();
        let number = self.table.lend_opening(holder, node, file)?;
        let opening = self.table.opening(number)?;
        opening.writes_through.fetch_or(is_lock_file, Ordering::Relaxed);
        opening.may_have_locks.store(true, Ordering::Relaxed);
        opening.was_locked.fetch_or(!held.is_empty(), Ordering::Relaxed);
        if self.movable.is_some() && self.table.any_node(node)?.kind.is_dir() {
            *lock(&opening.unlisted) = positions::Unlisted::of(&opening.file)?;
        }
        Ok(number)
    }

    /// See [`Order::ReclaimOpening`](dunlin_files::control::Order::ReclaimOpening).
    pub fn reclaim(&self, number: u64) -> Result<OwnedFd> {
        let opening = self.table.opening(number)?;
        opening.was_reclaimed.store(true, Ordering::SeqCst);
        opening.file.try_clone().map_err(errno)
    }

    pub fn holder_of(&self, node: Slot) -> Option<u64> {
        lock(&self.sessions).get(&node).map(|it| it.holder)
    }

    /// Answers a client until the connection ends. It returns early if that is idle, and another thread goes on later.
    pub fn serve(self: Arc<Self>, from: Slot, mut channel: Channel) -> io::Result<()> {
        channel.set_read_timeout(Some(PATIENCE))?;
        channel.set_write_timeout(Some(PATIENCE))?;
        let greeting: Greeting = frame::read_within(&mut channel, MAX_FRAME)?;
        let session = self.session(from, &greeting);
        if greeting.follows {
            let watches = self.watches().ok_or(io::ErrorKind::Unsupported)?;
            return watches.serve(session.holder, channel, || self.room());
        }
        self.answer_calls(from, session, channel)
    }

    fn answer_calls(self: Arc<Self>, from: Slot, session: Arc<Session>, mut channel: Channel) -> io::Result<()> {
        // The umask of this thread is that of the caller.
        dunlin_sys::namespace::unshare_directories()?;
        loop {
            while !channel.is_readable() {
                if !dunlin_sys::poll::until(&channel, PollFlags::IN, Instant::now() + LINGER)? {
                    reactor::on_input(channel, "server", move |channel| {
                        if let Err(error) = self.answer_calls(from, session, channel) {
                            tracing::debug!(node = %from, %error, "a connection has ended");
                        }
                    });
                    return Ok(());
                }
            }
            let request: FileRequest = frame::read_within(&mut channel, MAX_FRAME)?;
            let pass = self.admit(from, &request.call, PATIENCE)?;
            let lane = session.lanes.get(request.lane as usize);
            let mut last = lock(lane.ok_or(io::ErrorKind::InvalidData)?);
            // An older request comes from a connection that the client has given up.
            if request.number < last.0 || !self.table.has_holder(session.holder) {
                return Ok(());
            }
            if request.number > last.0 {
                let context = self.context(&session, request.rights.as_ref());
                let answer = |call| context.answer(call, request.known);
                let answer = context.answer_traced(self.traces.as_ref(), request.call, answer);
                let reply: FileReply = answer.map_err(Errno::raw_os_error);
                *last = (request.number, frame::encode(&reply)?);
            }
            drop(pass);
            session.outlet.send(&mut channel, &last.1)?;
        }
    }

    fn session(&self, from: Slot, greeting: &Greeting) -> Arc<Session> {
        let mut sessions = lock(&self.sessions);
        if let Some(session) = sessions.get(&from).filter(|known| known.client == greeting.client) {
            return session.clone();
        }
        let session = Session::new(greeting.client, self.table.add_holder());
        let context = self.context(&session, None);
        for path in &greeting.pins {
            // A directory that is gone gives ESTALE.
            let _ = dunlin_files::names_of(path)
                .try_fold(ROOT, |parent, name| context.find(parent, name).map(|it| it.node));
        }
        let old = sessions.insert(from, session.clone());
        drop(sessions);
        if let Some(old) = old {
            self.end(&old);
        }
        session
    }

    fn end(&self, session: &Session) {
        self.watches().inspect(|it| it.forget(session.holder));
        self.table.remove_holder(session.holder);
        self.offsets.prune(&self.table);
        self.oplocks.give_back(|party| party.0 == session.holder, true);
        self.oplocks.end_sizes(|party| party.0 == session.holder);
    }

    fn context<'a>(&'a self, session: &Session, rights: Option<&'a Rights>) -> CallContext<'a> {
        CallContext {
            table: &self.table,
            covers: &self.covers,
            movable: self.movable.as_ref(),
            offsets: &self.offsets,
            guards: &self.guards,
            coherence: self.coherence.as_deref(),
            oplocks: &self.oplocks,
            holder: session.holder,
            rights,
            is_local: false,
        }
    }

    /// The caches of all clients leave a user half of his descriptors.
    fn room(&self) -> u32 {
        let clients = lock(&self.sessions).len().max(1) as u64;
        (self.table.share() / 2 / clients).min(MOST_ROOM) as u32
    }
}

impl CallContext<'_> {
    /// Carries out a call, and keeps the caches of the clients in step with it.
    fn answer(&self, call: FileCall, known: Option<Stamp>) -> Result<FileAnswer> {
        match self.oplocks.admit(self.table, self.holder, &call) {
            Ok(Some(turn)) => turn.take(self.table, || self.answer_in_turn(call, known)),
            Ok(None) => self.answer_in_turn(call, known),
            Err(_) => Ok(FileAnswer::Deferred(Box::new(call))),
        }
    }

    fn answer_in_turn(&self, call: FileCall, known: Option<Stamp>) -> Result<FileAnswer> {
        use FileCall::{Allocate, Locate, Lock, Patch, Write};
        let Some(watches) = self.coherence.map(|it| &it.watches) else {
            return self.carry_out(call);
        };
        if known.is_some_and(|known| !watches.has_right_names(self.holder, known)) {
            return Err(Errno::STALE);
        }
        // The caller's kernel knows of its own change, and holds the locks that an invalidation would need.
        let except = match call {
            Lock { .. } | Locate(_) => None,
            Allocate { .. } | Patch { .. } | Write { .. } => Some(self.holder),
            _ if call.changes_nodes() => Some(self.holder),
            _ => return self.carry_out(call),
        };
        self.carry_out_as_author(watches, call)
            .inspect(|_| watches.settle(except))
    }

    fn carry_out(&self, call: FileCall) -> Result<FileAnswer> {
        use FileAnswer::{Bytes, Created, Done, Entries, Locks, Node, Number, Space};
        let (table, holder, done) = (self.table, self.holder, |()| Done);
        if let FileCall::Read { offset: OWN_OFFSET, .. }
        | FileCall::Write {
            offset: Some(OWN_OFFSET),
            ..
        } = call
        {
            self.offsets.note_use();
        }
        match call {
            FileCall::Lookup(at) => self.look_up(&at),
            FileCall::Survey { directory, most } => self.prefetch(directory, most).map(FileAnswer::Surveyed),
            FileCall::Hold(node) => self.hold(node).map(Node),
            FileCall::Forget(generation, nodes) => {
                if generation == holder {
                    table.forget(holder, &nodes);
                }
                Ok(Done)
            }
            FileCall::Locate(node) => nodes::path_of(&table.any_node(node)?.file).map(Bytes),
            FileCall::Attributes(node) => self.granted_attributes(node).map(Node),
            FileCall::Digest(opening) => self.digest(opening),
            FileCall::Renew(opening) => self.renew(opening).map(Node),
            FileCall::Change { node, opening, change } => self.change(node, opening, change).map(Node),
            FileCall::ReadLink(node) => self.read_link(node).map(Bytes),
            FileCall::Space(node) => self.space(node).map(Space),
            FileCall::Make { at, what, umask } => self.make(&at, &what, umask).map(Node),
            FileCall::Remove { at, is_directory } => self.remove(&at, is_directory).map(done),
            FileCall::Rename { from, to, flags } => self.rename(&from, &to, flags).map(done),
            FileCall::GetExtended { node, name } => self.get_extended(node, name.as_deref()).map(Bytes),
            FileCall::SetExtended {
                node,
                name,
                value,
                flags,
            } => self.set_extended(node, &name, value.as_deref(), flags).map(done),
            FileCall::Open { node, flags } => self.open(node, flags),
            FileCall::Create { at, flags, mode, umask } => self
                .create(&at, flags, mode, umask)
                .map(|(node, opening)| Created(node, opening)),
            FileCall::Adopt(openings) => table
                .adopt(holder, &openings)
                .map(|()| Bytes(self.kinds_of_locks(&openings))),
            FileCall::Close(opening) => {
                table.close(holder, opening);
                self.offsets.prune(table);
                Ok(Done)
            }
            FileCall::Permit {
                opening,
                writes,
                wants_sizes,
            } => {
                let opening = table.held_opening(holder, opening)?;
                if wants_sizes {
                    self.oplocks.watch(table, (holder, opening.node), &opening.file)?;
                }
                self.oplocks
                    .take(table, (holder, opening.node), &opening.file, writes)?;
                if wants_sizes {
                    self.oplocks
                        .send_sizes(table.any_node(opening.node)?.key.inode(), (holder, opening.node));
                }
                let size = table::stat_of(&opening.file).map_or(0, |it| it.stx_size);
                let asks = writes && wants_sizes;
                let beside = asks.then(|| natives::have_open(table, &opening.file)).flatten();
                Ok(beside.map_or(Number(size), |has_writer| FileAnswer::Beside { size, has_writer }))
            }
            FileCall::GiveBack {
                node,
                leaves,
                is_closed,
            } => {
                if is_closed {
                    self.oplocks.end_sizes(|party| party == (holder, node));
                }
                self.oplocks.give_back(|party| party == (holder, node), leaves);
                Ok(Done)
            }
            FileCall::AwaitRecalls => Ok(self.oplocks.tell(holder)),
            FileCall::Read {
                opening,
                offset,
                length,
            } => self.read(opening, offset, length).map(Bytes),
            FileCall::Write { opening, offset, bytes } => self.write(opening, offset, &bytes).map(Number),
            FileCall::Patch {
                opening,
                offset,
                bytes,
                mask,
            } => self.patch(opening, offset, &bytes, &mask).map(Number),
            FileCall::Sync {
                opening,
                is_data_only,
                reach,
            } => self.sync(opening, is_data_only, reach).map(done),
            FileCall::List {
                opening,
                offset,
                length,
            } => self.list(opening, offset, length).map(Entries),
            FileCall::Allocate {
                opening,
                mode,
                offset,
                length,
            } => self.allocate(opening, mode, offset, length).map(done),
            FileCall::Seek {
                opening,
                offset,
                is_to_hole,
            } => self.seek(opening, offset, is_to_hole).map(Number),
            FileCall::Offset { opening, seek } => self.offsets.get(table, holder, opening, seek).map(Number),
            FileCall::AwaitOffsets(_) => Ok(self.offsets.tell(table, holder)),
            FileCall::Lease(opening, wanted) => self.lease(opening, wanted).map(FileAnswer::Lease),
            FileCall::SettleOffsets => {
                self.offsets.settle(table, Some(holder));
                Ok(Done)
            }
            FileCall::Lock {
                opening,
                locker,
                lock,
                pid,
            } => {
                self.lock(opening, locker, lock, pid)?;
                self.offsets.settle(table, None);
                Ok(Done)
            }
            FileCall::TestLock {
                opening,
                locker,
                lock,
                wants_pid,
            } => Ok(match self.test_lock(opening, locker, lock)? {
                Some((found, Some(pid))) if wants_pid => FileAnswer::LockOf(found, pid),
                found => Locks(Vec::from_iter(found.map(|it| it.0))),
            }),
            FileCall::Records { node, process } => self.records(node, process).map(Locks),
            FileCall::ReleaseRecords { node, process } => {
                table.remove_records((holder, node, process));
                Ok(Done)
            }
        }
    }

    /// Runs `act` with the rights of the calling process.
    fn as_caller<T>(&self, act: impl FnOnce() -> Result<T>) -> Result<T> {
        match self.rights {
            Some(rights) => rights.lend(act).map_err(errno)?,
            None => act(),
        }
    }

    fn user(&self) -> u32 {
        self.rights.map_or(0, |rights| rights.user)
    }
}
