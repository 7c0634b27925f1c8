//! Restores the moves of an earlier daemon.
//!
//! It uses the [`records`](super::records) that init keeps, the journals of address spaces, and what the
//! tasks of the nest are ([`tasks`]). Before this node answers anybody or sends a message, all hidden tasks are hidden
//! again and all moves are known again. An image is served again as long as its keeper lives. A process with pages on
//! other nodes is served again from its journal.

mod tasks;

use crate::memory::keepers::{Kept, image_key};
use crate::moves::kept_images::{KeptImages, members, parked};
use crate::moves::mover::{Mover, span_of};
use crate::moves::records::{KeptDestination, KeptSource, Unfinished, has_unread_moves, records};
use crate::moves::recovery::tasks::ToldOf;
use crate::moves::source::resumed::ResumedMove;
use crate::moves::threads::MoveThread;
use crate::surrogates::registry::HiddenKind;
use dunlin_cluster::relocation::Limits;
use dunlin_cluster::relocation::destination::{DestinationMove, Found};
use dunlin_cluster::relocation::source::{SourceEvent, SourceRecord, SourceStage};
use dunlin_pager::spaces::Withdrawn;
use dunlin_process::capture::abandoned::Abandoned;
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_proto::relocation::Ending;
use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

impl Mover {
    /// Restores the moves, and between them the keepers and arrivals that they have left. It must be called after the
    /// segments are restored, and before other nodes and callers are served.
    pub fn recover(&self) -> io::Result<()> {
        // Keep the lock, so that no surrogate is ended before it is known which are needed.
        let quiet = lock(&self.destinations);
        self.hide_surrogates();
        self.surrogates.finish_replacements()?;
        let mut images = self.keepers.restore()?;
        let destinations = records::<KeptDestination>(&self.nest)?;
        let mut sources = records::<KeptSource>(&self.nest)?;
        let mut ended = self.arrivals.restore()?;
        for source in &mut sources {
            self.find_frozen(source)?;
        }
        let undecided: BTreeSet<Pid> = sources.iter().flat_map(|source| parked(&source.record)).collect();
        let told_of = ToldOf::by(&sources, &destinations);
        let mut withdrawn = self.arrivals.take_up_spaces(&undecided)?;
        let unused = self.unused_images(&sources, &images)?;
        // Do this only now, because it may need pages, and they are served again.
        if has_unread_moves(&self.nest)? {
            tracing::error!(
                "processes that an earlier daemon has stopped stay stopped: one of them may run on another node"
            );
        } else {
            self.free_the_abandoned(&told_of);
        }
        for record in records::<Unfinished>(&self.nest)? {
            let is_known = |kept: &KeptDestination| kept.record.move_id == record.id;
            if !destinations.iter().any(is_known) {
                self.finish(record.id, true);
            }
        }
        drop(quiet);
        // The end of a process that had just arrived is reported by its move, unless other processes of that move still
        // run.
        let here = |pid: Pid| self.hidden.kind(pid).is_none() && self.nest.host_pid(pid).is_ok_and(|h| h.is_some());
        ended.retain(|pid| {
            !destinations.iter().any(|kept| {
                let members = &kept.record.members;
                members.iter().any(|m| m.pid == *pid) && !members.iter().any(|m| here(m.pid))
            })
        });
        for kept in destinations {
            self.recover_destination(kept, &mut withdrawn)?;
        }
        ended.into_iter().for_each(|pid| self.ends.vanished(pid, self));
        for source in sources {
            let id = source.record.plan.move_id;
            let mut fates = KeptImages::of(&source, images.remove(&id).unwrap_or_default(), &unused);
            self.keepers.end_later(std::mem::take(&mut fates.over));
            let pids = parked(&source.record);
            lock(&self.busy).extend(pids.iter().map(|pid| (*pid, id)));
            let theirs = pids.iter().filter_map(|pid| withdrawn.remove_entry(pid)).collect();
            self.recover_source(source, fates, theirs)?;
        }
        // These moves have ended, and only the keepers are left.
        self.keepers.end_later(images.into_values().flatten());
        // These processes run on other nodes now. The holders of their pages must learn that this node does not need
        // them any more.
        self.arrivals.hand_over(withdrawn, None);
        Ok(())
    }

