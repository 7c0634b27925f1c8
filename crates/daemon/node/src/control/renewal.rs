//! `dunlin restart` and `dunlin run --replace`: both end a program, and start its successor.
//!
//! The daemon does both steps, so that an interrupted command leaves no service stopped. It first checks that the
//! second step can succeed.

use super::programs::{Program, in_place, warn};
use super::{bounds, readiness, start, startable, stopping};
use crate::containers::permit;
use crate::launch::{Launch, decode};
use crate::launcher::start_failure;
use crate::node::Node;
use crate::supervisor::Supervisor;
use dunlin_cluster::services::{Fate, is_open};
use dunlin_images::bundle::bound;
use dunlin_peers::failure::{failure, invalid};
use dunlin_peers::timers;
use dunlin_proto::containers::{Container, ContainerId};
use dunlin_proto::control::{Failure, FailureKind, Labels, Limits, Reply, RootUse, RunRow, RunSpec, VolumeUse};
use dunlin_proto::frame;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::{Caller, Starter};
use dunlin_proto::problem::Problem;
use dunlin_proto::register::{Restart, Service};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Longer than the longest back-off.
const RESTARTED_WITHIN: Duration = Duration::from_secs(90);

/// Ends a service or a container, unless it has ended, and starts it again. Returns its new PID.
pub fn restart(
    node: &Arc<Node>,
    user: &Starter,
    word: &str,
    (grace, is_fresh): (Option<Duration>, bool),
    stream: &UnixStream,
) -> Result<Pid, Failure> {
    let caller = Caller::user(user.uid);
    let program = Program::find(node, caller, word)?;
    program.check_complete()?;
    if is_fresh && let Some(launch) = fresh_launch(node, user, &program)? {
        return start_afresh(node, user, program, (launch, grace), stream);
    }
    if let Some((name, service)) = &program.service {
        startable::check_service(node, &program, (name, service)).map_err(untouched(&program))?;
        // Its warden then takes even the exit code 0 for a failure, and makes no pause.
        node.runs.catalog.interrupt(program.running().cloned());
        // The warden itself ends what is left of a start whose first process has ended.
        if program.is_running {
            stopping::end(node, caller, &program, grace, stream)?;
        }
        return await_successor(node, name, service, program.running());
    }
    let (launch, place) = next_launch(node, user, &program, stream)?;
    check_successor(node, &program, &launch, place).map_err(untouched(&program))?;
    stopping::end(node, caller, &program, grace, stream)?;
    start_detached(node, launch, place)
}

/// Fails unless a program can be ended, and this launch can start on the node `place` afterwards.
fn check_successor(node: &Node, program: &Program, launch: &Launch, place: Slot) -> Result<(), Failure> {
    stopping::check_reachable(node, program)?;
    let apart = Labels {
        name: None,
        ..launch.spec.labels.clone()
    };
    node.runs.locator.accept(&apart)?;
    if let Some((_, service)) = &program.service {
        node.policy.supervisor.check_answers(service)?;
    }
    if launch.spec.restart.is_some() {
        Supervisor::check_size(launch)?;
    }
    let takes_files = launch.spec.takes_files && !node.storage.roots.shares_all();
    let files = if takes_files { node.slot() } else { place };
    startable::check(node, launch, (place, files))
}

/// Adds to the failure of a check that the program has not been stopped.
fn untouched(program: &Program) -> impl FnOnce(Failure) -> Failure {
    |mut failure| {
        if program.is_running {
            failure.message += &format!("; {} runs on as it was", program.word);
        }
        failure
    }
}

