//! What a home does when a node has lost everything, and when it has lost its own memory.

use super::{Home, HomeAction, Recollection, Stage, destination_is_done};
use crate::relocation::Now;
use crate::table::Reservations;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_proto::relocation::{DestinationToHome, EntryChange, SourceToHome};

impl Home {
    /// This node was started anew and has no records of its decisions. Until [`Home::complete`], questions about moves that
    /// it does not know are not answered: it may have decided them before.
    pub fn begin_anew(&mut self) {
        self.is_complete = false;
    }

    /// All other nodes have told what they know.
    pub fn complete(&mut self) {
        self.is_complete = true;
    }

    /// Takes what another node knows of the processes whose entries are kept here, and which moves were committed. If the
    /// source of such a move asks for the outcome, this is the answer.
    pub(super) fn recall(&mut self, from: Slot, recollection: Recollection) {
        let Recollection {
            entries,
            waiting,
            committed,
        } = recollection;
        self.recalled.extend(committed);
        self.waiting.extend(waiting);
        let mut reservations = Reservations::default();
        for entry in &entries {
            // The node may have the frozen copy of a process that has moved on.
            let known = self.table.entry(entry.pid).map(|known| known.incarnation.commits());
            let is_old = known.is_some_and(|known| entry.incarnation.commits() < known);
            if entry.node == from && !is_old {
                self.reported.insert(entry.pid);
                self.unconfirmed.remove(&entry.pid);
                self.doubted.remove(&entry.pid);
                self.lost.remove(&entry.pid);
            } else if !self.has_inherited && !self.reported.contains(&entry.pid) {
                self.doubt(entry);
            }
            match self.table.inherit(entry) {
                Ok(more) => reservations.add(more),
                Err(_) => self.push(HomeAction::TableFull(entry.clone())),
            }
        }
        self.persist(Vec::new(), reservations);
        self.end_with_their_nodes(&entries);
    }

    /// Late news may place a process on a node that is dead by now.
    pub(super) fn end_with_their_nodes(&mut self, entries: &[EntryChange]) {
        for entry in entries.iter().filter(|entry| self.table.is_dead(entry.node)) {
            self.lost.insert(entry.pid, (entry.incarnation, 0));
        }
    }

    /// A node has lost its memory, and with it every process that ran there. Speaks for the node in its open moves. The
    /// processes there are lost when no living node knows them, see [`Home::has_lost`].
    pub(super) fn lose(&mut self, now: Now, node: Slot) {
        let open: Vec<(MoveId, Slot)> = self
            .moves
            .values()
            .map(|open| (open.record.move_id, open.record.destination))
            .collect();
        for (move_id, destination) in open {
            if move_id.source == node {
                self.on_source(now, move_id, SourceToHome::Abort);
                self.on_source(now, move_id, SourceToHome::OutcomeNoted);
            }
            if destination == node {
                self.on_destination(now, node, move_id, DestinationToHome::Gone);
                self.update(move_id, destination_is_done);
            }
            // The heir of a dead node hears the news instead.
            let is_dead = self.table.is_dead(node);
            self.update(move_id, |stage| match stage {
                Stage::Committed { untold, .. } => !is_dead && untold.remove(&node),
                Stage::Leased | Stage::Aborted { .. } => false,
            });
        }
        // The node has got these entries back already. It may have moved or ended their processes since.
        self.given_back.retain(|entry| !self.table.concerns(entry, node));
        let there = self.table.entries().filter(|(_, entry)| entry.place.node() == node);
        self.lost
            .extend(there.map(|(pid, entry)| (pid, (entry.incarnation, 0))));
    }
}
