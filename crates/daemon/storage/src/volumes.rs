//! Volumes: directories that change their node along with their programs. See docs/design/volumes.md.
//!
//! `dunlin_cluster::volumes` decides who serves a volume, and the file service does the work. This room mounts the volumes of
//! the register. A move reaches them through [`Departure`] at its source, and through `arrival` at its destination.

mod arrival;
mod barrier;
mod commands;
mod departure;
mod duties;
mod handover;
mod images;
mod mirrors;
mod paths;
mod rollbacks;
mod starts;
mod users;

pub use departure::{Departure, VolumeError};
pub use images::FETCHED_WITHIN;
pub use starts::Starting;

use crate::roots::FileRoots;
use dunlin_files::control::{Fulfilled, Order, VolumeOrder, VolumeStatus};
use dunlin_peers::events::What;
use dunlin_peers::failure::{failure, log, unreachable};
use dunlin_peers::timers::{Next, Timer};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::FileRoot;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::{Failure, FailureKind, Obstacle};
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_proto::volumes::{Volume, VolumeId};
use dunlin_runs::catalog::Catalog;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use serde::{Deserialize, Serialize};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

/// How often a node looks at its volumes without being told to, and at their owners while all is done.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const IDLE_FOR: Duration = Duration::from_secs(2);
/// How long a node may take to start its file service and mount a volume, or to remove a copy.
const WORK_WITHIN: Duration = Duration::from_secs(30);
/// How long a volume may wait for the vote on its last move.
const VOTE_WITHIN: Duration = Duration::from_secs(15);
const SEE_LIST: &str = "`dunlin volumes` shows what is wrong on which node";

/// Asks a node why a process with this file root could not use this volume there, and with `true`, take it along.
#[derive(Debug, Serialize, Deserialize)]
struct ExamineVolume(VolumeId, Option<Slot>, bool);

request!(ExamineVolume, "examine-volume", Option<String>);

/// Asks the owner how many bytes a volume takes at least.
#[derive(Debug, Serialize, Deserialize)]
struct MeasureVolume(VolumeId);

request!(MeasureVolume, "measure-volume", u64);

/// Looks after the volumes of the cluster, as far as this node has a part in them.
pub struct Volumes {
    this: Weak<Volumes>,
    tasks: Arc<Tasks>,
    catalog: Arc<Catalog>,
    roots: Arc<FileRoots>,
    /// Why volumes are not in the nest. Held while they are mounted.
    unmounted: Mutex<BTreeMap<VolumeId, String>>,
    /// Why this node has not done its duty.
    undone: Mutex<BTreeMap<VolumeId, String>>,
    /// The volumes that needed nothing, and since when.
    settled: Mutex<BTreeMap<VolumeId, (duties::Situation, Instant)>>,
    departures: Mutex<BTreeMap<VolumeId, Weak<Departure>>>,
    mirrors: Mutex<BTreeMap<VolumeId, Arc<mirrors::Part>>>,
    /// The moves without processes that this node is making.
    handovers: Mutex<BTreeSet<MoveId>>,
    /// Tells whether this node takes part in a move of processes. Until it is set, each may be under way.
    moves: OnceLock<Box<dyn Fn(MoveId) -> bool + Send + Sync>>,
    starts: Arc<starts::Starts>,
    /// Held while a user other than root causes a vote.
    voting: Mutex<()>,
    /// Held while an image is fetched or copied.
    expecting: Mutex<()>,
}

fn unfit(path: &str, error: &io::Error) -> Failure {
    let hint =
        "name a directory of yours on a local disk; the nodes of a lab have such disks with `lab up --own-files`";
    failure(
        FailureKind::Invalid,
        format!("{path} cannot be a volume: {error}"),
        Some(hint),
    )
}

fn failed(error: io::Error) -> Failure {
    failure(FailureKind::Other, error.to_string(), None)
}

