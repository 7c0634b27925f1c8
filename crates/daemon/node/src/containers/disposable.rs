//! Gives a service that keeps nothing in its root a new container at each start. See docs/design/containers.md#failover.

use super::{Containers, failed};
use crate::launch::mirror_nodes;
use dunlin_cluster::register::Amendment;
use dunlin_images::bundle;
use dunlin_peers::failure::log;
use dunlin_proto::containers::{Container, ContainerId};
use dunlin_proto::control::{Failure, RunSpec};
use dunlin_proto::peer::Starter;
use std::io;

impl Containers {
    /// Makes the container of a run, as [`Containers::make`] does. A service that gets a new container at each start gets only
    /// its command here, and its image is copied to a second node. Returns the failure of that copy, which stops no start.
    pub fn prepare(&self, spec: &mut RunSpec, user: &Starter) -> Result<Option<Failure>, Failure> {
        let Some((_, id)) = spec.disposable() else {
            self.make(spec, user)?;
            // The container has its copied files for good now.
            if let Some(Ok((store, image))) = spec
                .options
                .kept
                .copies
                .as_ref()
                .map(|copies| self.image(&copies.image))
            {
                log("removing the image of copied files", store.remove(&image));
            }
            return Ok(None);
        };
        let (store, image) = self.image(id).map_err(failed)?;
        spec.argv = bundle::arguments((&store, &image), spec).map_err(failed)?;
        spec.options.entry_point = Some(Vec::new());
        let holders = self.holders();
        let heirs = mirror_nodes(spec, &self.tasks.peers.members.table());
        Ok(spec
            .images()
            .iter()
            .try_for_each(|id| self.add_spare(id, &heirs, &holders))
            .err())
    }

    /// Makes the container for one start of such a service, in place of its earlier ones. None of those may run. Does nothing
    /// for another service.
    pub fn renew(&self, spec: &mut RunSpec, user: &Starter) -> Result<Option<ContainerId>, Failure> {
        let Some((first, _)) = spec.disposable() else {
            return Ok(None);
        };
        spec.images().iter().try_for_each(|id| self.obtain(id))?;
        // Their owner may be dead, so nobody is asked. Each node removes its directories by itself.
        for (path, volume) in &self.tasks.peers.members.table().register.volumes {
            if ContainerId::at(path).is_some_and(|it| it.is_sibling_of(first)) {
                let release = Amendment::ReleaseVolume(volume.id, volume.epoch);
                self.tasks.consensus.amend(release)?;
            }
        }
        let next = first.sibling(dunlin_sys::random());
        if let Some(Container::New { id, .. }) = &mut spec.container {
            *id = next;
        }
        let made = self.make(spec, user).map(|()| Some(next));
        made.inspect_err(|_| log("removing a half-made container", self.clear(|it| it == next)))
    }

    /// Removes what the earlier starts of these services have left on this node.
    pub fn clear_earlier(&self, services: &[ContainerId]) -> io::Result<()> {
        self.clear(|id| services.iter().any(|it| it.is_sibling_of(id)))
    }
}
