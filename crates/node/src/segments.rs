//! Shared memory that processes on several nodes use: *segments*.
//!
//! Shared memory begins as the kernel has made it: anonymous memory, a memfd, a file in /dev/shm, or System V shared memory.
//! When another node needs it, [`adoption`] makes a segment of it, which this node manages. The other node [joins](joining)
//! with a *replica*: memory of the same size and [name](nest_shm), without pages. [`upkeep`] makes ordinary memory of a segment
//! again when one node is left.
//!
//! Files in /dev/shm of other nodes show as [`placeholders`]. Calls on those and on segments wait at the [`gate`].
//!
//! Init has copies of all descriptors. If this daemon dies, programs wait at the next page that is elsewhere, and the
//! next daemon goes on.

mod adoption;
mod descriptors;
mod forecast;
mod gate;
mod heirs;
mod holders;
mod joining;
mod lifetime;
mod listings;
mod lookup;
mod nest_shm;
pub mod notified;
mod obstacles;
mod placeholders;
mod programs;
mod records;
mod relaxed;
mod sleepers;
mod table;
mod upkeep;

pub use forecast::WriteRate;
pub use obstacles::Candidate;

use crate::basics::Basics;
use crate::calls::search::Searches;
use crate::events::Events;
use crate::peers::{PeerError, Peers, Request, Services};
use crate::processes::SegmentsOf;
use crate::relays::Relays;
use crate::surrogates::registry::Hidden;
use dunlin_nest::Nest;
use dunlin_pager::segments::{Barrier, Outside, SegmentState, Segments, Window};
use dunlin_process::memory::shared::Memory;
use dunlin_process::tracee::install::Installer;
use dunlin_proto::ids::{Pid, SegmentId, Slot};
use dunlin_proto::peer::Purpose;
use dunlin_sys::uffd::Uffd;
use dunlin_transport::Channel;
use nest_shm::NestShm;
use records::{KeptSpace, Stage};
use sleepers::Alarm;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::Duration;
use table::Table;

/// How long a call waits for memory that cannot be shared yet, and for nodes that do not answer. The voters call a silent
/// node dead before that.
const PATIENCE: Duration = Duration::from_secs(10);

/// How long another node may take to answer a question that needs no work.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The segments of this node, and how memory becomes one.
pub struct Sharing {
    here: Slot,
    nest: Nest,
    peers: Arc<Peers>,
    installer: Arc<Installer>,
    hidden: Arc<Hidden>,
    events: Arc<Events>,
    engine: Arc<Segments>,
    table: Table,
    shm: NestShm,
    gate: gate::Gate,
    listings: Mutex<listings::Listings>,
    placeholders: placeholders::Placeholders,
    alarm: Arc<Alarm>,
    /// What `dunlin ps` shows.
    segments_of: Arc<SegmentsOf>,
    /// Held while the processes of a segment are attached or detached.
    adopting: Mutex<()>,
    /// Held while a segment or a placeholder is added or removed.
    changing: Mutex<()>,
    /// The processes that this module is stopping, by their PID on this machine, each with the thread that makes calls.
    injected: Mutex<BTreeMap<i32, Option<Pid>>>,
    /// The names in /dev/shm that programs here are about to create.
    searches: Searches<Vec<u8>>,
    upkeep: OnceLock<SyncSender<()>>,
}

/// What the engine needs of this daemon.
struct Daemon {
    relays: Arc<Relays>,
    nest: Nest,
    peers: Arc<Peers>,
    alarm: Arc<Alarm>,
}

impl Outside for Daemon {
    fn connect(&self, to: Slot) -> io::Result<Channel> {
        self.peers.open(to, Purpose::Segments).map_err(io::Error::other)
    }

    fn keep(&self, label: &str, segment: SegmentId, windows: &[Window], uffd: &Uffd) {
        let kept = KeptSpace {
            segment,
            windows: windows.to_vec(),
        };
        if let Err(error) = self.nest.shelf().keep_soon(label, &kept, &[uffd.as_fd()]) {
            tracing::error!(%segment, %error, "init could not take a copy of a userfaultfd");
        }
        self.alarm.processes_changed();
    }

    fn ended(&self, label: &str) {
        if let Err(error) = self.nest.shelf::<KeptSpace>().forget_soon(label) {
            tracing::warn!(%error, "init did not give up its copy of a userfaultfd");
        }
        self.alarm.processes_changed();
    }

    fn barrier(&self, segment: SegmentId) -> Option<Barrier> {
        Some(Box::new(self.relays.barrier(segment)?))
    }

    fn pages_left(&self) {
        self.alarm.ring();
    }
}

