//! Does what `dunlin_cluster::volumes` asks of this node: after a vote, and after a move whose outcome it has forgotten.

use super::Volumes;
use crate::roots::VolumeMount;
use dunlin_cluster::register::Amendment;
use dunlin_cluster::volumes::{Duty, Settlement, duty, settle};
use dunlin_files::control::VolumeOrder;
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_proto::volumes::{CopyKind, Offer, Standing, Volume, VolumeId, VolumeRole};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Asks the other node of a move for its standing in a volume. It has none for the caller while it takes part in the move.
#[derive(Debug, Serialize, Deserialize)]
struct GetStanding(VolumeId, MoveId);
request!(GetStanding, "volume-standing", Option<Standing>);

/// How long a volume is left alone while nothing about it changes.
const SETTLED_FOR: Duration = Duration::from_secs(30);

/// All that decides what a node does about a volume.
#[derive(PartialEq)]
pub(super) struct Situation {
    volume: Volume,
    standing: Standing,
    is_plain: bool,
    is_reachable: bool,
    mount: SameMount,
}

/// Equal only for one mount. A new one has a new view, which knows no owner.
struct SameMount(Weak<VolumeMount>);

impl PartialEq for SameMount {
    fn eq(&self, other: &SameMount) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl Situation {
    fn is_quiet(&self, own: Slot) -> bool {
        let is_covered = self.standing.role == VolumeRole::Serving && !self.is_plain;
        duty(own, &self.volume, self.standing) == Duty::Wait && self.standing.offer.is_none() && !is_covered
    }
}

impl Volumes {
    pub(super) fn serve_duties(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, GetStanding(id, by)| {
            let status = (!this.is_under_way(by)).then(|| this.status(id)).transpose();
            Ok(status.map_err(super::failed)?.map(|status| status.standing))
        });
    }

    /// From now on, `is_open` tells whether this node takes part in a move, or has a record of it.
    pub fn follow_moves(&self, is_open: impl Fn(MoveId) -> bool + Send + Sync + 'static) {
        self.moves.get_or_init(|| Box::new(is_open));
    }

    fn is_under_way(&self, by: MoveId) -> bool {
        lock(&self.handovers).contains(&by) || self.moves.get().is_none_or(|is_open| is_open(by))
    }

    /// Returns whether nothing is left to do.
    pub(super) fn follow_votes(&self) -> bool {
        let mut undone = BTreeMap::new();
        let mut is_done = true;
        let mounted = self.roots.mounted_volumes();
        let mut statuses = self.statuses(mounted.iter().map(|(id, _)| *id));
        let table = self.tasks.peers.members.table();
        let entries = BTreeMap::from_iter(table.register.volumes.values().map(|volume| (volume.id, volume)));
        let mut earlier = std::mem::take(&mut *lock(&self.settled));
        let mut settled = BTreeMap::new();
        for (id, _) in mounted {
            let Some(&volume) = entries.get(&id) else { continue };
            let situation = statuses
                .remove(&id)
                .zip(self.roots.volume(id).ok())
                .map(|(status, mount)| Situation {
                    volume: volume.clone(),
                    standing: status.standing,
                    mount: SameMount(Arc::downgrade(&mount)),
                    is_plain: mount.is_plain(),
                    is_reachable: table.is_living(volume.owner) && table.is_living(self.tasks.peers.own()),
                });
            // Each vote leads here, so a volume that it has not changed must cost little.
            let still_holds =
                |(seen, at): &(Situation, Instant)| Some(seen) == situation.as_ref() && at.elapsed() < SETTLED_FOR;
            if let Some(known) = earlier.remove(&id).filter(still_holds) {
                settled.insert(id, known);
                continue;
            }
            match self.do_duty(id) {
                Ok(has_ended) => is_done &= has_ended,
                Err(error) => drop(undone.insert(id, error.to_string())),
            }
            let is_quiet = |now: &Situation| now.is_quiet(self.tasks.peers.own()) && !undone.contains_key(&id);
            settled.extend(situation.filter(is_quiet).map(|now| (id, (now, Instant::now()))));
        }
        is_done &= undone.is_empty();
        *lock(&self.undone) = undone;
        *lock(&self.settled) = settled;
        is_done
    }

