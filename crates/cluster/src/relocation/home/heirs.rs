//! What a home does when another node dies whose entries it inherits, and when it was called dead itself.

use super::{Durable, Home, Stage};
use crate::relocation::RETRY_SLOWEST;
use crate::succession::Succession;
use crate::table::{Entry, Reservations};
use dunlin_proto::ids::{Incarnation, MoveId, Pid, Slot};
use dunlin_proto::relocation::{Ending, EntryChange};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long after the first answers all nodes are asked again. By then, this node has heard of all moves whose deciders live.
pub const AUDIT_AFTER: Duration = RETRY_SLOWEST.saturating_mul(2);

/// How often all living nodes must be asked in vain for a process that was on a dead node.
const TIMES: u8 = 3;

impl Home {
    /// Follows a change of the living nodes. Until [`Home::inherit`], leases for the processes of dead nodes are not
    /// answered.
    pub(super) fn succeed(&mut self, living: Succession, has_died: bool) {
        self.given_back = self.table.follow(living);
        self.has_inherited = false;
        let entries = self.table.entries();
        let elsewhere = entries.filter(|(_, entry)| has_died && entry.place.node() != self.here);
        self.reported.clear();
        self.waiting.clear();
        self.unconfirmed = elsewhere.map(|(pid, entry)| (pid, entry.incarnation)).collect();
        self.doubted.clear();
        let entries = self.table.entries();
        let there = entries.filter(|(_, entry)| self.table.is_dead(entry.place.node()));
        self.lost = there.map(|(pid, entry)| (pid, (entry.incarnation, 0))).collect();
        self.persist(Vec::new(), Reservations::default());
    }

    /// Notes an entry that does not come from the node of the process. It may be old, so the next audit checks it.
    pub(super) fn doubt(&mut self, entry: &EntryChange) {
        let latest = self.doubted.entry(entry.pid).or_default();
        *latest = entry.incarnation.max(*latest);
    }

    /// All living nodes have told what they have of the processes that this node has inherited.
    pub fn inherit(&mut self) {
        self.has_inherited = true;
        self.waiting.clear();
    }

    /// Ends the processes that no living node has. What was on a dead node has to be missing [`TIMES`] times, because it may
    /// just be moving between two living ones. An audit also ends the others that were not reported since the last death.
    /// Processes that wait for a decision are left to the next time.
    pub(super) fn bury_lost(&mut self, is_audit: bool) {
        let waiting = std::mem::take(&mut self.waiting);
        let mut gone = Vec::new();
        self.lost.retain(|pid, (incarnation, missing)| {
            *missing = if waiting.contains(pid) { 0 } else { *missing + 1 };
            let is_gone = *missing >= TIMES;
            gone.extend(is_gone.then_some((*pid, *incarnation)));
            !is_gone
        });
        if is_audit {
            let unconfirmed = std::mem::take(&mut self.unconfirmed);
            let (wait, lost) = unconfirmed.into_iter().partition(|(pid, _)| waiting.contains(pid));
            self.unconfirmed = wait;
            gone.extend::<BTreeMap<Pid, Incarnation>>(lost);
        }
        for (pid, incarnation) in std::mem::take(&mut self.doubted) {
            let latest = self.unconfirmed.entry(pid).or_default();
            *latest = incarnation.max(*latest);
        }
        for (pid, incarnation) in gone {
            // It may have been leased to a move that was aborted.
            let has_stayed = |entry: &&Entry| entry.incarnation.commits() == incarnation.commits();
            let entry = self.table.entry(pid).filter(has_stayed);
            if let Some((at, incarnation)) = entry.map(|entry| (entry.place.node(), entry.incarnation)) {
                self.ended(at, pid, incarnation, Ending::Lost);
            }
        }
    }

    /// Whether processes were on a dead node, and it is not known whether they have moved on. Then all living nodes must be
    /// asked until they are found, or [`HomeEvent::Asked`](super::HomeEvent::Asked) has come several times.
    pub fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Whether another audit is needed.
    pub fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty() || !self.doubted.is_empty()
    }

    /// Whether the entries of dead nodes are complete.
    pub fn has_inherited(&self) -> bool {
        self.has_inherited
    }

    /// Whether an entry may exist that this node has not inherited yet.
    pub(super) fn may_lack(&self, pid: Pid) -> bool {
        !self.has_inherited && self.table.is_inherited(pid)
    }

    /// What this node knows of processes elsewhere whose entries another node keeps: those that it has kept until then, and
    /// those of commits that are not known everywhere.
    pub fn entries_for(&self, keeper: Slot) -> Vec<EntryChange> {
        let committed = self.moves().filter_map(|record| match &record.stage {
            Stage::Committed { entries, .. } => Some(entries),
            Stage::Leased | Stage::Aborted { .. } => None,
        });
        let all = self.given_back.iter().chain(committed.flatten());
        // The daemon knows the processes that are here.
        let elsewhere = all.filter(|entry| entry.node != self.here);
        elsewhere
            .filter(|it| self.table.concerns(it, keeper))
            .cloned()
            .collect()
    }

    /// Forgets the moves whose outcome the other nodes have decided without this one. The processes count as where they were
    /// before. Those that were committed all the same are told by the nodes that have them.
    pub(super) fn outvoted(&mut self) {
        let moves = std::mem::take(&mut self.moves);
        let mut reservations = Reservations::default();
        for open in moves.values() {
            let move_id = open.record.move_id;
            for claim in &open.record.claims {
                self.table.unlease(claim.pid, move_id);
            }
            if let Stage::Committed {
                entries,
                destination_done: false,
                ..
            } = &open.record.stage
            {
                let undone = entries.iter().map(|entry| self.table.undo(entry, move_id.source));
                undone.for_each(|more| reservations.add(more));
            }
        }
        let forgotten: Vec<MoveId> = moves.into_keys().collect();
        let durables = forgotten.into_iter().map(Durable::MoveForgotten).collect();
        self.persist(durables, reservations);
    }
}
