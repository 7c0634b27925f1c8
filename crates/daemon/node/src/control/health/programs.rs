//! What `dunlin status` tells of services and other programs.

use super::row;
use crate::launch::{Launch, decode};
use crate::node::Node;
use crate::supervisor::Supervisor;
use dunlin_cluster::services::{Fate, place};
use dunlin_cluster::sleep;
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::Health;
use dunlin_proto::control::{HealthRow, HealthState, ProcessRow};
use dunlin_proto::ids::Pid;
use dunlin_proto::members::Members;
use dunlin_proto::peer::Caller;
use dunlin_proto::problem::Problem;
use dunlin_proto::register::{Service, SleepingRun};
use dunlin_tasks::lifecycle::Dependency;
use dunlin_tasks::processes::seen_by;
use std::collections::{BTreeMap, BTreeSet};

/// How many programs with replaced code are named.
const MOST_NAMED: usize = 20;

pub(super) fn check(node: &Node, caller: Caller) -> Vec<HealthRow> {
    let processes = node
        .runs
        .locator
        .all_rows(true)
        .map(|(rows, _)| seen_by(caller, rows))
        .unwrap_or_default();
    let health = node.policy.containers.health();
    let mut rows = services(node, caller, &processes, &health);
    rows.extend(unhealthy_containers(node, &processes, &health));
    rows.extend(shared_networks(node, caller));
    rows.extend(replaced_code(&processes));
    rows.extend(sleepers(node, caller, &processes));
    rows
}

fn sleepers(node: &Node, caller: Caller, processes: &[ProcessRow]) -> Vec<HealthRow> {
    let asleep = processes.iter().filter(|process| process.state == ProcessRow::ASLEEP);
    let table = node.tasks.peers.members.table();
    let is_seen = |run: &&SleepingRun| caller.privileged || run.bearer.uid == caller.uid;
    let entered = table.register.sleeping.iter().filter(is_seen);
    let absent = entered.filter(|run| !table.is_living(run.node()));
    let absent = absent.map(|run| format!("{} on {}", run.word, node.tasks.peers.name(run.node())));
    let names = Vec::from_iter(asleep.map(name_of).chain(absent).take(MOST_NAMED));
    let listed = (!names.is_empty()).then(|| row("sleep", format!("these sleep: {}", names.join(", ")), None));
    let unreadable = node
        .moves
        .sleepers
        .unreadable()
        .into_iter()
        .filter(|_| caller.privileged);
    let hint = "put the file and its key back, and restart the daemon; or remove the file, and lose its program";
    let faults = unreadable.map(|why| row("sleep", format!("a checkpoint cannot be read: {why}"), Some(hint)));
    listed.into_iter().chain(faults).collect()
}

fn name_of(process: &ProcessRow) -> String {
    process.name.clone().unwrap_or_else(|| process.pid.to_string())
}

/// That is no fault, because the programs work, and only their owners know when to restart them.
fn replaced_code(processes: &[ProcessRow]) -> Option<HealthRow> {
    let outdated = processes.iter().filter(|process| process.has_replaced_code);
    let pids = BTreeSet::from_iter(outdated.clone().map(|process| process.pid));
    let first_ones = outdated
        .filter(|process| !pids.contains(&process.ppid))
        .take(MOST_NAMED);
    let names = Vec::from_iter(first_ones.map(name_of));
    let text = format!(
        "these run code that an update has replaced, until their next start: {}",
        names.join(", ")
    );
    (!names.is_empty()).then(|| row("updates", text, None))
}

/// Those that are no services, of these processes.
fn unhealthy_containers(node: &Node, processes: &[ProcessRow], health: &BTreeMap<Pid, Health>) -> Vec<HealthRow> {
    let table = node.tasks.peers.members.table();
    let is_service = |process: &ProcessRow| {
        process
            .name
            .as_ref()
            .is_some_and(|name| table.register.services.contains_key(name))
    };
    let describe = |process: &ProcessRow| {
        let failing = health
            .get(&process.pid)
            .filter(|health| health.state == HealthState::Unhealthy)?;
        let name = process.name.clone().unwrap_or_else(|| process.pid.to_string());
        let text = format!(
            "{name} fails its health check: {}",
            failing.fault.as_deref().unwrap_or_default()
        );
        Some(row("services", text, Some(&format!("see `dunlin logs {name}`"))))
    };
    processes
        .iter()
        .filter(|process| !is_service(process))
        .filter_map(describe)
        .collect()
}

