//! Brings volumes to this node whose files a checkpoint is about to replace. So their present files are not needed.

use super::{SEE_LIST, Starting, VOTE_WITHIN, Volumes, failed, paths, unfit};
use dunlin_cluster::register::Amendment;
use dunlin_files::control::VolumeOrder;
use dunlin_files::local::is_reserved;
use dunlin_peers::failure::{invalid, passing};
use dunlin_process::files::proc_fd;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::volumes::{CopyKind, Volume, VolumeId};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

impl Volumes {
    /// The top of a volume whose plain directory is here.
    pub fn top_of(&self, id: VolumeId) -> io::Result<OwnedFd> {
        self.roots.directory_of(id)
    }

    /// Fails if a program on any node that answers uses one of these volumes.
    pub fn check_unused(&self, paths: &[String]) -> Result<(), Failure> {
        if paths.is_empty() {
            return Ok(());
        }
        let ((reports, _), table) = (self.reports(), self.tasks.peers.members.table());
        for (path, volume) in table.register.volumes.iter().filter(|(path, _)| paths.contains(path)) {
            let reports = reports.get(&volume.id).into_iter().flatten().map(|(_, report)| report);
            let of_runs = reports.clone().flat_map(|report| report.programs.iter().copied());
            let here = self.is_plain(volume.id).then(|| self.plain_users(volume.id, &[]));
            let user = of_runs.chain(here.into_iter().flatten().map(|(pid, _)| pid)).next();
            let is_open = reports.filter_map(|it| it.status.as_ref()).any(|it| it.has_open_files);
            let user = match user {
                Some(pid) => format!("process {pid}"),
                None if is_open => "a program on another node".into(),
                None => continue,
            };
            let message = format!("{user} uses the volume {path}, which a checkpoint would roll back");
            return Err(passing(FailureKind::Invalid, message, "end that program"));
        }
        Ok(())
    }

    /// Makes this node the owner of volumes that nobody uses. Each comes with its entry from the time of the checkpoint.
    pub fn take_for_rollback(&self, all: &[(String, Volume)]) -> Result<Starting, Failure> {
        let paths = Vec::from_iter(all.iter().map(|(path, _)| path.clone()));
        self.check_unused(&paths)?;
        all.iter().try_for_each(|(path, saved)| self.reclaim(path, saved))?;
        let starting = self.for_start(&paths, 0, None)?;
        match all.iter().find(|(_, volume)| !self.is_plain(volume.id)) {
            Some((path, _)) => {
                let message = format!("the volume {path} does not come to {}", self.tasks.config.name);
                Err(passing(FailureKind::Other, message, SEE_LIST))
            }
            None => Ok(starting),
        }
    }

    /// Lets a node that lives serve the volume.
    fn reclaim(&self, path: &str, saved: &Volume) -> Result<(), Failure> {
        let (members, own, id) = (&self.tasks.peers.members, self.tasks.peers.own(), saved.id);
        let table = members.table();
        let Some(now) = table.register.volumes.get(path) else {
            return self.define_again(path, saved);
        };
        if now.id != id {
            let hint = format!("give `dunlin volumes release {path}`, and move its files away");
            return invalid(format!("{path} is another volume than in the checkpoint"), &hint);
        }
        // The standby of a mirror takes over by itself.
        if now.mirror.is_some() {
            return Ok(());
        }
        if !table.is_living(now.owner) {
            // A node that cannot have the directory must not become the owner.
            self.mount(id).map_err(|error| unfit(path, &error))?;
            self.tasks.consensus.amend(Amendment::SeizeVolume(id, now.epoch))?;
            members.wait_until(VOTE_WITHIN, |later| later.number > table.number);
        }
        let ((_, now), status) = (self.find(id).map_err(failed)?, self.status(id).map_err(failed)?);
        if now.owner == own && status.standing.copy == CopyKind::Old {
            let order = |order| self.roots.tend(id, order).map_err(failed);
            order(VolumeOrder::Prune)?;
            order(VolumeOrder::Serve(status.standing, now.epoch))?;
            self.do_duty(id).map_err(failed)?;
        }
        Ok(())
    }

    /// Enters a volume that was released, or that another cluster has had. It is a plain one.
    fn define_again(&self, path: &str, saved: &Volume) -> Result<(), Failure> {
        let volume = Volume {
            owner: self.tasks.peers.own(),
            epoch: 0,
            mirror: None,
            ..saved.clone()
        };
        let opened = paths::open(&self.tasks.nest, &self.tasks.config, path, &volume);
        let entries = opened.and_then(|top| std::fs::read_dir(proc_fd(&top)));
        let mut entries = entries.map_err(|error| unfit(path, &error))?;
        if entries.any(|entry| !entry.is_ok_and(|entry| is_reserved(entry.file_name().as_bytes()))) {
            let message = format!("{path} is no volume, and has files on {}", self.tasks.config.name);
            return invalid(message, "move them away, because the checkpoint brings its own");
        }
        self.register(path, volume)
    }
}
