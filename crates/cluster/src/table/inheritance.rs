//! How a table takes over the entries of a dead node, and gives them back.

use super::Place;
use super::{Entry, Reservations, Table, TableError};
use crate::succession::Succession;
use dunlin_proto::ids::{Incarnation, Pid, Slot};
use dunlin_proto::relocation::EntryChange;

impl Table {
    /// The node that keeps the entry of a process: its home, or the heir of its home. `None` for the processes that each
    /// node has.
    pub fn keeper(&self, pid: Pid) -> Option<Slot> {
        self.modulus.home(pid).map(|home| self.keeper_of(home))
    }

    /// The node that keeps the entries of a slot. This node always keeps its own.
    pub fn keeper_of(&self, slot: Slot) -> Slot {
        match slot == self.here {
            true => slot,
            false => self.succession.keeper(slot),
        }
    }

    /// Whether `keeper` keeps one of the ids of an entry.
    pub(crate) fn concerns(&self, entry: &EntryChange, keeper: Slot) -> bool {
        let mut ids = entry.ids.iter().chain([&entry.pid]);
        ids.any(|id| self.keeper(*id) == Some(keeper))
    }

    /// Whether a node is dead, as far as this one knows.
    pub fn is_dead(&self, slot: Slot) -> bool {
        slot != self.here && !self.succession.is_living(slot)
    }

    /// Whether this node keeps the entry of the process that has, or had, this id.
    pub fn keeps(&self, id: Pid) -> bool {
        self.keeper(id) == Some(self.here)
    }

    /// Whether this node keeps the entry because the home of the process is dead.
    pub fn is_inherited(&self, pid: Pid) -> bool {
        self.is_foreign(pid) && self.keeps(pid)
    }

    /// Whether the node is dead that decided about the moves of the process. It may have taken later decisions with it.
    pub fn has_dead_home(&self, pid: Pid) -> bool {
        self.modulus.home(pid).is_some_and(|home| self.is_dead(home))
    }

    /// Follows a change of the living nodes. Returns the entries that other nodes keep from now on. They are dropped here,
    /// unless the process is here. What this node inherits comes by [`Table::inherit`].
    pub fn follow(&mut self, succession: Succession) -> Vec<EntryChange> {
        let mut given_back = Vec::new();
        let all: Vec<(Pid, Entry)> = self.entries.iter().map(|(pid, entry)| (*pid, entry.clone())).collect();
        self.succession = succession;
        for (pid, mut entry) in all {
            let held = entry.held.clone();
            entry.held.retain(|id| self.keeps(*id));
            if entry.held != held {
                given_back.push(EntryChange {
                    pid,
                    incarnation: entry.incarnation,
                    node: entry.place.node(),
                    ids: held.iter().copied().collect(),
                    homes: entry.homes.clone(),
                });
            }
            if entry.held.is_empty() && entry.place.node() != self.here {
                // There is no grave, because the process lives.
                self.entries.remove(&pid);
                self.foreign -= usize::from(self.is_foreign(pid));
                self.changed.insert(pid);
            } else if entry.held != held {
                let same = self.put(pid, entry);
                debug_assert_eq!(same, Reservations::default(), "own ids stay");
            }
        }
        given_back
    }

    /// Takes back a commit that may never have had an effect, because the other nodes have decided without this one. If it
    /// had, its news comes again and counts.
    pub(crate) fn undo(&mut self, news: &EntryChange, source: Slot) -> Reservations {
        let known = self.entries.get(&news.pid);
        let Some(mut entry) = known.filter(|entry| entry.incarnation == news.incarnation).cloned() else {
            return Reservations::default();
        };
        entry.incarnation = Incarnation::after_commits(entry.incarnation.commits().saturating_sub(1));
        entry.place = Place::At(source);
        entry.reserved = source != self.here;
        self.put(news.pid, entry)
    }

    /// Takes the entry of a living process from a node that has it. Unlike [`Table::learn`], this also takes what is known
    /// already, because an entry may lack ids that this node has not kept before. The grave of a process that has only left
    /// this node is dropped. That of an ended one is later than all news of its life.
    pub fn inherit(&mut self, news: &EntryChange) -> Result<Reservations, TableError> {
        let held = self.kept_ids(news);
        let known = self.entries.get(&news.pid);
        if let Some(entry) = known.filter(|entry| entry.incarnation >= news.incarnation) {
            if held.is_subset(&entry.held) {
                return Ok(Reservations::default());
            }
            let mut entry = entry.clone();
            entry.held.extend(held);
            return Ok(self.put(news.pid, entry));
        }
        if self.graves.get(&news.pid) == Some(&news.incarnation) {
            self.graves.remove(&news.pid);
            self.foreign_graves.retain(|pid| *pid != news.pid);
        }
        self.learn(news)
    }
}
