//! The small files of a run, which follow it in a drain. See docs/design/own-files.md.
//!
//! Init records what each run changes, as far as it is told of the [`afar`]. The source makes a [`parcel`] of the runs. Its [`search`] sorts
//! their [`claims`] by their [`places`] into [`findings`]. A [`comparison`] of their directories, which the destination answers by
//! [`likeness`], adds the older files. Runs that are [`sharing`] a directory leave together.
//!
//! The [`sender`] keeps the copies up to date until the freeze. The destination looks for [`conflicts`], and its [`receiver`] makes
//! the copies. The source remembers which originals it has [`left`], so that the run may replace them. The [`start_files`] of a
//! service are only compared.

mod afar;
mod claims;
mod comparison;
mod conflicts;
mod disk;
mod findings;
mod left;
mod likeness;
mod messages;
mod parcel;
mod places;
mod receiver;
mod search;
mod sender;
mod sharing;
mod start_files;

pub(crate) use parcel::Parcel;
pub(crate) use receiver::Receiver;
pub(crate) use sender::Sender;

use crate::{Asker, SharedFiles};
use comparison::CompareError;
use dunlin_checkpoint::capture::Source;
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::{failure, log, unreachable};
use dunlin_peers::timers::wait_until;
use dunlin_process::files::KERNEL_TREES;
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::{Failure, FailureKind, Obstacle};
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_runs::catalog::Catalog;
use dunlin_storage::roots::FileRoots;
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use dunlin_sys::stall::{Subject, Task};
use dunlin_tasks::Tasks;
use left::LeftFiles;
use messages::{CheckFiles, CompareFiles, PlaceFiles, SyncFiles, path_of};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a node may take to check or write the files of a move, and to sync those of a drain.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// How long the end of an earlier move of a run is waited for.
const UNDONE_WITHIN: Duration = Duration::from_secs(5);
/// In `disk_dir`, this has init's journals of what services have written.
const JOURNALS: &str = "written-files";
/// A user's file system may lie on the path.
const TOUCH: Task = Task::within("own files", ANSWER_WITHIN);

/// Takes the files of runs along, and takes them in.
pub struct OwnFiles {
    tasks: Arc<Tasks>,
    roots: Arc<FileRoots>,
    catalog: Arc<Catalog>,
    files: Arc<SharedFiles>,
    left: LeftFiles,
    /// The moves to this node.
    receivers: Mutex<BTreeMap<MoveId, Arc<Mutex<Receiver>>>>,
    /// The move that has files of each run here. An attempt waits until those of the last one are removed.
    arriving: Mutex<BTreeMap<Pid, MoveId>>,
    /// The directories into which moves have put files on each node, since that was last synced.
    unsynced: Mutex<BTreeMap<Slot, BTreeSet<Vec<u8>>>>,
}

/// What the files of some processes mean for their move.
#[derive(Default)]
pub(crate) struct Verdict {
    pub(crate) obstacles: Vec<Obstacle>,
    /// The paths that follow, or that those obstacles are about.
    covered: BTreeSet<String>,
}

impl Verdict {
    /// Whether an obstacle of the destination is void, because it does not know that the file will come.
    pub(crate) fn covers(&self, obstacle: &Obstacle) -> bool {
        obstacle.kind == "file" && self.covered.contains(&obstacle.object)
    }
}

impl OwnFiles {
    pub(crate) fn new(
        tasks: &Arc<Tasks>,
        roots: Arc<FileRoots>,
        catalog: Arc<Catalog>,
        files: Arc<SharedFiles>,
    ) -> Arc<OwnFiles> {
        Arc::new(OwnFiles {
            left: LeftFiles::new(&tasks.config.disk_dir),
            tasks: tasks.clone(),
            roots,
            catalog,
            files,
            receivers: Mutex::default(),
            arriving: Mutex::default(),
            unsynced: Mutex::default(),
        })
    }

