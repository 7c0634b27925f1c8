//! This node's part in a volume: its directory, its server while this node is the owner, and the copy to the next owner.
//! See docs/design/volumes.md.
//!
//! The daemon decides, by the register and by the [`Standing`] that it gets here.

mod ballast;
mod census;
mod content;
mod disk;
mod lead;
mod outsiders;
mod packing;
mod plain;
mod receiver;
mod renaming;
mod sender;
mod staging;
pub mod steps;
mod tree;
mod window;
mod writeback;

pub(crate) use lead::{Aim, Leader};

use crate::daemon::Daemon;
use crate::server::{Echoes, Passage, Server};
use disk::{COPY, Disk, SPARE};
use dunlin_files::control::{VolumeSetup, VolumeStatus, Wish};
use dunlin_files::wire::{FileReply, FileRequest, Greeting, MAX_FRAME};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, Standing, VolumeId, VolumeRole};
use dunlin_sys::mutex::{lock, lock_after};
use dunlin_transport::Channel;
use lead::Lead;
use outsiders::{Fence, Outsiders};
use receiver::{Receiver, tell};
use rustix::io::Errno;
use sender::{Original, PATIENCE};
use std::io::{self, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};
use steps::{CopyStep, Receipt};
use tree::Tree;

/// How long another node may be ahead of this one with the news of a vote.
const NEWS_WITHIN: Duration = Duration::from_secs(2);
/// How long files are counted before a move. The copy counts them all.
const MEASURE_WITHIN: Duration = Duration::from_millis(500);

pub(crate) struct Volume {
    /// This node.
    pub own: Slot,
    disk: Disk,
    daemon: Arc<Daemon>,
    /// The server of this node's file root.
    root: Arc<Server>,
    state: Mutex<State>,
    changed: Condvar,
    left: AtomicU64,
    pub echoes: Arc<Echoes>,
}

struct State {
    standing: Standing,
    /// With a whole copy, it has the clients of the owner, and holds their calls.
    server: Option<Arc<Server>>,
    work: Option<Work>,
    /// Whether calls fail, because the files are missing or the volume was released.
    is_lost: bool,
    /// Why the last copy to another node has failed.
    failure: Option<(Slot, String)>,
    /// While the volume is offered.
    fence: Option<Fence>,
    /// Steers the next copy.
    lead: Weak<Lead>,
    /// It lives while the daemon lets programs past the view.
    bypass: Weak<()>,
    wish: plain::ViewWish,
}

/// What a thread does to the disk.
enum Work {
    Sending(Slot, TcpStream),
    Receiving(Slot, TcpStream),
    Pruning,
}

impl State {
    fn can_send(&self) -> bool {
        self.standing.role == VolumeRole::Serving && self.work.is_none() && self.bypass.strong_count() == 0
    }

    fn end_server(&mut self) {
        if let Some(server) = self.server.take() {
            server.set_passage(Passage::Ended);
            server.keep_only(&[]);
        }
        self.standing.role = VolumeRole::Idle;
        self.fence = None;
    }
}

/// Answers a client on another node until the connection ends. Without the volume, its call fails.
pub(crate) fn answer(volume: Option<Arc<Volume>>, from: Slot, mut channel: Channel) -> io::Result<()> {
    match volume.ok_or(Errno::IO).and_then(|it| it.server(NEWS_WITHIN)) {
        Err(Errno::IO) => channel.set_read_timeout(Some(NEWS_WITHIN))?,
        server => return server?.serve(from, channel),
    }
    frame::read_within::<Greeting>(&mut channel, MAX_FRAME)?;
    frame::read_within::<FileRequest>(&mut channel, MAX_FRAME)?;
    frame::write(&mut channel, &FileReply::Err(Errno::IO.raw_os_error()))?;
    channel.flush()
}