/// The launch of a service without its container's files. `None` if each of its starts is such a one.
fn fresh_launch(node: &Node, user: &Starter, program: &Program) -> Result<Option<Launch>, Failure> {
    let (word, table) = (&program.word, node.tasks.peers.members.table());
    let launch = program.service.as_ref().map(|it| decode(&it.1.launch));
    let launch = launch.transpose().map_err(|error| start_failure(&error))?;
    let Some(mut launch) = launch.filter(|it| it.spec.container.is_some()) else {
        return invalid(
            format!("{word} is no service with a container"),
            "leave --fresh out, or repeat its `dunlin run` with --replace",
        );
    };
    permit(user)?;
    let awaited = program
        .service
        .as_ref()
        .and_then(|it| Supervisor::awaited_volume(&it.1, &table));
    if let Some((path, owner)) = awaited.filter(|it| ContainerId::at(it.0).is_none()) {
        let owner = node.tasks.peers.name(owner);
        return invalid(
            format!("{word} also needs the volume {path}, which {owner} has"),
            &format!("start {owner}"),
        );
    }
    if launch.spec.options.kept.copies.is_some() && launch.spec.disposable().is_none() {
        return invalid(
            format!("only the container of {word} has its copied files"),
            "repeat its `dunlin run` with --replace, or give `dunlin compose up --force-recreate`",
        );
    }
    launch.spec.volumes.retain(|it| ContainerId::at(it).is_none());
    // Its arguments begin with the entry point already.
    launch.spec.options.entry_point = Some(Vec::new());
    Ok(launch.spec.disposable().is_none().then_some(launch))
}

/// Gives a service a new container on this node. The old one stays, because it may have data.
fn start_afresh(
    node: &Arc<Node>,
    user: &Starter,
    program: Program,
    (mut launch, grace): (Launch, Option<Duration>),
    stream: &UnixStream,
) -> Result<Pid, Failure> {
    let (containers, new) = (&node.policy.containers, ContainerId(dunlin_sys::random()));
    let Some(Container::New { id, .. }) = &mut launch.spec.container else {
        return Err(start_failure(&std::io::ErrorKind::InvalidData.into()));
    };
    let old = std::mem::replace(id, new).directory();
    node.policy.launcher.check_open()?;
    launch.spec.images().iter().try_for_each(|id| containers.obtain(id))?;
    containers.make(&mut launch.spec, user)?;
    let (container, user) = (None, user.clone());
    let before = Predecessor {
        program,
        container,
        user: user.clone(),
    };
    let started = before.replace(node, launch, (node.slot(), grace), stream);
    match &started {
        Ok(_) => warn(
            stream,
            Problem::new(
                format!("its earlier files stay in {old}"),
                "`dunlin images prune` deletes them, once their node answers",
            ),
        ),
        Err(_) => drop(containers.remove(Some(new), &[], true, &user)),
    }
    started
}

fn await_successor(node: &Node, name: &str, service: &Service, last: Option<&RunRow>) -> Result<Pid, Failure> {
    let look = || {
        let table = node.tasks.peers.members.table();
        let mut all = table.register.services.values();
        let Some(now) = all.find(|it| it.instance.service == service.instance.service) else {
            return invalid(format!("{name} was stopped meanwhile"), "start it again");
        };
        let fate = node.policy.supervisor.inquire(&[now.instance], &table).ok();
        Ok(match fate.and_then(|mut all| all.pop()?) {
            Some(Fate::Runs(run)) if last.is_none_or(|it| it.run != run.run) => Some(run.pid),
            Some(Fate::Over(run)) if now.instance != service.instance => Some(run.pid),
            Some(Fate::Runs(_) | Fate::Over(_) | Fate::Unstarted | Fate::Unstartable) | None => None,
        })
    };
    let found = timers::retry(RESTARTED_WITHIN, LOOK_EVERY, look, |it| matches!(it, Ok(None)))?;
    let (message, hint) = (
        format!("{name} has not started yet"),
        "`dunlin status` tells what it waits for",
    );
    found.ok_or_else(|| failure(FailureKind::Other, message, Some(hint)))
}