/// Names the services whose containers have the cluster's network. That is no fault, because `--network host` asks for it.
fn shared_networks(node: &Node, caller: Caller) -> Option<HealthRow> {
    let table = node.tasks.peers.members.table();
    let is_open = |service: &Service| {
        let Ok(Launch { spec, .. }) = decode(&service.launch) else {
            return false;
        };
        // The launch of a container that `dunlin restart` has brought back does not repeat its options.
        let mut networks = table.register.networks.values();
        let has_network = networks.any(|network| spec.volumes.contains(&network.container));
        spec.container.is_some() && spec.options.published.is_none() && !has_network
    };
    let services = table.register.services.iter();
    let open = services.filter(|(_, service)| caller.privileged && is_open(service));
    let names = Vec::from_iter(open.map(|(name, _)| name.as_str())).join(", ");
    let text = format!("these containers share the cluster's network, so all their ports are open: {names}");
    (!names.is_empty()).then(|| row("services", text, None))
}

fn services(node: &Node, caller: Caller, processes: &[ProcessRow], health: &BTreeMap<Pid, Health>) -> Vec<HealthRow> {
    let table = node.tasks.peers.members.table();
    let all = table.register.services.iter();
    let own = all.filter(|(_, service)| caller.privileged || service.uid == caller.uid);
    let instances = Vec::from_iter(own.clone().map(|(_, service)| service.instance));
    let fates = node.policy.supervisor.inquire(&instances, &table);
    let unsaved = node.policy.supervisor.job_faults();
    let each = own.enumerate().map(|(at, (name, service))| {
        let problem = match fates.as_ref().map(|all| all[at].as_ref()) {
            Ok(Some(Fate::Runs(run))) => {
                let sleeps = processes
                    .iter()
                    .any(|it| it.pid == run.pid && it.state == ProcessRow::ASLEEP);
                let runs = format!(
                    "{name} {} as process {}",
                    if sleeps { "sleeps" } else { "runs" },
                    run.pid
                );
                let failing = health
                    .get(&run.pid)
                    .filter(|health| health.state == HealthState::Unhealthy);
                let of_health = failing.map(|health| {
                    let what = format!(
                        "{runs}, and fails its health check: {}",
                        health.fault.as_deref().unwrap_or_default()
                    );
                    Problem::new(
                        what,
                        format!("see `dunlin logs {name}`; `dunlin restart {name}` starts it anew"),
                    )
                });
                let first = processes.iter().find(|process| process.pid == run.pid);
                let of_checkpoints = unsaved.get(&run.pid).map(|why| {
                    Problem::new(
                        format!("{runs}, but {why}"),
                        format!("`dunlin checkpoint {name}` tries again, and tells more"),
                    )
                });
                match of_health.or(of_checkpoints).or_else(|| far_from_files(name, first?)) {
                    Some(problem) => problem,
                    None => return row("services", runs, None),
                }
            }
            Ok(_) => why_waiting(node, &table, name, service),
            Err(why) => Problem::new(format!("of {name}, nothing is known: {}", why.message), "ask again"),
        };
        row("services", problem.what, Some(&problem.hint.unwrap_or_default()))
    });
    each.collect()
}

/// A service that has the files of another node fails with either of the two.
fn far_from_files(name: &str, process: &ProcessRow) -> Option<Problem> {
    let mut others = process.depends_on.iter();
    let (files, _) = others.find(|(_, words)| words.contains(Dependency::Files.word()))?;
    let what = format!(
        "{name} runs as process {} on {}, and needs {files} for its files",
        process.pid, process.node
    );
    let hint = format!("`dunlin move --tree {name} {files}` takes it to them; from there, add --leave-files to a move");
    Some(Problem::new(what, hint))
}

/// Why a service does not run.
pub(in crate::control) fn why_waiting(node: &Node, table: &Members, name: &str, service: &Service) -> Problem {
    if let Some(slot) = sleep::node_of_instance(&table.register, service.instance) {
        let home = node.tasks.peers.name(slot);
        let hint = format!("start {home}; to give up what it had in memory, give `dunlin stop {name}` and run it anew");
        return Problem::new(format!("{name} waits for {home}, on whose disk it sleeps"), hint);
    }
    if place(service, table).is_none() {
        let files = node.tasks.peers.name(service.files);
        let hint = match table.register.drained.contains(&service.files) {
            true => format!("start {files}, and give `dunlin drain {files} --undo`"),
            false => format!("start {files}"),
        };
        return Problem::new(format!("{name} waits for {files}, which has its files"), hint);
    }
    let Some((path, owner)) = Supervisor::awaited_volume(service, table) else {
        let what = format!(
            "{name} is about to start again; early ends in a row: {}",
            service.failures
        );
        return Problem::new(
            what,
            format!("see `dunlin logs {name}` and `dunlin events`; `dunlin stop {name}` ends it"),
        );
    };
    let owner = node.tasks.peers.name(owner);
    let (what, way) = match ContainerId::at(path) {
        Some(_) => (
            "its container's files",
            format!("`dunlin restart --fresh {name}` starts it elsewhere without those"),
        ),
        None => (
            "its volume",
            format!("to start it without {path}, give `dunlin stop {name}` and run it with another --volume"),
        ),
    };
    Problem::new(
        format!("{name} waits for {owner}, which has {what}"),
        format!("start {owner}; {way}"),
    )
}
