//! The process table of one node: where processes are.
//!
//! For a PID of this slot, the table tells the truth. A process without an entry is at home: it has never moved, or it
//! has ended. So a fork costs the table nothing. For a PID of another slot, an entry is the latest news. It is kept
//! while the process is here, or while the process has an id of this slot elsewhere: a thread that was created here, or
//! a process group or session that was founded here.
//!
//! If a node dies, its heir ([`crate::succession`]) keeps the entries of that slot, too. A process of a dead slot without an
//! entry has died with its node.
//!
//! - The incarnation of an entry never falls, and news with an older incarnation changes nothing.
//! - An id of this slot that is in use elsewhere is reserved. [`Reservations`] tells what changes for
//!   [`crate::allotment::Allotment`].
//! - When a PID is given out again, its incarnation starts above all those of its earlier life.

mod inheritance;
mod reservations;
mod rows;
#[cfg(test)]
mod tests;

pub use reservations::Reservations;
pub use rows::{Entry, Place, Row};

use crate::succession::Succession;
use dunlin_proto::ids::{Incarnation, Modulus, MoveId, Pid, Slot};
use dunlin_proto::relocation::{Claim, EntryChange, Member};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The limit for entries of other slots' processes. Each of these processes is here, or has an id of this slot.
pub const MAX_FOREIGN_ENTRIES: usize = 1 << 16;

/// How many ended processes of other slots we remember, so that late news does not revive them. For this slot we
/// remember all; they are at most as many as there are PIDs.
pub const MAX_FOREIGN_GRAVES: usize = 1024;

/// The answer to the question where a process is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    /// The truth, for a PID of this slot.
    Known(Place),
    /// Another node keeps the entry, so it must be asked.
    AskHome {
        /// The home of the PID, or its heir.
        home: Slot,
        /// The latest news here, which may be out of date.
        heard: Option<Place>,
    },
    /// The PID's home is dead. This node is the heir, and has no entry of the process.
    NotInherited,
    /// The PID is at most 100. Each node has a process of its own with this PID.
    EachNodesOwn,
}

/// Why news was refused. The table is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// There are [`MAX_FOREIGN_ENTRIES`] entries already.
    #[error("the process table is full; hint: end processes on this node, or processes that moved away from it")]
    Full,
}

/// The entries of one node, and what they reserve.
#[derive(Debug, Clone)]
pub struct Table {
    here: Slot,
    modulus: Modulus,
    succession: Succession,
    entries: BTreeMap<Pid, Entry>,
    foreign: usize,
    /// For each reserved id of this slot, the number of entries that reserve it. Several processes can share a process
    /// group.
    references: BTreeMap<Pid, u32>,
    graves: BTreeMap<Pid, Incarnation>,
    /// The PIDs of other slots in `graves`, the oldest first.
    foreign_graves: VecDeque<Pid>,
    /// The rows that changed since [`Table::take_changed`].
    changed: BTreeSet<Pid>,
}

impl Table {
    /// An empty table for the node `here`.
    pub fn new(modulus: Modulus, here: Slot) -> Table {
        Table {
            here,
            modulus,
            succession: Succession::default(),
            entries: BTreeMap::new(),
            foreign: 0,
            references: BTreeMap::new(),
            graves: BTreeMap::new(),
            foreign_graves: VecDeque::new(),
            changed: BTreeSet::new(),
        }
    }

    /// Restores a table from its durable rows. Also returns all ids that are reserved.
    pub fn restore(modulus: Modulus, here: Slot, rows: impl IntoIterator<Item = Row>) -> (Table, Vec<Pid>) {
        let mut table = Table::new(modulus, here);
        for row in rows {
            match row {
                Row::Entry(pid, entry) => drop(table.put(pid, entry)),
                Row::Grave(pid, incarnation) => drop(table.bury(pid, incarnation)),
                Row::Absent(_) => {}
            }
        }
        table.changed.clear();
        let all = table.references.keys().copied().collect();
        (table, all)
    }

    /// The rows that changed since the last call. Make them durable together.
    pub fn take_changed(&mut self) -> Vec<Row> {
        let changed = std::mem::take(&mut self.changed);
        let row = |pid| match (self.entries.get(&pid), self.graves.get(&pid)) {
            (Some(entry), _) => Row::Entry(pid, entry.clone()),
            (None, Some(incarnation)) => Row::Grave(pid, *incarnation),
            (None, None) => Row::Absent(pid),
        };
        changed.into_iter().map(row).collect()
    }

    /// Where the process is, or which node knows.
    pub fn whereabouts(&self, pid: Pid) -> Whereabouts {
        let entry = self.entries.get(&pid).map(|e| e.place);
        match (self.keeper(pid), entry) {
            (None, _) => Whereabouts::EachNodesOwn,
            (Some(home), heard) if home != self.here => Whereabouts::AskHome { home, heard },
            (Some(_), Some(place)) => Whereabouts::Known(place),
            (Some(_), None) if self.is_foreign(pid) => Whereabouts::NotInherited,
            (Some(home), None) => Whereabouts::Known(Place::At(home)),
        }
    }