    /// Has init record what runs write, unless it does. Without a record, a drain refuses them all.
    pub(crate) fn record(&self) {
        if self.roots.shares_all() {
            return;
        }
        let config = &self.tasks.config;
        let own = [
            config.state_dir.clone(),
            config.disk_dir.clone(),
            dunlin_proto::containers::CONTAINERS.into(),
        ];
        let except = [&config.shared[..], &own].concat();
        let path = config.disk_dir.join(JOURNALS);
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&path);
        let journals = made.and_then(|()| File::open(&path));
        let recorded = self
            .tasks
            .nest
            .record_writes(&except, journals.as_ref().ok().map(AsFd::as_fd));
        log("recording what programs write", recorded);
        log("opening the journals of what services write", journals.map(drop));
        self.follow_services();
    }

    /// Has init store what the services have written up to their ends.
    pub(crate) fn store_records(&self) {
        if !self.roots.shares_all() {
            let stored = self.roots.pass_traces().and_then(|()| self.tasks.nest.store_records());
            log("storing what the services have written", stored);
        }
    }

    /// Examines the files of some processes, and with `to` their places on that node. It changes nothing on either node.
    pub(crate) fn examine(
        self: &Arc<Self>,
        sources: &[&Source],
        (asker, is_tree): (Asker, bool),
        to: Option<Slot>,
    ) -> Result<Verdict, Failure> {
        let Some(parcel) = Parcel::of(self, sources, asker, is_tree) else {
            return Ok(Verdict::default());
        };
        let mut found = parcel.examine(sources, to, None).map_err(not_compared)?;
        if let Some(to) = to.filter(|_| !found.entries.is_empty()) {
            let request = CheckFiles {
                rights: parcel.rights(),
                services: parcel.services(),
                entries: found.in_order().map(|it| parcel.with_hash(it.entry.clone())).collect(),
            };
            let refusals = self.tasks.peers.ask_within(to, &request, ANSWER_WITHIN);
            parcel.refuse(&mut found, refusals.map_err(|error| unreachable(&error))?);
        }
        for (run, service) in parcel.services() {
            if let Some(to) = to.filter(|_| !parcel.is_lenient) {
                let follows = |path: &Path| found.entries.contains_key(path) || found.refused.contains(path);
                let lacking = self.examine_service((service, run), &parcel.runs[&run].rights, to, follows)?;
                found.refused.extend(lacking.iter().map(|it| PathBuf::from(&it.object)));
                found.obstacles.extend(lacking);
            }
        }
        let paths = found.entries.keys().chain(&found.refused);
        Ok(Verdict {
            covered: paths.map(|it| it.to_string_lossy().into_owned()).collect(),
            obstacles: found.obstacles,
        })
    }

    /// Stores which files the runs have left here, and waits until the disks of their new nodes have the copies.
    pub fn settle(self: &Arc<Self>) -> Result<(), Failure> {
        let unsynced = lock(&self.unsynced).clone();
        if unsynced.is_empty() {
            return Ok(());
        }
        // Without these, a run that returns meets a conflict.
        log("storing which files the runs have left", self.left.store());
        log(
            "syncing those files",
            self.sync(unsynced.values().flatten().cloned().collect()),
        );
        for (node, directories) in unsynced {
            let (request, name) = (SyncFiles { directories }, self.tasks.peers.name(node));
            if let Err(error) = self.tasks.peers.ask_within(node, &request, ANSWER_WITHIN)
                && !self.tasks.peers.is_dead(node)
            {
                let message = format!("the files that have followed programs to {name} are not on its disk: {error}");
                return Err(failure(FailureKind::Other, message, Some("drain this node again")));
            }
            lock(&self.unsynced).remove(&node);
        }
        Ok(())
    }

    /// Registers the requests of other nodes.
    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        start_files::serve(self, handlers);
        handlers.add(self, |this, _, request: CheckFiles| {
            this.await_runs(&request.rights, None)?;
            let (this, user) = (this.clone(), request.rights.values().next().map_or(0, |it| it.user));
            let check = move || conflicts::check_all(&this, &request);
            let checked = TOUCH.run(Subject::OfUser(user, dunlin_sys::random()), check);
            checked.map_err(|error| not_examined(error.into()))
        });
        handlers.add(self, |this, from, request: CompareFiles| {
            this.await_runs(&request.rights, request.by.filter(|by| by.source == from))?;
            let (this, user) = (
                this.clone(),
                request.rights.values().next().map_or(0, |rights| rights.user),
            );
            let compare = move || likeness::compare_all(&this, &request);
            let compared = TOUCH.run(Subject::OfUser(user, dunlin_sys::random()), compare);
            compared.map_err(|error| not_examined(error.into()))
        });
        handlers.add(self, |this, from, request: PlaceFiles| {
            let receiver = lock(&this.receivers).get(&request.by).cloned();
            let receiver = receiver.filter(|_| request.by.source == from);
            let receiver = receiver.ok_or_else(|| failure(FailureKind::MoveFailed, "the move is over", None))?;
            this.await_runs(&request.rights, Some(request.by))?;
            let (this, subject) = (this.clone(), Subject::Object(request.by.nonce));
            let placed = TOUCH.run(subject, move || lock(&receiver).place(&this, request));
            placed.map_err(io::Error::from).and_then(|it| it).map_err(not_examined)
        });
        handlers.add(self, |this, _, SyncFiles { directories }| {
            let synced = this.sync(directories);
            synced.map_err(|error| failure(FailureKind::Other, error.to_string(), None))
        });
    }

    /// Takes the files of a move to this node from now on.
    pub(crate) fn expect(&self, id: MoveId) -> Arc<Mutex<Receiver>> {
        lock(&self.receivers).entry(id).or_default().clone()
    }

    /// Ends that. The copies are removed unless the move was committed.
    pub(crate) fn end(self: &Arc<Self>, id: MoveId) {
        let receiver = self.expect(id);
        if !receiver.try_lock().is_ok_and(|mut it| it.close()) {
            let this = self.clone();
            let undone = TOUCH.run(Subject::Object(!id.nonce), move || lock(&receiver).undo(&this));
            log("removing the files of an aborted move", undone.map_err(io::Error::from));
        }
        lock(&self.receivers).remove(&id);
    }

    /// Waits until no other move has files of these runs here, and gives them to the move `by`.
    fn await_runs(&self, runs: &BTreeMap<Pid, Rights>, by: Option<MoveId>) -> Result<(), Failure> {
        let is_free = wait_until(UNDONE_WITHIN, Duration::from_millis(2), || {
            let (mut arriving, moves) = (lock(&self.arriving), lock(&self.receivers));
            arriving.retain(|_, id| moves.contains_key(id));
            let is_free = runs
                .keys()
                .all(|run| arriving.get(run).is_none_or(|id| Some(*id) == by));
            arriving.extend(runs.keys().filter_map(|run| Some((*run, by.filter(|_| is_free)?))));
            is_free
        });
        let why = "another move of its run has not ended at the destination";
        is_free
            .then_some(())
            .ok_or_else(|| failure(FailureKind::MoveFailed, why, Some("try again")))
    }

    fn sync(self: &Arc<Self>, directories: BTreeSet<Vec<u8>>) -> io::Result<()> {
        let this = self.clone();
        let sync = move || disk::sync(this.tasks.nest.root(), directories.iter().map(|it| path_of(it)));
        TOUCH.run(Subject::Object(dunlin_sys::random()), sync)?
    }

    /// The directories whose files are not this node's own, or are dunlin's.
    pub(crate) fn elsewhere(&self) -> Vec<PathBuf> {
        let (config, table) = (&self.tasks.config, self.tasks.peers.members.table());
        let shared = self.files.shared_paths().all().into_iter();
        let named = shared.chain(table.register.volumes.keys().cloned()).map(PathBuf::from);
        let own = [config.state_dir.clone(), config.disk_dir.clone()];
        named.chain(KERNEL_TREES.map(PathBuf::from)).chain(own).collect()
    }

    /// Whether a run is a container, whose files are all in its volumes.
    fn is_container(&self, run: Pid) -> bool {
        let (table, row) = (self.tasks.peers.members.table(), self.catalog.bound(run));
        let mut volumes = table.register.volumes.iter();
        row.is_some_and(|row| {
            volumes.any(|(path, volume)| row.volumes.contains(&volume.id) && ContainerId::at(path).is_some())
        })
    }

    /// Whether a process runs here, with the files of this node.
    fn is_user_here(&self, pid: Pid) -> bool {
        let lives = || self.tasks.proc.mount_namespace(pid).is_some();
        self.tasks.hidden.kind(pid).is_none() && lives() && self.roots.node_of(pid).is_none()
    }
}

fn not_compared(error: CompareError) -> Failure {
    match error {
        CompareError::Peer(error) => unreachable(&error),
        CompareError::Files(error) => not_examined(error),
        CompareError::TooLarge => not_examined(io::ErrorKind::FileTooLarge.into()),
    }
}

fn not_examined(error: io::Error) -> Failure {
    let message = format!("the files of the program cannot be read or written: {error}");
    failure(FailureKind::MoveFailed, message, None)
}
