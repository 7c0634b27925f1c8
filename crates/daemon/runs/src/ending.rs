//! Ends all processes of a run, on all nodes. See docs/design/services.md#ending-a-run.
//!
//! A [`Census`] finds the processes, and a [`Plan`] chooses their signals.

mod census;
mod plan;

pub use census::Census;
pub use plan::{Plan, Step};

use crate::signals::{self, Sent, Signals};
use census::CountRuns;
use dunlin_peers::failure::{failure, nest_failure};
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request, timers};
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::{Failure, FailureKind, RunRow, STOP_SECONDS, STOP_SECONDS_WITH_DATA};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::Caller;
use dunlin_proto::tags::RunTag;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The first and the longest pause between two looks.
const LOOK_AFTER: Duration = Duration::from_millis(2);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long processes may take to end after SIGKILL.
const KILLED_WITHIN: Duration = Duration::from_secs(30);
/// How long a silent node is waited for, once the others have no process.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
/// How long zombies are waited for. They hold nothing, but `dunlin ps` shows them.
const REAPED_WITHIN: Duration = Duration::from_secs(2);
/// How many processes a message names.
const MOST_NAMED: usize = 5;

/// Has a node signal these processes, which it has named in a census. Their home need not answer for that.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SignalMembers(Vec<(Pid, i32, Caller)>);

request!(SignalMembers, "signal members", ());

/// A run that is to end.
#[derive(Debug, Clone, Copy)]
pub struct Ending {
    /// The run.
    pub tag: RunTag,
    /// Its first process, unless that has ended.
    pub first: Option<Pid>,
    /// What ends that process, unless that is SIGTERM.
    pub signal: Option<i32>,
    /// How long the processes may take before they get SIGKILL.
    pub timeout: Duration,
    /// The user of the run. Only SIGKILL reaches a process that this user could not signal.
    pub uid: u32,
}

/// Why runs may still have processes. All that could be found have got their signals.
enum Unended {
    Undying(BTreeSet<Pid>),
    Silent(Vec<Slot>),
}

/// Ends runs, and answers the other nodes that do so.
pub struct Endings {
    tasks: Arc<Tasks>,
    signals: Arc<Signals>,
    /// The runs that this daemon is ending, each with the number of its [`Claim`]s.
    claims: Mutex<BTreeMap<RunTag, usize>>,
}

/// Keeps the warden of a service from sending signals of its own. It ends with the daemon, and the warden takes over.
pub struct Claim {
    endings: Arc<Endings>,
    tags: Vec<RunTag>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut claims = lock(&self.endings.claims);
        for tag in &self.tags {
            *claims.entry(*tag).or_insert(1) -= 1;
        }
        claims.retain(|_, count| *count > 0);
    }
}

/// Names some processes in a message.
pub fn in_words(pids: &BTreeSet<Pid>) -> String {
    let named = Vec::from_iter(pids.iter().take(MOST_NAMED).map(Pid::to_string)).join(", ");
    match pids.len() {
        1 => format!("process {named}"),
        ..=MOST_NAMED => format!("processes {named}"),
        count => format!("processes {named} and {} more", count - MOST_NAMED),
    }
}

