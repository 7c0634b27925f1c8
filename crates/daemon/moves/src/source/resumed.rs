//! A move that an earlier daemon has begun, at its source.
//!
//! The processes that the earlier daemon had parked continue here after an abort, and are cleared away after a commit.
//! A parked process is recognised by the arena in its memory (see `capture::abandoned`).

use crate::kept_images::{KeptImages, parked};
use crate::leftovers::let_run_on;
use crate::outcome::MoveOutcome;
use crate::records::{Left, OutgoingRecord};
use crate::source::Mover;
use crate::source::departed::{DepartedMove, Keeping};
use crate::source::driver::{Driver, Work};
use crate::source::held::Held;
use crate::threads::{MoveEvent, span_of};
use dunlin_checkpoint::capture::abandoned::Abandoned;
use dunlin_cluster::relocation::Limits;
use dunlin_cluster::relocation::source::{SourceAction, SourceEvent, SourceMove, SourceReport, SourceStage};
use dunlin_nest::tasks::children_of;
use dunlin_pager::spaces::Withdrawn;
use dunlin_peers::failure::log;
use dunlin_process::tracee::stop::PATIENCE;
use dunlin_proto::ids::{ImageId, Pid};
use dunlin_sys::mutex::lock;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

/// A move that an earlier daemon has begun. Its user gets no more reports.
pub(crate) struct ResumedMove {
    /// The parked processes and the images of the earlier daemon.
    departed: DepartedMove,
    /// The processes whose images all nodes had released before there was a keeper. These images are not served.
    released: BTreeSet<Pid>,
}

impl ResumedMove {
    /// Continues a move until it has ended.
    pub(crate) fn run(
        mover: &Arc<Mover>,
        kept: OutgoingRecord,
        images: KeptImages,
        withdrawn: BTreeMap<Pid, Withdrawn>,
        messages: &Receiver<MoveEvent>,
    ) {
        let OutgoingRecord { record, left } = kept;
        let plan = record.plan;
        let mut held = Held::new(mover.clone(), plan, mover.parts.at_source(&plan));
        held.parts.iter_mut().for_each(|part| part.recover(&left));
        held.withdrawn = withdrawn;
        for left in &left {
            held.images.extend(left.image.map(|image| (left.pid, image)));
            held.regions.insert(left.pid, left.regions.clone());
            held.shared.insert(left.pid, left.shared.clone());
        }
        let mut departed = DepartedMove::new(held, left);
        for (image, keeper) in images.kept {
            departed.held.images.insert(image.pid, image.id);
            departed.keepers.insert(image.pid, keeper);
        }
        let released = images.released;
        let mut this = ResumedMove { departed, released };
        let mut machine = SourceMove::recover(mover.router.now(), record.clone(), Limits::of(0));
        let mut driver = Driver::new(mover.clone(), plan, messages);
        driver.record = Some(record);
        if let Err(outcome) = driver.drive(&mut machine, &mut this) {
            tracing::error!(id = %plan.move_id, ?outcome, "a move of an earlier daemon waits for the next one");
        }
    }

    /// Lets the processes continue here after an abort.
    fn thaw(&mut self) {
        self.departed.held.abort(|| {
            for left in std::mem::take(&mut self.departed.remains) {
                let_run_on(left.pid, left.host, PATIENCE);
            }
        });
    }

    /// Clears away the parked processes after a commit. Returns those of which nothing is left here.
    fn leave(&mut self, stage: Option<&SourceStage>) -> Vec<Pid> {
        let mover = self.departed.held.mover.clone();
        self.departed.held.parts.iter_mut().for_each(|part| part.commit(&[]));
        let mut left = std::mem::take(&mut self.departed.remains);
        let needed = match left.is_empty() {
            true => BTreeSet::new(),
            false => mover
                .relatives
                .needed(&Vec::from_iter(left.iter().map(|left| (left.pid, left.host)))),
        };
        for one in left.iter().skip(1) {
            if let Some((abandoned, None)) = self.find_parked(one) {
                log(
                    "clearing a death signal",
                    abandoned.clear_death_signal().map_err(io::Error::other),
                );
            }
        }
        left.retain(|one| {
            let is_cleared = self.clear_away(one, &needed);
            if let Some(image) = one.image.filter(|_| is_cleared) {
                mover.tasks.images.will_not_come(image);
            }
            !is_cleared
        });
        self.departed.remains = left;
        mover.upkeep.sweep();
        match stage {
            Some(SourceStage::Image { undrained, .. }) => self.departed.missing(undrained),
            Some(SourceStage::Freezing(_) | SourceStage::Parked(_)) | None => Vec::new(),
        }
    }

    /// The old copy of a process, and the keeper that the earlier daemon has already made for it.
    fn find_parked(&self, left: &Left) -> Option<(Abandoned, Option<Pid>)> {
        let abandoned = Abandoned::find(left.pid, left.host).ok()??;
        let (arena, nest) = (abandoned.arena().ok()?, &self.departed.held.mover.tasks.nest);
        if left.arena.is_some_and(|its| its != arena) || nest.host_pid(left.pid).ok()?? != left.host {
            return None;
        }
        let keeper = children_of(left.host).into_iter().find(|(child, host)| {
            Abandoned::find(*child, *host).is_ok_and(|found| found.is_some_and(|it| it.arena().ok() == Some(arena)))
        });
        Some((abandoned, keeper.map(|(child, _)| child)))
    }