/// How a container that is no service starts again, and where.
fn next_launch(node: &Node, user: &Starter, program: &Program, stream: &UnixStream) -> Result<(Launch, Slot), Failure> {
    let word = &program.word;
    let Some((id, row)) = program.container(node).zip(program.runs.last()) else {
        return invalid(
            format!("{word} is no service, and has no container"),
            "dunlin keeps the options only of those; repeat its `dunlin run`, with --replace while it runs",
        );
    };
    permit(user)?;
    if program.is_running && !row.is_detached {
        return invalid(
            format!("{word} runs in the foreground"),
            "end it, and repeat its `dunlin run`",
        );
    }
    let users = node.storage.volumes.list(user.uid).0.into_iter();
    let mut users = users.filter(|it| it.path == id.directory()).flat_map(|it| it.programs);
    if let Some(other) = users.find(|pid| *pid != row.pid) {
        return invalid(
            format!("the container of {word} runs as process {other}"),
            "name that process",
        );
    }
    let mut spec = node.policy.containers.read(id)?.next_run();
    node.policy.containers.check_binds(&spec)?;
    spec.labels = row.labels.clone();
    spec.options.stop_seconds = row.stop_seconds;
    let (limits, tasks) = (row.quota.map(|it| it.limits).unwrap_or_default(), None);
    spec.limits = Limits { tasks, ..limits };
    // The description of an old container lacks when its service starts again.
    spec.restart = spec.restart.or(row.instance.map(|_| Restart::OnFailure));
    let table = node.tasks.peers.members.table();
    let owner = table.register.volumes.get(&id.directory()).map(|it| it.owner);
    let place = owner.filter(|it| is_open(&table, *it)).unwrap_or(node.slot());
    let (starter, bounds) = (
        user.clone(),
        bounds::of_caller(stream, user.uid).map_err(|e| bounds::unreadable(&e))?,
    );
    let is_by_root = user.uid == 0;
    Ok((
        Launch {
            starter,
            bounds,
            spec,
            is_by_root,
        },
        place,
    ))
}

/// A start on another node tells its result only to the connection. So this one gets a connection of its own.
fn start_detached(node: &Arc<Node>, launch: Launch, place: Slot) -> Result<Pid, Failure> {
    let (ours, mut theirs) = UnixStream::pair().map_err(|error| start_failure(&error))?;
    start(node, launch, place, &ours)?;
    drop(ours);
    loop {
        match frame::read(&mut theirs).map_err(|error| start_failure(&error))? {
            Reply::Started { pid } => return Ok(pid),
            Reply::Error(failure) => return Err(failure),
            _ => {}
        }
    }
}

/// The volumes of a run that has no container yet.
fn mounted(spec: RunSpec) -> Vec<VolumeUse> {
    let Some(Container::New { points, .. }) = spec.container else {
        return Vec::new();
    };
    let each = spec.volumes.into_iter().zip(points).map(|(path, point)| VolumeUse {
        path,
        is_read_only: spec.options.read_only.contains(&point),
        point,
    });
    each.chain(bound(&spec.options.binds)).collect()
}

/// The program whose place a new run takes.
pub struct Predecessor {
    program: Program,
    container: Option<ContainerId>,
    /// Who has given the command.
    user: Starter,
}

impl Predecessor {
    /// Finds the program with the name of a run, and adds its volumes to that run. `uid` is the run's user.
    pub fn of(node: &Node, user: &Starter, uid: u32, spec: &mut RunSpec) -> Result<Option<Predecessor>, Failure> {
        let Some(name) = spec
            .labels
            .name
            .as_ref()
            .filter(|it| spec.detach && it.starts_with(char::is_alphabetic))
        else {
            return invalid("--replace needs a name and a detached run", "add -d and --name");
        };
        let program = Program::search(node, Caller::user(user.uid), name);
        let is_own = program.runs.last().is_some_and(|it| it.uid == uid);
        if !program.is_running && program.service.is_none() && !is_own {
            return Ok(None);
        }
        program.check_complete()?;
        let container = program.container(node);
        let service = program.service.as_ref().and_then(|it| decode(&it.1.launch).ok());
        let volumes = match (container, service.filter(|it| it.spec.disposable().is_some())) {
            // It has no container between two starts.
            (_, Some(service)) => mounted(service.spec),
            (Some(id), None) => node.policy.containers.read(id)?.volumes(),
            (None, None) => program.volumes(node).into_iter().map(in_place).collect(),
        };
        let named = spec.volumes.clone();
        // A compose file names all volumes of its services.
        let inherits = spec.labels.fingerprint.is_none();
        for old in volumes.into_iter().filter(|it| inherits && !named.contains(&it.path)) {
            if let Some(Container::New { points, .. }) = &mut spec.container {
                if points.contains(&old.point) || spec.options.tmpfs.iter().any(|it| it.point == old.point) {
                    continue;
                }
                spec.options
                    .read_only
                    .extend(old.is_read_only.then(|| old.point.clone()));
                points.push(old.point);
            }
            spec.volumes.push(old.path);
        }
        let user = user.clone();
        Ok(Some(Predecessor {
            program,
            container,
            user,
        }))
    }

