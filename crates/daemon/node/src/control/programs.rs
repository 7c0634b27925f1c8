//! Finds a program by its name or its PID, also after its end. Carries out `dunlin inspect`, `rm` and `images prune`.

use crate::containers::{Removal, permit};
use crate::launch::decode;
use crate::node::Node;
use dunlin_peers::failure::{failure, invalid, nest_failure};
use dunlin_peers::timers;
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::{Failure, FailureKind, Inspection, Reply, RunRow, VolumeUse};
use dunlin_proto::frame;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::{Caller, Starter};
use dunlin_proto::problem::Problem;
use dunlin_proto::register::Service;
use dunlin_proto::tags::RunTag;
use dunlin_runs::ending::Ending;
use dunlin_runs::locator::Place;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// How long the nodes may take to note the end of a first process, and how often they are asked.
pub const NOTED_WITHIN: Duration = Duration::from_secs(10);
pub const LOOK_EVERY: Duration = Duration::from_millis(20);

/// All that has one name, or the run with one PID.
pub struct Program {
    /// As the user has named it.
    pub word: String,
    /// Its runs, the latest last.
    pub runs: Vec<RunRow>,
    /// Whether the last of them runs.
    pub is_running: bool,
    pub service: Option<(String, Service)>,
    /// The first process of another running program with its name. That happens only while no vote is possible.
    namesake: Option<Pid>,
    /// The nodes that did not answer.
    silent: Vec<String>,
}

impl Program {
    /// It is empty if this caller may see nothing of that name.
    pub fn search(node: &Node, caller: Caller, word: &str) -> Program {
        let (mut all, silent) = node.runs.catalog.gather(caller);
        let pid = word.parse().ok().map(Pid);
        all.retain(|(row, _)| Some(row.pid) == pid || row.labels.name.as_deref() == Some(word));
        all.sort_by_key(|(row, runs)| (*runs, row.started_ms));
        if pid.is_some() {
            all.drain(..all.len().saturating_sub(1));
        }
        let instance = all.last().and_then(|it| it.0.instance);
        let table = node.tasks.peers.members.table();
        let service = table.register.services.iter().find(|(name, it)| match pid {
            Some(_) => instance == Some(it.instance),
            None => *name == word && (caller.privileged || caller.uid == it.uid),
        });
        let is_of_service = |row: &RunRow| {
            service.is_none_or(|(_, service)| row.instance.is_some_and(|it| it.service == service.instance.service))
        };
        all.retain(|it| is_of_service(&it.0));
        let mut others = all.iter().rev().skip(1);
        let namesake = others.find(|(row, runs)| *runs && row.instance.is_none());
        Program {
            namesake: namesake.map(|(row, _)| row.pid),
            word: word.into(),
            is_running: all.last().is_some_and(|it| it.1),
            runs: all.into_iter().map(|it| it.0).collect(),
            service: service.map(|(name, it)| (name.clone(), it.clone())),
            silent,
        }
    }

    /// Like [`Program::search`], and fails if there is none.
    pub fn find(node: &Node, caller: Caller, word: &str) -> Result<Program, Failure> {
        let found = Program::search(node, caller, word);
        if found.runs.is_empty() && found.service.is_none() {
            found.check_complete()?;
            let hint = "`dunlin ps -a` lists the programs; give a name, or the PID that `dunlin run` has started";
            return Err(failure(
                FailureKind::NoProcess,
                format!("there is no program {word}"),
                Some(hint),
            ));
        }
        Ok(found)
    }

    /// Fails if it may run unnoticed, or if its name is that of two programs.
    pub fn check_complete(&self) -> Result<(), Failure> {
        if let Some((other, row)) = self.namesake.zip(self.running()) {
            let message = format!("processes {other} and {} are both called {}", row.pid, self.word);
            return invalid(message, "give a PID");
        }
        let has_ended = self.runs.last().is_some_and(|it| it.end.is_some());
        match self.silent.first().filter(|_| !self.is_running && !has_ended) {
            None => Ok(()),
            Some(node) => Err(failure(
                FailureKind::Unreachable,
                format!("{} may run on {node}, whose daemon does not answer", self.word),
                Some("start that daemon; `dunlin nodes` shows it"),
            )),
        }
    }

