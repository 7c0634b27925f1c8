//! Checks of the whole cluster: after every step, and once everything is settled.

use crate::node::{Node, Task};
use crate::oracle::{Copy, CopyState, Life, Violation};
use crate::world::{MODULUS, World};
use dunlin_cluster::succession::Succession;
use dunlin_cluster::table::{Place, Whereabouts};
use dunlin_proto::ids::{Incarnation, MoveId, Pid, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

impl World {
    /// Whether something is left to do.
    pub fn is_unfinished(&self) -> bool {
        let is_busy = |node: &Node| node.left().is_some_and(|left| left.iter().any(|(_, n)| *n > 0));
        !self.are_all_deaths_known() || self.nodes.values().any(is_busy)
    }

    /// What is left to do, for people.
    pub fn unfinished(&self) -> String {
        let mut text = format!("all deaths are known: {}", self.are_all_deaths_known());
        for node in self.nodes.values() {
            let mut left: Vec<_> = node.left().into_iter().flatten().collect();
            left.retain(|(_, n)| *n > 0);
            write!(text, "; {}: {left:?}", node.slot).expect("strings grow");
        }
        text
    }

    fn copies(&self) -> impl Iterator<Item = Copy<'_>> {
        self.nodes.values().flat_map(|n| {
            n.tasks
                .values()
                .chain(n.blanks.values().flat_map(|b| b.values()))
                .map(move |t| Copy {
                    life: t.life,
                    at: n.slot,
                    state: t.state,
                    images: &t.images,
                })
        })
    }

    pub fn check(&mut self) -> Result<(), Violation> {
        if std::mem::take(&mut self.shared.check) {
            self.places()?;
        }
        Ok(())
    }

    fn places(&self) -> Result<BTreeMap<Life, Slot>, Violation> {
        let has_image = |move_id: MoveId, pid: Pid| {
            // Until the source knows of the commit, its parked copy has the pages.
            // Without its source, a process ends as soon as its node knows of the death.
            self.nodes.get(&move_id.source).is_none_or(|n| {
                let is_parked = |t: &Task| t.state == CopyState::Parked(move_id);
                n.images.contains(&(move_id, pid)) || n.tasks.get(&pid).is_some_and(is_parked)
            })
        };
        self.shared.oracle.check(self.copies(), has_image)
    }

    /// Checks that an id that was just given out belongs to one process only.
    pub fn check_unique(&self, id: Pid) -> Result<(), Violation> {
        let mut owners = BTreeSet::new();
        for node in self.nodes.values() {
            let blanks = node.blanks.values().flatten();
            for (pid, task) in node.tasks.iter().chain(blanks) {
                // A blank that will be destroyed may still list a thread that has ended since.
                if (*pid == id || task.threads.contains(&id)) && self.shared.oracle.may_run(task.state) {
                    owners.insert(task.life);
                }
            }
        }
        match owners.len() {
            1 => Ok(()),
            _ => Err(Violation(format!("{id} was given out and is held by {owners:?}"))),
        }
    }

    /// The node that keeps the entry of a process.
    fn keeper(&self, pid: Pid) -> Slot {
        let home = MODULUS.home(pid).expect("not one of a node's own");
        Succession::new(self.slots()).keeper(home)
    }

    /// Checks that every table tells the truth. Called when everything is settled.
    pub fn check_the_end(&self) -> Result<(), Violation> {
        let places = self.places()?;
        let alive: BTreeMap<Pid, Slot> = places
            .iter()
            .map(|(life, at)| (self.shared.oracle.alive()[life], *at))
            .collect();
        for copy in self.copies() {
            if copy.state != CopyState::Running {
                return Err(Violation(format!("{:?} is left on {}", copy.state, copy.at)));
            }
        }
        for node in self.nodes.values() {
            let Some(daemon) = &node.daemon else { continue };
            for (pid, entry) in daemon.home.table().entries() {
                // A process may end before the lease of its first move is given. The entry goes when its PID is given out again.
                let is_unborn = entry.moves == 0 && !entry.reserved && entry.place == Place::At(node.slot);
                if is_unborn && !alive.contains_key(&pid) {
                    continue;
                }
                if alive.get(&pid).map(|at| Place::At(*at)) != Some(entry.place) {
                    let truth = alive.get(&pid);
                    return Err(Violation(format!(
                        "{}: {pid} is {entry:?}, but it is at {truth:?}",
                        node.slot
                    )));
                }
            }
            if !node.ledger_agrees(self.shared.now) {
                return Err(Violation(format!("{}: the ledger is not the table", node.slot)));
            }
        }
        for (pid, at) in &alive {
            let home = self.keeper(*pid);
            let says = self.nodes[&home]
                .daemon
                .as_ref()
                .map(|d| d.home.table().whereabouts(*pid));
            if says != Some(Whereabouts::Known(Place::At(*at))) {
                return Err(Violation(format!("{pid} is on {at}, its home says {says:?}")));
            }
            let [there, here] = [home, *at].map(|slot| self.nodes[&slot].incarnation(*pid));
            // The news of an abort may be overtaken. The home then tells it when it refuses the next lease.
            if there.map(Incarnation::commits) != here.map(Incarnation::commits) {
                return Err(Violation(format!(
                    "{pid}: {home}, its home, has {there:?}, and {at} has {here:?}"
                )));
            }
            for id in self.nodes[at].tasks[pid].threads.iter().chain([pid]) {
                let home = MODULUS.home(*id).expect("not one of a node's own");
                let Some(home) = self.nodes.get(&home) else { continue };
                if home.slot != *at && !home.allotment.reserved().any(|r| r == *id) {
                    return Err(Violation(format!(
                        "{id} is held on {at} and not reserved at {}",
                        home.slot
                    )));
                }
            }
        }
        Ok(())
    }
}
