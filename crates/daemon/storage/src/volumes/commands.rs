//! What users do with volumes: make, list, prune and release them.

use super::mirrors::ImageReport;
use super::mirrors::permit_mirrors;
use super::{SEE_LIST, Volumes, WORK_WITHIN, failed, paths, unfit};
use dunlin_cluster::register::{Amendment, overlapping};
use dunlin_files::control::{VolumeOrder, VolumeStatus};
use dunlin_files::{VOLUME_COPY, VOLUME_DIRECTORY};
use dunlin_peers::failure::{failure, invalid, unreachable};
use dunlin_peers::{ANSWER_WITHIN, RequestHandlers, request};
use dunlin_process::files::proc_fd;
use dunlin_proto::control::{Failure, FailureKind, RunRow};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::mirrors::{MirrorRow, MirrorWish};
use dunlin_proto::peer::Starter;
use dunlin_proto::volumes::{Volume, VolumeId, VolumeRole, VolumeRow};
use dunlin_sys::mutex::lock;
use dunlin_tasks::processes::user_name;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The pause before each vote for a user other than root. Each vote delays the one on a dead node.
const USERS_PAUSE: Duration = Duration::from_millis(200);
/// How many groups of a user the register keeps.
const MAX_GROUPS: usize = 256;

/// Has a node mount the volumes of its register, and tell of them.
#[derive(Debug, Serialize, Deserialize)]
struct ReportVolumes;

request!(ReportVolumes, "volumes", Vec<(VolumeId, VolumeReport)>);

/// Has the node of a program give it a volume.
#[derive(Debug, Serialize, Deserialize)]
struct AddVolume(Pid, String, Starter);

request!(AddVolume, "add-volume", RunRow);

/// Has a node remove its old copy.
#[derive(Debug, Serialize, Deserialize)]
struct PruneVolume(VolumeId);

request!(PruneVolume, "prune-volume", ());

/// What one node knows of a volume.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VolumeReport {
    /// `None` if its nest lacks the volume.
    pub status: Option<VolumeStatus>,
    pub fault: Option<String>,
    pub programs: Vec<Pid>,
    /// `None` unless it has the image of a mirror.
    pub image: Option<ImageReport>,
}

type Reports = Vec<(Slot, VolumeReport)>;

fn groups_of(user: &Starter) -> Vec<u32> {
    [user.gid]
        .iter()
        .chain(&user.groups)
        .take(MAX_GROUPS)
        .copied()
        .collect()
}

