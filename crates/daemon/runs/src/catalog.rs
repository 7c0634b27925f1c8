//! The runs that this node has started, or of which it has had a process: their names, users and ends.
//!
//! The row of a run travels with its processes, and each node keeps it on its disk. So a name lasts as long as its
//! program, whichever nodes are off. A row is *bound* where its PID means its first process: in the nest that has started
//! it, and in those to which that process has come.

mod entries;

pub use entries::remove_all;

use crate::{NestMark, Run};
use dunlin_peers::events::{Program, What, unix_ms};
use dunlin_peers::timers::{Condition, Timer, Watched};
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_proto::control::{ExitStatus, Labels, RunEnd, RunRow};
use dunlin_proto::ids::{Modulus, Pid, RunId, Slot};
use dunlin_proto::peer::Caller;
use dunlin_proto::register::{Bearer, Instance};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::user_name;
use dunlin_tasks::surrogates::registry::HiddenKind;
use entries::Entries;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How much of a command line is kept, in characters.
const MAX_COMMAND: usize = 1000;
const PRUNE_EVERY: Duration = Duration::from_secs(10);
/// How often the kills at memory limits are counted.
const KILLS_EVERY: Duration = Duration::from_secs(1);
/// How long [`Catalog::await_end`] waits.
const NOTED_WITHIN: Duration = Duration::from_secs(1);
/// How many rows one answer has: the latest.
const MOST_IN_ANSWER: usize = 5000;

/// Gives a node rows. Those with `true` are bound there, because their first processes arrive.
#[derive(Debug, Serialize, Deserialize)]
pub struct AddRuns(pub Vec<(RunRow, bool)>);

request!(AddRuns, "add runs", ());

/// Asks a node for the rows that a caller may see. Those with `true` are of a process that runs there.
#[derive(Debug, Serialize, Deserialize)]
struct ListRuns(Caller);

request!(ListRuns, "runs", Vec<(RunRow, bool)>);

/// The rows of this node.
pub struct Catalog {
    tasks: Arc<Tasks>,
    entries: Watched<Entries>,
    /// The first processes of the runs that sleep on this node's disk.
    asleep: Mutex<BTreeSet<Pid>>,
}

impl Catalog {
    /// Reads what is stored.
    pub fn open(tasks: &Arc<Tasks>) -> io::Result<Arc<Catalog>> {
        let mark = NestMark::of(tasks.nest.init_pid())?;
        let catalog = Arc::new(Catalog {
            tasks: tasks.clone(),
            entries: Watched::new(Entries::read(&tasks.config, mark.number())?),
            asleep: Mutex::default(),
        });
        let timer = Timer::new("catalog")
            .after(PRUNE_EVERY)
            .polls(PRUNE_EVERY, catalog.when_any());
        timer.run(&catalog, |catalog| {
            catalog.entries.lock().prune(|pid| catalog.is_current(pid))
        })?;
        let timer = Timer::new("quotas").polls(KILLS_EVERY, catalog.tasks.quotas.when_any());
        timer.run(&catalog, |catalog| catalog.tell_kills())?;
        Ok(catalog)
    }