impl Sharing {
    /// Starts to serve segments. [`Sharing::restore`] must be called before programs run on.
    pub fn start(basics: &Basics, relays: Arc<Relays>) -> io::Result<Arc<Sharing>> {
        let (nest, peers) = (basics.nest.clone(), basics.peers.clone());
        let (here, alarm) = (peers.own(), Arc::<Alarm>::default());
        let daemon = Daemon {
            relays,
            nest: nest.clone(),
            peers: peers.clone(),
            alarm: alarm.clone(),
        };
        Ok(Arc::new(Sharing {
            engine: Segments::start(here, Arc::new(daemon))?,
            shm: NestShm::of(&nest)?,
            gate: gate::Gate::of(&nest)?,
            listings: Mutex::new(listings::Listings::new()),
            placeholders: placeholders::Placeholders::of(&nest)?,
            here,
            nest,
            peers,
            installer: basics.installer.clone(),
            hidden: basics.hidden.clone(),
            events: basics.events.clone(),
            table: Table::default(),
            alarm,
            segments_of: basics.segments_of.clone(),
            adopting: Mutex::default(),
            changing: Mutex::default(),
            injected: Mutex::default(),
            searches: Searches::new(here),
            upkeep: OnceLock::new(),
        }))
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, services: &mut Services) {
        self.serve_joins(services);
        self.serve_lookups(services);
        self.serve_listings(services);
        self.serve_changes(services);
        self.serve_upkeep(services);
        self.serve_heirs(services);
        self.serve_holders(services);
    }

    /// Starts the threads that look after the segments.
    pub(crate) fn follow(self: &Arc<Self>) -> io::Result<()> {
        if !self.table.is_empty() {
            self.end_lost_children();
        }
        let (mut sleepers, mut holders) = (sleepers::Scanner::new(), holders::Suspects::default());
        self.alarm
            .wakes(self.repeat("sleepers", move |sharing| sleepers.scan(sharing))?);
        self.repeat("segment heirs", Sharing::follow_deaths)?;
        self.repeat("mutex holders", move |sharing| holders.check(sharing))?;
        let _ = self.upkeep.set(self.repeat("segment upkeep", Sharing::tidy)?);
        self.follow_names()
    }

    /// Starts a thread that calls `work` until the daemon ends. `work` returns the longest pause before the next call.
    /// A message ends the pause.
    fn repeat(
        self: &Arc<Self>,
        name: &str,
        mut work: impl FnMut(&Sharing) -> Duration + Send + 'static,
    ) -> io::Result<SyncSender<()>> {
        /// The pause on a node without segments.
        const IDLE: Duration = Duration::from_secs(1);
        let weak = Arc::downgrade(self);
        let (bell, rings) = sync_channel(1);
        let kept_open = bell.clone();
        let run = move || {
            let _kept_open = kept_open;
            while let Some(sharing) = weak.upgrade() {
                let pause = if sharing.table.is_empty() { IDLE } else { work(&sharing) };
                drop(sharing);
                let _ = rings.recv_timeout(pause);
            }
        };
        thread::Builder::new().name(name.into()).spawn(run).map(|_| bell)
    }

    /// The segment that memory of this node is: its id, the node that manages it, and its length in bytes.
    pub fn segment_of(&self, memory: Memory) -> Option<(SegmentId, Slot, u64)> {
        let record = self
            .table
            .of_memory(memory)
            .filter(|record| record.stage == Stage::Shared)?;
        Some((record.segment, self.state_of(record.segment)?.manager, record.bytes))
    }

    /// Whether a process has a segment mapped in this range of addresses.
    pub fn has_at(&self, host: i32, address: u64, length: u64) -> bool {
        let end = address.saturating_add(length);
        self.segments_in(host)
            .iter()
            .any(|(_, w)| w.start < end && address < w.start + w.bytes)
    }

    /// Handles the messages of another node until the connection ends.
    pub fn serve(&self, from: Slot, channel: Channel) -> io::Result<()> {
        self.engine.serve(from, channel)
    }

    fn state_of(&self, segment: SegmentId) -> Option<SegmentState> {
        self.engine.states().into_iter().find(|state| state.id == segment)
    }
}

/// The replies of all other nodes. `absent` stands for that of a node which is away or too old, and `silent` for a lost one.
fn ask_all<R, T>(peers: &Peers, request: &R, absent: T, silent: T) -> Vec<(Slot, T)>
where
    R: Request<Reply = T> + Sync,
    T: Copy + Send,
{
    let or_else = |(node, reply)| match reply {
        Ok(reply) => (node, reply),
        Err(PeerError::Away(_) | PeerError::NotUnderstood { .. }) => (node, absent),
        Err(_) => (node, silent),
    };
    let replies = peers.ask_others(request, ANSWER_WITHIN);
    replies.into_iter().map(or_else).collect()
}
