//! Finds out that a node was started anew, and recovers what can be recovered.
//!
//! Each nest has a random number. A daemon introduces its nest to all other nodes. If a node knows another number for that
//! slot, the old nest is gone, and with it every process that ran there and all memory that processes had left there. No
//! vote is needed for that.
//!
//! The answer to an introduction is what the new nest has lost: the processes of its slot that run elsewhere. Their PIDs are
//! reserved before the first program starts, as far as the other nodes answer. Init keeps the rest apart, see
//! `dunlin_nest::init`.

use crate::failover::Failover;
use dunlin_cluster::relocation::home::{HomeEvent, Recollection};
use dunlin_cluster::table::Entry;
use dunlin_nest::Record;
use dunlin_peers::events::What;
use dunlin_peers::failure::{log, nest_failure};
use dunlin_peers::timers;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::Slot;
use dunlin_proto::relocation::EntryChange;
use dunlin_sys::mutex::lock;
use dunlin_sys::random;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;

const KEY: &str = "node";
/// The pauses between introductions to nodes that do not answer.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// The nest of this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct OwnNest {
    number: u64,
    /// Whether all other nodes have told what they know of its processes.
    is_complete: bool,
}

impl Record for OwnNest {
    const KIND: &'static str = "nest";
    const VERSION: u16 = 1;
}

/// The nest that another node had when it was last heard of.
#[derive(Debug, Serialize, Deserialize)]
struct MetNest {
    number: u64,
}

impl Record for MetNest {
    const KIND: &'static str = "met";
    const VERSION: u16 = 1;
}

/// Tells a node which nest the caller has.
#[derive(Debug, Serialize, Deserialize)]
struct Introduce {
    nest: u64,
    /// The number of the caller's table of members. A node with an older one does not answer, because the caller may have
    /// been dead until then.
    #[serde(default)]
    number: u64,
}

request!(Introduce, "introduce", Recollection);

