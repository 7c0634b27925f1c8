//! Keeps the services that can start on another node ready for the death of their own.

use super::Supervisor;
use crate::containers::Holders;
use crate::launch::{decode, mirror_nodes};
use dunlin_cluster::services::{is_open, prefer_holder, warden};
use dunlin_peers::failure::log;
use dunlin_peers::timers::{Next, Timer};
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::RunSpec;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::register::Service;
use dunlin_proto::volumes::Volume;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How soon a new table is followed, and how often the images are counted without one. A user may remove an image.
const FOLLOWS_WITHIN: Duration = Duration::from_secs(1);
const COUNT_EVERY: Duration = Duration::from_secs(10);

/// The run of such a service, with its first container.
fn disposable(service: &Service) -> Option<(ContainerId, RunSpec)> {
    (service.is_portable && service.uid == 0).then_some(())?;
    let spec = decode(&service.launch).ok()?.spec;
    Some((spec.disposable()?.0, spec))
}

/// The first mirror among the volumes of a run.
pub fn mirror_of<'a>(spec: &RunSpec, table: &'a Members) -> Option<&'a Volume> {
    let mut volumes = spec.volumes.iter().filter_map(|path| table.register.volumes.get(path));
    volumes.find(|volume| volume.mirror.is_some())
}

/// Has the next start of a service be where its mirror is. Elsewhere it would fetch that.
pub(super) fn start_on_mirror(next: &mut Service, table: &Members) {
    let launch = decode(&next.launch).ok().filter(|_| next.is_portable);
    let owner = launch.and_then(|launch| Some(mirror_of(&launch.spec, table)?.owner));
    if let Some(owner) = owner.filter(|owner| is_open(table, *owner)) {
        (next.node, next.files) = (owner, owner);
    }
}

impl Supervisor {
    pub(super) fn begin_failover(self: &Arc<Self>) -> io::Result<()> {
        let changed = self.tasks.peers.members.when_changed_or(|_| false);
        let timer = Timer::new("failover").polls(FOLLOWS_WITHIN, changed);
        timer.start(self, |this| this.prepare_failover())
    }

    /// Removes the containers of earlier starts. The warden of a service also sees to the copies of its image.
    fn prepare_failover(&self) -> Next {
        let (table, own) = (self.tasks.peers.members.table(), self.tasks.peers.own());
        let (mut containers, mut images) = (Vec::new(), BTreeMap::<String, BTreeSet<Slot>>::new());
        for service in table.register.services.values() {
            if let Some((id, spec)) = disposable(service) {
                containers.push(id);
                if table.is_living(own) && warden(service, &table) == own {
                    for image in spec.images() {
                        images.entry(image).or_default().extend(mirror_nodes(&spec, &table));
                    }
                }
            }
        }
        if containers.is_empty() {
            return Next::Idle;
        }
        log(
            "removing the earlier containers of a service",
            self.containers.clear_earlier(&containers),
        );
        let holders = OnceCell::new();
        for (image, heirs) in images {
            let holders = holders.get_or_init(|| self.containers.holders());
            if let Err(why) = self.containers.add_spare(&image, &heirs, holders) {
                tracing::info!(image, why = why.message, "no second node has the image of a service");
            }
        }
        Next::Within(COUNT_EVERY)
    }

    /// Changes the place of a service's next start, if its node is dead and another one has its image.
    pub(super) fn start_near_image(
        &self,
        old: &Service,
        next: &mut Service,
        table: &Members,
        holders: &OnceCell<Holders>,
    ) {
        if !table.is_living(old.node)
            && let Some((_, spec)) = disposable(old)
            && let Some((_, image)) = spec.disposable()
            && let Some(holders) = holders.get_or_init(|| self.containers.holders()).get(image)
        {
            prefer_holder(next, table, holders);
        }
    }
}