    /// Clears away a process that runs on another node now. Returns `false` if it stays parked.
    fn clear_away(&mut self, left: &Left, needed: &BTreeSet<Pid>) -> bool {
        let (mover, pid) = (self.departed.held.mover.clone(), left.pid);
        mover.tasks.exits.left(pid);
        mover.remove_carried(left);
        if let Some((abandoned, keeper)) = self.find_parked(left) {
            self.departed
                .held
                .parts
                .iter_mut()
                .for_each(|part| part.leaves(left.host));
            let into_image = || abandoned.into_image(left.pending.clone(), keeper, left.is_keeperless);
            let remember = |number| self.departed.held.keep_record(pid, number);
            match mover.leave_behind((pid, left.host, false), into_image, needed, remember) {
                Ok(Keeping::Keeper(keeper)) => self.serve(left, keeper),
                Ok(Keeping::Nobody) => {}
                Ok(Keeping::OldCopy(old)) => {
                    self.serve_from(left, left.host);
                    self.departed.unkept.insert(pid, (*old, false));
                    mover.arrivals.remove(pid);
                    return false;
                }
                Err(error) => {
                    tracing::error!(%pid, %error, "a departed process was not cleared away: the next daemon tries again");
                    return false;
                }
            }
        }
        mover.arrivals.remove(pid);
        true
    }

    /// Serves the image that has just been made of a process.
    fn serve(&mut self, left: &Left, keeper: i32) {
        let pid = left.pid;
        if self.departed.keepers.insert(pid, keeper).is_some() {
            // The earlier daemon had already stored the record of this image, so it is served already.
            return;
        }
        self.serve_from(left, keeper);
    }

    fn serve_from(&self, left: &Left, keeper: i32) {
        let pid = left.pid;
        if self.released.contains(&pid) {
            // All its pages were fetched while it was parked, so no node will ask for this image or release it.
            return;
        }
        let Held {
            mover, plan, images, ..
        } = &self.departed.held;
        let serve = |id: &ImageId| mover.serve_kept(plan, (pid, *id), keeper, &left.regions, &left.shared);
        if !matches!(images.get(&pid).map(serve), Some(Ok(()))) {
            tracing::error!(%pid, "the pages that a process left here cannot be served");
        }
    }
}

impl Work for ResumedMove {
    fn act(&mut self, action: SourceAction, driver: &mut Driver<'_>) -> Result<(), MoveOutcome> {
        match action {
            SourceAction::Thaw => self.thaw(),
            SourceAction::MakeImage => {
                // Nothing is left of these processes, so no node will report that their images are not needed.
                for pid in self.leave(driver.record.as_ref().map(|record| &record.stage)) {
                    driver.enqueue(SourceEvent::Drained(driver.plan.destination, pid));
                }
            }
            SourceAction::ForgetImage(pid) => self.departed.forget_image(pid),
            // These actions come only before the freeze, and a recovered machine is past it.
            other => driver.push(SourceEvent::Failed(format!("{other:?} after a restart").into())),
        }
        Ok(())
    }

    fn report(&mut self, report: SourceReport, _: &Driver<'_>) {
        if matches!(report, SourceReport::Resumed) {
            self.departed.held.resumed();
        }
    }

    fn parked(&self) -> Vec<Left> {
        self.departed.remains.clone()
    }

    fn is_cleared(&self) -> bool {
        self.departed.remains.is_empty()
    }

    fn is_received(&self) -> bool {
        // The earlier daemon may have sent everything.
        true
    }
}

impl Mover {
    /// Serves the images of a move from this node again, and continues the move.
    pub(crate) fn recover(
        self: &Arc<Self>,
        source: OutgoingRecord,
        images: KeptImages,
        withdrawn: BTreeMap<Pid, Withdrawn>,
    ) -> io::Result<()> {
        let record = &source.record;
        let (id, destination) = (record.plan.move_id, record.plan.destination);
        let _in_span = span_of(id).entered();
        lock(&self.tasks.busy).extend(parked(record).into_iter().map(|pid| (pid, id)));
        if let SourceStage::Image { members, .. } = &record.stage {
            for pid in members.iter().map(|member| member.pid) {
                // Its keeper still keeps the PID in use, as the number of a group.
                if self.tasks.hidden.kind(pid).is_none() && self.tasks.nest.pidfd(pid)?.is_none() {
                    self.tasks.hidden.insert(pid, HiddenKind::Leaving);
                }
            }
        }
        tracing::debug!(%id, stage = ?record.stage, ?images, left = source.left.len(), "a move goes on");
        let messages = self.router.add_source(id, record.plan.home);
        if let SourceStage::Image { .. } = record.stage {
            self.commits.add(id);
        }
        // Other nodes may ask for these images before they are made.
        images
            .coming
            .iter()
            .for_each(|image| self.tasks.images.will_come(*image));
        for pid in &images.released {
            self.router.to_source(id, SourceEvent::Drained(destination, *pid));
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
        let mover = self.clone();
        dunlin_sys::threads::spawn("move again", move || {
            let _in_span = span_of(id).entered();
            ResumedMove::run(&mover, source, images, withdrawn, &messages);
            mover.end(id);
        })?;
        Ok(())
    }
}