impl Volumes {
    /// Does nothing before [`Volumes::begin`].
    pub(crate) fn new(tasks: &Arc<Tasks>, catalog: Arc<Catalog>, roots: Arc<FileRoots>) -> Arc<Volumes> {
        Arc::new_cyclic(|this| Volumes {
            this: this.clone(),
            mirrors: Mutex::default(),
            tasks: tasks.clone(),
            catalog,
            roots,
            unmounted: Mutex::default(),
            undone: Mutex::default(),
            settled: Mutex::default(),
            departures: Mutex::default(),
            handovers: Mutex::default(),
            moves: OnceLock::new(),
            starts: Arc::default(),
            voting: Mutex::default(),
            expecting: Mutex::default(),
        })
    }

    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ExamineVolume(id, root, is_leaving)| {
            Ok(this.examine_here(id, root, is_leaving).err().map(|it| it.to_string()))
        });
        handlers.add(self, |this, _, MeasureVolume(id)| {
            match this.roots.tend(id, VolumeOrder::Measure).map_err(failed)? {
                Fulfilled::Number(taken) => Ok(taken),
                _ => Err(failed(io::ErrorKind::InvalidData.into())),
            }
        });
        self.serve_commands(handlers);
        self.serve_handovers(handlers);
        self.serve_images(handlers);
        self.serve_departures(handlers);
        self.serve_duties(handlers);
        self.serve_mirrors(handlers);
    }

    /// Mounts the volumes, and starts the timers. Calls wait for the one that follows the votes, so it does nothing else.
    pub fn begin(self: &Arc<Self>) -> io::Result<()> {
        self.follow_mirrors()?;
        self.begin_care()?;
        self.mount_all();
        let when_any = || {
            self.tasks
                .peers
                .members
                .when_changed_or(|it| !it.register.volumes.is_empty())
        };
        let owners = Timer::new("owners").woken_by(self.roots.news_of_volumes());
        owners
            .polls(IDLE_FOR, when_any())
            .start(self, |this| match this.follow_votes() {
                true => Next::Idle,
                false => Next::Within(LOOK_EVERY),
            })?;
        Timer::new("volumes").polls(LOOK_EVERY, when_any()).start(self, |this| {
            this.mount_all();
            if !this.tasks.peers.members.table().register.volumes.is_empty() {
                this.roots.show_volumes();
            }
            // An unmount may have failed.
            match this.roots.mounted_volumes().is_empty() {
                true => Next::Idle,
                false => Next::Within(IDLE_FOR),
            }
        })
    }

    /// The path and the entry of a volume.
    pub fn find(&self, id: VolumeId) -> io::Result<(String, Volume)> {
        let table = self.tasks.peers.members.table();
        let found = table.register.volumes.iter().find(|it| it.1.id == id);
        found
            .map(|(path, it)| (path.clone(), it.clone()))
            .ok_or_else(|| io::Error::other("it is no volume any more"))
    }

    /// The directory of a volume.
    pub fn path_of(&self, id: VolumeId) -> Option<std::path::PathBuf> {
        Some(self.roots.volume(id).ok()?.path.clone())
    }

    /// The node that has the files of a volume.
    pub fn owner(&self, id: VolumeId) -> Option<Slot> {
        // The vote on a move follows its commit.
        let recorded = self.find(id).ok()?.1.owner;
        Some(if self.is_plain(id) {
            self.tasks.peers.own()
        } else {
            recorded
        })
    }

    fn status(&self, id: VolumeId) -> io::Result<VolumeStatus> {
        match self.roots.tend(id, VolumeOrder::Status)? {
            Fulfilled::Volume(status) => Ok(status),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// The same for many, on one connection. Those that the service does not tell of are missing.
    fn statuses(&self, ids: impl Iterator<Item = VolumeId>) -> BTreeMap<VolumeId, VolumeStatus> {
        let link = LazyCell::new(|| self.roots.link());
        let ask = |id| match link.as_ref().ok()?.ask(&Order::Volume(id, VolumeOrder::Status), None) {
            Ok((Fulfilled::Volume(status), _)) => Some((id, status)),
            _ => None,
        };
        ids.filter_map(ask).collect()
    }

    /// Gives the nest the volumes of the register, and no others.
    pub fn mount_all(&self) {
        let (mut unmounted, table) = (lock(&self.unmounted), self.tasks.peers.members.table());
        let all = &table.register.volumes;
        let ids = BTreeSet::from_iter(all.values().map(|volume| volume.id));
        for (id, _) in self.roots.mounted_volumes() {
            if !ids.contains(&id) {
                log("releasing a volume", self.roots.unmount_volume(id));
            }
        }
        // The file systems of mirrors and containers are ours, and come and go.
        let on_disks = all
            .iter()
            .filter(|(path, it)| it.mirror.is_none() && ContainerId::at(path).is_none());
        log(
            "following the disks of volumes",
            self.roots.follow_disks(on_disks.map(|(_, it)| it.id)),
        );
        unmounted.clear();
        // Before the first vote, its owner may still refuse the directory.
        for (path, volume) in all
            .iter()
            .filter(|(_, it)| it.epoch > 0 || it.owner == self.tasks.peers.own())
        {
            let mounted = self.roots.mount_volume(path, volume, || self.open(path, volume));
            unmounted.extend(mounted.err().map(|error| (volume.id, error.to_string())));
        }
    }

    /// The directory of a volume that is not mounted, and whether it is a layer.
    fn open(&self, path: &str, volume: &Volume) -> io::Result<(OwnedFd, bool)> {
        let (nest, config) = (&self.tasks.nest, &self.tasks.config);
        // A file service may have been killed in a move.
        barrier::lift(path.as_ref())?;
        let Some(layer) = ContainerId::at(path)
            .filter(|_| volume.uid == 0)
            .map(|it| self.layer(it))
        else {
            let directory = paths::open(nest, config, path, volume)?;
            if volume.mirror.is_some() {
                self.check_image(volume, &directory)?;
            }
            return Ok((directory, false));
        };
        if layer.exists() {
            layer.mount(&self.store()?)?;
        }
        Ok((paths::open_container(nest, config, path, volume)?, layer.exists()))
    }

    fn mount(&self, id: VolumeId) -> io::Result<()> {
        self.mount_all();
        lock(&self.unmounted)
            .get(&id)
            .map_or(Ok(()), |why| Err(io::Error::other(why.clone())))
    }

    /// The volumes at these paths, if a program of this user could start with them in this mount namespace.
    pub fn check_start(
        &self,
        paths: &[String],
        uid: u32,
        mounts: Option<BorrowedFd<'_>>,
    ) -> Result<BTreeSet<VolumeId>, Failure> {
        let each = paths.iter().map(|path| {
            let volume = self.permitted(path, uid)?;
            self.await_image(&volume);
            let id = volume.id;
            let checked = self.mount(id).and_then(|()| self.roots.check_volume(id, mounts));
            // The view answers a moment before the plain directory is on top.
            let checked = checked.and_then(|()| self.uncover_served(id));
            let message = |error| format!("{} cannot use the volume {path}: {error}", self.tasks.config.name);
            checked
                .map(|()| id)
                .map_err(|error| failure(FailureKind::Other, message(error), Some(SEE_LIST)))
        });
        each.collect()
    }

    /// The same for a program that starts next. A volume that no run on its owner has comes here first.
    pub fn for_start(&self, paths: &[String], uid: u32, mounts: Option<BorrowedFd<'_>>) -> Result<Starting, Failure> {
        let ids = self.check_start(paths, uid, mounts)?;
        for id in &ids {
            if let (Err(error), Ok((path, volume))) = (self.fetch(*id), self.find(*id)) {
                let here = self.tasks.config.name.clone();
                self.tasks
                    .events
                    .record(&What::VolumeStays(path, volume.uid, here, error.to_string()));
            }
        }
        let moving = || {
            failure(
                FailureKind::Other,
                "a volume of the program is changing its node",
                Some("try again"),
            )
        };
        self.starts.pass(ids, WORK_WITHIN).ok_or_else(moving)
    }

    /// At least so many bytes the files take in the volumes that would leave this node with these processes.
    pub fn bytes_leaving_with(&self, members: &[(dunlin_proto::ids::Pid, i32)]) -> u64 {
        let measure = |id| match self.roots.tend(id, VolumeOrder::Measure) {
            Ok(Fulfilled::Number(taken)) => taken,
            _ => 0,
        };
        self.leaving_with(members).into_iter().map(measure).sum()
    }

    /// The obstacles that the volumes of these processes have at a destination: those of their runs, and those of their files.
    pub fn examine(
        &self,
        users: impl Iterator<Item = VolumeUser>,
        leaving: &[VolumeId],
        to: Slot,
    ) -> Result<Vec<Obstacle>, Failure> {
        let (table, mut used, mut obstacles) = (self.tasks.peers.members.table(), BTreeMap::new(), Vec::new());
        if table.register.volumes.is_empty() {
            return Ok(obstacles);
        }
        for user in users {
            let rows = user.runs.into_iter().filter_map(|run| self.catalog.get(run));
            let of_runs = rows.chain(self.catalog.bound(user.pid)).flat_map(|row| row.volumes);
            for id in of_runs.chain(user.volumes) {
                used.entry(id).or_insert((user.pid, user.file_root));
            }
        }
        for (path, volume) in &table.register.volumes {
            let Some(&(pid, root)) = used.get(&volume.id) else {
                continue;
            };
            let asked = self.tasks.peers.ask_within(
                to,
                &ExamineVolume(volume.id, root, leaving.contains(&volume.id)),
                WORK_WITHIN,
            );
            let why = asked.map_err(|error| unreachable(&error))?;
            obstacles.extend(why.map(|why| {
                let why = format!("it cannot go to {}: {why}", self.tasks.peers.name(to));
                obstacle(pid, "volume", path, why, departure::MAKE_WAY)
            }));
        }
        Ok(obstacles)
    }

    fn examine_here(&self, id: VolumeId, file_root: Option<Slot>, is_leaving: bool) -> io::Result<()> {
        self.mount(id)?;
        self.roots
            .check_volume(id, Some(self.roots.open(file_root)?.namespace()))?;
        let Some(owner) = self.owner(id).filter(|it| is_leaving && *it != self.tasks.peers.own()) else {
            return Ok(());
        };
        if self.is_mirror(id) {
            return self.examine_mirror(id);
        }
        let taken = self.tasks.peers.ask(owner, &MeasureVolume(id));
        let taken = taken.map_err(|error| io::Error::other(unreachable(&error).message))?;
        self.roots.tend(id, VolumeOrder::CheckRoom(taken)).map(drop)
    }
}

/// A process that is about to move.
pub struct VolumeUser {
    /// Its PID in the cluster.
    pub pid: dunlin_proto::ids::Pid,
    /// The node whose files it sees.
    pub file_root: Option<Slot>,
    /// The runs whose streams it has.
    pub runs: Vec<dunlin_proto::ids::RunId>,
    /// The volumes in which it has files or mounts.
    pub volumes: Vec<VolumeId>,
}
