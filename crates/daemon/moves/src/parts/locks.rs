//! Hands the file locks of a move from the originals to their copies, after the commit.
//!
//! The source leads through the steps of [`dunlin_process::locks`]. The destination also tries by itself to take the
//! locks, because a daemon may die between two steps.
//!
//! A copy gets a shared lock while its original still has it. It must not run yet: the original would keep it from making
//! that lock exclusive.

use crate::error::ArrivalError;
use crate::parts::{DestinationPart, Part, Rebuilt, SourcePart};
use crate::records::{Left, WaitingProcess};
use crate::router::Router;
use dunlin_checkpoint::capture::abandoned::{Abandoned, Locker};
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_peers::{Peers, Reached, RequestHandlers, request};
use dunlin_process::error::CaptureError;
use dunlin_process::locks::{Holder, Locks};
use dunlin_process::steps;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_sys::mutex::lock;
use dunlin_sys::script::ScriptError;
use dunlin_tasks::Tasks;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long the source holds on for the destination, whose daemon may have to be restarted.
const PEER_PATIENCE: Duration = Duration::from_secs(120);
/// After this time, the log says that copies are waiting for a lock.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// How long copies that have all their locks wait for the word that the originals have none.
const RELEASE_PATIENCE: Duration = Duration::from_secs(10);
/// How long the answer to one request may take.
const ANSWER_PATIENCE: Duration = Duration::from_secs(2);
const SHORTEST_PAUSE: Duration = Duration::from_micros(500);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);

/// Tells the destination what the originals have done with their locks. The reply is `Done` when the copies have
/// followed, or need nothing more.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandOverLocks {
    /// The move.
    pub by: MoveId,
    /// What the originals have done.
    pub step: LockStep,
}

/// A step of the originals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockStep {
    /// They hold their locks as shared ones.
    Shared,
    /// They hold none.
    Released,
    /// They hold their locks unchanged. It comes first.
    Kept,
}

request!(HandOverLocks, "locks", Reached);

/// A step, and where to confirm it.
type Told = (LockStep, Sender<()>);

/// The committed moves to this node.
struct Takers {
    router: Arc<Router>,
    /// The receiver of a move is gone when its copies need no more steps.
    committed: Mutex<BTreeMap<MoveId, Sender<Told>>>,
}

pub(super) struct LocksPart {
    peers: Arc<Peers>,
    takers: Arc<Takers>,
}

impl LocksPart {
    pub(super) fn new(tasks: &Tasks, router: &Arc<Router>) -> LocksPart {
        let (router, committed) = (router.clone(), Mutex::default());
        LocksPart {
            peers: tasks.peers.clone(),
            takers: Arc::new(Takers { router, committed }),
        }
    }
}

impl Part for LocksPart {
    fn sleeps(&self) -> bool {
        true
    }

    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(AtSource {
            peers: self.peers.clone(),
            plan: *plan,
            parked: Vec::new(),
        })
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        Box::new(AtDestination {
            takers: self.takers.clone(),
            id,
            wanted: Vec::new(),
            // The originals of a program that wakes have ended long ago.
            release_patience: if id.source == self.peers.own() {
                Duration::ZERO
            } else {
                RELEASE_PATIENCE
            },
        })
    }

    fn serve_peers(&self, handlers: &mut RequestHandlers) {
        handlers.add(&self.takers, |takers, from, step| Ok(takers.follow(from, step)));
    }
}

struct AtSource {
    peers: Arc<Peers>,
    plan: Plan,
    /// The processes that an earlier daemon has parked.
    parked: Vec<Left>,
}

impl SourcePart for AtSource {
    fn recover(&mut self, left: &[Left]) {
        self.parked = left.to_vec();
    }

    fn is_awaited(&self, stopped: &[Frozen]) -> bool {
        stopped.iter().any(|frozen| frozen.source.has_locks())
    }

    fn commit(&mut self, stopped: &[Frozen]) {
        // The locks of a sleeping program end with its processes.
        if self.plan.destination == self.peers.own() {
            return;
        }
        let stop = |left: &Left| {
            locker(left.pid, left.host, |found| match Some(found.arena()?) == left.arena {
                true => left.locks.clone().map_or_else(|| found.locks(), Ok),
                false => Ok(Vec::new()),
            })
        };
        let lockers: Vec<Locker> = self.parked.iter().filter_map(stop).collect();
        let originals = stopped.iter().filter_map(Frozen::holder);
        let originals: Vec<_> = originals.chain(lockers.iter().filter_map(Locker::holder)).collect();
        give_locks(&self.peers, self.plan.move_id, self.plan.destination, &originals);
    }
}

struct AtDestination {
    takers: Arc<Takers>,
    id: MoveId,
    /// The locks of the processes that an earlier daemon has rebuilt, with their PIDs in the nest and on the machine.
    wanted: Vec<(Pid, i32, Locks)>,
    /// How long to wait for [`LockStep::Released`].
    release_patience: Duration,
}

impl DestinationPart for AtDestination {
    fn complete(&mut self, process: &Rebuilt<'_>, record: &mut WaitingProcess) -> Result<(), ArrivalError> {
        record.locks = process.files.locks_to_hand_over();
        Ok(())
    }

    fn recover(&mut self, process: &WaitingProcess) {
        // The earlier daemon may have had the word.
        self.release_patience = ANSWER_PATIENCE;
        if !process.locks.is_empty() {
            self.wanted.push((process.pid, process.host, process.locks.clone()));
        }
    }

