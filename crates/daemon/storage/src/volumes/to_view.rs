//! Takes the programs of this node from the plain directory of a volume to its view. See docs/design/volumes.md.

use super::Volumes;
use super::natives::{Search, Shown, Side};
use super::seats::Usher;
use super::switch::{Refusal, Switch, in_sandboxes, place_of};
use crate::roots::VolumeMount;
use dunlin_checkpoint::reseat::Numbering;
use dunlin_files::control::VolumeOrder;
use dunlin_peers::failure::log;
use dunlin_peers::timers::{self, Next};
use dunlin_process::error::CaptureError;
use dunlin_proto::ids::Pid;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The pause before another attempt, if a program could not be stopped.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// How long a move waits for that.
const PATIENCE: Duration = Duration::from_secs(2);

impl Volumes {
    /// Whether a program of this node uses a volume without its view.
    pub(super) fn is_bypassed(&self, id: VolumeId) -> bool {
        let has_user = |mut search: Search<'_>| self.programs().iter().any(|it| search.look_at(it.0, it.1).is_some());
        self.roots
            .volume(id)
            .is_ok_and(|it| self.search(id, &it, Side::Plain).is_ok_and(has_user))
    }

    /// Gives the service the views that it has asked for.
    pub(super) fn cover_wanted(&self) -> Next {
        let all = self.roots.mounted_volumes().into_iter().map(|it| it.0);
        let own = all.filter(|id| self.owner(*id) == Some(self.tasks.peers.own()));
        let wanted = own.filter(|id| self.status(*id).is_ok_and(|it| it.wants_view));
        match wanted.filter(|id| !self.cover(*id, &[])).count() {
            0 => Next::Idle,
            _ => Next::After(RETRY_AFTER),
        }
    }

    /// A process with files of the view is about to come.
    pub(super) fn cover_for_arrival(&self, id: VolumeId) {
        self.returns.trigger.fire();
        if self.roots.volume(id).is_ok_and(|it| it.is_plain()) {
            timers::retry(PATIENCE, RETRY_AFTER, || self.cover(id, &[]), |is_done| !is_done);
        }
    }

    /// Covers these volumes for the move of these reserved processes, as far as that is possible.
    pub fn cover_for_move(&self, volumes: &BTreeSet<VolumeId>, members: &[(Pid, i32)]) {
        for &id in volumes.iter().filter(|id| self.roots.is_plain(**id)) {
            timers::retry(PATIENCE, RETRY_AFTER, || self.cover(id, members), |is_done| !is_done);
        }
    }

    /// Covers the volumes in which these reserved processes have a mapping or a lock, if they would leave other users behind.
    pub fn cover_for_split(&self, members: &[(Pid, i32)]) {
        for (id, _) in self.roots.mounted_volumes() {
            let is_split = |volume: &VolumeMount| {
                let mut search = self.search(id, volume, Side::Plain).ok()?;
                members
                    .iter()
                    .find(|it| search.look_at(it.0, it.1).is_some_and(|it| it.needs_view()))?;
                let mut others = self.programs().into_iter().filter(|it| !members.contains(it));
                others.find_map(|it| search.look_at(it.0, it.1))
            };
            if self
                .roots
                .volume(id)
                .is_ok_and(|it| it.is_plain() && is_split(&it).is_some())
            {
                timers::retry(PATIENCE, RETRY_AFTER, || self.cover(id, members), |is_done| !is_done);
            }
        }
    }

    /// Has all programs of this node use the view, and tells the service. Returns `false` if another attempt may succeed.
    fn cover(&self, id: VolumeId, own: &[(Pid, i32)]) -> bool {
        let _turn = lock(&self.switching);
        self.cover_in_turn(id, own)
    }

    pub(super) fn cover_in_turn(&self, id: VolumeId, own: &[(Pid, i32)]) -> bool {
        let Ok(volume) = self.roots.volume(id) else { return true };
        let was_plain = volume.is_plain();
        // A container leaves its layer only by a move.
        let done = match volume.is_layer {
            true => Ok(()),
            false => self.switch(id, Side::Plain, own, |it| it.go_to_view()),
        };
        if was_plain && !volume.is_plain() {
            self.put_off_return(id, true);
        }
        let obstacle = match done {
            Ok(()) => None,
            Err(Refusal::Lasting(why)) => Some(why),
            Err(Refusal::Passing(why)) => {
                tracing::debug!(why, "a volume has no view yet");
                return false;
            }
        };
        obstacle
            .iter()
            .for_each(|why| tracing::debug!(why, "a volume stays a plain directory"));
        log(
            "telling of a view",
            self.roots.tend(id, VolumeOrder::Covered(obstacle)).map(drop),
        );
        true
    }
}

impl Switch<'_> {
    fn go_to_view(&mut self) -> Result<(), Refusal> {
        let mut all = self.halt()?;
        let (processes, halted_at, mut search) = (all.len(), Instant::now(), self.search()?);
        let mapped = self.mapped_descriptions(&all)?;
        let has_offsets = self.of.tasks.peers.barrier.has_offsets();
        let mut usher = Usher::new(self.id, self.volume, &self.top, self.of.roots.link()?, has_offsets);
        for (_, user) in &all {
            search.meet(user.host)?;
            usher
                .lend(user)
                .map_err(|error| Refusal::Lasting(format!("the files of process {}: {error}", user.pid)))?;
        }
        let (outer, mounted) = (search.outer_mounts(), &self.volume.mounted);
        let cover = |it: &Shown| {
            let namespace = search.namespace(&it.namespace)?;
            mounted.cover_again(&it.part, &place_of(it, namespace)?, namespace)
        };
        outer.iter().try_for_each(cover)?;
        self.volume.is_plain.store(false, Ordering::Relaxed);
        in_sandboxes(&all).try_for_each(cover)?;
        let ways = self.ways()?;
        // A process that ran on would slow the change of the others.
        let mut seats = Vec::from_iter(all.iter().map(|it| usher.seats(&it.1)));
        log(
            "keeping the locks of mappings",
            mapped.rejoin(seats.iter_mut().map(|it| it.as_mut().ok()).collect()),
        );
        for ((halted, user), seats) in all.iter_mut().zip(seats) {
            let seats = seats.map_err(CaptureError::from);
            let done = seats.and_then(|it| halted.reseat(it, Numbering::View(ways), &self.of.tasks.installer));
            // The volume then stays on this node, and names the process.
            if let Err(why) = done {
                tracing::warn!(pid = %user.pid, %why, "a process goes on without the view of a volume");
            }
        }
        drop((all, usher));
        if processes > 0 {
            tracing::info!(processes, took = ?halted_at.elapsed(), "programs have changed to the view of a volume");
        }
        // A process may have opened a file between the search and the mount.
        if outer.is_empty() { Ok(()) } else { self.go_to_view() }
    }
}