    /// The condition that this node has rows.
    pub(crate) fn when_any(&self) -> Condition {
        self.entries.when(|it| it.rows().next().is_some())
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |catalog, _, AddRuns(rows)| {
            rows.iter().for_each(|(row, binds)| catalog.add(row, *binds));
            Ok(())
        });
        handlers.add(self, |catalog, _, ListRuns(caller)| Ok(catalog.list(caller)));
    }

    /// The row of a run that was just started here.
    pub fn new_row(&self, run: &Run, pid: Pid, argv: &[Vec<u8>], labels: Labels) -> RunRow {
        let words = Vec::from_iter(argv.iter().map(|word| String::from_utf8_lossy(word)));
        RunRow {
            run: run.id(),
            pid,
            home: self.tasks.config.name.clone(),
            uid: run.owner().uid,
            user: user_name(run.owner().uid),
            command: words.join(" ").chars().take(MAX_COMMAND).collect(),
            labels,
            started_ms: unix_ms(),
            is_detached: run.is_detached(),
            instance: None,
            is_spread: false,
            is_interrupted: false,
            quota: None,
            is_asleep: false,
            has_checkpoint: false,
            is_out_of_memory: false,
            stop_signal: None,
            stop_seconds: None,
            volumes: Default::default(),
            end: None,
        }
    }

    /// Merges a row with what is known here.
    pub fn add(&self, row: &RunRow, binds: bool) {
        self.entries.lock().add(row, binds);
    }

    /// Notes that a run sleeps on this node's disk, or no longer does. It counts as running meanwhile, and so keeps its name.
    pub fn set_asleep(&self, row: &RunRow, is_asleep: bool) {
        if is_asleep {
            lock(&self.asleep).insert(row.pid);
            self.add(row, true);
        } else {
            lock(&self.asleep).remove(&row.pid);
        }
    }

    /// Whether this is the first process of such a run.
    pub fn is_asleep(&self, pid: Pid) -> bool {
        lock(&self.asleep).contains(&pid)
    }

    /// The rows of all such runs.
    pub fn asleep(&self) -> Vec<RunRow> {
        let pids = lock(&self.asleep).clone();
        pids.into_iter().filter_map(|pid| self.bound(pid)).collect()
    }

    /// Has all nodes know that these runs do not end of their own accord.
    pub fn interrupt(&self, rows: impl IntoIterator<Item = RunRow>) {
        let is_interrupted = true;
        let rows = Vec::from_iter(rows.into_iter().map(|row| (RunRow { is_interrupted, ..row }, false)));
        rows.iter().for_each(|(row, _)| self.add(row, false));
        if !rows.is_empty() {
            self.tasks.peers.ask_others(&AddRuns(rows), LOOK_WITHIN);
        }
    }

    /// Removes the row of a run that is over.
    pub(crate) fn forget(&self, run: RunId) {
        self.entries.lock().remove(run.nonce);
    }

    /// A process arrives. Its PID may have been that of another one, whose end only its home has heard of.
    pub fn unbind(&self, pid: Pid) {
        if !self.is_home_of(pid) {
            self.entries.lock().unbind(pid);
        }
    }

    /// Notes that a process has ended on this node, if it is the first of a run.
    pub fn ended(&self, pid: Pid, status: ExitStatus) {
        if let Some(mut row) = self.bound(pid).filter(|_| status.is_by_sigkill()) {
            row.is_out_of_memory = row.quota.is_some_and(|quota| self.tasks.quotas.has_just_killed(quota));
            self.add(&row, false);
        }
        if let Some(row) = self
            .end(pid, status, self.tasks.peers.own())
            .filter(|row| row.is_detached)
        {
            self.tasks.events.record(&What::Exited(program_of(&row), status));
        }
    }

    /// The same for any node. Returns the row if that is news.
    pub fn end(&self, pid: Pid, status: ExitStatus, node: Slot) -> Option<RunRow> {
        let mut entries = self.entries.lock();
        let (at_ms, node) = (unix_ms(), self.tasks.peers.name(node));
        let row = RunRow {
            end: Some(RunEnd { status, at_ms, node }),
            ..entries.bound(pid)?.clone()
        };
        entries.add(&row, false);
        Some(row)
    }

    /// Waits until the end of a process is noted, if it was the first of a run. Another thread does that, after it has
    /// passed on the last output.
    pub fn await_end(&self, pid: Pid) {
        self.entries.wait_until(NOTED_WITHIN, |it| it.bound(pid).is_none());
    }

    /// Whether a run has ended, and this node has not been rebooted since.
    pub fn has_ended_in_this_nest(&self, run: RunId) -> bool {
        self.entries.lock().has_ended_in_this_nest(run.nonce)
    }

    /// The row of a run.
    pub fn get(&self, run: RunId) -> Option<RunRow> {
        self.entries.lock().get(run.nonce).cloned()
    }

    /// The row of the run whose first process has this PID here. It stays when that process leaves: see [`Catalog::has`].
    pub fn bound(&self, pid: Pid) -> Option<RunRow> {
        self.entries.lock().bound(pid).cloned()
    }

    /// Whether there is such a row.
    pub fn is_bound(&self, pid: Pid) -> bool {
        self.entries.lock().bound(pid).is_some()
    }

    /// All rows.
    pub fn rows(&self) -> Vec<RunRow> {
        self.entries.lock().rows().map(|(row, _)| row.clone()).collect()
    }

    /// The row of any instance of this one's service whose first process is here, or is arriving or leaving, with `true`. Else
    /// the row of this instance.
    pub fn instance(&self, instance: Instance) -> Option<(RunRow, bool)> {
        let entries = self.entries.lock();
        let of_service = entries
            .rows()
            .filter(|(row, _)| row.instance.is_some_and(|it| it.service == instance.service));
        let all = of_service.map(|(row, is_bound)| (row, is_bound && self.has(row.pid)));
        let found = all.filter(|(row, has_it)| *has_it || row.instance == Some(instance));
        let (row, has_it) = found.max_by_key(|(_, has_it)| *has_it)?;
        Some((row.clone(), has_it))
    }

    /// The first processes here of the runs that have this volume.
    pub fn users_of(&self, volume: VolumeId) -> Vec<Pid> {
        let entries = self.entries.lock();
        let rows = entries
            .rows()
            .filter(|(row, is_bound)| *is_bound && row.volumes.contains(&volume));
        rows.map(|(row, _)| row.pid)
            .filter(|pid| self.is_asleep(*pid) || self.tasks.hidden.kind(*pid).is_none() && self.has(*pid))
            .collect()
    }

    /// The labels of the programs that run here, or whose home this is.
    pub fn labels(&self) -> Vec<(Pid, Labels)> {
        let entries = self.entries.lock();
        let labelled = entries
            .rows()
            .filter(|(row, is_bound)| *is_bound && row.labels != Labels::default());
        let current = labelled.filter(|(row, _)| self.is_current(row.pid));
        current.map(|(row, _)| (row.pid, row.labels.clone())).collect()
    }

    /// The names of those programs, without the services.
    pub fn named(&self) -> Vec<(String, Bearer)> {
        let entries = self.entries.lock();
        let plain = entries
            .rows()
            .filter(|(row, is_bound)| *is_bound && row.instance.is_none());
        let named = plain.filter_map(|(row, _)| Some((row.labels.name.clone()?, row)));
        let current = named.filter(|(_, row)| self.is_current(row.pid));
        current
            .map(|(name, row)| (name, Bearer::new(row.run, row.uid)))
            .collect()
    }

    /// The runs of the cluster that are over, oldest first, and the names of the nodes that did not answer.
    pub fn gather_ended(&self, caller: Caller) -> (Vec<RunRow>, Vec<String>) {
        let (all, silent) = self.gather(caller);
        let is_over = |(row, runs): &(RunRow, bool)| row.end.is_some() || !runs && silent.is_empty();
        let mut ended = Vec::from_iter(all.into_iter().filter(is_over).map(|(row, _)| row));
        ended.sort_by_key(|row| row.started_ms);
        (ended, silent)
    }

    /// The same for all runs, in no order. Those with `true` are known to run.
    pub fn gather(&self, caller: Caller) -> (Vec<(RunRow, bool)>, Vec<String>) {
        let (others, silent) = self.tasks.peers.survey(&ListRuns(caller));
        let mut all: BTreeMap<RunId, (RunRow, bool)> = BTreeMap::new();
        for (row, runs) in others.into_iter().flatten().chain(self.list(caller)) {
            let known = all.entry(row.run).or_insert_with(|| (row.clone(), runs));
            known.0.merge(&row);
            known.0.is_asleep |= row.is_asleep;
            known.1 = (known.1 || runs) && known.0.end.is_none();
        }
        (all.into_values().collect(), silent)
    }

    fn list(&self, caller: Caller) -> Vec<(RunRow, bool)> {
        // A run that has moved here and just ended is in no list of processes, while its home still reports it as running. Wait
        // for the note of its end, or `wait` and `logs` would not find its name.
        let has_just_ended = |pid: Pid| self.tasks.residents.get(pid).is_some() && !self.tasks.proc.may_have(pid);
        let bound = Vec::from_iter(
            self.entries
                .lock()
                .rows()
                .filter(|(_, is_bound)| *is_bound)
                .map(|(row, _)| row.pid),
        );
        let ended = Vec::from_iter(bound.into_iter().filter(|pid| has_just_ended(*pid)));
        let are_noted = |entries: &Entries| ended.iter().all(|pid| entries.bound(*pid).is_none());
        self.entries.wait_until(LOOK_WITHIN / 2, are_noted);
        let entries = self.entries.lock();
        let own = entries
            .rows()
            .filter(|(row, _)| caller.privileged || row.uid == caller.uid);
        let mut all = Vec::from_iter(own.map(|(row, is_bound)| (row, is_bound && self.is_current(row.pid))));
        all.sort_by_key(|(row, runs)| std::cmp::Reverse((*runs, row.started_ms)));
        let latest = all.into_iter().take(MOST_IN_ANSWER);
        let told = |(row, runs): (&RunRow, bool)| {
            let is_asleep = runs && self.is_asleep(row.pid);
            (
                RunRow {
                    is_asleep,
                    ..row.clone()
                },
                runs,
            )
        };
        latest.map(told).collect()
    }

    fn tell_kills(&self) {
        for (quota, kills) in self.tasks.quotas.look() {
            let run = self
                .entries
                .lock()
                .rows()
                .find(|(row, _)| row.quota == Some(quota))
                .map(|(row, _)| program_of(row));
            let bytes = quota.limits.memory_bytes.unwrap_or_default();
            self.tasks.events.record(&What::OutOfMemory(run, bytes, kills));
        }
    }

    fn is_home_of(&self, pid: Pid) -> bool {
        Modulus(self.tasks.config.modulus).home(pid) == Some(self.tasks.peers.own())
    }

    /// Whether the process of a bound row still lives.
    fn is_current(&self, pid: Pid) -> bool {
        self.is_home_of(pid) || self.has(pid)
    }

    /// Whether a process is here, is arriving or leaving, or sleeps here.
    pub fn has(&self, pid: Pid) -> bool {
        let is_program = matches!(self.tasks.hidden.acts_as(pid), None | Some(HiddenKind::Blank));
        is_program && self.tasks.proc.may_have(pid) || self.is_asleep(pid)
    }
}

/// How events name the first process of a run.
pub fn program_of(row: &RunRow) -> Program {
    let first_word = || row.command.split(' ').next()?.rsplit('/').next().map(String::from);
    Program {
        pid: row.pid,
        uid: row.uid,
        name: row.labels.name.clone().or_else(first_word).unwrap_or_default(),
    }
}
