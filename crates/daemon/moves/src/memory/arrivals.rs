//! What this node knows of the processes that came by a move and run here: their IDs, the images that they still need,
//! and how many pages have come.

mod claims;
mod losses;
mod recovery;
mod withdrawn;

pub(super) use claims::{GetNeeded, IMAGES_AT_ONCE};

use dunlin_nest::Record;
use dunlin_pager::spaces::{Connect, Connections, SpaceHandle};
use dunlin_peers::failure::log;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::Step;
use dunlin_proto::ids::{ImageId, Incarnation, MoveId, Pid, Slot};
use dunlin_proto::peer::{PostCopy, Purpose};
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::surrogates::registry::Resident;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A process that came by a move.
#[derive(Clone)]
pub(crate) struct Arrival {
    /// The IDs of its threads, group and session. They stay in use while it lives.
    pub ids: Vec<Pid>,
    /// The images that it may still need, and the moves that have left them.
    pub images: BTreeMap<ImageId, MoveId>,
    /// Its address space in the pager. `None` if it came while an earlier daemon ran, and has all its pages.
    pub space: Option<SpaceHandle>,
    /// Relatives that have surrogates here because of this process.
    pub relatives: Vec<Pid>,
    /// How many of its pages were compared with the original before it ran. `None` if that was not asked for.
    pub verified_pages: Option<u64>,
    /// The move by which it came. `None` if it came while an earlier daemon ran.
    pub by: Option<MoveId>,
    /// The steps that were done here while it was frozen.
    pub steps: Vec<Step>,
    /// The time from its resume until the source was told, in microseconds.
    pub told_after_us: f64,
}

/// What must be known of a process that came by a move.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ArrivalRecord {
    pub(crate) pid: Pid,
    pub(crate) moves: u32,
    pub(crate) command: String,
    pub(crate) incarnation: Incarnation,
    pub(crate) ids: Vec<Pid>,
    pub(crate) images: Vec<(ImageId, MoveId)>,
    pub(crate) relatives: Vec<Pid>,
    pub(crate) uid: u32,
}

impl Record for ArrivalRecord {
    const KIND: &'static str = "arrival";
    const VERSION: u16 = 1;
}

/// Asks the node of a process how many of its pages have come. The reply is `None` if the process did not come by a
/// move.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetPostCopy {
    /// The PID of the process.
    pub pid: Pid,
}

request!(GetPostCopy, "drain", Option<PostCopy>);

/// The processes that came by a move, and the pages that they still lack.
pub struct Arrivals {
    tasks: Arc<Tasks>,
    all: Mutex<BTreeMap<Pid, Arrival>>,
    /// Processes that are ended because a part of their memory is lost.
    ending: Mutex<BTreeSet<Pid>>,
    /// Set if init has the journal of an address space that this daemon cannot read.
    has_unread_journals: AtomicBool,
}

impl Arrivals {
    /// Knows no process yet.
    pub fn new(tasks: &Arc<Tasks>) -> Arc<Arrivals> {
        Arc::new(Arrivals {
            tasks: tasks.clone(),
            all: Mutex::default(),
            ending: Mutex::default(),
            has_unread_journals: AtomicBool::default(),
        })
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(
            self,
            |arrivals, _, GetPostCopy { pid }| Ok(arrivals.post_copy_here(pid)),
        );
        handlers.add(self, |arrivals, _, GetNeeded { images }| {
            Ok(arrivals.needed_here(&images))
        });
    }

    /// Stores the record of a process that has arrived.
    pub(crate) fn remember(&self, record: &ArrivalRecord) {
        let kept = self.tasks.nest.shelf().keep_soon(record.pid, record, &[]);
        log("keeping an arrival", kept);
    }

    /// Enters a process that has arrived.
    pub(crate) fn insert(&self, pid: Pid, arrival: Arrival) {
        lock(&self.all).insert(pid, arrival);
    }

    /// Stores how the arrival of a process went, if the process is still here.
    pub(crate) fn ran(&self, pid: Pid, steps: Vec<Step>, told_after_us: f64) {
        if let Some(arrival) = lock(&self.all).get_mut(&pid) {
            (arrival.steps, arrival.told_after_us) = (steps, told_after_us);
        }
    }

