//! Ends processes of which a part of the memory was on a node that is gone, or in a checkpoint that cannot be read.

use crate::memory::Arrivals;
use dunlin_peers::events::What;
use dunlin_process::loss::{Missing, end_by_bus_error};
use dunlin_proto::ids::{ImageId, Pid, Slot};
use dunlin_proto::pages::PAGE_BYTES;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::program;
use dunlin_tasks::surrogates::registry::Resident;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long the pager may search for the address space of a process that was forked while pages were missing.
const SEARCH_WITHIN: Duration = Duration::from_millis(200);

impl Arrivals {
    /// Ends a process by SIGBUS if some of its pages were on a node that is gone. Its core dump names them.
    pub(crate) fn end_if_incomplete(self: &Arc<Self>, pid: Pid, resident: &Resident, is_gone: impl Fn(Slot) -> bool) {
        let mut elsewhere = (resident.elsewhere)();
        elsewhere.retain(|node, _| is_gone(*node));
        self.end_for_loss(pid, elsewhere);
    }

    /// The same if it has lost so many pages with each of these nodes.
    pub(crate) fn end_for_loss(self: &Arc<Self>, pid: Pid, elsewhere: BTreeMap<Slot, u64>) {
        if elsewhere.is_empty() {
            return;
        }
        let gone: BTreeSet<Slot> = elsewhere.keys().copied().collect();
        let pages: u64 = elsewhere.values().sum();
        let nodes: Vec<String> = gone.iter().map(|node| self.tasks.peers.name(*node)).collect();
        let what = What::Incomplete(program(&self.tasks.nest, pid), pages, nodes.join(", "));
        self.end(pid, gone, &what);
    }

    /// Ends the processes that need an image which cannot be read.
    pub(crate) fn end_readers_of(self: &Arc<Self>, image: ImageId, why: &str) {
        let mut spaces = self.tasks.pager.spaces();
        spaces.retain(|space| space.pages_elsewhere().contains_key(&image));
        for space in spaces {
            let status = space.pid().and_then(|host| ProcDir::process(host).status().ok());
            match status.map(|status| Pid(status.nest_pid())) {
                Some(pid) if self.tasks.hidden.kind(pid).is_none() => {
                    let what = What::Unreadable(program(&self.tasks.nest, pid), why.into());
                    self.end(pid, [image.holder].into(), &what);
                }
                // It gets the signal when it touches a missing page.
                _ => drop(space.give_up()),
            }
        }
    }

    fn end(self: &Arc<Self>, pid: Pid, gone: BTreeSet<Slot>, what: &What) {
        if !lock(&self.ending).insert(pid) {
            return;
        }
        self.tasks.events.record(what);
        let arrivals = self.clone();
        // Whatever happens to this thread, the processes that it traces do not run on.
        let end = move || {
            arrivals.end_incomplete(pid, &gone);
            lock(&arrivals.ending).remove(&pid);
        };
        if let Err(error) = dunlin_sys::threads::spawn("end-incomplete", end) {
            self.kill_incomplete(pid, &error);
            lock(&self.ending).remove(&pid);
        }
    }

    fn end_incomplete(&self, pid: Pid, gone: &BTreeSet<Slot>) {
        // Without a PID on this machine, it has ended.
        let Some(host) = self.tasks.nest.host_pid(pid).ok().flatten() else {
            return;
        };
        if let Err(error) = end_by_bus_error(host, || self.missing(host, gone)) {
            self.kill_incomplete(pid, &error);
        }
    }

    fn kill_incomplete(&self, pid: Pid, error: &io::Error) {
        tracing::warn!(%pid, %error, "it is killed without a core dump");
        let host = self.tasks.nest.host_pid(pid).ok().flatten();
        if let Some(host) = host.and_then(rustix::process::Pid::from_raw) {
            // This fails only if it has ended.
            let _ = rustix::process::kill_process(host, rustix::process::Signal::KILL);
        }
    }

    /// What a process lacks, named by node. From now on, it does not wait for that any more.
    fn missing(&self, host: i32, gone: &BTreeSet<Slot>) -> Vec<Missing> {
        let space = self.tasks.pager.space_of(host, SEARCH_WITHIN);
        let mut by_node: BTreeMap<Slot, Vec<(u64, u64)>> = BTreeMap::new();
        for (image, start, pages) in space.map_or(Vec::new(), |space| space.give_up()) {
            let ranges = by_node
                .entry(image.holders().next().unwrap_or(image.holder))
                .or_default();
            ranges.push((start, pages * PAGE_BYTES as u64));
        }
        let named = |(node, ranges)| Missing {
            name: match gone.contains(&node) {
                true => format!("memory lost with node {}", self.tasks.peers.name(node)),
                false => format!("memory not yet fetched from node {}", self.tasks.peers.name(node)),
            },
            ranges,
        };
        by_node.into_iter().map(named).collect()
    }
}