impl Volumes {
    pub(super) fn serve_commands(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ReportVolumes| Ok(this.report()));
        handlers.add(self, |this, _, AddVolume(pid, path, user)| {
            this.add_here(pid, &path, &user)
        });
        handlers.add(self, |this, _, PruneVolume(id)| match this.is_mirror(id) {
            true => this.prune_image(id).map_err(failed),
            false => this.roots.tend(id, VolumeOrder::Prune).map(drop).map_err(failed),
        });
    }

    /// The path that a directory has or would have as a volume.
    pub fn resolve(&self, path: &str, user: &Starter) -> Result<String, Failure> {
        if self.tasks.peers.members.table().register.volumes.contains_key(path) {
            return Ok(path.into());
        }
        paths::resolve(&self.tasks.nest, path, user.uid, &groups_of(user)).map_err(|error| unfit(path, &error))
    }

    /// The volume at a resolved path, if this user may move it.
    pub(super) fn permitted(&self, path: &str, uid: u32) -> Result<Volume, Failure> {
        match self.tasks.peers.members.table().register.volumes.get(path) {
            Some(volume) if uid == 0 || uid == volume.uid => Ok(volume.clone()),
            Some(_) => Err(failure(
                FailureKind::Forbidden,
                format!("the volume {path} is another user's"),
                Some("ask root"),
            )),
            None => invalid(format!("{path} is no volume"), "`dunlin volumes` lists them"),
        }
    }

    fn vote(&self, uid: u32, amendment: Amendment) -> Result<(), Failure> {
        let _turn = (uid != 0).then(|| (lock(&self.voting), std::thread::sleep(USERS_PAUSE)));
        self.tasks.consensus.amend(amendment)
    }

    /// Makes directories of this node volumes of a user, unless they are. Returns their resolved paths. A missing directory is
    /// made for the user of the `program`. With a `wish`, they are mirrors.
    pub fn define(
        &self,
        paths: &[String],
        (user, program): (&Starter, &Starter),
        wish: Option<MirrorWish>,
    ) -> Result<Vec<String>, Failure> {
        let program = Some(program).filter(|program| program.uid != user.uid);
        self.define_for(paths, (user, program), wish, false)
    }

    /// A drained node gets a volume only for a program that `is_running` there, and is to leave with it.
    fn define_for(
        &self,
        paths: &[String],
        (user, program): (&Starter, Option<&Starter>),
        wish: Option<MirrorWish>,
        is_running: bool,
    ) -> Result<Vec<String>, Failure> {
        wish.map(|_| permit_mirrors(user)).transpose()?;
        let resolved = paths
            .iter()
            .map(|path| self.resolve(path, user))
            .collect::<Result<Vec<_>, _>>()?;
        let (table, mut new) = (self.tasks.peers.members.table(), BTreeMap::new());
        for path in &resolved {
            let others = table
                .register
                .volumes
                .keys()
                .chain(&resolved)
                .filter(|other| *other != path);
            if let Some(other) = overlapping(others, path) {
                return invalid(
                    format!("{path} overlaps the volume {other}"),
                    "name only the outer directory; `dunlin volumes release` ends a volume",
                );
            }
            if table.register.volumes.contains_key(path) {
                if self.permitted(path, user.uid)?.mirror.is_none() && wish.is_some() {
                    let hint = format!("stop its programs, and give: dunlin volumes mirror {path}");
                    return invalid(format!("{path} is a plain volume, with one copy"), &hint);
                }
                continue;
            }
            let planned = new
                .values()
                .filter_map(|volume: &Volume| Some(volume.mirror?.bytes))
                .sum();
            let plan = |wish| self.plan_mirror(path, paths::find(&self.tasks.nest, path).as_ref(), wish, planned);
            let mirror = wish.map(plan).transpose()?;
            let (id, owner) = (VolumeId(dunlin_sys::random() >> 1), self.tasks.peers.own());
            new.insert(
                path,
                Volume {
                    id,
                    uid: user.uid,
                    groups: groups_of(user),
                    owner,
                    epoch: 0,
                    mirror,
                },
            );
        }
        for (path, volume) in &new {
            if !is_running && table.register.drained.contains(&volume.owner) {
                return invalid(
                    format!("{} is drained, and gets no new volume", self.tasks.config.name),
                    "give the command on another node",
                );
            }
            let is_missing = paths::find(&self.tasks.nest, path).is_none();
            let directory =
                paths::open(&self.tasks.nest, &self.tasks.config, path, volume).map_err(|error| unfit(path, &error))?;
            if let Some(program) = program.filter(|_| is_missing) {
                std::os::unix::fs::chown(proc_fd(&directory), Some(program.uid), Some(program.gid))
                    .map_err(|error| unfit(path, &error))?;
            }
            let copy = proc_fd(&directory).join(VOLUME_DIRECTORY).join(VOLUME_COPY);
            if volume.uid == 0 && std::fs::read_dir(copy).is_ok_and(|mut entries| entries.next().is_some()) {
                let aside = format!("{path}/{VOLUME_DIRECTORY}");
                return invalid(
                    format!(
                        "{path} cannot be a volume: it has the old copy of an earlier one in {aside}/{VOLUME_COPY}"
                    ),
                    &format!(
                        "keep what you need of that copy; then, on each node that has one: dunlin run -- rm -r {aside}"
                    ),
                );
            }
        }
        if !new.is_empty() {
            new.into_iter()
                .try_for_each(|(path, volume)| self.register(path, volume))?;
            // The other nodes mount them now, because a program may start there next.
            self.reports();
        }
        Ok(resolved)
    }

    pub(super) fn register(&self, path: &str, volume: Volume) -> Result<(), Failure> {
        let (id, uid) = (volume.id, volume.uid);
        if let Some(mirror) = volume.mirror {
            self.make_image(path, &volume, mirror.bytes).map_err(|error| {
                let hint = "the directory is as it was";
                failure(
                    FailureKind::Other,
                    format!("{path} cannot be a mirror: {error}"),
                    Some(hint),
                )
            })?;
        }
        let is_plain = volume.mirror.is_none();
        self.vote(uid, Amendment::AddVolume(path.into(), volume))?;
        let members = &self.tasks.peers.members;
        members.wait_until(ANSWER_WITHIN, |table| {
            table.register.volumes.values().any(|it| it.id == id)
        });
        // The files of a mirror may be only in its image by now.
        if is_plain && let Err(error) = self.mount(id) {
            self.vote(uid, Amendment::ReleaseVolume(id, 0))?;
            self.roots.tend(id, VolumeOrder::Forget).map_err(failed)?;
            return Err(unfit(path, &error));
        }
        self.check_start(&[path.into()], uid, None).map(drop)
    }

    /// Has a directory follow a program that runs on this node. Returns its row, with only that volume.
    pub fn add(&self, (node, pid): (Slot, Pid), path: &str, user: &Starter) -> Result<RunRow, Failure> {
        let added = self
            .tasks
            .peers
            .ask_within(node, &AddVolume(pid, path.into(), user.clone()), WORK_WITHIN);
        added.map_err(|error| unreachable(&error))
    }

    fn add_here(&self, pid: Pid, path: &str, user: &Starter) -> Result<RunRow, Failure> {
        let Some(row) = self.catalog.bound(pid) else {
            return invalid(
                format!("process {pid} is not the first of a run"),
                "name the process that `dunlin run` has started",
            );
        };
        if ![0, row.uid].contains(&user.uid) {
            return Err(failure(
                FailureKind::Forbidden,
                format!("process {pid} is another user's"),
                Some("ask root"),
            ));
        }
        if let Some(files) = self.roots.node_of(pid).map(|node| self.tasks.peers.name(node)) {
            return invalid(
                format!("process {pid} uses the files of {files} from another node"),
                &format!("first: dunlin move {pid} {files} --tree"),
            );
        }
        let volumes = self.check_start(
            &self.define_for(&[path.into()], (user, None), None, true)?,
            user.uid,
            None,
        )?;
        let row = RunRow { volumes, ..row };
        self.catalog.add(&row, false);
        Ok(row)
    }

    fn report(&self) -> Vec<(VolumeId, VolumeReport)> {
        self.mount_all();
        self.roots.show_volumes();
        let table = self.tasks.peers.members.table();
        let mut statuses = self.statuses(table.register.volumes.values().map(|volume| volume.id));
        let each = table.register.volumes.values().map(|&Volume { id, .. }| {
            let unmounted = lock(&self.unmounted).get(&id).cloned();
            let (image, of_image) = self.report_image(id);
            let report = VolumeReport {
                image,
                status: statuses.remove(&id).filter(|_| unmounted.is_none()),
                fault: of_image.or(unmounted).or_else(|| lock(&self.undone).get(&id).cloned()),
                programs: self.catalog.users_of(id),
            };
            (id, report)
        });
        each.collect()
    }

    /// What the living nodes know of each volume, and the names of those that do not answer.
    pub(super) fn reports(&self) -> (BTreeMap<VolumeId, Reports>, Vec<String>) {
        let (mut all, mut silent) = (BTreeMap::<_, Reports>::new(), Vec::new());
        let others = self.tasks.peers.ask_others(&ReportVolumes, ANSWER_WITHIN);
        for (node, answer) in others.into_iter().chain([(self.tasks.peers.own(), Ok(self.report()))]) {
            silent.extend(answer.is_err().then(|| self.tasks.peers.name(node)));
            for (id, report) in answer.unwrap_or_default() {
                all.entry(id).or_default().push((node, report));
            }
        }
        all.values_mut().for_each(|reports| reports.sort_by_key(|it| it.0));
        (all, silent)
    }

    /// The volumes of a user, or all for root, and the names of the nodes that do not answer.
    pub fn list(&self, uid: u32) -> (Vec<VolumeRow>, Vec<String>) {
        let (all, silent) = self.assess(uid);
        (all.into_iter().map(|it| it.0).collect(), silent)
    }

    /// What the register has of the volumes that a user may see, but for the files of containers.
    pub fn list_registered(&self, uid: u32) -> Vec<VolumeRow> {
        let table = self.tasks.peers.members.table();
        let seen = table.register.volumes.iter().filter(|(path, volume)| {
            (uid == 0 || volume.uid == uid) && dunlin_proto::containers::ContainerId::at(path).is_none()
        });
        seen.map(|(path, volume)| self.row(path, volume, &Vec::new())).collect()
    }

    /// Like [`Volumes::list`], and tells of each whether it works. Its faults then only keep it from nodes that do not need it.
    pub fn assess(&self, uid: u32) -> (Vec<(VolumeRow, bool)>, Vec<String>) {
        if self.tasks.peers.members.table().register.volumes.is_empty() {
            return Default::default();
        }
        let ((mut reports, silent), table) = (self.reports(), self.tasks.peers.members.table());
        let own = table
            .register
            .volumes
            .iter()
            .filter(|(_, it)| uid == 0 || it.uid == uid);
        let is_bystander = |it: &VolumeReport| it.fault.is_some() && it.status.is_none() && it.programs.is_empty();
        let each = own.map(|(path, volume)| {
            let reports = reports.remove(&volume.id).unwrap_or_default();
            let row = self.row(path, volume, &reports);
            let works = row.is_served && row.faults.len() == reports.iter().filter(|it| is_bystander(&it.1)).count();
            (row, works)
        });
        (each.collect(), silent)
    }

    fn row(&self, path: &str, volume: &Volume, reports: &Reports) -> VolumeRow {
        let name = |node| self.tasks.peers.name(node);
        let mut row = VolumeRow {
            path: path.into(),
            user: user_name(volume.uid),
            node: name(volume.owner),
            mirror: volume.mirror.map(|mirror| MirrorRow {
                bytes: mirror.bytes,
                standby: mirror.standby.map(name),
                ..MirrorRow::default()
            }),
            ..VolumeRow::default()
        };
        if let Some(mirror) = &mut row.mirror {
            let images = reports
                .iter()
                .filter_map(|(node, report)| Some((*node, report.image.as_ref()?)));
            let (at_owner, others): (Vec<_>, Vec<_>) = images.partition(|(node, _)| *node == volume.owner);
            if let (Some((_, image)), None) = (at_owner.first(), &mirror.standby) {
                mirror.filling = image.filling.map(|(node, left)| (name(node), left));
                mirror.hindrance.clone_from(&image.hindrance);
            }
            let second = mirror
                .standby
                .as_ref()
                .or(mirror.filling.as_ref().map(|(node, _)| node));
            row.old_copies = others
                .iter()
                .map(|(node, _)| name(*node))
                .filter(|node| Some(node) != second)
                .collect();
        }
        for (node, report) in reports {
            row.programs.extend(&report.programs);
            row.faults.extend(report.fault.clone().map(|why| (name(*node), why)));
            let difference = report.image.as_ref().and_then(|image| image.difference.clone());
            row.faults.extend(difference.map(|why| (name(*node), why)));
            let Some(status) = &report.status else { continue };
            if *node != volume.owner {
                row.old_copies
                    .extend((status.has_old_copy && volume.mirror.is_none()).then(|| name(*node)));
                continue;
            }
            row.is_served = status.standing.role != VolumeRole::Idle && report.fault.is_none();
            row.copying = status.sending.map(|(to, left)| (name(to), left));
        }
        row
    }

    /// Removes the old copies of a volume, or of all of this user. Returns their rows from before.
    pub fn prune(&self, path: Option<&str>, user: &Starter) -> Result<(Vec<VolumeRow>, Vec<String>), Failure> {
        let (mut rows, silent) = self.list(user.uid);
        if let Some(path) = path.map(|path| self.resolve(path, user)).transpose()? {
            self.permitted(&path, user.uid)?;
            rows.retain(|row| row.path == path);
        }
        rows.retain(|row| !row.old_copies.is_empty());
        if let Some(VolumeRow { path, node, .. }) = rows.iter().find(|row| !row.is_served) {
            let message = format!("{node} does not serve {path}, so its old copies may be all that is left");
            return Err(failure(FailureKind::Other, message, Some(SEE_LIST)));
        }
        rows.iter()
            .try_for_each(|row| self.remove_copies(row, self.permitted(&row.path, user.uid)?.id))?;
        Ok((rows, silent))
    }

    fn remove_copies(&self, row: &VolumeRow, id: VolumeId) -> Result<(), Failure> {
        let nodes = Vec::from_iter(row.old_copies.iter().filter_map(|name| self.tasks.peers.slot_of(name)));
        for (node, answer) in self.tasks.peers.ask_each(&nodes, &PruneVolume(id), WORK_WITHIN) {
            let message = |why| {
                format!(
                    "{} still has a copy of {}: {why}",
                    self.tasks.peers.name(node),
                    row.path
                )
            };
            answer.map_err(|error| {
                failure(
                    FailureKind::Other,
                    message(unreachable(&error).message),
                    Some("try again"),
                )
            })?;
        }
        Ok(())
    }

    /// Makes a volume a plain directory of its owner. Its old copies are removed, unless the owner lacks the files.
    pub fn release(&self, path: &str, user: &Starter) -> Result<VolumeRow, Failure> {
        let path = self.resolve(path, user)?;
        let (volume, (mut reports, silent)) = (self.permitted(&path, user.uid)?, self.reports());
        let reports = reports.remove(&volume.id).unwrap_or_default();
        let row = self.row(&path, &volume, &reports);
        let stays = |why: String, hint| {
            Err(failure(
                FailureKind::Other,
                format!("{path} stays a volume: {why}"),
                Some(hint),
            ))
        };
        let Some((_, at_owner)) = reports.iter().find(|it| it.0 == volume.owner && silent.is_empty()) else {
            let node = silent.first().unwrap_or(&row.node);
            return stays(
                format!("{node} does not answer"),
                "start that node; `dunlin cluster remove` gives its volumes up",
            );
        };
        if let Some(pid) = row.programs.first() {
            return stays(format!("process {pid} uses it"), "`dunlin stop` ends a program");
        }
        if at_owner.status.as_ref().is_some_and(|it| it.has_open_files) {
            return stays(
                "a program has one of its files open".into(),
                "`dunlin stop` ends a program",
            );
        }
        if volume.mirror.is_some() && row.is_served {
            return self.dissolve(&volume).map(|()| row);
        }
        if row.copying.is_none() && (row.is_served || at_owner.fault.is_some()) {
            row.is_served.then(|| self.remove_copies(&row, volume.id)).transpose()?;
            self.vote(user.uid, Amendment::ReleaseVolume(volume.id, volume.epoch))?;
            self.reports();
        }
        match self.find(volume.id) {
            Ok(_) => stays("it is changing its node".into(), "try again"),
            Err(_) => Ok(row),
        }
    }
}