    /// The entry of a process that concerns this node and is not simply at home.
    pub fn entry(&self, pid: Pid) -> Option<&Entry> {
        self.entries.get(&pid)
    }

    /// All entries in the order of their PIDs.
    pub fn entries(&self) -> impl Iterator<Item = (Pid, &Entry)> {
        self.entries.iter().map(|(pid, entry)| (*pid, entry))
    }

    /// The incarnation of a process that runs here. Without an entry, it is the one in which the process was forked.
    pub fn incarnation(&self, pid: Pid) -> Incarnation {
        match self.entries.get(&pid) {
            Some(entry) => entry.incarnation,
            None => self
                .graves
                .get(&pid)
                .map_or(Incarnation::default(), |i| i.after_commit()),
        }
    }

    /// Whether this node knows that a move of these processes was aborted. The home of the first one decides, and an abort
    /// raises its incarnation, but less than a commit. Those of the others may be raised by a late message about an earlier
    /// move, which another home has decided.
    pub fn was_aborted(&self, members: &[Member]) -> bool {
        members.first().is_some_and(|member| {
            let known = self.incarnation(member.pid);
            known > member.incarnation && known < member.incarnation.after_commit()
        })
    }

    /// Whether this node knows that a process has moved to a node, where `claim` is what the process was before. After an
    /// abort, a later move may have taken the process to the same node. So this proves a commit only while the move still has a
    /// copy of the process.
    pub fn has_moved(&self, claim: &Claim, to: Slot) -> bool {
        let entry = self.entries.get(&claim.pid);
        entry.is_some_and(|entry| entry.incarnation == claim.incarnation.after_commit() && entry.place == Place::At(to))
    }

    /// Describes a process that runs here for a move. `ids` are the ids that it has besides its PID.
    pub fn member(&self, pid: Pid, ids: Vec<Pid>, images: Vec<MoveId>) -> Member {
        let homes = self.homes(pid, &ids);
        Member {
            pid,
            incarnation: self.incarnation(pid),
            ids,
            images,
            homes,
        }
    }

    /// The nodes to notify when a process that runs here ends in its [incarnation](Table::incarnation): all homes and
    /// this node. Notify this node's table last, because it then forgets the process. So a daemon that is restarted in
    /// between notifies all nodes again, or none. The set is empty for a process without an entry: it never left its
    /// home, or all nodes have been notified.
    pub fn to_be_told_of_end(&self, pid: Pid, ids: &[Pid]) -> BTreeSet<Slot> {
        if !self.entries.contains_key(&pid) {
            return BTreeSet::new();
        }
        let mut nodes = self.homes(pid, ids);
        nodes.insert(self.here);
        nodes
    }

    fn homes(&self, pid: Pid, ids: &[Pid]) -> BTreeSet<Slot> {
        let mut homes = self.entries.get(&pid).map(|e| e.homes.clone()).unwrap_or_default();
        homes.extend(ids.iter().chain([&pid]).filter_map(|id| self.modulus.home(*id)));
        homes
    }

    /// Notes that a process was forked here. If its PID still has the entry of an earlier process whose end nobody saw,
    /// the ids of that one are released.
    pub fn born(&mut self, pid: Pid) -> Reservations {
        match self.entries.get(&pid) {
            Some(entry) => {
                let incarnation = entry.incarnation;
                self.ended(pid, incarnation)
            }
            None => Reservations::default(),
        }
    }

    /// Leases a process to a move, as the home has decided. Creates the entry if there is none.
    pub fn lease(&mut self, pid: Pid, move_id: MoveId, to: Slot) {
        let from = move_id.source;
        let mut entry = self.entries.get(&pid).cloned().unwrap_or_else(|| Entry {
            incarnation: self.incarnation(pid),
            place: Place::At(from),
            held: [pid].into(),
            reserved: false,
            homes: [self.here].into(),
            moves: 0,
        });
        entry.place = Place::Moving { move_id, from, to };
        let changes = self.put(pid, entry);
        debug_assert_eq!(changes, Reservations::default(), "a lease moves nothing");
    }

    /// Ends a lease without a move and returns the new incarnation. `None` if another move or the end of the process
    /// came first.
    pub fn unlease(&mut self, pid: Pid, move_id: MoveId) -> Option<Incarnation> {
        let entry = self.entries.get_mut(&pid)?;
        match entry.place {
            Place::Moving { move_id: m, from, .. } if m == move_id => {
                entry.place = Place::At(from);
                entry.incarnation = entry.incarnation.after_abort();
                self.changed.insert(pid);
                Some(entry.incarnation)
            }
            Place::Moving { .. } | Place::At(_) => None,
        }
    }

    /// Takes the incarnation that the home has recorded with an abort, for a process that runs here.
    pub fn raise(&mut self, pid: Pid, incarnation: Incarnation) {
        if let Some(entry) = self.entries.get_mut(&pid)
            && entry.incarnation < incarnation
        {
            entry.incarnation = incarnation;
            self.changed.insert(pid);
        }
    }

