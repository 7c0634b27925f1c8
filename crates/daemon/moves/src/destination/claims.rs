//! Gets a restore or a wake the PIDs of its checkpoint from their homes, or from the heirs of those.
//!
//! The homes take the processes for ones that a move has brought here. Their incarnation is above any of their earlier life, so no
//! late news of that ends them. A home gives a number to one claim only, so two restores never both run.

use crate::checkpoints::Summary;
use crate::destination::Destination;
use dunlin_cluster::relocation::home::HomeEvent;
use dunlin_cluster::table::{Entry, Place};
use dunlin_peers::events::unix_ms;
use dunlin_peers::failure::{log, nest_failure, not_yet, passing, unreachable};
use dunlin_peers::{LOOK_WITHIN, Request, RequestHandlers, request};
use dunlin_proto::control::{ExitStatus, Failure, FailureKind};
use dunlin_proto::ids::{Incarnation, Modulus, Pid, Slot};
use dunlin_proto::relocation::{Ending, EntryChange};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Asks a node whether these numbers are free. The reply is the highest incarnation that it knows of them.
#[derive(Debug, Serialize, Deserialize)]
struct SurveyIds(BTreeSet<Pid>);

request!(SurveyIds, "survey ids", Incarnation);

/// Has a node enter these processes, if their numbers are still free.
#[derive(Debug, Serialize, Deserialize)]
struct ClaimIds(Vec<EntryChange>);

request!(ClaimIds, "claim ids", ());

/// Takes such a claim back.
#[derive(Debug, Serialize, Deserialize)]
struct ReleaseIds(Vec<EntryChange>);

request!(ReleaseIds, "release ids", ());

fn ids_of(entries: &[EntryChange]) -> BTreeSet<Pid> {
    let each = entries.iter().flat_map(|entry| entry.ids.iter().chain([&entry.pid]));
    each.copied().collect()
}

fn in_use(id: Pid) -> Failure {
    let hint = "a checkpoint is restored only when its program has ended; see `dunlin ps`";
    passing(FailureKind::Invalid, format!("its PID {id} is in use"), hint)
}

