//! Nodes that are gone. When the others have called them dead ([`crate::membership`]), the heirs take over.

use crate::node::{Node, Stop};
use crate::oracle::{CopyState, Violation};
use crate::world::{Shared, World};
use dunlin_cluster::relocation::Now;
use dunlin_cluster::relocation::destination::DestinationEvent;
use dunlin_cluster::relocation::home::{AUDIT_AFTER, HomeEvent, Recollection};
use dunlin_cluster::relocation::source::{SourceEvent, SourceStage};
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::relocation::{Claim, Ending, EntryChange, Member, Notice};
use std::collections::BTreeSet;

impl World {
    /// A node is gone for ever: it has lost its power, or was called dead.
    pub fn die(&mut self, slot: Slot) -> Result<(), Violation> {
        self.shared.log(|| format!("{slot} dies"));
        self.shared.census.deaths += 1;
        let Some(node) = self.nodes.remove(&slot) else {
            return Ok(());
        };
        let tasks = node.tasks.values().chain(node.blanks.values().flat_map(|b| b.values()));
        tasks.for_each(|task| self.shared.oracle.doubt(task.life));
        // Copies that wait for a decision need the pages that were there.
        let waiting = self
            .nodes
            .values()
            .flat_map(|node| node.blanks.values().flat_map(|b| b.values()));
        let lack = waiting.filter(|task| task.images.iter().any(|id| id.source == slot));
        lack.for_each(|task| self.shared.oracle.doubt(task.life));
        // So do copies whose essence has arrived there. The dead node may have let its copy run.
        let parked = self.nodes.values().flat_map(|node| node.tasks.values());
        let has_arrived = |id| self.shared.arrived.get(&id) == Some(&slot);
        let gone = parked.filter(|task| matches!(task.state, CopyState::Parked(id) if has_arrived(id)));
        gone.for_each(|task| self.shared.oracle.doubt(task.life));
        let is_known = |id: MoveId| has_arrived(id) || self.nodes.values().any(|node| node.knows_commit(id));
        self.shared.census.undecided += self.shared.oracle.home_died(slot, is_known);
        Ok(())
    }

    /// Does what follows from deaths, as far as all nodes know of them.
    pub fn follow_deaths(&mut self) -> Result<(), Violation> {
        let dead: BTreeSet<Slot> = self.nodes.values().flat_map(|node| node.dead.iter().copied()).collect();
        if dead.is_empty() {
            return Ok(());
        }
        for slot in self.slots() {
            self.recall_for(slot)?;
            let (now, node) = (self.shared.now, self.nodes.get_mut(&slot).expect("a slot of ours"));
            node.audit(now);
            if self.is_up(slot) {
                self.on(slot, Node::end_incomplete)?;
            }
        }
        let is_current = |node: &Node| node.dead == dead && node.daemon.is_some();
        if self.are_all_deaths_known() && self.nodes.values().all(is_current) {
            for slot in self.slots() {
                self.decide_without_home(slot)?;
                self.drop_images(slot)?;
            }
        }
        Ok(())
    }

    /// Whether each node knows of all deaths.
    pub fn are_all_deaths_known(&self) -> bool {
        let deaths = self.shared.census.deaths;
        self.nodes.values().all(|node| node.dead.len() as u64 == deaths)
    }

    /// Lets an heir hear from one more node.
    fn recall_for(&mut self, heir: Slot) -> Result<(), Violation> {
        let node = &self.nodes[&heir];
        let Some(from) = node.daemon.as_ref().and_then(|d| d.to_recall.first().copied()) else {
            return Ok(());
        };
        let answer = match self.nodes.get(&from) {
            // A node that does not know the death yet does not answer.
            Some(other) if other.dead != node.dead => return Ok(()),
            Some(other) => match other.remembered(heir) {
                Some(recollection) => recollection,
                None => return Ok(()),
            },
            // It has lost its power, and the others will call it dead.
            None => return Ok(()),
        };
        self.shared.census.inherited += answer.entries.len() as u64;
        self.on(heir, |node, w| {
            node.tell_home(w, HomeEvent::Recalled(from, answer))?;
            node.daemon().to_recall.remove(&from);
            if !node.daemon().to_recall.is_empty() {
                return Ok(());
            }
            let is_audit = std::mem::take(&mut node.daemon().is_audit);
            node.tell_home(w, HomeEvent::Asked { is_audit })?;
            let home = &mut node.daemon().home;
            if !home.has_inherited() || is_audit && home.has_unconfirmed() {
                home.inherit();
                node.daemon().audit_at = Some(w.now + AUDIT_AFTER);
            }
            Ok(())
        })
    }

