//! Moves a volume that no program of this node uses: for a drain, and for a program that is to start elsewhere.

use super::VOTE_WITHIN;
use super::departure::MAKE_WAY;
use super::{Departure, VolumeError, Volumes, failed};
use dunlin_cluster::services::is_open;
use dunlin_peers::failure::unreachable;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::members::Members;
use dunlin_proto::volumes::{VolumeId, VolumeRole};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long an obstacle may take to pass, and the pause between two attempts.
const PASSES_WITHIN: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(250);
const TELL_EVERY: Duration = Duration::from_secs(1);
/// How long a start waits for its volume.
const FETCHED_WITHIN: Duration = Duration::from_secs(3600);

/// Has the owner send a volume to the caller. The reply is whether it has, which it does not while a run there has the volume.
#[derive(Debug, Serialize, Deserialize)]
struct FetchVolume(VolumeId);
request!(FetchVolume, "fetch-volume", bool);

impl Volumes {
    pub(super) fn serve_handovers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, FetchVolume(id)| {
            let is_free = this.catalog.users_of(id).is_empty();
            let sent = is_free.then(|| this.send(id, from, &mut |_| {})).transpose();
            sent.map(|sent| sent.is_some())
                .map_err(|error| failed(io::Error::other(error)))
        });
    }

    /// Brings a volume here, unless it is here or a run on its owner has it.
    pub(super) fn fetch(&self, id: VolumeId) -> io::Result<()> {
        let Some(owner) = self.owner(id).filter(|owner| *owner != self.tasks.peers.own()) else {
            return Ok(());
        };
        if !self.catalog.users_of(id).is_empty() {
            return Ok(());
        }
        self.expect_container(id, owner);
        let fetched = self.tasks.peers.ask_within(owner, &FetchVolume(id), FETCHED_WITHIN);
        if fetched.map_err(|error| io::Error::other(unreachable(&error).message))? {
            dunlin_peers::timers::wait_until(VOTE_WITHIN, PAUSE / 50, || self.is_plain(id));
        }
        Ok(())
    }

    /// Gives the volumes of this node away, but for those of the programs here. Returns the obstacles of those that stay.
    pub fn hand_over(self: &Arc<Self>, tell: &mut dyn FnMut(String)) -> Vec<Obstacle> {
        let table = self.tasks.peers.members.table();
        let own = self.tasks.peers.own();
        let mut obstacles = Vec::new();
        let owned = table.register.volumes.iter().filter(|(_, volume)| volume.owner == own);
        for (path, volume) in owned.filter(|(_, volume)| self.plain_runs(volume.id).is_empty()) {
            if let Err((pid, why)) = self.give_away(volume.id, &table, tell) {
                obstacles.push(obstacle(pid.unwrap_or(Pid(0)), "volume", path, why, MAKE_WAY));
            } else if let Some(owner) = self.owner(volume.id) {
                tell(format!("volume {path} is on {} now", self.tasks.peers.name(owner)));
            }
        }
        obstacles
    }

    /// The error has one of the volume's programs.
    fn give_away(
        self: &Arc<Self>,
        id: VolumeId,
        table: &Members,
        tell: &mut dyn FnMut(String),
    ) -> Result<(), (Option<Pid>, String)> {
        // It has just left with its programs.
        let role = self.status(id).map(|status| status.standing.role);
        if matches!(role, Ok(VolumeRole::Given(_))) || self.owner(id) != Some(self.tasks.peers.own()) {
            return self.await_vote(id).map_err(|why| (None, why));
        }
        let mut others = self.reports().0.remove(&id).unwrap_or_default();
        others.retain(|(node, _)| *node != self.tasks.peers.own() && is_open(table, *node));
        let standby = self.find(id).ok().and_then(|(_, volume)| volume.mirror?.standby);
        others.sort_by_key(|(node, report)| {
            let has_old_copy = report.status.as_ref().is_some_and(|status| status.has_old_copy);
            (Some(*node) != standby, report.programs.is_empty(), !has_old_copy)
        });
        let mut whys = Vec::new();
        for (to, report) in &others {
            let sent = match (&report.status, &report.fault) {
                (None, Some(why)) => Err(self.error(id, *to, why, false)),
                _ => self.send(id, *to, tell),
            };
            match sent {
                Ok(()) => return Ok(()),
                Err(error) => whys.push(error.to_string()),
            }
        }
        let pid = others.iter().flat_map(|(_, report)| &report.programs).next().copied();
        match whys.is_empty() {
            true => Err((pid, "no other node answers and takes programs in".into())),
            false => Err((pid, whys.join("; "))),
        }
    }

    /// Returns when the register has the next owner.
    fn send(self: &Arc<Self>, id: VolumeId, to: Slot, tell: &mut dyn FnMut(String)) -> Result<(), VolumeError> {
        self.mount(id).map_err(|error| self.error(id, to, error, false))?;
        let departure = self.depart(id, to)?;
        let tell = RefCell::new(tell);
        let told = Cell::new(Instant::now());
        departure.approach(&[], &|_| {
            if let Some(note) = self.progress_of(id).filter(|_| told.get().elapsed() > TELL_EVERY) {
                told.set(Instant::now());
                tell.borrow_mut()(note);
            }
            true
        })?;

        let deadline = Instant::now() + PASSES_WITHIN;
        while let Err(error) = self.attempt(&departure) {
            if !error.is_passing || Instant::now() > deadline {
                return Err(error);
            }
            std::thread::sleep(PAUSE);
        }
        self.await_vote(id).map_err(|why| self.error(id, to, why, false))
    }

    /// The steps of a move. Without processes, this node decides it alone.
    fn attempt(&self, departure: &Departure) -> Result<(), VolumeError> {
        let by = MoveId {
            source: self.tasks.peers.own(),
            nonce: dunlin_sys::random(),
        };
        lock(&self.handovers).insert(by);
        let steps = || {
            departure.catch_up()?;
            departure.prepare(by, &[], false)?;
            departure.freeze()?;
            departure.begin_last_round()?;
            departure.settle()?;
            departure.seal(by, &[], false)?;
            departure.await_seal()
        };
        let sealed = steps();
        match sealed {
            Ok(()) => departure.commit(by),
            Err(_) => departure.abort(by),
        }
        lock(&self.handovers).remove(&by);
        sealed
    }

    /// Waits until the register has another owner, and the files here are set aside.
    fn await_vote(&self, id: VolumeId) -> Result<(), String> {
        let has_left = || {
            self.status(id)
                .is_ok_and(|status| status.standing.role == VolumeRole::Idle)
                && self.owner(id) != Some(self.tasks.peers.own())
        };
        dunlin_peers::timers::wait_until(VOTE_WITHIN, PAUSE / 50, has_left);
        match self.owner(id) != Some(self.tasks.peers.own()) {
            true => Ok(()),
            false => Err(lock(&self.undone)
                .get(&id)
                .cloned()
                .unwrap_or("the vote on its owner does not end".into())),
        }
    }

    /// A sentence on a volume that this node is copying.
    pub fn progress_of(&self, id: VolumeId) -> Option<String> {
        let (to, left) = self.status(id).ok()?.sending?;
        let (path, _) = self.find(id).ok()?;
        let to = self.tasks.peers.name(to);
        (left > 0).then(|| format!("volume {path}: {} MiB left for {to}", left.div_ceil(1 << 20)))
    }
}