impl Destination {
    pub(super) fn serve_claims(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, SurveyIds(ids)| {
            this.check_entries(&ids, from)?;
            this.check_tasks(&ids, from)?;
            let known = |id: &Pid| this.tasks.home.table(|table| table.incarnation(*id));
            Ok(ids.iter().map(known).max().unwrap_or_default())
        });
        handlers.add(self, |this, from, ClaimIds(entries)| this.grant(entries, from));
        handlers.add(self, |this, from, ReleaseIds(entries)| {
            entries.iter().for_each(|entry| this.take_back(entry, from));
            Ok(())
        });
    }

    /// The entries that the processes of a checkpoint will have here. Fails if one of their numbers is in use.
    pub(crate) fn plan_entries(&self, summary: &Summary) -> Result<Vec<EntryChange>, Failure> {
        let ids = BTreeSet::from_iter(summary.ids());
        let known = self.ask_keepers(&ids, &SurveyIds(ids.clone()))?.into_iter().max();
        Ok(self.entries_above(summary, known.unwrap_or_default()))
    }

    /// Tells the homes that a sleeping program will never wake.
    pub(crate) fn give_ids_back(&self, summary: &Summary) {
        self.release_ids(&self.entries_above(summary, Incarnation::default()));
    }

    fn entries_above(&self, summary: &Summary, known: Incarnation) -> Vec<EntryChange> {
        // A node that is cut off may know a higher one. The time is above those of all moves, and of earlier restores.
        let by_time = Incarnation::after_commits(unix_ms() << 4);
        let incarnation = known.max(by_time).after_commit();
        let modulus = Modulus(self.tasks.config.modulus);
        let entries = summary.members.iter().map(|member| {
            let homes = member
                .ids
                .iter()
                .chain([&member.pid])
                .filter_map(|id| modulus.home(*id));
            EntryChange {
                pid: member.pid,
                incarnation,
                node: self.here,
                ids: member.ids.clone(),
                homes: homes.collect(),
            }
        });
        entries.collect()
    }

    /// After an error, the caller must [release](Destination::release_ids) them.
    pub(super) fn claim_ids(&self, entries: &[EntryChange]) -> Result<(), Failure> {
        self.ask_keepers(&ids_of(entries), &ClaimIds(entries.into())).map(drop)
    }

    /// A claim that stays in spite of this keeps only other nodes from restoring the checkpoint.
    pub(super) fn release_ids(&self, entries: &[EntryChange]) {
        if let Err(why) = self.ask_keepers(&ids_of(entries), &ReleaseIds(entries.into())) {
            tracing::warn!(
                why = why.message,
                "a home may keep the PIDs of a restore that has failed"
            );
        }
    }

    /// Asks this node, and those that keep one of these numbers.
    fn ask_keepers<R: Request<Reply: Send> + Sync>(
        &self,
        ids: &BTreeSet<Pid>,
        request: &R,
    ) -> Result<Vec<R::Reply>, Failure> {
        let keeper = |id: &Pid| self.tasks.home.table(|table| table.keeper(*id));
        let keepers = BTreeSet::from_iter(ids.iter().filter_map(keeper).chain([self.here]));
        let answers = self
            .tasks
            .peers
            .ask_all(&Vec::from_iter(keepers), request, 2 * LOOK_WITHIN);
        let each = answers
            .into_iter()
            .map(|(_, answer)| answer.map_err(|error| unreachable(&error)));
        each.collect()
    }

    /// The claimant knows best that it has no such process. So an entry that names it is left from one of its own attempts.
    fn check_entries(&self, ids: &BTreeSet<Pid>, claimant: Slot) -> Result<(), Failure> {
        if !self.tasks.home.has_inherited() || self.tasks.nest.is_fenced().map_err(nest_failure)? {
            return Err(not_yet("it does not know yet which processes have outlived a node"));
        }
        let taken = self.ids_in_entries(|place| place != Place::At(claimant));
        taken.intersection(ids).next().map_or(Ok(()), |id| Err(in_use(*id)))
    }

    /// The numbers that the processes in some places hold, by this node's table.
    pub(crate) fn ids_in_entries(&self, is_there: impl Fn(Place) -> bool) -> BTreeSet<Pid> {
        self.tasks.home.table(|table| {
            let entries = table.entries().filter(|(_, entry)| is_there(entry.place));
            entries
                .flat_map(|(pid, entry)| entry.held.iter().copied().chain([pid]))
                .collect()
        })
    }

    fn check_tasks(&self, ids: &BTreeSet<Pid>, claimant: Slot) -> Result<(), Failure> {
        let mut sleepers = self.checkpoints.all();
        // One that is waking may be the claimant.
        sleepers.retain(|it| lock(&self.tasks.busy).get(&it.summary.first()) != Some(&it.summary.id));
        let mut asleep = BTreeSet::from_iter(sleepers.iter().flat_map(|it| it.summary.ids()));
        let table = self.tasks.peers.members.table();
        let elsewhere = table.register.sleeping.iter().filter(|run| run.node() != claimant);
        asleep.extend(elsewhere.flat_map(|run| &run.foreign_ids));
        // A process that sleeps there keeps its surrogates here, and those of its relatives.
        let claimed = self.ids_in_entries(|place| place == Place::At(claimant));
        let is_kept = |id: &Pid| self.tasks.home.table(|table| table.keeps(*id)) && !claimed.contains(id);
        let has_task = |id: &Pid| (claimant == self.here || is_kept(id)) && self.tasks.proc.may_have(*id);
        let is_taken = |id: &&Pid| asleep.contains(id) || has_task(id);
        ids.iter().find(is_taken).map_or(Ok(()), |id| Err(in_use(*id)))
    }

    fn grant(&self, entries: Vec<EntryChange>, claimant: Slot) -> Result<(), Failure> {
        let (_alone, ids) = (lock(&self.claiming), ids_of(&entries));
        self.check_entries(&ids, claimant)?;
        let is_overtaken =
            |entry: &&EntryChange| self.tasks.home.table(|table| table.incarnation(entry.pid)) >= entry.incarnation;
        if let Some(entry) = entries.iter().find(is_overtaken) {
            return Err(in_use(entry.pid));
        }
        // The blanks of the claimant have the numbers already.
        if claimant != self.here {
            let own = Vec::from_iter(
                ids.iter()
                    .copied()
                    .filter(|id| self.tasks.home.table(|table| table.keeps(*id))),
            );
            self.check_tasks(&ids, claimant)?;
            self.tasks.nest.reserve(&own).map_err(nest_failure)?;
            // A fork may have come between.
            let is_free = self.check_tasks(&ids, claimant);
            is_free.inspect_err(|_| log("releasing PIDs", self.tasks.nest.release(&own)))?;
        }
        self.router.decide(HomeEvent::Learn(entries));
        Ok(())
    }

    fn take_back(&self, claimed: &EntryChange, claimant: Slot) {
        let is_claim = |entry: &&Entry| entry.incarnation <= claimed.incarnation && entry.place == Place::At(claimant);
        let known = self
            .tasks
            .home
            .table(|table| Some(table.entry(claimed.pid).filter(is_claim)?.incarnation));
        if let Some(incarnation) = known {
            let ending = Ending::Exited(ExitStatus::Unknown);
            self.router
                .decide(HomeEvent::Ended(claimant, claimed.pid, incarnation, ending));
        }
    }
}