    /// Decides the moves whose home is dead by what the living nodes know.
    fn decide_without_home(&mut self, slot: Slot) -> Result<(), Violation> {
        let node = &self.nodes[&slot];
        let Some(daemon) = &node.daemon else { return Ok(()) };
        let was_committed = |id: MoveId, copies: &[Member], to: Slot| {
            let has_entry = |node: &Node| node.has_moved(copies, to);
            self.nodes.values().any(|node| node.knows_commit(id) || has_entry(node))
        };
        let may_have_run = |id: MoveId, there: Slot| {
            let is_undecided = match node.source_records.get(&id).map(|record| &record.stage) {
                Some(SourceStage::Parked(members)) => !daemon.home.table().was_aborted(members),
                _ => true,
            };
            node.dead.contains(&there) && is_undecided && self.shared.arrived.contains_key(&id)
        };
        let mut sources = Vec::new();
        for (id, machine) in &daemon.sources {
            let plan = machine.plan();
            if !machine.is_ended() && !node.knows_commit(*id) && node.dead.contains(&plan.home) {
                let parked = match node.source_records.get(id).map(|record| &record.stage) {
                    Some(SourceStage::Parked(members)) => &members[..],
                    _ => &[],
                };
                let was_committed = was_committed(*id, parked, plan.destination) || may_have_run(*id, plan.destination);
                sources.push((*id, was_committed, node.dead.contains(&plan.destination)));
            }
        }
        let mut destinations = Vec::new();
        for (id, machine) in &daemon.destinations {
            if !machine.is_ended() && node.dead.contains(&machine.home()) {
                destinations.push((*id, was_committed(*id, &node.copies_for(*id), slot)));
            }
        }
        self.on(slot, |node, w| {
            for (id, was_committed, is_destination_dead) in sources {
                if was_committed && is_destination_dead {
                    node.tell_loss(w, id);
                    // The notices must be stored before the record of the move says that the copy here is given up.
                    node.drain_outbox(w)?;
                }
                node.tell_source(w, id, SourceEvent::HomeDied { was_committed })?;
            }
            for (id, was_committed) in destinations {
                node.tell_destination(w, id, DestinationEvent::HomeDied { was_committed })?;
            }
            Ok(())
        })
    }

    /// Frees the pages that were left for processes that died with their node.
    fn drop_images(&mut self, slot: Slot) -> Result<(), Violation> {
        if !self.is_up(slot) {
            return Ok(());
        }
        let is_needed = |id: MoveId, pid: Pid| {
            self.nodes.values().any(|node| {
                let tasks = node.tasks.iter().chain(node.blanks.values().flatten());
                let mut users = tasks.filter(|(_, task)| task.images.contains(&id));
                let mut notices = node.notices.iter();
                users.any(|(of, _)| *of == pid) || notices.any(|(to, _)| *to == slot) || node.has_open(id)
            })
        };
        let mut unneeded = Vec::new();
        for (id, record) in &self.nodes[&slot].source_records {
            if let SourceStage::Image { undrained, .. } = &record.stage {
                unneeded.extend(
                    undrained
                        .iter()
                        .map(|pid| (*id, *pid))
                        .filter(|(id, pid)| !is_needed(*id, *pid)),
                );
            }
        }
        self.on(slot, |node, w| {
            let mut all = unneeded.into_iter();
            all.try_for_each(|(id, pid)| node.tell_source(w, id, SourceEvent::Drained(slot, pid)))
        })
    }
}

impl Node {
    /// Has the home follow the deaths that this node knows, and sends what waits for dead nodes to their heirs.
    pub fn succeed(&mut self, w: &mut Shared) -> Result<(), Stop> {
        let succession = self.succession.clone();
        self.daemon().audit_at = None;
        self.daemon().to_recall = self.living();
        let living = succession.clone();
        self.tell_home(w, HomeEvent::Succeed { living, has_died: true })?;
        for dead in self.dead.clone() {
            self.tell_home(w, HomeEvent::NodeLost(dead))?;
        }
        let waiting = self.notices.iter().filter(|(to, _)| self.dead.contains(to));
        let waiting: Vec<_> = waiting.map(|(to, notice)| (succession.keeper(*to), *notice)).collect();
        let now = w.now;
        for (to, notice) in waiting {
            self.daemon().outbox.post(now, to, notice).expect("there is room");
        }
        self.drain_outbox(w)
    }

    fn living(&self) -> BTreeSet<Slot> {
        (0..8)
            .map(Slot)
            .filter(|slot| self.succession.is_living(*slot))
            .collect()
    }

