//! Tells init which runs and services have the files of this node on other nodes. What their users change through the file
//! service counts as theirs from then on, because a call does not name its process.

use super::OwnFiles;
use super::parcel::{held_paths, run_of};
use dunlin_nest::wire::record::{KnownService, Title};
use dunlin_peers::events::unix_ms;
use dunlin_peers::failure::log;
use dunlin_process::image::Plan;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Members;
use dunlin_proto::register::Service;
use dunlin_proto::traces::{Marks, Trace};
use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Mutex;

impl OwnFiles {
    /// These processes are about to leave. The file service takes over what they have open, so init will not see them close it.
    pub(crate) fn note_leaving<'p>(&self, plans: impl Iterator<Item = &'p Plan>) -> io::Result<()> {
        let mut runs = BTreeMap::<Pid, Vec<Trace>>::new();
        for plan in plans.filter(|plan| plan.file_root == Some(self.tasks.peers.own())) {
            let open = held_paths(&plan.image)
                .into_iter()
                .filter(|(_, is_writable)| *is_writable);
            let traces = open.map(|(path, _)| Trace::new(path, Marks::WRITTEN));
            runs.entry(run_of(&plan.image)).or_default().extend(traces);
        }
        let note = |(run, open)| self.tasks.nest.note_away(run, unix_ms(), open);
        runs.into_iter().try_for_each(note)
    }

    /// A service that gets the files of its destination without a drain, or returns to them, goes on with its record there.
    pub(crate) fn introduce_services<'p>(&self, plans: impl Iterator<Item = &'p Plan>, to: Slot) -> io::Result<()> {
        let settling = plans.filter(|plan| plan.file_root.is_none_or(|node| node == to) && !self.roots.shares_all());
        for run in settling.map(|plan| plan.image.lineage.pid) {
            if let Some(instance) = self.catalog.bound(run).and_then(|row| row.instance)
                && !self.is_container(run)
            {
                self.pass_start_files(instance.service, Some(run), to)?;
            }
        }
        Ok(())
    }

    /// A process is about to arrive. If it returns to its files without having left from here, it is not known since when it has
    /// used them.
    pub(crate) fn note_arriving(&self, plan: &Plan) -> io::Result<()> {
        match plan.file_root == Some(self.tasks.peers.own()) {
            true => self.tasks.nest.note_away(run_of(&plan.image), 0, Vec::new()),
            false => Ok(()),
        }
    }

    /// Keeps init informed of the services.
    pub(super) fn follow_services(&self) {
        let (nest, here) = (self.tasks.nest.clone(), self.tasks.peers.own());
        let told = Mutex::new(None::<BTreeSet<(u64, u64)>>);
        let tell = move |members: &Members| {
            let services = &members.register.services;
            let start_of = |service: &Service| (service.instance.service, service.instance.number);
            let starts = BTreeSet::from_iter(services.values().map(start_of));
            let earlier = lock(&told).replace(starts.clone());
            if earlier.as_ref() == Some(&starts) {
                return;
            }
            let is_new = |service| {
                earlier
                    .as_ref()
                    .is_none_or(|earlier| !earlier.contains(&start_of(service)))
            };
            let known = services.iter().map(|(name, service)| KnownService {
                number: service.instance.service,
                title: Title {
                    name: name.clone(),
                    user: service.uid,
                },
                // A start that has begun here tells when it leaves.
                is_away: service.files == here && service.node != here && is_new(service),
            });
            log("telling init of the services", nest.note_services(known.collect()));
        };
        tell(&self.tasks.peers.members.table());
        self.tasks.peers.members.watch(tell);
    }
}
