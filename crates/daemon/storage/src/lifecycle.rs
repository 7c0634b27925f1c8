//! [`StorageSubsystem`] builds the parts of this crate, and ties them into the life of the daemon.

use crate::roots::FileRoots;
use crate::volumes::Volumes;
use crate::{locks, syncs};
use dunlin_peers::RequestHandlers;
use dunlin_proto::control::Failure;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Members;
use dunlin_runs::RunsSubsystem;
use dunlin_runs::catalog::Catalog;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Handler;
use dunlin_tasks::lifecycle::{Dependency, Evacuation, Inquiry, OpenObject, Phase, RemoteObjects, Subsystem};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Gives programs their files on any node.
pub struct StorageSubsystem {
    tasks: Arc<Tasks>,
    catalog: Arc<Catalog>,
    /// The file roots of processes.
    pub roots: Arc<FileRoots>,
    /// The directories that follow programs.
    pub volumes: Arc<Volumes>,
}

impl StorageSubsystem {
    /// `exe` is the program that starts a file service.
    pub fn new(tasks: &Arc<Tasks>, runs: &RunsSubsystem, exe: &Path) -> io::Result<Arc<StorageSubsystem>> {
        let (catalog, roots) = (runs.catalog.clone(), FileRoots::restore(tasks, exe)?);
        Ok(Arc::new(StorageSubsystem {
            tasks: tasks.clone(),
            volumes: Volumes::new(tasks, catalog.clone(), roots.clone()),
            catalog,
            roots,
        }))
    }
}

impl Subsystem for StorageSubsystem {
    fn call_handlers(&self) -> io::Result<Vec<Handler>> {
        Ok(vec![
            syncs::handler(&self.roots),
            locks::handler(&self.tasks.nest, &self.roots)?,
        ])
    }

    fn serve(&self, handlers: &mut RequestHandlers) {
        self.roots.serve_peers(handlers);
        self.volumes.serve_peers(handlers);
    }

    /// Volumes work from now on, because the move of an earlier daemon may wait for one.
    fn restore(&self) -> io::Result<()> {
        self.volumes.begin()
    }

    fn members_changed(&self, _: &Members) -> io::Result<()> {
        self.roots.follow_members();
        self.volumes.follow_mirrors()
    }

    fn dependencies(&self, pid: Pid, _: Inquiry) -> io::Result<Vec<(Slot, Dependency)>> {
        let root = self.roots.node_of(pid).map(|node| (node, Dependency::Files));
        let volumes = self.catalog.bound(pid).into_iter().flat_map(|row| row.volumes);
        let owners = volumes.filter_map(|id| Some((self.volumes.owner(id)?, Dependency::Volumes)));
        Ok(owners.chain(root).collect())
    }

    fn remote_objects(&self, _: Inquiry, all: &mut RemoteObjects) {
        for (device, node) in self.roots.devices() {
            all.insert(OpenObject::FileOn(device), (node, Dependency::Files));
        }
        for (id, device) in self.roots.mounted_volumes() {
            if let Some(owner) = self.volumes.owner(id) {
                all.insert(OpenObject::FileOn(device), (owner, Dependency::Volumes));
            }
        }
    }

    fn evacuate(&self, phase: Phase, drain: &mut dyn Evacuation) -> Result<(), Failure> {
        match phase {
            Phase::AfterPrograms => {
                let staying = self.volumes.hand_over(&mut |note| drain.note(note));
                drain.stays(staying);
                drain.stays(Vec::from_iter(self.volumes.await_stale()));
            }
            Phase::Objects | Phase::Memory | Phase::Roles => {}
        }
        Ok(())
    }
}
