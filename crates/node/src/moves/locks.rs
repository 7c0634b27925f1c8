//! Hands the file locks of a move from the originals to their copies, after the commit.
//!
//! The source leads through the steps of [`dunlin_process::locks`]. The destination also tries by itself to take the
//! locks, because a source of protocol 7 says nothing, and a daemon may die between two steps.

use crate::peers::{PeerError, Peers, Reached, Request};
use dunlin_process::capture::abandoned::{Abandoned, Locker};
use dunlin_process::error::CaptureError;
use dunlin_process::locks::{Holder, Locks};
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_sys::mutex::lock;
use dunlin_sys::script::ScriptError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

/// How long one side holds on for the other, whose daemon may have to be restarted.
const PEER_PATIENCE: Duration = Duration::from_secs(120);
/// How long the copies wait for a third process that has taken a lock in between.
const THIRD_PATIENCE: Duration = Duration::from_secs(10);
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
}

impl Request for HandOverLocks {
    const NAME: &'static str = "locks";
    type Reply = Reached;
}

/// A step, and where to confirm it.
type Told = (LockStep, Sender<()>);

/// The moves to this node whose copies wait for locks.
#[derive(Default)]
pub(super) struct Takers(Mutex<BTreeMap<MoveId, Sender<Told>>>);

/// The source's part. Afterwards the originals hold no locks.
pub(super) fn give_locks(peers: &Peers, by: MoveId, to: Slot, originals: &[Holder<'_>]) {
    if originals.is_empty() {
        return;
    }
    let tell = |step| peers.ask_within(to, &HandOverLocks { by, step }, ANSWER_PATIENCE);
    originals.iter().for_each(|holder| log(holder, holder.share()));
    let began = Instant::now();
    while !matches!(
        tell(LockStep::Shared),
        Ok(Reached::Done) | Err(PeerError::NotUnderstood { .. })
    ) {
        if peers.is_dead(to) || began.elapsed() > PEER_PATIENCE {
            tracing::warn!("locks of files are released, although the destination has not confirmed that it has them");
            break;
        }
        std::thread::sleep(pause(began));
    }
    originals.iter().for_each(|holder| log(holder, holder.release()));
    // Without this word, the destination tries a little later.
    let _ = tell(LockStep::Released);
}

/// Stops a process that an earlier daemon has parked, if `choose` returns locks for it.
pub(super) fn locker(pid: Pid, host: i32, choose: impl FnOnce(&Abandoned) -> std::io::Result<Locks>) -> Option<Locker> {
    let found = Abandoned::find(pid, host).ok()??;
    let stopped = choose(&found)
        .map_err(CaptureError::from)
        .and_then(|locks| found.into_locker(locks));
    stopped
        .inspect_err(|error| tracing::warn!(%pid, %error, "locks of files cannot be handed over"))
        .ok()?
}

impl Takers {
    /// The destination's part. Returns when the copies have their locks, or at the deadline.
    pub(super) fn take(&self, by: MoveId, mut copies: Vec<Holder<'_>>) {
        if copies.is_empty() {
            return;
        }
        let (sender, steps) = channel();
        lock(&self.0).insert(by, sender);
        let began = Instant::now();
        let (mut deadline, mut wait) = (began + PEER_PATIENCE, SHORTEST_PAUSE);
        while !copies.is_empty() && Instant::now() < deadline {
            match steps.recv_timeout(wait) {
                Ok((LockStep::Shared, done)) => {
                    copies.iter().for_each(|holder| log(holder, holder.share()));
                    let _ = done.send(());
                    // The originals let go now. An attempt just before that could drop the shared lock of flock(2).
                    wait = ANSWER_PATIENCE;
                    continue;
                }
                Ok((LockStep::Released, done)) => {
                    deadline = deadline.min(Instant::now() + THIRD_PATIENCE);
                    let _ = done.send(());
                }
                Err(_) => {}
            }
            copies.retain_mut(|holder| {
                let taken = holder.take();
                let goes_on = taken.is_ok() && !holder.missing().is_empty();
                log(holder, taken);
                goes_on
            });
            wait = pause(began);
        }
        lock(&self.0).remove(&by);
        for holder in copies {
            tracing::error!(pid = %holder.pid(), descriptors = ?holder.missing(),
                "another process keeps a lock that a moved process had; it runs on with a shared lock at most");
        }
    }

    /// Passes a step of the source to the thread of the move, and waits until the copies have followed.
    pub(super) fn follow(
        &self,
        from: Slot,
        HandOverLocks { by, step }: HandOverLocks,
        is_arriving: impl FnOnce(MoveId) -> bool,
    ) -> Reached {
        if from != by.source {
            return Reached::NotHere;
        }
        let (done, followed) = channel();
        let taker = lock(&self.0).get(&by).cloned();
        let is_told = taker.is_some_and(|taker| taker.send((step, done)).is_ok());
        let has_followed = is_told && followed.recv_timeout(ANSWER_PATIENCE).is_ok();
        match has_followed || !is_arriving(by) {
            true => Reached::Done,
            false => Reached::NotYet,
        }
    }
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
