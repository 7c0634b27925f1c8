//! Volumes: directories that change their node along with their programs. See docs/design/volumes.md.
//!
//! `dunlin_cluster::volumes` decides who serves a volume, and the file service does the work. This room mounts the volumes of
//! the register, and has each copied to the node of its program.

mod ahead;
mod commands;
mod deleted;
mod handover;
mod images;
mod mapped_descriptions;
mod natives;
mod paths;
mod pipe_ends;
mod plain_mounts;
mod plain_seats;
mod renewals;
mod returns;
mod seats;
mod switch;
mod to_plain;
mod to_view;
mod usage;
mod watches;

pub use ahead::CopiesAhead;
pub use images::FETCHED_WITHIN;

use crate::roots::FileRoots;
use dunlin_cluster::register::Amendment;
use dunlin_cluster::volumes::{Duty, duty};
use dunlin_files::control::{Fulfilled, VolumeOrder, VolumeStatus};
use dunlin_peers::events::What;
use dunlin_peers::failure::{failure, log, unreachable};
use dunlin_peers::timers::{Next, Timer};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::FileRoot;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::{Failure, FailureKind, Obstacle};
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, Volume, VolumeId};
use dunlin_runs::catalog::Catalog;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How often a node looks at its volumes without being told to, and at their owners while all is done.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const IDLE_FOR: Duration = Duration::from_secs(2);
/// How long a node may take to start its file service and mount a volume, or to remove a copy.
const WORK_WITHIN: Duration = Duration::from_secs(30);
const SEE_LIST: &str = "`dunlin volumes` shows what is wrong on which node";

/// Asks a node why a process with this file root could not take this volume there.
#[derive(Debug, Serialize, Deserialize)]
struct ExamineVolume(VolumeId, Option<Slot>);

request!(ExamineVolume, "examine-volume", Option<String>);

/// Asks the owner how many bytes a volume takes at least.
#[derive(Debug, Serialize, Deserialize)]
struct MeasureVolume(VolumeId);

request!(MeasureVolume, "measure-volume", u64);

/// Looks after the volumes of the cluster, as far as this node has a part in them.
pub struct Volumes {
    tasks: Arc<Tasks>,
    catalog: Arc<Catalog>,
    roots: Arc<FileRoots>,
    /// Why volumes are not in the nest. Held while they are mounted.
    unmounted: Mutex<BTreeMap<VolumeId, String>>,
    /// Why this node has not done its duty.
    undone: Mutex<BTreeMap<VolumeId, String>>,
    /// Held while a copy is begun.
    attempts: Mutex<BTreeMap<VolumeId, handover::Attempts>>,
    /// Held while a user other than root causes a vote.
    voting: Mutex<()>,
    /// Held while an image is fetched or copied.
    expecting: Mutex<()>,
    /// Held while a volume changes between its plain directory and its view.
    switching: Mutex<()>,
    returns: returns::Returns,
    /// When a watch was last found in the view of a volume.
    watched: Mutex<BTreeMap<VolumeId, Instant>>,
    /// Held while the changes of volumes are taken and sent, which keeps their order.
    sending: Mutex<()>,
}

fn failed(error: io::Error) -> Failure {
    failure(FailureKind::Other, error.to_string(), None)
}

impl Volumes {
    /// Does nothing before [`Volumes::begin`].
    pub(crate) fn new(tasks: &Arc<Tasks>, catalog: Arc<Catalog>, roots: Arc<FileRoots>) -> Arc<Volumes> {
        Arc::new(Volumes {
            tasks: tasks.clone(),
            catalog,
            roots,
            unmounted: Mutex::default(),
            undone: Mutex::default(),
            attempts: Mutex::default(),
            voting: Mutex::default(),
            expecting: Mutex::default(),
            switching: Mutex::default(),
            returns: Default::default(),
            watched: Mutex::default(),
            sending: Mutex::default(),
        })
    }

    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ExamineVolume(id, root)| {
            Ok(this.examine_here(id, root).err().map(|it| it.to_string()))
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
        self.serve_returns(handlers);
        self.serve_watches(handlers);
    }

    /// Mounts the volumes, and starts the timers. Calls wait for the one that follows the votes, so it does nothing else.
    pub fn begin(self: &Arc<Self>) -> io::Result<()> {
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
        let views = Timer::new("views of volumes").woken_by(self.roots.news_of_volumes());
        views.start(self, |this| this.cover_wanted())?;
        let returns = Timer::new("plain volumes").woken_by(&self.returns.trigger);
        returns.start(self, |this| this.return_due())?;
        // The last daemon may have got the wish for them.
        self.roots
            .mounted_volumes()
            .iter()
            .for_each(|it| self.roots.note_changed_volume(it.0));
        let changes = Timer::new("changes of volumes").woken_by(self.roots.news_of_changes());
        changes.start(self, |this| this.send_changes())?;
        Timer::new("volumes").polls(LOOK_EVERY, when_any()).start(self, |this| {
            this.mount_all();
            if !this.tasks.peers.members.table().register.volumes.is_empty() {
                this.roots.show_volumes();
                this.follow_programs();
            }
            // An unmount may have failed.
            match this.roots.mounted_volumes().is_empty() {
                true => Next::Idle,
                false => Next::Within(IDLE_FOR),
            }
        })
    }