    /// Returns whether it needs no second look.
    pub(super) fn do_duty(&self, id: VolumeId) -> io::Result<bool> {
        let table = self.tasks.peers.members.table();
        let own = self.tasks.peers.own();
        let Some((path, volume)) = table.register.volumes.iter().find(|(_, volume)| volume.id == id) else {
            return Ok(true);
        };
        let order = |order| self.roots.tend(id, order).map(drop);
        let standing = self.status(id)?.standing;
        let owner = if standing.role == VolumeRole::Serving {
            own
        } else {
            volume.owner
        };
        order(VolumeOrder::Follow {
            owner,
            is_dead: owner != own && !(table.is_living(owner) && table.is_living(own)),
            whereabouts: format!("the volume {path} is on {}", self.tasks.peers.name(owner)),
        })?;
        // The last daemon may have died between the two steps.
        if standing.role == VolumeRole::Serving && !self.is_plain(id) {
            self.uncover_served(id)?;
        }

        match duty(own, volume, standing) {
            Duty::Wait => {}
            Duty::Vote(to) => {
                let voted = self.tasks.consensus.amend(Amendment::PassVolume(id, volume.epoch, to));
                voted.map_err(|why| io::Error::other(format!("its calls wait for a vote: {}", why.message)))?;
            }
            Duty::Serve => {
                order(VolumeOrder::Serve(standing, volume.epoch))?;
                self.uncover_served(id)?;
                if standing.copy == CopyKind::Whole {
                    self.note_arrival(id);
                }
            }
            Duty::Cede => self.cede(id, standing, volume.epoch)?,
            Duty::Ask(offer) => return self.settle_offer(id, offer).map(|()| false),
            Duty::Fail => {
                order(VolumeOrder::Fail)?;
                return Err(io::Error::other("the directory lacks its files; mount their disk"));
            }
        }
        Ok(true)
    }

    /// A move must not cover it in between.
    pub(super) fn uncover_served(&self, id: VolumeId) -> io::Result<()> {
        let Some(_starting) = self.starts.pass([id].into(), Duration::ZERO) else {
            return Ok(());
        };
        let standing = self.status(id)?.standing;
        if (standing.role, standing.offer) == (VolumeRole::Serving, None) && !self.is_plain(id) {
            self.lift_barrier(id);
            self.roots.uncover(id)?;
        }
        Ok(())
    }

    fn cede(&self, id: VolumeId, standing: Standing, epoch: u64) -> io::Result<()> {
        // The answer may be a late one, and the next move may have brought the volume since.
        if self.status(id)?.standing != standing {
            return Ok(());
        }
        if self.is_plain(id) {
            self.roots.cover(id, &[])?;
        }
        self.roots.tend(id, VolumeOrder::Cede(standing, epoch))?;
        self.lift_barrier(id);
        Ok(())
    }

    fn settle_offer(&self, id: VolumeId, offer: Offer) -> io::Result<()> {
        if self.is_under_way(offer.by) {
            return Ok(());
        }
        // The move may have ended since the last look.
        let standing = self.status(id)?.standing;
        if standing.offer != Some(offer) || matches!(standing.role, VolumeRole::Given(_)) {
            return Ok(());
        }
        let peers = &self.tasks.peers;
        let other = if standing.copy == CopyKind::Live {
            offer.to
        } else {
            offer.by.source
        };
        // The copy of a node that was removed is lost with it.
        if standing.copy == CopyKind::Live && peers.members.table().all().all(|member| member.slot != other) {
            self.withdraw(id, offer);
            return Ok(());
        }
        let theirs = peers.ask_within(other, &GetStanding(id, offer.by), LOOK_WITHIN);
        let silent = |_| {
            io::Error::other(format!(
                "it was moving, and only {} knows the outcome; start that node",
                peers.name(other)
            ))
        };
        match theirs.map_err(silent)?.map(|theirs| settle(offer, standing, theirs)) {
            Some(Settlement::Give) => self.give(id, offer),
            Some(Settlement::Withdraw) => self.withdraw(id, offer),
            Some(Settlement::Cede) => self.cede(id, standing, standing.epoch)?,
            Some(Settlement::Open) | None => {}
        }
        Ok(())
    }
}