impl Endings {
    pub(crate) fn new(tasks: &Arc<Tasks>, signals: Arc<Signals>) -> Arc<Endings> {
        Arc::new(Endings {
            tasks: tasks.clone(),
            signals,
            claims: Mutex::default(),
        })
    }

    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, request: CountRuns| {
            this.count_here(&request).map_err(nest_failure)
        });
        handlers.add(self, |this, _, request: SignalMembers| {
            this.signal_here(&request);
            Ok(())
        });
    }

    /// How a run is ended unless a command says otherwise.
    pub fn of(&self, row: &RunRow) -> Ending {
        let table = self.tasks.peers.members.table();
        // The files of a container are a volume too, but not one for data.
        let mut volumes = table.register.volumes.iter();
        let has_data =
            volumes.any(|(path, volume)| row.volumes.contains(&volume.id) && ContainerId::at(path).is_none());
        let usual = if has_data { STOP_SECONDS_WITH_DATA } else { STOP_SECONDS };
        Ending {
            tag: RunTag::of(row),
            first: row.end.is_none().then_some(row.pid),
            signal: row.stop_signal,
            timeout: Duration::from_secs(row.stop_seconds.unwrap_or(usual).into()),
            uid: row.uid,
        }
    }

    /// Announces that this daemon is about to end these runs.
    pub fn claim(self: &Arc<Self>, runs: &[Ending]) -> Claim {
        let tags = Vec::from_iter(runs.iter().map(|run| run.tag));
        let mut claims = lock(&self.claims);
        for tag in &tags {
            *claims.entry(*tag).or_default() += 1;
        }
        let endings = self.clone();
        Claim { endings, tags }
    }

    /// Returns when no living node has a process of these runs. `warn` hears of those that are killed.
    pub fn end(self: &Arc<Self>, runs: &[Ending], warn: &mut dyn FnMut(String)) -> Result<(), Failure> {
        let _claim = self.claim(runs);
        match self.signal_until_gone(runs, warn).map_err(nest_failure)? {
            None => Ok(()),
            Some(Unended::Undying(pids)) => Err(failure(
                FailureKind::Other,
                format!("SIGKILL has not ended {}", in_words(&pids)),
                Some("a process may wait for a disk or a node; give the command again"),
            )),
            Some(Unended::Silent(nodes)) => Err(self.unanswered(&nodes)),
        }
    }

    /// The failure that these nodes have not taken part in a census.
    pub fn unanswered(&self, nodes: &[Slot]) -> Failure {
        let names = Vec::from_iter(nodes.iter().map(|node| self.tasks.peers.name(*node))).join(", ");
        failure(
            FailureKind::Unreachable,
            format!("the program may have processes on a node whose daemon does not answer: {names}"),
            Some("start that daemon, and give the command again; `dunlin nodes` shows it"),
        )
    }

    fn signal_until_gone(&self, runs: &[Ending], warn: &mut dyn FnMut(String)) -> io::Result<Option<Unended>> {
        let with_plan = |run: &Ending| (*run, Plan::new(run.first, run.signal, run.timeout));
        let mut open = Vec::from_iter(runs.iter().map(with_plan));
        let mut killed = BTreeSet::new();
        let mut earlier: Option<Census> = None;
        let mut pauses = timers::backoff(LOOK_AFTER, LOOK_EVERY);
        let began = Instant::now();
        let mut seen_at = began;
        loop {
            let tags = Vec::from_iter(open.iter().map(|(run, _)| run.tag));
            let census = self.count(&tags, Vec::from_iter(killed.iter().copied()))?;
            if let Some(earlier) = &earlier {
                let awaits_zombies = |tag| census.has_zombies(tag) && seen_at.elapsed() < REAPED_WITHIN;
                open.retain(|(run, _)| !census.proves_end(earlier, run.tag) || awaits_zombies(run.tag));
            }
            let Some(longest) = open.iter().map(|(run, _)| run.timeout).max() else {
                return Ok(None);
            };

            let mut orders = BTreeMap::<Slot, SignalMembers>::new();
            let mut remaining = BTreeSet::new();
            for (run, plan) in &mut open {
                let nodes = BTreeMap::from_iter(census.living(run.tag));
                let living = BTreeSet::from_iter(nodes.keys().copied());
                let mut order = |pid, signal, by| orders.entry(nodes[&pid]).or_default().0.push((pid, signal, by));
                let step = plan.step(began.elapsed(), &living);
                // A run that forks and exits all the time may never show a process, and so never be asked.
                if began.elapsed() >= run.timeout
                    && (step == Step::Kill || living.is_empty())
                    && killed.insert(run.tag)
                    && !living.is_empty()
                {
                    let seconds = run.timeout.as_secs();
                    warn(format!(
                        "the {seconds} s to stop are over; killing {}",
                        in_words(&living)
                    ));
                }
                match step {
                    Step::Ask(signals) => {
                        for (pid, signal) in signals {
                            order(pid, signal, Caller::user(run.uid));
                            // A stopped process handles a signal only after SIGCONT.
                            order(pid, Signal::CONT.as_raw(), Caller::user(run.uid));
                        }
                    }
                    Step::Kill => {
                        for pid in &living {
                            order(*pid, Signal::KILL.as_raw(), Caller::SYSTEM);
                        }
                    }
                }
                remaining.extend(living);
            }
            self.deliver(orders);

            if !remaining.is_empty() {
                seen_at = Instant::now();
            }
            let lacks_answer = open.iter().any(|(run, _)| !census.silent_for(run.tag).is_empty());
            if lacks_answer && seen_at.elapsed() > ANSWERED_WITHIN {
                return Ok(Some(Unended::Silent(census.silent)));
            }
            if began.elapsed() > longest + KILLED_WITHIN && !remaining.is_empty() {
                return Ok(Some(Unended::Undying(remaining)));
            }
            earlier = Some(census);
            std::thread::sleep(pauses.next().unwrap_or(LOOK_EVERY));
        }
    }

    /// The next census shows what has become of the signals.
    fn deliver(&self, orders: BTreeMap<Slot, SignalMembers>) {
        for (node, request) in orders {
            if node == self.tasks.peers.own() {
                self.signal_here(&request);
            } else if let Err(error) = self.tasks.peers.ask_within(node, &request, LOOK_WITHIN) {
                tracing::info!(%error, "processes may not have got the signal that ends them");
            }
        }
    }

    fn signal_here(&self, SignalMembers(orders): &SignalMembers) {
        for (pid, signal, by) in orders {
            // This follows a process that has moved since the census.
            if let Err(why) = signals::send(&self.signals, *pid, Sent::bare(*signal, *by))
                && why.kind != FailureKind::NoProcess
            {
                tracing::info!(%pid, why = why.message, "a process has not got the signal that ends it");
            }
        }
    }
}