impl Volume {
    pub fn open(
        id: VolumeId,
        setup: VolumeSetup,
        directory: &OwnedFd,
        (daemon, root): (Arc<Daemon>, Arc<Server>),
    ) -> io::Result<Volume> {
        // Nobody has a file of a new overlay open, and its listing would make a container's start grow with its image.
        if setup.is_new && !setup.is_layer {
            let deadline = Instant::now() + MEASURE_WITHIN;
            let files = Tree {
                top: directory,
                user: setup.user,
            }
            .scan(|_| Ok(Instant::now() < deadline))?
            .files;
            let nodes = root
                .table
                .all_openings()
                .into_iter()
                .filter_map(|it| root.table.any_node(it.1.node).ok());
            if nodes.map(|it| it.key.inode()).any(|file| files.contains_key(&file)) {
                return Err(io::Error::other("a program on another node has one of its files open"));
            }
        }
        let (disk, copy, epoch) = Disk::open(directory, id, setup)?;
        let standing = Standing {
            copy,
            epoch,
            role: VolumeRole::Idle,
        };
        let (echoes, woken) = (Arc::<Echoes>::default(), daemon.clone());
        echoes
            .wake
            .get_or_init(|| Box::new(move || _ = woken.wish(Wish::Echoes(id))));
        Ok(Volume {
            echoes,
            own: setup.own,
            disk,
            daemon,
            root,
            state: Mutex::new(State {
                standing,
                server: None,
                work: None,
                is_lost: false,
                failure: None,
                fence: None,
                lead: Weak::new(),
                bypass: Weak::new(),
                wish: Default::default(),
            }),
            changed: Condvar::new(),
            left: AtomicU64::new(0),
        })
    }

    pub fn directory(&self) -> io::Result<OwnedFd> {
        self.disk.tree().top.try_clone()
    }

    pub fn status(&self) -> VolumeStatus {
        let state = lock(&self.state);
        VolumeStatus {
            standing: state.standing,
            sending: match state.work {
                Some(Work::Sending(to, _)) => Some((to, self.left())),
                _ => None,
            },
            failure: state.failure.clone(),
            // To find an emptied directory empty can take long, and the vote waits for this.
            has_old_copy: state.standing.role == VolumeRole::Idle
                && self.disk.has_copy()
                && !matches!(state.work, Some(Work::Receiving(..))),
            has_open_files: state.server.as_ref().is_some_and(|it| it.table.has_openings()),
            wants_view: state.wish.is_open,
        }
    }

    /// The bytes that are left of the present round.
    pub fn left(&self) -> u64 {
        self.left.load(Ordering::Relaxed)
    }

    pub fn await_handover(&self, within: Duration) {
        let is_leaving = |it: &State| {
            matches!(it.work, Some(Work::Sending(..))) || matches!(it.standing.role, VolumeRole::Offered(_))
        };
        drop(lock_after(&self.state, &self.changed, within, is_leaving));
    }

    /// Lets the next copy to this node go ahead of a move. That of the last move may be about to end.
    pub fn lead(&self, to: Slot) -> io::Result<Leader> {
        let mut state = lock_after(&self.state, &self.changed, NEWS_WITHIN, |it| !it.can_send());
        let lead = state.can_send().then(|| Arc::new(Lead::new(to))).ok_or(Errno::BUSY)?;
        state.lead = Arc::downgrade(&lead);
        self.disk.ballast.ease();
        Ok(Leader(lead))
    }

    /// EAGAIN if this node has none in time, and EIO if it will have none.
    pub fn server(&self, within: Duration) -> Result<Arc<Server>, Errno> {
        let state = lock_after(&self.state, &self.changed, within, |it| {
            it.server.is_none() && !it.is_lost
        });
        state
            .server
            .clone()
            .ok_or(if state.is_lost { Errno::IO } else { Errno::AGAIN })
    }

    /// Closes everything of the other nodes that are not listed.
    pub fn keep_only(&self, living: &[Slot]) {
        let state = lock(&self.state);
        if let Some(Work::Sending(node, socket) | Work::Receiving(node, socket)) = &state.work
            && !living.contains(node)
        {
            let _ = socket.shutdown(Shutdown::Both);
        }
        if let Some(server) = &state.server {
            server.keep_only(&[living, &[self.own]].concat());
        }
    }

