//! This node's part in a volume: its directory, its server while this node is the owner, and the copy to the next owner.
//! See docs/design/volumes.md.
//!
//! The daemon decides, by the register and by the [`Standing`] that it gets here.

mod arrival;
mod ballast;
mod cache;
mod census;
mod content;
mod departure;
mod dirt;
mod disk;
mod lead;
mod outsiders;
mod packing;
mod receiver;
mod record;
mod renaming;
mod rounds;
#[cfg(test)]
mod scratch;
mod sender;
mod staging;
pub mod steps;
mod survey;
mod tree;
mod window;
mod writable;
mod writeback;

pub(crate) use departure::Leader;
pub use disk::Stored;

use crate::daemon::Daemon;
use crate::server::blocker::OpenBlocker;
use crate::server::{Passage, Server};
use disk::{COPY, Disk, SPARE};
use dunlin_files::control::{VolumeSetup, VolumeStatus};
use dunlin_files::wire::{FileReply, FileRequest, Greeting, MAX_FRAME};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, Offer, Standing, VolumeId, VolumeRole};
use dunlin_sys::mutex::{lock, lock_after};
use dunlin_transport::Channel;
use lead::Lead;
use receiver::Arrived;
use rustix::io::Errno;
use std::io::{self, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};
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
}

struct State {
    stored: Stored,
    role: VolumeRole,
    /// With a whole copy, it has the clients of the owner, and holds their calls.
    server: Option<Arc<Server>>,
    work: Option<Work>,
    /// Whether calls fail, because the files are missing or the volume was released.
    is_lost: bool,
    /// Steers the next copy.
    lead: Weak<Lead>,
    /// Whether another node may have a whole copy for the stored offer.
    may_be_whole: bool,
    /// Refuses writers for as long as that is so.
    blocker: Option<Arc<OpenBlocker>>,
    /// The last offer for which the copy here has not become whole, and why.
    withheld: Option<(Offer, String)>,
}

/// What a thread does to the disk.
enum Work {
    Sending(Arc<Lead>, TcpStream),
    Receiving(Slot, TcpStream, Arc<Arrived>),
    Pruning,
}

impl State {
    fn standing(&self) -> Standing {
        Standing {
            copy: self.stored.copy,
            epoch: self.stored.epoch,
            offer: self.stored.offer,
            role: self.role,
        }
    }

    fn end_server(&mut self) {
        if let Some(server) = self.server.take() {
            server.set_passage(Passage::Ended);
            server.keep_only(&[]);
        }
        self.role = VolumeRole::Idle;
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
        let (disk, stored) = Disk::open(directory, id, setup)?;
        Ok(Volume {
            own: setup.own,
            disk,
            daemon,
            root,
            state: Mutex::new(State {
                stored,
                role: VolumeRole::Idle,
                server: None,
                work: None,
                is_lost: false,
                lead: Weak::new(),
                may_be_whole: stored.offer.is_some(),
                blocker: None,
                withheld: None,
            }),
            changed: Condvar::new(),
        })
    }

    pub fn directory(&self) -> io::Result<OwnedFd> {
        self.disk.tree().top.try_clone()
    }

    pub fn status(&self) -> VolumeStatus {
        let state = lock(&self.state);
        VolumeStatus {
            standing: state.standing(),
            sending: match &state.work {
                Some(Work::Sending(lead, _)) => Some((lead.to, lead.left.load(Ordering::Relaxed))),
                _ => None,
            },
            is_receiving: matches!(state.work, Some(Work::Receiving(..))),
            // To find an emptied directory empty can take long, and the vote waits for this.
            has_old_copy: state.stored.copy == CopyKind::Old && !state.stored.is_placed && self.disk.has_copy(),
            has_open_files: state.server.as_ref().is_some_and(|server| server.table.has_openings()),
        }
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
        let peer = match &state.work {
            Some(Work::Sending(lead, socket)) => Some((lead.to, socket)),
            Some(Work::Receiving(node, socket, _)) => Some((*node, socket)),
            Some(Work::Pruning) | None => None,
        };
        if let Some((_, socket)) = peer.filter(|(node, _)| !living.contains(node)) {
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
        (state.standing() == seen && state.work.is_none())
            .then_some(state)
            .ok_or(Errno::AGAIN.into())
    }

    fn store(&self, state: &mut State, stored: Stored) -> io::Result<()> {
        self.disk.write(stored, true)?;
        state.stored = stored;
        Ok(())
    }

    fn new_server(&self) -> io::Result<Arc<Server>> {
        self.root.for_volume(self.directory()?)
    }

    pub fn serve(&self, seen: Standing, epoch: u64) -> io::Result<()> {
        let mut state = self.unchanged(seen)?;
        self.store(&mut state, Stored::of(CopyKind::Live, epoch))?;
        self.disk.tidy()?;
        self.admit_writers(&mut state)?;
        self.open_passage(&mut state)?;
        self.keep_room();
        Ok(())
    }

    fn open_passage(&self, state: &mut State) -> io::Result<()> {
        let server = state.server.clone().map_or_else(|| self.new_server(), Ok)?;
        server.set_passage(Passage::Open);
        state.server = Some(server);
        state.role = VolumeRole::Serving;
        state.is_lost = false;
        self.changed.notify_all();
        Ok(())
    }

    /// The disk may be full when the files are set aside. If it is full now, they are served nevertheless.
    fn keep_room(&self) {
        let _ = self.disk.ballast.take(self.disk.tree().top);
    }

    pub fn cede(&self, seen: Standing, epoch: u64) -> io::Result<()> {
        let mut state = self.unchanged(seen)?;
        state.end_server();
        state.stored = self.disk.set_aside(epoch)?;
        self.admit_writers(&mut state)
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
        let mut state = lock(&self.state);
        self.admit_writers(&mut state)?;
        self.disk.forget(state.stored)
    }

    /// At least so many bytes the files take. It fails for a file that could not be copied.
    pub fn measure(&self) -> io::Result<u64> {
        let deadline = Instant::now() + MEASURE_WITHIN;
        Ok(self.disk.tree().scan(|_| Ok(Instant::now() < deadline))?.taken())
    }

    /// Fails if a copy of so many bytes would be refused here.
    pub fn check_room(&self, taken: u64) -> io::Result<()> {
        let state = lock(&self.state);
        if state.stored.copy != CopyKind::Old || state.stored.is_placed {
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
        if state.stored.copy != CopyKind::Old || state.work.is_some() {
            return Err(io::Error::other("its copy may be about to become the volume"));
        }
        state.work = Some(Work::Pruning);
        drop(state);
        let removed = self.disk.remove(COPY).and(self.disk.remove(SPARE));
        lock(&self.state).work = None;
        removed
    }
}