    /// Whether there is room for this many more processes of other slots.
    pub fn has_room(&self, strangers: usize) -> bool {
        self.foreign.saturating_add(strangers) <= MAX_FOREIGN_ENTRIES
    }

    /// Takes the news of a commit. If the process is here since, it must have been resumed. Old news, and news of
    /// processes that do not concern this node, changes nothing.
    pub fn learn(&mut self, news: &EntryChange) -> Result<Reservations, TableError> {
        match self.entries.get(&news.pid) {
            // This node is the home and knew the commit when it decided. Now the ids are in use here again.
            Some(entry) if entry.reserved && entry.incarnation == news.incarnation && news.node == self.here => {
                let mut entry = entry.clone();
                entry.reserved = false;
                Ok(self.put(news.pid, entry))
            }
            Some(_) | None => self.change(news, news.node != self.here),
        }
    }

    /// Like [`Table::learn`], for the decision itself. Even if the process comes here, its ids are not in use here
    /// before the resume.
    pub fn commit(&mut self, news: &EntryChange) -> Result<Reservations, TableError> {
        self.change(news, true)
    }

    fn change(&mut self, news: &EntryChange, reserved: bool) -> Result<Reservations, TableError> {
        let old = self.entries.get(&news.pid);
        let stale = match old {
            Some(entry) => entry.incarnation >= news.incarnation,
            None => self
                .graves
                .get(&news.pid)
                .is_some_and(|grave| *grave >= news.incarnation),
        };
        if stale {
            return Ok(Reservations::default());
        }
        let held = self.kept_ids(news);
        let concerned = news.node == self.here || !held.is_empty();
        if !concerned {
            return Ok(self.bury(news.pid, news.incarnation));
        }
        if old.is_none() && self.is_foreign(news.pid) && self.foreign >= MAX_FOREIGN_ENTRIES {
            return Err(TableError::Full);
        }

        let entry = Entry {
            incarnation: news.incarnation,
            place: Place::At(news.node),
            held,
            reserved,
            homes: news.homes.clone(),
            moves: old.map_or(0, |e| e.moves) + 1,
        };
        Ok(self.put(news.pid, entry))
    }

    /// Whether [`Table::ended`] would remove an entry. A node that sees a process end knows the last commit, but
    /// perhaps not an abort since. An earlier process with the same PID had fewer commits. So only the commits are
    /// compared.
    pub fn is_alive_in(&self, pid: Pid, incarnation: Incarnation) -> bool {
        let entry = self.entries.get(&pid);
        entry.is_some_and(|entry| entry.incarnation.commits() <= incarnation.commits())
    }

    /// Notes that a process has ended in this incarnation. Its ids of this slot are released.
    pub fn ended(&mut self, pid: Pid, incarnation: Incarnation) -> Reservations {
        match self.entries.get(&pid) {
            Some(entry) if self.is_alive_in(pid, incarnation) => {
                self.bury(pid, entry.incarnation.max(incarnation).ended())
            }
            Some(_) => Reservations::default(),
            // The news of its last move may still arrive, so we remember the end. A process that never moved needs no
            // record; there are many forks.
            None if incarnation == Incarnation::default() => Reservations::default(),
            None if self.graves.get(&pid).is_some_and(|grave| *grave >= incarnation) => Reservations::default(),
            None => self.bury(pid, incarnation.ended()),
        }
    }

    /// Adds or replaces an entry.
    fn put(&mut self, pid: Pid, entry: Entry) -> Reservations {
        let before = self.reserved_by(pid);
        let is_new = self.entries.insert(pid, entry).is_none();
        if is_new && self.is_foreign(pid) {
            self.foreign += 1;
        }
        self.changed.insert(pid);
        self.account(before, pid)
    }

    /// Removes the entry, if there is one, and remembers the incarnation.
    fn bury(&mut self, pid: Pid, incarnation: Incarnation) -> Reservations {
        let before = self.reserved_by(pid);
        let foreign = self.is_foreign(pid);
        if self.entries.remove(&pid).is_some() && foreign {
            self.foreign -= 1;
        }
        if self.graves.insert(pid, incarnation).is_none() && foreign {
            self.foreign_graves.push_back(pid);
            if self.foreign_graves.len() > MAX_FOREIGN_GRAVES
                && let Some(oldest) = self.foreign_graves.pop_front()
            {
                self.graves.remove(&oldest);
                self.changed.insert(oldest);
            }
        }
        self.changed.insert(pid);
        self.account(before, pid)
    }

    fn kept_ids(&self, news: &EntryChange) -> BTreeSet<Pid> {
        let ids = news.ids.iter().chain([&news.pid]).copied();
        ids.filter(|id| self.keeps(*id)).collect()
    }

    fn is_foreign(&self, pid: Pid) -> bool {
        self.modulus.home(pid) != Some(self.here)
    }
}