    /// Its run that has not ended.
    pub fn running(&self) -> Option<&RunRow> {
        self.runs.last().filter(|_| self.is_running)
    }

    /// How its runs are ended. Its name may have been that of another user's program before, which does not count.
    pub fn endings(&self, node: &Node) -> Vec<Ending> {
        let user = self.runs.last().map(|row| row.uid);
        let own = self.runs.iter().filter(|row| Some(row.uid) == user);
        // A power cut can give one start of a service two rows. The later one counts.
        let by_tag = BTreeMap::from_iter(own.map(|row| (RunTag::of(row), node.runs.endings.of(row))));
        by_tag.into_values().collect()
    }

    /// Its processes on the nodes that answer. They may outlive the first one.
    pub fn processes(&self, node: &Node) -> Result<BTreeSet<Pid>, Failure> {
        let tags = Vec::from_iter(self.endings(node).iter().map(|run| run.tag));
        let census = node.runs.endings.census(&tags).map_err(nest_failure)?;
        let living = tags.iter().flat_map(|tag| census.living(*tag));
        Ok(living.map(|(pid, _)| pid).collect())
    }

    /// Its volumes that still exist, with that of its container.
    pub fn volumes(&self, node: &Node) -> Vec<String> {
        let launch = self.service.as_ref().and_then(|it| decode(&it.1.launch).ok());
        let mut all = BTreeSet::from_iter(launch.into_iter().flat_map(|it| it.spec.volumes));
        all.extend(self.runs.last().into_iter().flat_map(|row| volumes_of(node, row)));
        all.into_iter().collect()
    }

    /// Its container, unless the files are removed.
    pub fn container(&self, node: &Node) -> Option<ContainerId> {
        self.volumes(node).iter().find_map(|it| ContainerId::at(it))
    }
}

/// The paths of the volumes of a run that still exist, with that of its container.
pub fn volumes_of(node: &Node, row: &RunRow) -> Vec<String> {
    let table = node.tasks.peers.members.table();
    let own = table
        .register
        .volumes
        .iter()
        .filter(|it| row.volumes.contains(&it.1.id));
    own.map(|it| it.0.clone()).collect()
}

/// A volume of a plain program.
pub fn in_place(path: String) -> VolumeUse {
    let (point, is_read_only) = (path.clone(), false);
    VolumeUse {
        path,
        point,
        is_read_only,
    }
}

/// Tells the caller something that does not end the command.
pub fn warn(stream: &UnixStream, problem: Problem) {
    // The command goes on without a listener.
    let _ = frame::write(&mut &*stream, &Reply::Warning(problem));
}

/// A program, and the node on which it runs or sleeps.
fn find_with_node(node: &Node, caller: Caller, word: &str) -> Result<(Program, Option<Slot>), Failure> {
    let program = Program::find(node, caller, word)?;
    program.check_complete()?;
    let slot = match program.running() {
        None => None,
        Some(row) if row.is_asleep => Some(row.run.origin),
        Some(row) => match node.runs.locator.locate_despite_home(row.pid)? {
            Place::Here(_) => Some(node.slot()),
            Place::At(slot) => Some(slot),
            Place::Ended { .. } | Place::Nowhere => None,
        },
    };
    Ok((program, slot))
}

