//! Restores the moves of an earlier daemon.
//!
//! It uses the [`records`](super::records) that init keeps, the journals of address spaces, and what the
//! tasks of the nest are ([`Leftovers`]). Before this node answers anybody or sends a message, all hidden tasks are hidden
//! again and all moves are known again. An image is served again as long as its keeper lives. A process with pages on
//! other nodes is served again from its journal.

use crate::Needs;
use crate::destination::Destination;
use crate::kept_images::{KeptImages, members, parked};
use crate::leftovers::{Leftovers, ToldOf};
use crate::memory::keepers::{Kept, image_key};
use crate::memory::{Arrivals, Keepers};
use crate::records::{IncomingRecord, OutgoingRecord, Unfinished, has_unread_moves, records};
use crate::router::Router;
use crate::sleepers::Sleepers;
use crate::source::Mover;
use crate::upkeep::Upkeep;
use dunlin_cluster::relocation::source::SourceRecord;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_tasks::Tasks;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// Continues the moves of an earlier daemon, and then starts the periodic work.
pub struct Recovery {
    tasks: Arc<Tasks>,
    keepers: Arc<Keepers>,
    arrivals: Arc<Arrivals>,
    router: Arc<Router>,
    leftovers: Arc<Leftovers>,
    mover: Arc<Mover>,
    destination: Arc<Destination>,
    sleepers: Arc<Sleepers>,
    upkeep: Arc<Upkeep>,
}

impl Recovery {
    pub(super) fn new(
        tasks: &Arc<Tasks>,
        needs: &Needs,
        router: Arc<Router>,
        leftovers: Arc<Leftovers>,
        (mover, destination): (Arc<Mover>, Arc<Destination>),
        sleepers: Arc<Sleepers>,
        upkeep: Arc<Upkeep>,
    ) -> Arc<Recovery> {
        Arc::new(Recovery {
            tasks: tasks.clone(),
            keepers: needs.keepers.clone(),
            arrivals: needs.arrivals.clone(),
            router,
            leftovers,
            mover,
            destination,
            sleepers,
            upkeep,
        })
    }

    /// Starts the periodic work. All parts must have restored their records, so that answers find their moves.
    pub fn finish(&self) -> io::Result<()> {
        self.upkeep.begin()
    }

    /// Restores the moves, and between them the keepers and arrivals that they have left. It must be called after the
    /// segments are restored, and before other nodes and callers are served.
    pub fn recover(&self) -> io::Result<()> {
        // Keep the lock, so that no surrogate is ended before it is known which are needed.
        let quiet = self.router.destinations();
        self.leftovers.hide_surrogates();
        self.tasks.surrogates.finish_replacements()?;
        let mut images = self.keepers.restore()?;
        let destinations = records::<IncomingRecord>(&self.tasks.nest)?;
        let mut sources = records::<OutgoingRecord>(&self.tasks.nest)?;
        let mut ended = self.arrivals.restore()?;
        for source in &mut sources {
            self.leftovers.find_frozen(source)?;
        }
        let undecided: BTreeSet<Pid> = sources.iter().flat_map(|source| parked(&source.record)).collect();
        let mut told_of = ToldOf::by(&sources, &destinations);
        let unsettled = self.sleepers.restore()?;
        told_of.add_sleepers(unsettled.pids());
        let mut withdrawn = self.arrivals.take_up_spaces(&undecided)?;
        let unused = self.unused_images(&sources, &images)?;
        // Do this only now, because it may need pages, and they are served again.
        if has_unread_moves(&self.tasks.nest)? {
            tracing::error!(
                "processes that an earlier daemon has stopped stay stopped: one of them may run on another node"
            );
        } else {
            self.leftovers.free_the_abandoned(&told_of);
        }
        for record in records::<Unfinished>(&self.tasks.nest)? {
            let is_known = |kept: &IncomingRecord| kept.record.move_id == record.id;
            if !destinations.iter().any(is_known) && !unsettled.has(record.id) {
                self.destination.finish(record.id, true);
            }
        }
        drop(quiet);
        // The end of a process that had just arrived is reported by its move, unless other processes of that move still
        // run.
        let here = |pid: Pid| {
            self.tasks.hidden.kind(pid).is_none() && self.tasks.nest.host_pid(pid).is_ok_and(|h| h.is_some())
        };
        ended.retain(|pid| {
            !destinations.iter().any(|kept| {
                let members = &kept.record.members;
                members.iter().any(|m| m.pid == *pid) && !members.iter().any(|m| here(m.pid))
            })
        });
        for kept in destinations {
            self.destination.recover(kept, &mut withdrawn)?;
        }
        ended.into_iter().for_each(|pid| self.tasks.exits.vanished(pid));
        for source in sources {
            let id = source.record.plan.move_id;
            let mut fates = KeptImages::of(&source, images.remove(&id).unwrap_or_default(), &unused);
            self.keepers.end_later(std::mem::take(&mut fates.over));
            let pids = parked(&source.record);
            let theirs = pids.iter().filter_map(|pid| withdrawn.remove_entry(pid)).collect();
            self.mover.recover(source, fates, theirs)?;
        }
        self.sleepers.settle(unsettled, &mut withdrawn)?;
        // These moves have ended, and only the keepers are left.
        self.keepers.end_later(images.into_values().flatten());
        // These processes run on other nodes now. The holders of their pages must learn that this node does not need
        // them any more.
        self.arrivals.hand_over(withdrawn, None);
        self.mover.tell_volumes_of_moves();
        Ok(())
    }

    /// The keys of images that are not needed any more. Notes of moves that have ended are removed.
    fn unused_images(
        &self,
        sources: &[OutgoingRecord],
        images: &BTreeMap<MoveId, Vec<Kept>>,
    ) -> io::Result<BTreeSet<String>> {
        let of = |record: &SourceRecord| {
            let id = record.plan.move_id;
            members(record).into_iter().map(move |pid| image_key(id, pid))
        };
        let images = images.values().flatten();
        let known: BTreeSet<String> = (sources.iter().flat_map(|source| of(&source.record)))
            .chain(images.map(|(image, _)| image_key(image.by, image.pid)))
            .collect();
        self.keepers.unused_among(&known)
    }
}
