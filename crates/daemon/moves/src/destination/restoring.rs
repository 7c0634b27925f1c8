//! Restores the processes of a checkpoint after which their program has run on. They become a new run with the old PIDs.

use crate::checkpoints::packs::{Pack, image_in_restore};
use crate::checkpoints::serving::ServedRecord;
use crate::checkpoints::{Contents, Summary};
use crate::destination::Destination;
use crate::destination::site::Site;
use crate::error::{ArrivalError, other};
use crate::payload::Prepared;
use crate::records::{RestoreRecord, WakingRecord};
use dunlin_archive::Packs;
use dunlin_process::image::Lineage;
use dunlin_process::numbering::ArrivingNumbers;
use dunlin_proto::control::RunRow;
use dunlin_proto::relocation::EntryChange;
use dunlin_proto::tags::RunTag;
use dunlin_proto::volumes::VolumeId;
use dunlin_runs::{Owner, Runs, Wiring};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a restore needs. The volumes are rolled back.
pub(crate) struct Rebirth<'a> {
    /// It has the id of the restore, and the row of the saved run.
    pub(crate) summary: Summary,
    pub(crate) contents: Contents,
    pub(crate) packs: (Packs, Vec<Pack>),
    /// That of the new run.
    pub(crate) row: RunRow,
    pub(crate) entries: Vec<EntryChange>,
    pub(crate) numbers: BTreeMap<(VolumeId, u64), Arc<ArrivingNumbers>>,
    /// It is asked last before the commit.
    pub(crate) is_wanted: &'a (dyn Fn() -> bool + Sync),
}

impl Destination {
    /// The calling thread becomes the tracer, and must have the processes as busy. [`Destination::end_waking`] must follow.
    pub(crate) fn restore(self: &Arc<Self>, runs: &Runs, rebirth: Rebirth<'_>) -> Result<(), ArrivalError> {
        let Rebirth {
            summary,
            mut contents,
            packs: (packs, list),
            row,
            entries,
            numbers,
            is_wanted,
        } = rebirth;
        let restore = RestoreRecord {
            row: row.clone(),
            entries: entries.clone(),
            is_committed: false,
        };
        let record = WakingRecord::of(&summary, Some(restore));
        self.keep_waking(&record)?;
        let point = Some((list, summary.contents.clone()));
        let served = self
            .checkpoints
            .serve(&ServedRecord { id: summary.id, point }, &mut contents, &packs)?;

        let rebuild = |site: &mut Site| {
            site.next_run = Some(row.clone());
            site.common.next_run = summary.rows.first().map(|saved| (saved.run, row.run));
            site.common.renumberings.extend(numbers);
            let (owner, mut rebuilt) = (Owner { uid: row.uid, gid: 0 }, None);
            // The run is recorded before the commit, so that its output outlasts this daemon.
            let run = runs.start(
                row.run,
                owner,
                Wiring::Detached(None),
                None,
                || {},
                |_streams| {
                    rebuilt = Some(site.load_checkpoint(&summary, contents, &packs)?);
                    Ok::<_, ArrivalError>(row.pid)
                },
            )?;
            // The end of a first process is told to its home, which may be another node.
            runs.let_go(&run);
            let mut rebuilt = rebuilt.ok_or(ArrivalError::Protocol("a run has started without processes"))?;
            for (process, entry) in rebuilt.processes.iter_mut().zip(&entries) {
                process.record.arrival.incarnation = entry.incarnation;
            }
            Ok(rebuilt)
        };
        let commit = |record: &mut WakingRecord| {
            self.claim_ids(&entries).map_err(|why| other(why.message))?;
            if !is_wanted() {
                return Err(other("it was stopped meanwhile"));
            }
            record.restore.iter_mut().for_each(|it| it.is_committed = true);
            self.keep_waking(record)?;
            self.checkpoints.catalog().add(&row, true);
            Ok(())
        };
        self.revive((record, served), rebuild, commit)
    }
}

impl Site {
    /// In a restore, makes a process one of the new run.
    pub(super) fn give_to_next_run(&self, lineage: &mut Lineage) {
        if let Some(row) = &self.next_run {
            lineage.tag = Some(RunTag::of(row));
        }
    }

    /// The same for its plan.
    pub(super) fn fit_to_next_run(&self, process: &mut Prepared) {
        self.give_to_next_run(&mut process.plan.image.lineage);
        if let Some(row) = &self.next_run {
            process.image = image_in_restore(self.id, process.image);
            process.grouping.service = row.instance;
        }
    }
}
