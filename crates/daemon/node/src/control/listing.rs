//! Lists the programs of the cluster, for `dunlin ps --programs`, `top` and the web page.

use super::programs::volumes_of;
use crate::launch::decode;
use crate::node::Node;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::{ProgramRow, RunRow};
use dunlin_proto::endpoint::Proto;
use dunlin_proto::ids::Pid;
use dunlin_proto::peer::Caller;
use dunlin_tasks::processes::user_name;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How much of a waiting service's command line is told, in characters.
const MAX_COMMAND: usize = 1000;

/// Asks a node for its part of each run, by the run's first process.
#[derive(Debug, Serialize, Deserialize)]
struct ListRunParts;

request!(ListRunParts, "parts of runs", Vec<(Pid, RunPart)>);

#[derive(Debug, Default, Serialize, Deserialize)]
struct RunPart {
    /// `None` unless the first process is on that node.
    run: Option<RunRow>,
    processes: Vec<Pid>,
    ports: BTreeSet<(u16, Proto)>,
    #[serde(default)]
    checkpoint_age_seconds: Option<u64>,
}

pub(super) fn serve_peers(node: &Arc<Node>, handlers: &mut RequestHandlers) {
    handlers.add(node, |node, _, ListRunParts| Ok(parts(node)));
}

fn parts(node: &Node) -> Vec<(Pid, RunPart)> {
    let (mut all, mut ports) = (BTreeMap::<Pid, RunPart>::new(), node.network.open_ports());
    for (pid, first) in node.moves.preflight.partners.runs() {
        let part = all.entry(first).or_default();
        part.processes.push(pid);
        if pid == first {
            part.run = node.runs.catalog.bound(pid);
            let age = part.run.as_ref().and_then(|row| node.moves.points.age_of_last(row));
            part.checkpoint_age_seconds = age.map(|age| age.as_secs());
        }
        if !ports.is_empty() {
            let sockets = node.tasks.proc.sockets(pid).unwrap_or_default();
            part.ports.extend(sockets.iter().filter_map(|it| ports.remove(it)));
        }
    }
    for checkpoint in node.moves.sleepers.list(Caller::SYSTEM) {
        for (first, _) in checkpoint.runs {
            let part = all.entry(first).or_default();
            (part.processes, part.run) = (vec![first], node.runs.catalog.bound(first));
            part.checkpoint_age_seconds = Some(checkpoint.age.as_secs());
        }
    }
    all.into_iter().collect()
}

/// A user other than root gets their services and their runs.
pub(super) fn all(node: &Node, caller: Caller) -> Vec<ProgramRow> {
    let mut runs = BTreeMap::<Pid, RunPart>::new();
    let (others, _) = node.tasks.peers.survey(&ListRunParts);
    for (first, part) in others.into_iter().flatten().chain(parts(node)) {
        let whole = runs.entry(first).or_default();
        whole.run = whole.run.take().or(part.run);
        whole.processes.extend(part.processes);
        whole.ports.extend(part.ports);
        whole.checkpoint_age_seconds = whole.checkpoint_age_seconds.or(part.checkpoint_age_seconds);
    }
    // A start script may have ended, and have left a daemon behind.
    if runs.values().any(|part| part.run.is_none()) {
        for ended in node.runs.catalog.gather_ended(caller).0.into_iter().rev() {
            if let Some(part) = runs.get_mut(&ended.pid) {
                part.run.get_or_insert(ended);
            }
        }
    }
    runs.retain(|_, it| caller.privileged || it.run.as_ref().is_some_and(|run| run.uid == caller.uid));
    let (table, health) = (node.tasks.peers.members.table(), node.policy.containers.health());
    let running = BTreeSet::from_iter(runs.values().filter_map(|it| Some(it.run.as_ref()?.instance?.service)));
    let mut rows = Vec::new();
    for (
        first,
        RunPart {
            run,
            mut processes,
            mut ports,
            checkpoint_age_seconds,
        },
    ) in runs
    {
        processes.sort_by_key(|it| (*it != first, *it));
        let mut row = ProgramRow::default();
        if let Some(run) = run {
            let volumes = volumes_of(node, &run);
            let networks = table
                .register
                .networks
                .values()
                .filter(|it| volumes.contains(&it.container));
            ports.extend(networks.flat_map(|it| &it.ports).map(|it| (it.port, it.proto)));
            row = with_volumes(node, volumes);
            (row.name, row.user, row.command) = (run.labels.name, run.user, run.command);
            row.first = Some(first);
            row.restarts = run.instance.map(|it| it.number);
        }
        (row.processes, row.ports, row.health) = (processes, ports, health.get(&first).map(|it| it.state));
        row.checkpoint_age_seconds = checkpoint_age_seconds;
        rows.push(row);
    }
    for (name, service) in &table.register.services {
        if !running.contains(&service.instance.service) && (caller.privileged || caller.uid == service.uid) {
            let spec = decode(&service.launch).map(|it| it.spec).unwrap_or_default();
            let command = spec.argv.join(&b' ');
            rows.push(ProgramRow {
                name: Some(name.clone()),
                user: user_name(service.uid),
                command: String::from_utf8_lossy(&command).chars().take(MAX_COMMAND).collect(),
                restarts: Some(service.instance.number),
                waits: Some(super::health::why_waiting(node, &table, name, service)),
                ..with_volumes(node, spec.volumes)
            });
        }
    }
    rows
}

/// The volume of a container tells its image.
fn with_volumes(node: &Node, paths: Vec<String>) -> ProgramRow {
    let (own, volumes): (Vec<_>, _) = paths.into_iter().partition(|it| ContainerId::at(it).is_some());
    ProgramRow {
        volumes,
        image: own.first().and_then(|it| node.policy.containers.image_name(it)),
        ..ProgramRow::default()
    }
}