    /// Asks all nodes again when it is time.
    fn audit(&mut self, now: Now) {
        let living = self.living();
        let Some(daemon) = &mut self.daemon else { return };
        if daemon.to_recall.is_empty() {
            if daemon.audit_at.is_none() && daemon.home.has_unconfirmed() {
                daemon.audit_at = Some(now + AUDIT_AFTER);
            }
            daemon.is_audit = daemon.audit_at.take_if(|at| *at <= now).is_some();
            if daemon.is_audit || daemon.home.has_lost() {
                daemon.to_recall = living;
            }
        }
    }

    /// Posts a notice to a node, and to its heir if the node is dead.
    pub fn post(&mut self, w: &Shared, to: Slot, notice: Notice) {
        let keeper = self.daemon().home.table().keeper_of(to);
        for to in BTreeSet::from([to, keeper]) {
            self.daemon().outbox.post(w.now, to, notice).expect("there is room");
        }
    }

    /// Tells the homes of parked processes that these have died with the destination of their move.
    fn tell_loss(&mut self, w: &Shared, id: MoveId) {
        let members = match self.source_records.get(&id).map(|record| &record.stage) {
            Some(SourceStage::Parked(members)) => members.clone(),
            _ => return,
        };
        for member in members {
            for home in member.homes {
                let notice = Notice::Ended {
                    pid: member.pid,
                    incarnation: member.incarnation.after_commit(),
                    ending: Ending::Lost,
                };
                self.post(w, home, notice);
            }
        }
    }

    /// What this node tells an heir. `None` while its daemon is down.
    fn remembered(&self, heir: Slot) -> Option<Recollection> {
        let home = &self.daemon.as_ref()?.home;
        let table = home.table();
        let here = self.tasks.iter().filter_map(|(pid, task)| {
            // The entry may be left of an earlier process with this PID.
            let entry = table.entry(*pid).filter(|entry| entry.place.node() == self.slot)?;
            Some(EntryChange {
                pid: *pid,
                incarnation: entry.incarnation,
                node: self.slot,
                ids: task.threads.iter().copied().collect(),
                homes: entry.homes.clone(),
            })
        });
        let concerns = |entry: &EntryChange| {
            let mut ids = entry.ids.iter().chain([&entry.pid]);
            ids.any(|id| table.keeper(*id) == Some(heir))
                || entry.homes.iter().any(|home| table.keeper_of(*home) == heir)
        };
        Some(Recollection {
            entries: home
                .entries_for(heir)
                .into_iter()
                .chain(here.filter(concerns))
                .collect(),
            waiting: self.blanks.values().flat_map(|blanks| blanks.keys().copied()).collect(),
            committed: Vec::new(),
        })
    }

    /// Whether this node has a proof that a move was committed.
    pub fn knows_commit(&self, id: MoveId) -> bool {
        let record = self.source_records.get(&id).map(|record| &record.stage);
        self.committed.contains(&id) || matches!(record, Some(SourceStage::Image { .. }))
    }

    /// The processes of which this node has a copy for a move to it. If a copy has ended, a later move may have brought the
    /// process here.
    fn copies_for(&self, id: MoveId) -> Vec<Member> {
        let others = || self.destination_records.iter().filter(|(other, _)| **other != id);
        let comes = |pid| others().any(|(_, other)| other.members.iter().any(|member| member.pid == pid));
        let record = self.destination_records.get(&id);
        let mut members = record.map_or(Vec::new(), |record| record.members.clone());
        members.retain(|member| !self.tasks.contains_key(&member.pid) && !comes(member.pid));
        members
    }

    /// Whether this node's table says that one of these processes has moved.
    fn has_moved(&self, members: &[Member], to: Slot) -> bool {
        let Some(daemon) = &self.daemon else { return false };
        let claim = |member: &Member| Claim {
            pid: member.pid,
            incarnation: member.incarnation,
        };
        let table = daemon.home.table();
        members.iter().any(|member| table.has_moved(&claim(member), to))
    }

    fn has_open(&self, id: MoveId) -> bool {
        let daemon = self.daemon.as_ref();
        daemon.is_some_and(|daemon| daemon.destinations.get(&id).is_some_and(|machine| !machine.is_ended()))
    }

    /// Ends the processes that need pages of a dead node.
    fn end_incomplete(&mut self, w: &mut Shared) -> Result<(), Stop> {
        let lacks = |images: &BTreeSet<MoveId>| images.iter().any(|id| self.dead.contains(&id.source));
        let running = self.tasks.iter().filter(|(_, task)| task.state == CopyState::Running);
        let ended: Vec<Pid> = running
            .filter(|(_, task)| lacks(&task.images))
            .map(|(pid, _)| *pid)
            .collect();
        ended.into_iter().try_for_each(|pid| self.exit(w, pid))
    }
}
