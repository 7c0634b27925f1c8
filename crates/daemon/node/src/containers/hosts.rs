//! Keeps the names of the private networks in the `/etc/hosts` of this node's containers.

use super::Containers;
use dunlin_images::bundle::Bundle;
use dunlin_peers::timers::Timer;
use dunlin_proto::ids::RunId;
use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// A container may arrive with older names.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Containers {
    /// Starts to follow the register.
    pub fn begin_naming(self: &Arc<Self>) -> io::Result<()> {
        let any = self
            .tasks
            .peers
            .members
            .when_changed_or(|table| !table.register.networks.is_empty());
        let mut written = BTreeMap::new();
        let mut current = BTreeSet::<RunId>::new();
        Timer::new("hosts").polls(LOOK_EVERY, any).run(self, move |this| {
            let table = this.tasks.peers.members.table();
            let networks = &table.register.networks;
            if networks.is_empty() && written.is_empty() {
                return;
            }
            let here = this.here();
            let is_unchanged = *networks == written;
            current.retain(|run| is_unchanged && here.contains_key(run));
            for (run, (id, row)) in here {
                if !current.contains(&run)
                    && !lock(&this.tasks.busy).contains_key(&row.pid)
                    && let Ok(bundle) = this.open(id)
                {
                    this.name_hosts(&bundle);
                    current.insert(run);
                }
            }
            written.clone_from(networks);
        })
    }

    /// A container that has spoilt its file runs without the names.
    pub(super) fn name_hosts(&self, bundle: &Bundle) {
        let lines = self.network.hosts_of(bundle.id, &bundle.options);
        if let Err(error) = bundle.set_private_hosts(&self.nests_root(), &lines) {
            tracing::warn!(%error, container = bundle.id.directory(), "a container does not learn the names of the others");
        }
    }
}