    /// The path and the entry of a volume.
    fn find(&self, id: VolumeId) -> io::Result<(String, Volume)> {
        let table = self.tasks.peers.members.table();
        let found = table.register.volumes.iter().find(|it| it.1.id == id);
        found
            .map(|(path, it)| (path.clone(), it.clone()))
            .ok_or_else(|| io::Error::other("it is no volume any more"))
    }

    /// The node that has the files of a volume.
    pub fn owner(&self, id: VolumeId) -> Option<Slot> {
        Some(self.find(id).ok()?.1.owner)
    }

    fn status(&self, id: VolumeId) -> io::Result<VolumeStatus> {
        match self.roots.tend(id, VolumeOrder::Status)? {
            Fulfilled::Volume(status) => Ok(status),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Gives the nest the volumes of the register, and no others.
    pub fn mount_all(&self) {
        let (mut unmounted, table) = (lock(&self.unmounted), self.tasks.peers.members.table());
        let all = &table.register.volumes;
        for (id, _) in self.roots.mounted_volumes() {
            if !all.values().any(|it| it.id == id) {
                log("releasing a volume", self.roots.unmount_volume(id));
            }
        }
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
        let Some(layer) = ContainerId::at(path)
            .filter(|_| volume.uid == 0)
            .map(|it| self.layer(it))
        else {
            return Ok((paths::open(nest, config, path, volume)?, false));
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

    /// Returns whether nothing is left to do.
    fn follow_votes(&self) -> bool {
        let mut undone = BTreeMap::new();
        for (id, _) in self.roots.mounted_volumes() {
            undone.extend(self.do_duty(id).err().map(|error| (id, error.to_string())));
        }
        let is_done = undone.is_empty();
        *lock(&self.undone) = undone;
        is_done
    }

    fn do_duty(&self, id: VolumeId) -> io::Result<()> {
        let (table, own) = (self.tasks.peers.members.table(), self.tasks.peers.own());
        let Some((path, volume)) = table.register.volumes.iter().find(|it| it.1.id == id) else {
            return Ok(());
        };
        let (&Volume { owner, epoch, uid, .. }, order) = (volume, |order| self.roots.tend(id, order).map(drop));
        order(VolumeOrder::Follow(
            owner,
            owner != own && !(table.is_living(owner) && table.is_living(own)),
        ))?;
        let standing = self.status(id)?.standing;
        match duty(own, volume, standing) {
            Duty::Wait => {}
            Duty::Vote(to) => {
                let voted = self.tasks.consensus.amend(Amendment::PassVolume(id, epoch, to));
                voted.map_err(|why| io::Error::other(format!("its calls wait for a vote: {}", why.message)))?;
            }
            Duty::Serve => {
                order(VolumeOrder::Serve(standing, epoch))?;
                // A client may have died while the last owner told of it.
                self.roots.follow_members();
                self.returns.trigger.fire();
                if standing.copy == CopyKind::Whole {
                    self.tasks.events.record(&What::VolumeArrived(path.clone(), uid));
                }
            }
            Duty::Cede => {
                order(VolumeOrder::Cede(standing, epoch))?;
                self.returns.trigger.fire();
            }
            Duty::Fail => {
                order(VolumeOrder::Fail)?;
                return Err(io::Error::other(
                    "the directory lacks its files; mount their disk, and reboot that node",
                ));
            }
        }
        Ok(())
    }

    /// The volumes at these paths, for a program of this user that is about to start in this mount namespace.
    pub fn for_start(
        &self,
        paths: &[String],
        uid: u32,
        mounts: Option<BorrowedFd<'_>>,
    ) -> Result<BTreeSet<VolumeId>, Failure> {
        let each = paths.iter().map(|path| {
            let id = self.permitted(path, uid)?.id;
            let checked = self.mount(id).and_then(|()| self.roots.check_volume(id, mounts));
            let message = |error| format!("{} cannot use the volume {path}: {error}", self.tasks.config.name);
            if checked.is_ok() && mounts.is_none() {
                self.make_plain(id);
            }
            checked
                .map(|()| id)
                .map_err(|error| failure(FailureKind::Other, message(error), Some(SEE_LIST)))
        });
        each.collect()
    }

    /// The obstacles that the volumes of these processes have at a destination: those of their runs, and those of their files.
    pub fn examine(&self, users: impl Iterator<Item = VolumeUser>, to: Slot) -> Result<Vec<Obstacle>, Failure> {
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
            let asked = self
                .tasks
                .peers
                .ask_within(to, &ExamineVolume(volume.id, root), WORK_WITHIN);
            let why = asked.map_err(|error| unreachable(&error))?;
            obstacles.extend(why.map(|why| {
                let why = format!("it cannot go to {}: {why}", self.tasks.peers.name(to));
                obstacle(pid, "volume", path, why, handover::MAKE_WAY)
            }));
        }
        Ok(obstacles)
    }

    fn examine_here(&self, id: VolumeId, file_root: Option<Slot>) -> io::Result<()> {
        self.mount(id)?;
        self.roots
            .check_volume(id, Some(self.roots.open(file_root)?.namespace()))?;
        let Some(owner) = self.owner(id).filter(|it| *it != self.tasks.peers.own()) else {
            self.cover_for_arrival(id);
            return Ok(());
        };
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