    /// Continues a move to this node, and tells the home what has become of the processes.
    fn recover_destination(
        &self,
        KeptDestination {
            record,
            waiting: kept,
            renamings,
        }: KeptDestination,
        withdrawn: &mut BTreeMap<Pid, Withdrawn>,
    ) -> io::Result<()> {
        let id = record.move_id;
        let _in_span = span_of(id).entered();
        // If a process has ended, a later one may have its PID by now.
        let hosts: BTreeMap<Pid, i32> = kept.iter().map(|process| (process.pid, process.host)).collect();
        let here = |pid: Pid| {
            let host = self.nest.host_pid(pid).ok().flatten();
            self.hidden.kind(pid).is_none() && host.is_some_and(|host| hosts.get(&pid).is_none_or(|then| *then == host))
        };
        let mut waiting = Vec::new();
        for process in kept {
            let found = Abandoned::find(process.pid, process.host).ok().flatten();
            if found.is_some_and(|found| found.is_blank() && found.waits()) {
                self.hidden.insert(process.pid, HiddenKind::Blank);
                let space = withdrawn.remove(&process.pid);
                waiting.push((process, space));
            }
        }
        let found = if !waiting.is_empty() {
            Found::Waiting
        } else if record.members.iter().any(|m| here(m.pid)) {
            Found::Running
        } else {
            let root = record.members.first().and_then(|m| self.exits.ended(m.pid));
            Found::Ended(root.map_or(Ending::Lost, |ended| match ended.status {
                ExitStatus::Unknown => Ending::Lost,
                status => Ending::Exited(status),
            }))
        };
        // Their home may not know yet that they are here.
        lock(&self.busy).extend(record.members.iter().map(|member| (member.pid, id)));
        let has_run = matches!(found, Found::Running | Found::Ended(Ending::Exited(_)));
        if has_run || record.ended.is_some() {
            lock(&self.commits).insert(id);
        }
        let (thread, events) = MoveThread::new(record.home);
        lock(&self.destinations).insert(id, thread);
        let mover = self.arc();
        std::thread::Builder::new().name("arrival".into()).spawn(move || {
            let _in_span = span_of(id).entered();
            let machine = DestinationMove::recover(mover.now(), mover.here, Limits::default(), record, found);
            mover.go_on_arriving(machine, waiting, renamings, &events);
            lock(&mover.destinations).remove(&id);
            lock(&mover.busy).retain(|_, by| *by != id);
        })?;
        Ok(())
    }

    /// The keys of images that are not needed any more. Notes of moves that have ended are removed.
    fn unused_images(
        &self,
        sources: &[KeptSource],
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

    /// Serves the images of a move from this node again, and continues the move.
    fn recover_source(
        &self,
        source: KeptSource,
        images: KeptImages,
        withdrawn: BTreeMap<Pid, Withdrawn>,
    ) -> io::Result<()> {
        let record = &source.record;
        let (id, destination) = (record.plan.move_id, record.plan.destination);
        let _in_span = span_of(id).entered();
        if let SourceStage::Image { members, .. } = &record.stage {
            for pid in members.iter().map(|member| member.pid) {
                // Its keeper still keeps the PID in use, as the number of a group.
                if self.hidden.kind(pid).is_none() && self.nest.pidfd(pid)?.is_none() {
                    self.hidden.insert(pid, HiddenKind::Leaving);
                }
            }
        }
        tracing::debug!(%id, stage = ?record.stage, ?images, left = source.left.len(), "a move goes on");
        let (thread, messages) = MoveThread::new(record.plan.home);
        lock(&self.sources).insert(id, thread);
        if let SourceStage::Image { .. } = record.stage {
            lock(&self.commits).insert(id);
        }
        // Other nodes may ask for these images before they are made.
        images.coming.iter().for_each(|image| self.images.will_come(*image));
        for pid in &images.released {
            self.to_source(id, SourceEvent::Drained(destination, *pid));
        }
        for (image, keeper) in images.served() {
            self.serve_kept(
                &record.plan,
                (image.pid, image.id),
                *keeper,
                &image.regions,
                &image.shared,
            )?;
        }
        let mover = self.arc();
        std::thread::Builder::new().name("move again".into()).spawn(move || {
            let _in_span = span_of(id).entered();
            ResumedMove::run(&mover, source, images, withdrawn, &messages);
            lock(&mover.sources).remove(&id);
            lock(&mover.commits).remove(&id);
            lock(&mover.busy).retain(|_, by| *by != id);
        })?;
        Ok(())
    }
}
