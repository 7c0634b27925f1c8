//! Finds out where a process is, and what is known of it.
//!
//! A process is *here* if the nest has a task with its PID that is not hidden. Otherwise the home of the PID is asked, or
//! the heir of a home that is dead. While an heir does not know everything yet, all nodes are asked.

mod labels;

pub use labels::check_words;

use crate::Runs;
use crate::catalog::Catalog;
use dunlin_cluster::table::Whereabouts;
use dunlin_peers::failure::{failure, invalid, nest_failure, no_process, unreachable};
use dunlin_peers::timers;
use dunlin_peers::{LOOK_WITHIN, PeerError, RequestHandlers, request};
use dunlin_proto::control::{ExitStatus, Failure, FailureKind, ProcessRow};
use dunlin_proto::ids::{LAST_OWN_PID, Modulus, Pid, Slot};
use dunlin_proto::peer::{Caller, Located};
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::exits::Watch;
use dunlin_tasks::processes::{self, FROZEN};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long the process table may take to follow the table of members.
const FOLLOWS_WITHIN: Duration = Duration::from_secs(1);
/// How long to wait for a process that is arriving or for the news of its end, and how often to check.
const WORD_WITHIN: Duration = Duration::from_secs(4);
const WORD_AFTER: Duration = Duration::from_millis(5);

/// Asks a node for the processes that run on it.
#[derive(Debug, Serialize, Deserialize)]
struct ListProcesses {
    /// Whether to measure their load and find their dependencies, too.
    #[serde(default)]
    load: bool,
}

request!(ListProcesses, "processes", Vec<ProcessRow>);

/// Asks the home of a process where the process is.
#[derive(Debug, Serialize, Deserialize)]
pub struct Locate {
    /// The process.
    pub pid: Pid,
}

request!(Locate, "locate", Located);

/// Asks a node whether a process runs there.
#[derive(Debug, Serialize, Deserialize)]
struct HasProcess {
    pid: Pid,
}

request!(HasProcess, "has process", bool);

/// Fills in [`ProcessRow::depends_on`].
type FindDependencies = Box<dyn Fn(&mut [ProcessRow]) + Send + Sync>;

/// What this node knows of the processes of the cluster.
pub struct Locator {
    tasks: Arc<Tasks>,
    /// The slot of this node.
    slot: Slot,
    /// The cluster's modulus, by which a PID tells its home.
    modulus: Modulus,
    /// The programs that `dunlin run` has started here, and their streams.
    runs: Arc<Runs>,
    /// The names and ends of runs.
    catalog: Arc<Catalog>,
    /// It asks parts that are above this one, and are built later.
    find_dependencies: OnceLock<FindDependencies>,
}

/// Where a process is.
#[derive(Debug)]
pub enum Place {
    /// On this node; with a pidfd of it.
    Here(OwnedFd),
    /// On this node, according to its home.
    At(Slot),
    /// It has ended, and that is still remembered.
    Ended {
        /// How it ended.
        status: ExitStatus,
        /// Its real user ID.
        uid: u32,
    },
    /// No node has such a process.
    Nowhere,
}

impl Locator {
    /// Knows no dependencies yet.
    pub fn new(tasks: &Arc<Tasks>, runs: Arc<Runs>, catalog: Arc<Catalog>) -> Arc<Locator> {
        Arc::new(Locator {
            tasks: tasks.clone(),
            slot: Slot(tasks.config.slot),
            modulus: Modulus(tasks.config.modulus),
            runs,
            catalog,
            find_dependencies: OnceLock::new(),
        })
    }