    /// Ends it, and starts the new run. If that fails or does not get healthy, a service or a container runs again as it was.
    pub fn replace(
        self,
        node: &Arc<Node>,
        launch: Launch,
        (place, grace): (Slot, Option<Duration>),
        stream: &UnixStream,
    ) -> Result<Pid, Failure> {
        let (caller, containers) = (Caller::user(self.user.uid), &node.policy.containers);
        check_successor(node, &self.program, &launch, place).map_err(untouched(&self.program))?;
        let successor = match launch.spec.container {
            Some(Container::New { id, .. }) if launch.spec.options.root == RootUse::Kept => Some(id),
            Some(Container::New { .. } | Container::Of(_)) | None => None,
        };
        let name = launch.spec.labels.name.clone().unwrap_or_default();
        let attempt = || {
            let removed = match &self.program.service {
                Some((name, _)) => node
                    .policy
                    .supervisor
                    .remove(name, caller)?
                    .map(|service| (name, service)),
                None => None,
            };
            if let Some((name, service)) = removed {
                // If the service is entered again, its warden must not take the exit code 0 for its own.
                node.runs.catalog.interrupt(self.program.running().cloned());
                stopping::end_service(node, caller, (name, &service), grace, stream)?;
            } else {
                stopping::end(node, caller, &self.program, grace, stream)?;
            }
            let left = self
                .container
                .map(|old| containers.pass_data(old, successor))
                .transpose()?;
            let pid = start_detached(node, launch, place)?;
            let proven = readiness::await_successor(node, caller, &name);
            proven.map_err(|failure| self.withdraw(node, &name, failure, stream))?;
            Ok((pid, left.flatten()))
        };
        let (pid, left) = attempt().map_err(|failure| self.reinstate(node, failure, stream))?;
        let removed = match (self.container, left) {
            (_, Some(why)) => Err(why),
            (Some(old), None) => containers
                .remove(Some(old), &[], true, &self.user)
                .map(drop)
                .map_err(|it| it.message),
            (None, None) => Ok(()),
        };
        if let Err(why) = removed {
            warn(
                stream,
                Problem::new(
                    why,
                    "`dunlin images prune --volumes` deletes the files of all ended containers",
                ),
            );
        }
        Ok(pid)
    }

    /// Ends a successor that has not got healthy, and removes its container. Adds to its failure what has gone wrong with that.
    fn withdraw(&self, node: &Node, name: &str, mut failure: Failure, stream: &UnixStream) -> Failure {
        let caller = Caller::user(self.user.uid);
        let container = Program::search(node, caller, name).container(node);
        match stopping::stop(node, caller, name, None, stream) {
            Err(why) if why.kind != FailureKind::NoProcess => {
                failure.message += &format!("; it could not be stopped: {}", why.message);
            }
            Ok(()) | Err(_) => {
                if container.is_some_and(|new| Some(new) != self.container)
                    && let Err(why) = node.policy.containers.remove(container, &[], true, &self.user)
                {
                    tracing::warn!(why = why.message, "the container of a failed update stays");
                }
            }
        }
        failure
    }

    /// Starts it again as far as that is possible, and adds the result to the failure of its successor.
    fn reinstate(&self, node: &Arc<Node>, mut failure: Failure, stream: &UnixStream) -> Failure {
        let (word, table) = (&self.program.word, node.tasks.peers.members.table());
        let now = Program::search(node, Caller::user(self.user.uid), word);
        let again = match &self.program.service {
            Some((name, _)) if table.register.services.contains_key(name) => return failure,
            Some((name, service)) => node
                .policy
                .supervisor
                .reinstate(name, service)
                .and_then(|()| await_successor(node, name, service, self.program.running()).map(drop)),
            None if !self.program.is_running || now.is_running => return failure,
            // No start may meet a process of the last one.
            None if !now.processes(node).is_ok_and(|left| left.is_empty()) => return failure,
            None => next_launch(node, &self.user, &self.program, stream)
                .and_then(|(launch, place)| start_detached(node, launch, place))
                .map(drop),
        };
        failure.message += &match again {
            Ok(()) => format!("; {word} starts again as it was"),
            Err(why) => format!(
                "; the earlier {word} has ended, and does not start again: {}",
                why.message
            ),
        };
        failure
    }
}