impl Failover {
    pub(super) fn serve_introductions(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |failover, from, Introduce { nest, number }| {
            failover.is_up_to_date(number)?;
            let met = failover
                .tasks
                .nest
                .shelf::<MetNest>()
                .get(from.0)
                .map_err(nest_failure)?;
            failover.meet(from, nest).map_err(nest_failure)?;
            if met.is_some_and(|met| met.record.number != nest) {
                // The caller has forgotten this nest, and would not notice its end.
                failover.tasks.introductions.retain(|node| *node != from);
                log("introducing the nest again", failover.follow_members());
            }
            Ok(failover.remembered(from))
        });
    }

    /// Gives the nest its number. After a reboot, the nodes that can be reached have told which PIDs are in use when this
    /// returns. [`Failover::follow_members`] introduces the nest to the others.
    pub fn introduce(&self) -> io::Result<()> {
        self.tasks.introductions.begin();
        let shelf = self.tasks.nest.shelf::<OwnNest>();
        let known = shelf.get(KEY)?.map(|entry| entry.record);
        let own = match known {
            Some(own) => own,
            None => {
                let own = OwnNest {
                    number: random(),
                    is_complete: false,
                };
                shelf.keep(KEY, &own, &[])?;
                own
            }
        };
        if !own.is_complete {
            self.tasks.home.begin_anew();
        }
        if self.had_another_nest(own.number)? {
            self.tasks
                .events
                .record(&What::Rebooted(self.tasks.intake.is_drained()));
            self.introduce_to(&self.tasks.introductions.strangers(&self.tasks.peers), own.number);
        }
        Ok(())
    }

    /// Introduces the nest to all nodes that do not know it, until each has answered. What was on nodes that have left it is lost.
    pub fn follow_members(self: &Arc<Self>) -> io::Result<()> {
        let members = self.tasks.peers.others();
        let own = self.tasks.peers.members.node(self.here);
        // Whoever called this node dead has forgotten its nest.
        let is_away = own.is_some_and(|own| own.is_away);
        self.tasks
            .introductions
            .retain(|node| !is_away && members.contains(node));
        if is_away {
            return Ok(());
        }
        let met = self.tasks.nest.shelf::<MetNest>();
        for node in met.keys()?.iter().filter_map(|key| key.parse().ok()).map(Slot) {
            if !members.contains(&node) {
                let _turn = lock(&self.turn);
                self.lose(node);
                met.forget(node.0)?;
            }
        }
        let own = self.tasks.nest.shelf::<OwnNest>().get(KEY)?.map(|entry| entry.record);
        match own {
            Some(own) => self.go_on_introducing(own),
            None => Ok(()),
        }
    }

    /// Introduces the nest to all others, on a thread that ends when they have answered.
    fn go_on_introducing(self: &Arc<Self>, own: OwnNest) -> io::Result<()> {
        let mut pauses = timers::backoff(FIRST_PAUSE, LONGEST_PAUSE);
        timers::repeat("introduce", self, Duration::ZERO, move |failover| {
            let strangers = failover.tasks.introductions.strangers(&failover.tasks.peers);
            if strangers.is_empty() {
                log("recording that all nodes know this one", failover.know_all(&own));
                return None;
            }
            failover.introduce_to(&strangers, own.number);
            pauses.next()
        })
    }

    /// Whether this node had another nest before, by a file on its disk. Otherwise nobody can have its processes, and nobody
    /// needs to be waited for.
    fn had_another_nest(&self, number: u64) -> io::Result<bool> {
        let path = self.tasks.config.disk_dir.join("nest");
        let own = format!("{number:016x}\n");
        let before = match std::fs::read_to_string(&path) {
            Ok(before) => Some(before),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        if before.as_ref() != Some(&own) {
            // It is overwritten in place, which needs no room.
            let file = std::fs::File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(&path);
            let written =
                file.and_then(|mut it| io::Write::write_all(&mut it, own.as_bytes()).and_then(|()| it.sync_data()));
            match before {
                // The old number tells the next nest the same.
                Some(_) => log("recording the number of the nest", written),
                None => written?,
            }
        }
        Ok(before.is_some_and(|before| before != own))
    }

    fn introduce_to(&self, nodes: &[Slot], nest: u64) {
        let number = self.tasks.peers.members.table().number;
        for (node, processes) in self.collect(nodes, &Introduce { nest, number }) {
            if processes > 0 {
                tracing::info!(node = %self.tasks.peers.name(node), processes, "processes of this node run elsewhere");
            }
            self.tasks.introductions.add(node);
        }
    }

    fn know_all(&self, own: &OwnNest) -> io::Result<()> {
        self.tasks.home.complete();
        if own.is_complete {
            return Ok(());
        }
        let own = OwnNest {
            is_complete: true,
            ..own.clone()
        };
        self.tasks.nest.shelf::<OwnNest>().keep(KEY, &own, &[])
    }

    /// Notes which nest a node has. If it had another one, everything is lost that was there.
    fn meet(&self, node: Slot, nest: u64) -> io::Result<()> {
        let _turn = lock(&self.turn);
        let shelf = self.tasks.nest.shelf::<MetNest>();
        let known = shelf.get(node.0)?.map(|entry| entry.record.number);
        if known == Some(nest) {
            return Ok(());
        }
        if known.is_some() {
            let is_drained = self.tasks.peers.members.table().register.drained.contains(&node);
            self.tasks
                .events
                .record(&What::Reborn(self.tasks.peers.name(node), is_drained));
            self.tasks.introductions.note_reboot(node);
            self.lose(node);
        }
        shelf.keep(node.0, &MetNest { number: nest }, &[])
    }

    /// Ends what depended on the old nest of a node.
    fn lose(&self, node: Slot) {
        self.router.forget_link(node);
        self.tasks.peers.forget_connections(node);
        self.router.decide(HomeEvent::NodeLost(node));
        for (pid, resident) in self.tasks.residents.all() {
            self.arrivals.end_if_incomplete(pid, &resident, |other| other == node);
        }
        self.relatives.sweep_soon();
        self.tasks.introductions.note_loss(node);
    }

    /// The other nodes have called this one dead, and it returns. They have decided without it.
    pub fn forget_decisions(&self) -> io::Result<()> {
        self.tasks.home.begin_anew();
        for node in self.tasks.peers.others() {
            // They have ignored what came from here.
            self.router.lost_touch(node);
        }
        self.router.decide(HomeEvent::Outvoted);
        let shelf = self.tasks.nest.shelf::<OwnNest>();
        match shelf.get(KEY)?.map(|entry| entry.record) {
            Some(own) if own.is_complete => {
                let own = OwnNest {
                    is_complete: false,
                    ..own
                };
                shelf.keep(KEY, &own, &[])
            }
            _ => Ok(()),
        }
    }

    /// What this node knows of the processes whose entries `node` keeps.
    pub(super) fn remembered(&self, node: Slot) -> Recollection {
        let mut remembered = Recollection {
            entries: self.tasks.home.entries_for(node),
            waiting: self.tasks.hidden.arriving(),
            committed: self.commits.committed(),
        };
        for (pid, arrival) in self.arrivals.all() {
            let entry = self.tasks.home.table(|table| {
                let mut ids = arrival.ids.iter().chain([&pid]);
                let is_kept = ids.any(|id| table.keeper(*id) == Some(node));
                let entry = table.entry(pid).cloned();
                let has_home = |entry: &Entry| entry.homes.iter().any(|home| table.keeper_of(*home) == node);
                entry.filter(|entry| is_kept || has_home(entry))
            });
            let Some(entry) = entry else {
                continue;
            };
            remembered.committed.extend(arrival.by);
            remembered.entries.push(EntryChange {
                pid,
                incarnation: entry.incarnation,
                node: self.here,
                ids: arrival.ids,
                homes: entry.homes,
            });
        }
        remembered
    }
}
