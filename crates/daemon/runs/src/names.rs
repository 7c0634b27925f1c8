//! Has the voters give each name to one run. See docs/design/services.md.

use crate::catalog::Catalog;
use crate::locator::Locator;
use dunlin_cluster::lease::DEAD;
use dunlin_cluster::names::{Sightings, has_room, is_over};
use dunlin_cluster::register::Amendment;
use dunlin_cluster::succession::Succession;
use dunlin_cluster::views::voters;
use dunlin_peers::consensus::Consensus;
use dunlin_peers::failure::invalid;
use dunlin_peers::timers::{self, Timer};
use dunlin_peers::{LOOK_WITHIN, Peers, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind, Labels};
use dunlin_proto::ids::RunId;
use dunlin_proto::members::Members;
use dunlin_proto::register::Bearer;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const TIDY_EVERY: Duration = Duration::from_secs(5);
/// The least time between the names of users other than root. A vote on a dead node must find a gap.
const USERS_PACE: Duration = Duration::from_millis(50);

/// Asks a node what it knows of these runs.
#[derive(Debug, Serialize, Deserialize)]
struct FindRuns(BTreeSet<RunId>);

request!(FindRuns, "find runs", Sightings);

/// Keeps the names of the register in step with the runs.
pub struct RunNames {
    peers: Arc<Peers>,
    consensus: Arc<Consensus>,
    catalog: Arc<Catalog>,
    locator: Arc<Locator>,
    /// The runs that may have a name, and have no row yet.
    starting: Mutex<BTreeSet<RunId>>,
    users_turn: Mutex<Instant>,
}

impl RunNames {
    /// Frees no name before [`RunNames::begin`].
    pub fn new(
        peers: Arc<Peers>,
        consensus: Arc<Consensus>,
        catalog: Arc<Catalog>,
        locator: Arc<Locator>,
    ) -> Arc<RunNames> {
        Arc::new(RunNames {
            peers,
            consensus,
            catalog,
            locator,
            starting: Mutex::default(),
            users_turn: Mutex::new(Instant::now()),
        })
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, FindRuns(runs)| Ok(this.sight(&runs)));
    }

    /// Starts to free the names of runs that are over, and to enter those that have got no vote.
    pub fn begin(self: &Arc<Self>) -> io::Result<()> {
        let names = self.peers.members.when_changed_or(|it| !it.register.names.is_empty());
        let timer = Timer::new("run-names").polls(TIDY_EVERY, names);
        timer.polls(TIDY_EVERY, self.catalog.when_any()).run(self, |this| {
            if let Err(error) = this.free_unused().and_then(|()| this.enter_missing()) {
                tracing::debug!(error = error.message, "the names wait for a vote");
            }
        })
    }

    /// Checks the labels of a new program, and frees its name of a run that is over. Returns whether a majority answers.
    pub fn vacate(&self, wanted: &Labels) -> Result<bool, Failure> {
        let (silent, table) = (self.locator.accept(wanted)?, self.peers.members.table());
        let voters = voters(&table);
        let answering = table
            .all()
            .filter(|it| voters.contains(&it.slot) && !it.is_away && !silent.contains(&it.name));
        let can_vote = answering.count() * 2 > voters.len();
        let entry = wanted
            .name
            .as_ref()
            .and_then(|name| table.register.names.get_key_value(name));
        let Some((name, run)) = entry.filter(|_| can_vote).map(|(name, bearer)| (name, bearer.run())) else {
            return Ok(can_vote);
        };
        let ask = || {
            let table = self.peers.members.table();
            // Without leases no node is ever called dead, so one that is off would keep its names for ever.
            is_over(run, &table, &self.inquire([run].into(), &table)).or((table.leased_since == 0).then_some(true))
        };
        match timers::retry(2 * DEAD, LOOK_WITHIN / 10, ask, Option::is_none) {
            Some(true) => Ok(self.consensus.amend(Amendment::Unname([run].into())).is_ok()),
            Some(false) => taken(name),
            None => invalid(
                format!("a program is called {name} already, and may run on a node whose daemon does not answer"),
                "choose another name, or start that daemon; `dunlin nodes` shows it",
            ),
        }
    }

    /// Calls `start` unless another program has the wanted name. Without a majority, only the nodes that answer count.
    pub fn give<T>(
        &self,
        wanted: &Labels,
        bearer: Bearer,
        start: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (true, Some(name)) = (self.vacate(wanted)?, &wanted.name) else {
            return start();
        };
        lock(&self.starting).insert(bearer.run());
        let started = match self.enter(name, bearer) {
            Err(error) if error.kind == FailureKind::Invalid => taken(name),
            _ => start().inspect_err(|_| drop(self.consensus.amend(Amendment::Unname([bearer.run()].into())))),
        };
        lock(&self.starting).remove(&bearer.run());
        started
    }

    fn enter(&self, name: &str, bearer: Bearer) -> Result<(), Failure> {
        if bearer.uid != 0 {
            let mut turn = lock(&self.users_turn);
            std::thread::sleep(turn.saturating_duration_since(Instant::now()));
            *turn = Instant::now() + USERS_PACE;
        }
        self.consensus.amend(Amendment::Name(name.into(), bearer))
    }

    fn sight(&self, runs: &BTreeSet<RunId>) -> Sightings {
        // In this order: a start ends after it has made its row.
        let table = self.peers.members.table().number;
        let mut living = &*lock(&self.starting) & runs;
        living.extend(
            self.catalog
                .named()
                .iter()
                .map(|(_, it)| it.run())
                .filter(|run| runs.contains(run)),
        );
        let has_ended = |run: &RunId| self.catalog.get(*run).is_some_and(|row| row.end.is_some());
        let ended = runs.iter().copied().filter(has_ended).collect();
        Sightings { table, living, ended }
    }

    fn inquire(&self, runs: BTreeSet<RunId>, table: &Members) -> Vec<Option<Sightings>> {
        let living = Vec::from_iter(table.nodes.iter().filter(|it| !it.is_away).map(|it| it.slot));
        let answers = self.peers.ask_all(&living, &FindRuns(runs), LOOK_WITHIN);
        answers.into_iter().map(|(_, answer)| answer.ok()).collect()
    }

    /// The origin of a run does that, or its heir.
    fn free_unused(&self) -> Result<(), Failure> {
        let table = self.peers.members.table();
        let (failover, all) = (Succession::of(&table), table.register.names.values().map(|it| it.run()));
        let kept = BTreeSet::from_iter(all.filter(|run| failover.keeper(run.origin) == self.peers.own()));
        let mut over = &kept - &self.sight(&kept).living;
        if !over.is_empty() {
            let answers = self.inquire(over.clone(), &table);
            over.retain(|run| is_over(*run, &table, &answers) == Some(true));
        }
        match over.is_empty() {
            true => Ok(()),
            false => self.consensus.amend(Amendment::Unname(over)),
        }
    }

    fn enter_missing(&self) -> Result<(), Failure> {
        for (name, bearer) in self.catalog.named() {
            let table = self.peers.members.table();
            let is_taken = table.register.names.contains_key(&name) || table.register.services.contains_key(&name);
            if !is_taken && table.is_living(self.peers.own()) && has_room(&table.register, bearer.uid) {
                self.enter(&name, bearer)?;
            }
        }
        Ok(())
    }
}

fn taken<T>(name: &str) -> Result<T, Failure> {
    invalid(
        format!("another program is called {name} already"),
        "choose another name, or end that program first",
    )
}