pub fn inspect(node: &Node, caller: Caller, word: &str, stream: &UnixStream) -> Result<Inspection, Failure> {
    // The row of a process that has just ended lacks its exit status for a moment.
    let is_ending = |found: &Result<(Program, _), _>| matches!(found, Ok((program, None)) if program.is_running);
    let (program, slot) = timers::retry(
        NOTED_WITHIN,
        LOOK_EVERY,
        || find_with_node(node, caller, word),
        is_ending,
    )?;
    let (run, pid) = (program.runs.last(), program.running().map(|it| it.pid));
    let mut found = Inspection {
        name: run.and_then(|it| it.labels.name.clone()),
        run: run.cloned(),
        stop_seconds: run.map(|row| node.runs.endings.of(row).timeout.as_secs()),
        node: slot.map(|slot| node.tasks.peers.name(slot)),
        volumes: program.volumes(node).into_iter().map(in_place).collect(),
        health: pid.and_then(|pid| node.policy.containers.health().remove(&pid)),
        ..Inspection::default()
    };
    if let Some((name, service)) = &program.service {
        let spec = decode(&service.launch).map_err(nest_failure)?.spec;
        let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
        (found.name, found.service) = (Some(name.clone()), Some((service.restart, service.instance.number)));
        (found.argv, found.env) = [&spec.argv, &spec.env]
            .map(|it| Some(it.iter().map(text).collect()))
            .into();
        found.cwd = Some(text(&spec.cwd));
    }
    if let Some(id) = program.container(node) {
        match node.policy.containers.read(id) {
            Ok(bundle) => bundle.describe(&mut found),
            // A container that waits for its node is worth a look too.
            Err(Failure { message, hint, .. }) => warn(stream, Problem { what: message, hint }),
        }
        let table = node.tasks.peers.members.table();
        let network = table
            .register
            .networks
            .values()
            .find(|it| it.container == id.directory());
        let address = network.and_then(|it| node.network.datapath.private_address(it.number));
        if let Some(container) = &mut found.container {
            container.address = address;
        }
    }
    Ok(found)
}

/// Removes the containers, the rows and the logs of a program that has ended.
pub fn remove(node: &Node, user: &Starter, word: &str, with_data: bool, stream: &UnixStream) -> Result<(), Failure> {
    let program = Program::find(node, Caller::user(user.uid), word)?;
    program.check_complete()?;
    let is_running = program.is_running || !program.processes(node)?.is_empty();
    if is_running || program.service.is_some() {
        let state = if is_running { "runs" } else { "is a service" };
        return invalid(
            format!("{word} {state}"),
            &format!("give `dunlin stop {word}` first, or add --force"),
        );
    }
    // A warden needs the row of its instance, or it would start that one again.
    let table = node.tasks.peers.members.table();
    let is_free = |row: &&RunRow| {
        table
            .register
            .services
            .values()
            .all(|it| Some(it.instance) != row.instance)
    };
    let container_of = |row| volumes_of(node, row).iter().find_map(|it| ContainerId::at(it));
    let rows = Vec::from_iter(program.runs.iter().filter(is_free).map(|row| (row, container_of(row))));
    let mut containers = Vec::from_iter(rows.iter().filter_map(|it| it.1));
    containers.sort_by_key(|it| it.0);
    containers.dedup();
    let mut kept = Vec::new();
    if !containers.is_empty() {
        permit(user)?;
        let services = node.policy.supervisor.volumes().map_err(nest_failure)?;
        for id in containers {
            if services.contains(&id.directory()) {
                return invalid(
                    format!("a service has the files of {word}"),
                    "`dunlin status` lists the services",
                );
            }
            let removal = node.policy.containers.remove(Some(id), &services, with_data, user)?;
            kept.extend((!removal.kept.is_empty()).then_some(id));
            tell_kept(&removal, &format!("dunlin rm --volumes {word}"), stream);
        }
    }
    let gone = rows.iter().filter(|it| it.1.is_none_or(|id| !kept.contains(&id)));
    let silent = node.runs.remains.forget(gone.map(|it| it.0.run).collect());
    for name in silent {
        warn(
            stream,
            Problem::new(
                format!("{name} may still list {word}"),
                "repeat the command when it answers, with this version of dunlin",
            ),
        );
    }
    Ok(())
}

/// Removes the files of all containers that have ended. Returns their paths.
pub fn prune(node: &Node, user: &Starter, with_data: bool, stream: &UnixStream) -> Result<Vec<String>, Failure> {
    permit(user)?;
    let services = node.policy.supervisor.volumes().map_err(nest_failure)?;
    let removal = node.policy.containers.remove(None, &services, with_data, user)?;
    tell_kept(&removal, "dunlin images prune --volumes", stream);
    Ok(removal.paths)
}

fn tell_kept(removal: &Removal, command: &str, stream: &UnixStream) {
    for why in &removal.kept {
        warn(stream, Problem::new(why, format!("`{command}` deletes that too")));
    }
}