    /// Sets, once, the function that tells which nodes a process needs.
    pub fn find_dependencies_by(&self, find: FindDependencies) {
        assert!(self.find_dependencies.set(find).is_ok(), "it is set once");
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |locator, _, ListProcesses { load }| {
            locator.local_rows(load).map_err(nest_failure)
        });
        handlers.add(self, |locator, _, Locate { pid }| locator.located(pid));
        handlers.add(self, |locator, _, HasProcess { pid }| {
            locator.here(pid).map(|here| here.is_some()).map_err(nest_failure)
        });
        self.serve_labels(handlers);
    }

    /// A pidfd of a process on this node. `None` if the process is not here.
    pub fn here(&self, pid: Pid) -> io::Result<Option<OwnedFd>> {
        if pid.0 <= LAST_OWN_PID || self.tasks.hidden.kind(pid).is_some() {
            return Ok(None);
        }
        self.tasks.nest.pidfd(pid)
    }

    /// Whether a process has come to this node by a move, and has not left or ended.
    pub fn has_arrived(&self, pid: Pid) -> bool {
        self.tasks.residents.get(pid).is_some()
    }

    /// Finds a process. This may wait for its home, or for a process that is just arriving.
    ///
    /// If no living node has it and its home counts as dead, that is an error: the home may be back soon, with the process.
    pub fn locate(&self, pid: Pid) -> Result<Place, Failure> {
        let home = self.modulus.home(pid);
        let has_heir = || self.tasks.home.table(|table| table.keeper(pid)) != home;
        let mut is_kept_by_heir = has_heir();
        let mut place = self.find(pid)?;
        // The process table learns a moment after the table of members that a node was let in.
        if is_kept_by_heir
            && matches!(place, Place::Nowhere)
            && home.is_some_and(|home| !self.tasks.peers.is_dead(home))
        {
            self.tasks
                .home
                .wait_until(FOLLOWS_WITHIN, |table| table.keeper(pid) == home);
            (is_kept_by_heir, place) = (has_heir(), self.find(pid)?);
        }
        match home.and_then(|home| self.tasks.peers.members.node(home)) {
            Some(home) if is_kept_by_heir && matches!(place, Place::Nowhere) => Err(failure(
                FailureKind::Unreachable,
                format!("process {pid} is not found, and its home {} counts as dead", home.name),
                Some("a node that was only cut off returns by itself: see `dunlin nodes`"),
            )),
            _ => Ok(place),
        }
    }

    /// Like [`Locator::locate`], for a command that lasts. A home may be off for seconds before it is called dead.
    pub fn locate_despite_home(&self, pid: Pid) -> Result<Place, Failure> {
        self.locate(pid).or_else(|why| match self.search(pid) {
            Place::Nowhere => Err(why),
            place => Ok(place),
        })
    }

    /// Like [`Locator::locate`], but the processes of a dead node are nowhere.
    pub fn find(&self, pid: Pid) -> Result<Place, Failure> {
        if self.catalog.is_asleep(pid) {
            let hint = "`dunlin wake` continues it, and `dunlin stop` ends it";
            return invalid(format!("process {pid} sleeps"), hint);
        }
        if let Some(pidfd) = self.here(pid).map_err(nest_failure)? {
            return Ok(Place::Here(pidfd));
        }
        match self.tasks.home.whereabouts(pid) {
            Whereabouts::EachNodesOwn => Ok(Place::Nowhere),
            Whereabouts::Known(place) if place.node() != self.slot => Ok(Place::At(place.node())),
            Whereabouts::Known(_) => self.arrived_or_ended(pid),
            Whereabouts::NotInherited => Ok(self.not_inherited(pid)),
            Whereabouts::AskHome { home, .. } => self.ask_home(home, pid),
        }
    }

    /// The home's table says that a process is here, but the nest does not have it. Waits until it arrives, or until
    /// its end is known.
    fn arrived_or_ended(&self, pid: Pid) -> Result<Place, Failure> {
        // Three cases pass by themselves. The process is arriving: the home's decision comes a moment before the
        // process. Or it was the first process of a run that has ended: PID 1 may report that a moment after the kernel
        // has forgotten the process. Or it has ended on another node: that node's report may still be on its way, while
        // the surrogate here exists.
        let is_coming = || {
            let is_run = self.runs.of(pid).is_some();
            is_run || self.tasks.hidden.kind(pid).is_some() && self.tasks.exits.ended(pid).is_none()
        };
        timers::wait_until(WORD_WITHIN, WORD_AFTER, || !is_coming());
        if let Some(pidfd) = self.here(pid).map_err(nest_failure)? {
            return Ok(Place::Here(pidfd));
        }
        Ok(self.ended(pid).unwrap_or(Place::Nowhere))
    }

    /// How a process has ended, if that is remembered here.
    fn ended(&self, pid: Pid) -> Option<Place> {
        let ended = self.tasks.exits.ended(pid)?;
        Some(Place::Ended {
            status: ended.status,
            uid: ended.uid,
        })
    }

    fn ask_home(&self, home: Slot, pid: Pid) -> Result<Place, Failure> {
        match self.tasks.peers.ask(home, &Locate { pid }) {
            Ok(Located::At(slot)) => Ok(Place::At(slot)),
            Ok(Located::Ended { status, uid }) => Ok(Place::Ended { status, uid }),
            Ok(Located::Nowhere) => Ok(Place::Nowhere),
            Err(PeerError::Unknown(_) | PeerError::Away(_)) => Ok(self.search(pid)),
            Err(e) => Err(unreachable(&e)),
        }
    }

    /// This node is the heir of the process's home, and has no entry of it.
    fn not_inherited(&self, pid: Pid) -> Place {
        self.ended(pid)
            .unwrap_or_else(|| match self.tasks.home.has_inherited() {
                true => Place::Nowhere,
                false => self.search(pid),
            })
    }

    /// Asks all other nodes for a process whose entry may not be known.
    fn search(&self, pid: Pid) -> Place {
        let answers = self.tasks.peers.ask_others(&HasProcess { pid }, LOOK_WITHIN);
        let found = answers.into_iter().find(|(_, has)| matches!(has, Ok(true)));
        found.map_or(Place::Nowhere, |(node, _)| Place::At(node))
    }

    /// Answers a peer that asks this node, as the home of a process or its heir, where it is.
    pub fn located(&self, pid: Pid) -> Result<Located, Failure> {
        let place = match self.tasks.home.table(|table| table.keeps(pid)) {
            true => self.find(pid)?,
            // The peer knows other members than this node. To pass the question on could lead back to the peer.
            false => match self.here(pid).map_err(nest_failure)? {
                Some(pidfd) => Place::Here(pidfd),
                None => self.search(pid),
            },
        };
        Ok(match place {
            Place::Here(_) => Located::At(self.slot),
            Place::At(slot) => Located::At(slot),
            Place::Ended { status, uid } => Located::Ended { status, uid },
            // The node of its parent would end its surrogate before its output has come, and without its status.
            Place::Nowhere if self.tasks.child_ends.has(pid) => Located::At(self.slot),
            Place::Nowhere => Located::Nowhere,
        })
    }

    /// Watches a process on this node for its end.
    pub fn watch(&self, pid: Pid, pidfd: OwnedFd) -> io::Result<Arc<Watch>> {
        let uid = self.tasks.proc.users(pid)?.map_or(u32::MAX, |(uid, _)| uid);
        self.tasks.exits.watch(pid, pidfd, uid)
    }

    /// Checks whether the caller may wait for a process of the user `uid`, move it, or read its log. Only root and the
    /// user may.
    pub fn permit(&self, caller: Caller, uid: u32, pid: Pid) -> Result<(), Failure> {
        if caller.privileged || caller.uid == uid {
            return Ok(());
        }
        Err(failure(
            FailureKind::Forbidden,
            format!("process {pid} is another user's"),
            Some("ask root"),
        ))
    }

    /// Like [`Locator::permit`], for an answer that names files of a program on this node. If a user has started a
    /// set-user-ID program, he must not learn its files.
    pub fn permit_details(&self, caller: Caller, pid: Pid) -> Result<(), Failure> {
        let users = self.tasks.proc.users(pid).map_err(nest_failure)?;
        let (uid, saved_uid) = users.ok_or_else(|| no_process(pid))?;
        self.permit(caller, uid, pid)?;
        self.permit(caller, saved_uid, pid)
    }

    /// The processes on this node, for `dunlin ps`; with `load`, including the load and the dependencies of each.
    pub fn local_rows(&self, load: bool) -> io::Result<Vec<ProcessRow>> {
        let mut stopped = self.tasks.nest.stopped_by_fence()?;
        let mut woken = self.catalog.asleep();
        let mut rows = processes::rows(
            &self.tasks.peers,
            self.modulus,
            &self.tasks.proc,
            &self.tasks.hidden,
            &self.tasks.residents,
            &self.tasks.lost_ports,
            load.then_some(&*self.tasks.meter),
        )?;
        dunlin_tasks::lent::fill_in(&self.tasks, &mut rows);
        if let Some(find) = self.find_dependencies.get().filter(|_| load) {
            find(&mut rows);
            self.tasks.quotas.fill_in(&mut rows)?;
        }
        // The fence may have closed or opened meanwhile. It opens only after the end of all that was called dead.
        stopped.extend(self.tasks.nest.stopped_by_fence()?);
        for row in rows.iter_mut().filter(|row| stopped.contains(&row.pid)) {
            row.state = FROZEN;
        }
        for (pid, segments) in &*lock(&self.tasks.segments_of) {
            if let Some(row) = rows.iter_mut().find(|row| row.pid == *pid) {
                row.segments = segments.clone();
            }
        }
        for run in self.catalog.asleep() {
            rows.retain(|row| row.pid != run.pid);
            rows.push(ProcessRow::asleep(run, &self.tasks.config.name));
        }
        // One that has woken meanwhile may have been a blank when the processes were read.
        let listed = BTreeSet::from_iter(rows.iter().map(|row| row.pid));
        woken.retain(|run| !listed.contains(&run.pid));
        rows.extend(
            woken
                .into_iter()
                .map(|run| ProcessRow::asleep(run, &self.tasks.config.name)),
        );
        Ok(rows)
    }

    /// The processes of all nodes with their names, and the names of the nodes that did not answer.
    pub fn all_rows(&self, load: bool) -> io::Result<(Vec<ProcessRow>, Vec<String>)> {
        let (mut rows, silent) = self.gather_rows(load)?;
        for (pid, labels) in self.labels() {
            if let Some(row) = rows.get_mut(&pid) {
                row.name = labels.name;
            }
        }
        Ok((rows.into_values().collect(), silent))
    }

    /// The processes of all nodes as these report them, and the names of the nodes that did not answer.
    fn gather_rows(&self, load: bool) -> io::Result<(BTreeMap<Pid, ProcessRow>, Vec<String>)> {
        let (mut rows, silent) = self.tasks.peers.survey(&ListProcesses { load });
        rows.push(self.local_rows(load)?);
        let mut rows: Vec<ProcessRow> = rows.into_iter().flatten().collect();
        // A node that has lost its lease still shows what may go on elsewhere. Of two rows, the last one counts.
        rows.sort_by_key(|row| row.state != FROZEN);
        Ok((rows.into_iter().map(|row| (row.pid, row)).collect(), silent))
    }
}