    /// All locks are taken before any process runs, because it could take a lock that another one has.
    fn commit(&mut self, blanks: &[Blank]) {
        let stop = |(pid, host, locks)| locker(pid, host, |_: &Abandoned| Ok(locks));
        let lockers: Vec<Locker> = self.wanted.drain(..).filter_map(stop).collect();
        let copies = blanks.iter().filter_map(Blank::holder);
        let copies = copies.chain(lockers.iter().filter_map(Locker::holder));
        self.takers.take(self.id, copies.collect(), self.release_patience);
        steps::mark("locks of files");
    }
}

impl Drop for AtDestination {
    fn drop(&mut self) {
        lock(&self.takers.committed).remove(&self.id);
    }
}

/// The source's part. Afterwards the originals hold no locks.
fn give_locks(peers: &Peers, by: MoveId, to: Slot, originals: &[Holder<'_>]) {
    if originals.is_empty() {
        return;
    }
    let tell = |step| peers.ask_within(to, &HandOverLocks { by, step }, ANSWER_PATIENCE);
    let began = Instant::now();
    let is_followed = |step| {
        while !matches!(tell(step), Ok(Reached::Done)) {
            if peers.is_dead(to) || began.elapsed() > PEER_PATIENCE {
                return false;
            }
            std::thread::sleep(pause(began));
        }
        true
    };
    if originals.iter().any(Holder::has_exclusive_records) {
        is_followed(LockStep::Kept);
    }
    originals.iter().for_each(|holder| log(holder, holder.share()));
    if !is_followed(LockStep::Shared) {
        tracing::warn!("locks of files are released, although the destination has not confirmed that it has them");
    }
    originals.iter().for_each(|holder| log(holder, holder.release()));
    // Without this word, the destination tries a little later.
    let _ = tell(LockStep::Released);
}

/// Stops a process that an earlier daemon has parked, if `choose` returns locks for it.
fn locker(pid: Pid, host: i32, choose: impl FnOnce(&Abandoned) -> std::io::Result<Locks>) -> Option<Locker> {
    let found = Abandoned::find(pid, host).ok()??;
    let stopped = choose(&found).map_err(CaptureError::from).and_then(|locks| {
        if locks.is_empty() {
            Ok(None)
        } else {
            found.into_locker(locks)
        }
    });
    stopped
        .inspect_err(|error| tracing::warn!(%pid, %error, "locks of files cannot be handed over"))
        .ok()?
}

impl Takers {
    /// The destination's part. Returns when the copies have their locks or are killed, however long that takes. A program
    /// that ran without its lock could damage the file.
    fn take(&self, by: MoveId, mut copies: Vec<Holder<'_>>, mut release_patience: Duration) {
        let (sender, steps) = channel();
        lock(&self.committed).insert(by, sender);
        if copies.is_empty() {
            return;
        }
        let began = Instant::now();
        let mut wait = SHORTEST_PAUSE;
        let mut is_reported = false;
        while !copies.is_empty() || began.elapsed() < release_patience {
            match steps.recv_timeout(wait) {
                Ok((LockStep::Kept, done)) => {
                    try_to_take(&mut copies);
                    let _ = done.send(());
                    wait = ANSWER_PATIENCE;
                    continue;
                }
                Ok((LockStep::Shared, done)) => {
                    copies.iter().for_each(|holder| log(holder, holder.share()));
                    let _ = done.send(());
                    // The originals let go now. An attempt just before that could drop the shared lock of flock(2).
                    wait = ANSWER_PATIENCE;
                    continue;
                }
                Ok((LockStep::Released, done)) => {
                    release_patience = Duration::ZERO;
                    let _ = done.send(());
                }
                Err(_) => {}
            }
            try_to_take(&mut copies);
            wait = pause(began);
            if began.elapsed() > REPORT_AFTER && !std::mem::replace(&mut is_reported, true) {
                for holder in &copies {
                    tracing::error!(pid = %holder.pid(), descriptors = ?holder.missing(), error = ?holder.failure,
                        "a moved process does not run until it has its lock again; hint: end the process that has it");
                }
            }
        }
    }

    /// Passes a step of the source to the thread of the move, and waits until the copies have followed.
    ///
    /// The next daemon of the source repeats its steps before it serves any page. The move may wait for a page by then,
    /// so the answer must not wait for its end.
    fn follow(&self, from: Slot, HandOverLocks { by, step }: HandOverLocks) -> Reached {
        if from != by.source {
            return Reached::NotHere;
        }
        let (done, followed) = channel();
        let taker = lock(&self.committed).get(&by).cloned();
        let has_followed = taker
            .is_some_and(|taker| taker.send((step, done)).is_err() || followed.recv_timeout(ANSWER_PATIENCE).is_ok());
        match has_followed || !self.router.destinations().contains_key(&by) {
            true => Reached::Done,
            false => Reached::NotYet,
        }
    }
}

/// Leaves the copies that still miss a lock.
fn try_to_take(copies: &mut Vec<Holder<'_>>) {
    copies.retain_mut(|holder| {
        let taken = holder.take();
        let goes_on = taken.is_ok() && !holder.missing().is_empty();
        log(holder, taken);
        goes_on
    });
}

/// The time until the next attempt. It grows with the time since the first.
fn pause(began: Instant) -> Duration {
    (began.elapsed() / 8).clamp(SHORTEST_PAUSE, LONGEST_PAUSE)
}

fn log(holder: &Holder<'_>, done: Result<(), ScriptError>) {
    if let Err(error) = done {
        tracing::warn!(pid = %holder.pid(), %error, "locks of files could not be handed over");
    }
}