    /// The state, if it is still what the daemon has decided by.
    fn unchanged(&self, seen: Standing) -> io::Result<MutexGuard<'_, State>> {
        let state = lock(&self.state);
        self.changed.notify_all();
        (state.standing == seen && state.work.is_none())
            .then_some(state)
            .ok_or(Errno::AGAIN.into())
    }

    fn store(&self, state: &mut State, copy: CopyKind, epoch: u64) -> io::Result<()> {
        self.disk.store(copy, epoch)?;
        (state.standing.copy, state.standing.epoch) = (copy, epoch);
        Ok(())
    }

    pub fn serve(self: &Arc<Self>, seen: Standing, epoch: u64) -> io::Result<()> {
        let mut state = self.unchanged(seen)?;
        let server = match &state.server {
            Some(server) => server.clone(),
            None => self.new_server()?,
        };
        if seen.copy == CopyKind::Whole {
            self.disk.bring_up()?;
            let store = || {
                self.disk
                    .sync_entries()
                    .and_then(|()| self.store(&mut state, CopyKind::Live, epoch))
            };
            server.table.settle_change_times(|| self.disk.stamp(), store)?;
        } else {
            self.store(&mut state, CopyKind::Live, epoch)?;
        }
        // The disk may be full when the files are set aside. If it is full now, they are served nevertheless.
        let _ = self.disk.aside(COPY);
        server.set_passage(Passage::Open);
        state.fence = None;
        (state.server, state.standing.role, state.is_lost) = (Some(server), VolumeRole::Serving, false);
        Ok(())
    }

    fn outsiders(&self) -> Outsiders<'_> {
        Outsiders {
            tree: self.disk.tree(),
            root: &self.root,
            daemon: &self.daemon,
        }
    }

    pub fn cede(&self, seen: Standing, epoch: u64) -> io::Result<()> {
        let mut state = self.unchanged(seen)?;
        // Those that wait would write to the old copy.
        let _fence = state.fence.take().inspect(|it| it.blocker.refuse());
        state.end_server();
        if seen.copy == CopyKind::Live {
            self.disk.unfold(seen.epoch)?;
            self.disk.set_aside()?;
        }
        self.store(&mut state, CopyKind::Old, epoch)
    }

    /// All calls fail from now on.
    pub fn fail(&self) {
        self.keep_only(&[]);
        let mut state = lock(&self.state);
        state.end_server();
        state.is_lost = true;
        self.changed.notify_all();
    }

    /// The register does not have the volume any more.
    pub fn forget(&self) -> io::Result<()> {
        self.fail();
        self.disk.forget()
    }

    /// At least so many bytes the files take. It fails for a file that could not be copied.
    pub fn measure(&self) -> io::Result<u64> {
        let deadline = Instant::now() + MEASURE_WITHIN;
        Ok(self.disk.tree().scan(|_| Ok(Instant::now() < deadline))?.taken())
    }

    /// Fails if a copy of so many bytes would be refused here.
    pub fn check_room(&self, taken: u64) -> io::Result<()> {
        let state = lock(&self.state);
        if state.standing.copy != CopyKind::Old || self.disk.is_placed() {
            return Ok(());
        }
        self.disk.check_empty()?;
        drop(state);
        self.disk.check_room(taken, 0).or_else(|_| {
            let old = Tree {
                top: &self.disk.aside(COPY)?,
                user: 0,
            }
            .scan(|_| Ok(true))?;
            self.disk.check_room(taken, old.taken())
        })
    }

    /// Removes an old copy.
    pub fn prune(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        if state.standing.copy != CopyKind::Old || state.work.is_some() {
            return Err(io::Error::other("its copy may be about to become the volume"));
        }
        state.work = Some(Work::Pruning);
        drop(state);
        let removed = self.disk.remove(COPY).and(self.disk.remove(SPARE));
        lock(&self.state).work = None;
        removed
    }

    /// Begins to copy the volume. In the end it is offered, or has a failure.
    pub fn send(self: &Arc<Self>, to: Slot, channel: Channel) -> io::Result<()> {
        let mut state = lock(&self.state);
        let server = state.server.clone().filter(|_| state.can_send()).ok_or(Errno::AGAIN)?;
        let lead = state.lead.upgrade().filter(|it| it.to == to);
        state.lead = Weak::new();
        let (this, epoch, socket) = (self.clone(), state.standing.epoch, channel.socket().try_clone()?);
        dunlin_sys::threads::spawn("volume", move || {
            let (tree, server, left) = (this.disk.tree(), &*server, &this.left);
            let movable = server.movable.as_ref().expect("the server of a volume");
            let sent = Original {
                tree,
                server,
                movable,
                epoch,
                left,
                outsiders: this.outsiders(),
                lead: lead.as_deref(),
                volume: &this,
            }
            .send(channel);
            let mut state = lock(&this.state);
            state.work = None;
            match &sent {
                Ok(_) => (state.failure, state.standing.role) = (None, VolumeRole::Offered(to)),
                Err(error) if lead.as_ref().is_some_and(|it| it.aim() != Aim::HandOver) => {
                    tracing::info!(%error, "the copy ahead of a move has ended");
                }
                Err(error) => state.failure = Some((to, error.to_string())),
            }
            state.fence = sent.ok().filter(|_| !state.is_lost);
            lead.inspect(|it| it.release_move());
            this.changed.notify_all();
            this.daemon.wish(Wish::Volumes);
        })?;
        state.work = Some(Work::Sending(to, socket));
        Ok(())
    }

    /// Takes a copy from the owner. That sends no step before the first receipt, so no late one of an earlier attempt can
    /// change a whole copy.
    pub fn receive(self: &Arc<Self>, from: Slot, mut channel: Channel) -> io::Result<()> {
        channel.set_read_timeout(Some(PATIENCE))?;
        channel.set_write_timeout(Some(PATIENCE))?;
        let is_busy = |it: &State| it.work.is_some() || it.standing.copy == CopyKind::Live || it.is_lost;
        let mut state = lock_after(&self.state, &self.changed, NEWS_WITHIN, is_busy);
        if is_busy(&state) {
            return tell(
                &mut channel,
                &Receipt::Failed("that node is still busy with its last copy".into()),
            );
        }
        state.work = Some(Work::Receiving(from, channel.socket().try_clone()?));
        drop(state);
        let received = self.take_copy(&mut channel);
        lock(&self.state).work = None;
        self.changed.notify_all();
        tell(
            &mut channel,
            &received.map_or_else(|error| Receipt::Failed(error.to_string()), |()| Receipt::Done),
        )?;
        // A close with unread steps would reset the connection, and the receipt could be lost.
        io::copy(&mut channel, &mut io::sink()).map(drop)
    }

    fn take_copy(self: &Arc<Self>, channel: &mut Channel) -> io::Result<()> {
        tell(channel, &Receipt::Done)?;
        let (first, mut state) = (frame::read_within(channel, MAX_FRAME)?, lock(&self.state));
        let (epoch, taken) = match first {
            CopyStep::Begin(epoch, taken) if epoch >= state.standing.epoch => (epoch, taken),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        state.end_server();
        self.store(&mut state, CopyKind::Old, epoch)?;
        drop(state);
        let server = self.new_server()?;
        let received = Receiver::new(&self.disk, &server).and_then(|it| it.receive(channel, epoch, taken));
        if received.is_err()
            && let Err(error) = self.disk.take_back(epoch)
        {
            tracing::warn!(%error, "an unfinished copy stays in the directory of its volume");
        }
        let mut state = lock(&self.state);
        state.server = Some(server);
        let stored = received.and_then(|()| self.store(&mut state, CopyKind::Whole, epoch));
        stored.inspect_err(|_| state.end_server())
    }
}