    /// Removes a process that has left or ended, and its record. Returns what was known of it.
    pub(crate) fn remove(&self, pid: Pid) -> Option<(Resident, Arrival)> {
        let resident = self.tasks.residents.remove(pid);
        let arrival = lock(&self.all).remove(&pid)?;
        log(
            "dropping an arrival",
            self.tasks.nest.shelf::<ArrivalRecord>().forget(pid),
        );
        Some((resident?, arrival))
    }

    /// The entry of a process.
    pub(crate) fn get(&self, pid: Pid) -> Option<Arrival> {
        lock(&self.all).get(&pid).cloned()
    }

    /// The address space of a process that can move on with pages elsewhere. One that was forked cannot while it lacks pages of
    /// a move, because only its parent's entry has the moves of their images.
    pub(crate) fn space_of(&self, pid: Pid, host: i32) -> Option<SpaceHandle> {
        let arrived = self.get(pid).and_then(|it| it.space);
        let is_served = arrived.as_ref().is_some_and(|it| it.progress().finished.is_none());
        let lending = || {
            self.tasks
                .pager
                .space_at(host)
                .filter(|it| it.progress().pages_left == 0)
        };
        (!is_served).then(lending).flatten().or(arrived)
    }

    /// Whether a process has woken, and its checkpoint is still served.
    pub(crate) fn reads_checkpoint(&self, pid: Pid) -> bool {
        let all = lock(&self.all);
        let mut images = all.get(&pid).into_iter().flat_map(|arrival| arrival.images.keys());
        images.any(|image| self.tasks.images.is_stored(*image))
    }

    /// All entries.
    pub(crate) fn all(&self) -> Vec<(Pid, Arrival)> {
        let all = lock(&self.all);
        all.iter().map(|(pid, arrival)| (*pid, arrival.clone())).collect()
    }

    /// Whether a process here needs the surrogate of this relative.
    pub(crate) fn needs(&self, relative: Pid) -> bool {
        lock(&self.all)
            .values()
            .any(|arrival| arrival.relatives.contains(&relative))
    }

    /// How many pages have come of a process that arrived here.
    fn post_copy_here(&self, pid: Pid) -> Option<PostCopy> {
        let arrival = self.get(pid)?;
        let space = arrival.space.as_ref()?;
        let (has_moved, progress) = (space.wait_moved(Duration::ZERO), space.progress());
        Some(PostCopy {
            pages_total: progress.pages_total,
            pages_left: progress.pages_left,
            pages_faulted: progress.pages_faulted,
            pages_pushed: progress.pages_pushed,
            bytes_per_second: progress.bytes_per_second as u64,
            fault_us: progress.fault_us,
            waited_ms: Some(progress.waited.as_secs_f64() * 1e3),
            stall_ms: progress.longest_stall.as_secs_f64() * 1e3,
            finished: has_moved,
            verified_pages: arrival.verified_pages,
            steps: arrival.steps,
            told_after_us: arrival.told_after_us,
        })
    }

    /// Returns the function by which the pager connects to the holders of images.
    pub(crate) fn connect(&self) -> Arc<Connect> {
        let peers = self.tasks.peers.clone();
        Arc::new(move |image: ImageId| {
            // If one holder of a loan does not answer, a later attempt takes the other.
            let living = Vec::from_iter(image.holders().filter(|it| !image.is_loan() || !peers.is_dead(*it)));
            let chosen = dunlin_sys::random()
                .checked_rem(living.len() as u64)
                .ok_or(io::ErrorKind::NotFound)?;
            let open = || {
                peers
                    .open(living[chosen as usize], Purpose::Pages(image))
                    .map_err(io::Error::other)
            };
            Ok(Connections {
                faults: open()?,
                bulk: open()?,
            })
        })
    }
}

/// Counts the pages of an address space that moves have left on other nodes, by node.
pub(crate) fn elsewhere(space: SpaceHandle) -> Arc<dyn Fn() -> BTreeMap<Slot, u64> + Send + Sync> {
    Arc::new(move || {
        let mut by_node = BTreeMap::new();
        if space.progress().finished.is_none() {
            for (image, pages) in space.pages_elsewhere().into_iter().filter(|it| !it.0.is_loan()) {
                *by_node.entry(image.holder).or_insert(0) += pages;
            }
        }
        by_node
    })
}
