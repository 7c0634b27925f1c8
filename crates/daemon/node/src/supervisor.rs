//! Starts services, and starts them again. See docs/design/services.md.
//!
//! `dunlin_cluster::services` decides. This room asks the nodes, has the voters agree, and starts what is due here.

mod failover;
mod inquiry;
mod jobs;
mod leftovers;
mod lost_files;
mod watch;

pub use failover::mirror_of;
pub use leftovers::without_row;

use crate::containers::Containers;
use crate::launch::{Launch, decode};
use crate::launcher::{Launcher, Setting, start_failure};
use dunlin_cluster::register::Amendment;
use dunlin_moves::{MovesSubsystem, RestorePoints, SharedFiles};
use dunlin_nest::Record;
use dunlin_peers::LOOK_WITHIN;
use dunlin_peers::failure::{failure, invalid, log, nest_failure};
use dunlin_process::files::FileRoot;
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::form;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Members;
use dunlin_proto::peer::Caller;
use dunlin_proto::problem::Problem;
use dunlin_proto::register::{Instance, Restart, Service};
use dunlin_proto::volumes::Volume;
use dunlin_runs::Runs;
use dunlin_runs::RunsSubsystem;
use dunlin_runs::catalog::Catalog;
use dunlin_runs::ending::Endings;
use dunlin_runs::locator::Locator;
use dunlin_runs::signals::Signals;
use dunlin_storage::StorageSubsystem;
use dunlin_storage::roots::FileRoots;
use dunlin_storage::volumes::Volumes;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::user_name;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The size limit of a service's arguments and environment.
const MAX_LAUNCH_BYTES: usize = 64 << 10;
/// The pause after each new service of a user other than root. Each vote delays the one on a dead node.
const USERS_PAUSE: Duration = Duration::from_millis(200);

/// Looks after the services of the cluster, as far as this node has a part in them.
pub struct Supervisor {
    tasks: Arc<Tasks>,
    catalog: Arc<Catalog>,
    locator: Arc<Locator>,
    signals: Arc<Signals>,
    endings: Arc<Endings>,
    launcher: Arc<Launcher>,
    containers: Arc<Containers>,
    roots: Arc<FileRoots>,
    files: Arc<SharedFiles>,
    runs: Arc<Runs>,
    volumes: Arc<Volumes>,
    points: Arc<RestorePoints>,
    /// The jobs that run here.
    jobs: Mutex<BTreeMap<Instance, jobs::Job>>,
    /// The instances that this node has failed to start.
    unstartable: Mutex<BTreeSet<Instance>>,
    /// The instances that are being started here, and have no row yet.
    starting: Mutex<Vec<Instance>>,
    /// Held while a user other than root adds a service.
    adding: Mutex<()>,
}

/// An entry of [`Supervisor::starting`].
struct Starting(Arc<Supervisor>, Instance);

impl Drop for Starting {
    fn drop(&mut self) {
        lock(&self.0.starting).retain(|other| *other != self.1);
    }
}

impl Supervisor {
    /// Decides nothing before [`Supervisor::begin`].
    pub fn new(
        tasks: &Arc<Tasks>,
        runs: &RunsSubsystem,
        (launcher, containers): (Arc<Launcher>, Arc<Containers>),
        storage: &StorageSubsystem,
        moves: &MovesSubsystem,
    ) -> Arc<Supervisor> {
        Arc::new(Supervisor {
            tasks: tasks.clone(),
            catalog: runs.catalog.clone(),
            locator: runs.locator.clone(),
            signals: runs.signals.clone(),
            endings: runs.endings.clone(),
            launcher,
            containers,
            roots: storage.roots.clone(),
            files: moves.files.clone(),
            runs: runs.runs.clone(),
            volumes: storage.volumes.clone(),
            points: moves.points.clone(),
            jobs: Mutex::default(),
            unstartable: Mutex::default(),
            starting: Mutex::default(),
            adding: Mutex::default(),
        })
    }

    /// Registers a service, and starts its first instance here. `files` is the node of its file root.
    pub fn add(self: &Arc<Self>, mut launch: Launch, restart: Restart, files: Slot) -> Result<Pid, Failure> {
        if !launch.spec.detach {
            return invalid("a service has no caller to talk to", "add -d");
        }
        self.launcher.check_open()?;
        let name = launch
            .spec
            .labels
            .name
            .clone()
            .unwrap_or_else(|| self.free_name(&launch));
        launch.spec.labels.name = Some(name.clone());
        let cwd = Path::new(OsStr::from_bytes(&launch.spec.cwd));
        let table = self.tasks.peers.members.table();
        let service = Service {
            instance: Instance {
                service: dunlin_sys::random() >> 1,
                number: 0,
            },
            node: self.tasks.peers.own(),
            files,
            is_portable: match launch.spec.container {
                Some(_) => !launch.spec.needs_file_root(),
                None if launch.spec.labels.is_job => true,
                None => self.files.shared_paths().contains(cwd) || mirror_of(&launch.spec, &table).is_some(),
            },
            restart,
            failures: 0,
            uid: launch.starter.uid,
            launch: encode(&launch)?,
        };
        let _turn = (service.uid != 0).then(|| (lock(&self.adding), std::thread::sleep(USERS_PAUSE)));
        let starting = self.announce(service.instance);
        self.tasks
            .consensus
            .amend(Amendment::Add(name.clone(), service.clone()))?;
        let saved = self.save_start(&name, &service, &launch);
        saved.and_then(|()| self.start(&service, &starting)).inspect_err(|_| {
            if launch.spec.labels.is_job {
                self.points.forget(service.instance);
            }
            if let Err(error) = self.tasks.consensus.amend(Amendment::Remove(service.instance.service)) {
                tracing::warn!(error = error.message, "a service that did not start is tried again");
            }
        })
    }

    /// Fails if the register cannot keep this program as a service.
    pub fn check_size(launch: &Launch) -> Result<(), Failure> {
        encode(launch).map(drop)
    }

    /// Fails unless all living nodes answer about a service, as its next start needs.
    pub fn check_answers(&self, service: &Service) -> Result<(), Failure> {
        let table = self.tasks.peers.members.table();
        self.inquire(&[service.instance], &table).map(drop)
    }

    /// Has a service start no more, and returns it if there was one. Its processes run on.
    pub fn remove(&self, name: &str, caller: Caller) -> Result<Option<Service>, Failure> {
        let table = self.tasks.peers.members.table();
        let Some(service) = table.register.services.get(name) else {
            return Ok(None);
        };
        if !caller.privileged && caller.uid != service.uid {
            return Err(failure(
                FailureKind::Forbidden,
                format!("{name} is another user's"),
                Some("ask root"),
            ));
        }
        self.tasks
            .consensus
            .amend(Amendment::Remove(service.instance.service))?;
        // A node that has not begun a start by now makes none.
        let ask = || {
            let fates = self.inquire(&[service.instance], &self.tasks.peers.members.table());
            fates.map(|mut all| all.pop().flatten())
        };
        let is_early = |fate: &Result<_, Failure>| !matches!(fate, Ok(Some(_)));
        match dunlin_peers::timers::retry(LOOK_WITHIN, LOOK_WITHIN / 20, ask, is_early)? {
            Some(_) => Ok(Some(service.clone())),
            None => Err(failure(
                FailureKind::Unreachable,
                format!("{name} starts no more, but its last start may still run"),
                Some("give the command again"),
            )),
        }
    }

    /// Enters a service again that was just removed. It keeps its instance, so its warden first ends what is left of that.
    pub fn reinstate(&self, name: &str, service: &Service) -> Result<(), Failure> {
        self.tasks.consensus.amend(Amendment::Add(name.into(), service.clone()))
    }

    /// Gives the later starts of a service these volumes too.
    pub fn add_volumes(&self, instance: Instance, paths: Vec<String>, is_by_root: bool) -> Result<(), Failure> {
        let table = self.tasks.peers.members.table();
        let mut all = table.register.services.values();
        let Some(service) = all.find(|service| service.instance.service == instance.service) else {
            return Ok(());
        };
        let mut launch = decode(&service.launch).map_err(nest_failure)?;
        launch.is_by_root |= is_by_root;
        launch.spec.volumes.retain(|path| !paths.contains(path));
        launch.spec.volumes.extend(paths);
        self.tasks
            .consensus
            .amend(Amendment::Relaunch(instance, encode(&launch)?))
    }

    /// The paths of the volumes that services start with.
    pub fn volumes(&self) -> io::Result<Vec<String>> {
        let table = self.tasks.peers.members.table();
        let all = table
            .register
            .services
            .values()
            .map(|it| Ok(decode(&it.launch)?.spec.volumes));
        Ok(all.collect::<io::Result<Vec<_>>>()?.concat())
    }

    /// The path and the dead owner of a volume without which a service cannot start. That of its container comes last.
    pub fn awaited_volume<'a>(service: &Service, table: &'a Members) -> Option<(&'a str, Slot)> {
        let volumes = table.register.volumes.iter();
        let mut lost = volumes.filter(|(_, it)| !table.is_living(it.owner)).peekable();
        lost.peek()?;
        let spec = decode(&service.launch).ok()?.spec;
        // The checkpoint of a job has the files. Only a mirror must find its next owner itself.
        let is_needed = |path, volume: &Volume| {
            spec.volumes.contains(path) && (spec.options.checkpoints.is_none() || volume.mirror.is_some())
        };
        let awaited = lost.filter(|(path, volume)| is_needed(*path, volume));
        let (path, volume) = awaited.min_by_key(|(path, _)| ContainerId::at(path).is_some())?;
        Some((path, volume.owner))
    }

    /// The name of each service that the register forgets along with these nodes, and a warning.
    pub fn lost_with(&self, nodes: &[Slot]) -> Vec<(String, Problem)> {
        let table = self.tasks.peers.members.table();
        let all = table.register.services.iter();
        let lost = all.filter(|(_, it)| !it.is_portable && nodes.contains(&it.files));
        let each = lost.map(|(name, service)| {
            let (node, user) = (self.tasks.peers.name(service.files), user_name(service.uid));
            let command = command_of(name, service).unwrap_or_else(|_| "its `dunlin run`".into());
            let warning = Problem::new(
                format!("the service {name} is removed too, because it had the files of {node}"),
                format!("start it again as {user}, and add its environment and other options: {command}"),
            );
            (name.clone(), warning)
        });
        each.collect()
    }

    fn announce(self: &Arc<Self>, instance: Instance) -> Starting {
        lock(&self.starting).push(instance);
        Starting(self.clone(), instance)
    }

    /// Whether the register names this instance.
    fn is_present(&self, instance: Instance) -> bool {
        let table = self.tasks.peers.members.table();
        table.register.services.values().any(|it| it.instance == instance)
    }

    /// Starts an instance behind the fence. A node that was called dead may still have processes of earlier ones.
    fn start(&self, service: &Service, _: &Starting) -> Result<Pid, Failure> {
        let table = self.tasks.peers.members.table();
        if !self.is_present(service.instance) {
            return invalid("the service was stopped just now", "start it again");
        }
        let mut launch = decode(&service.launch).map_err(|error| start_failure(&error))?;
        let setting = || -> io::Result<Setting> {
            let root = (service.files != self.tasks.peers.own() && launch.spec.needs_file_root())
                .then(|| self.roots.open_anew(Some(service.files)));
            let mounts = root.map(|root| root?.namespace().try_clone_to_owned()).transpose()?;
            self.tasks.nest.end_instances(service.instance)?;
            Ok(Setting {
                run: None,
                mounts,
                service: Some(service.instance),
                caller: None,
            })
        };
        let setting = setting().map_err(|error| start_failure(&error))?;
        let user = launch.starter.clone();
        let made = self.containers.renew(&mut launch.spec, &user)?;
        let (nest, number, cwd) = (&self.tasks.nest, service.instance.service, launch.spec.cwd.clone());
        // A drain checks that the next node has what the service opens of this node's files.
        let is_recorded = setting.mounts.is_none() && launch.spec.container.is_none();
        if is_recorded {
            let all = table.register.services.values().map(|it| it.instance.service);
            log(
                "recording the files of a service",
                nest.announce_start(number, all.collect()),
            );
        }
        let pid = self.launcher.start(launch, setting).map(|run| run.pid());
        if is_recorded {
            let run = pid.as_ref().ok().copied().flatten();
            log(
                "recording the files of a service",
                nest.add_start_files(number, run, vec![cwd]),
            );
        }
        if made.is_some()
            && pid.is_err()
            && let Err(why) = self.containers.remove(made, &[], true, &user)
        {
            tracing::warn!(why = why.message, "a container that did not start stays");
        }
        pid?.ok_or_else(|| start_failure(&io::ErrorKind::NotFound.into()))
    }

    /// A name from that of the program.
    fn free_name(&self, launch: &Launch) -> String {
        let path = String::from_utf8_lossy(launch.spec.argv.first().map_or(&[][..], Vec::as_slice));
        let plain = path
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .chars()
            .filter(char::is_ascii_alphanumeric);
        let stem = String::from_iter(plain.skip_while(char::is_ascii_digit).take(32));
        let stem = if stem.is_empty() { "service".into() } else { stem };
        let taken = self.locator.names();
        let mut names = std::iter::once(stem.clone()).chain((2u32..).map(|number| format!("{stem}-{number}")));
        names.find(|name| !taken.contains(name)).unwrap_or(stem.clone())
    }
}

/// The command that makes a service, for a shell. The environment is left out, because it may have secrets.
fn command_of(name: &str, service: &Service) -> io::Result<String> {
    let spec = decode(&service.launch)?.spec;
    let restart = match service.restart {
        Restart::OnFailure | Restart::OnLoss => "on-failure",
        Restart::Always => "always",
    };
    let quote = |word: &[u8]| {
        let text = String::from_utf8_lossy(word);
        match !word.is_empty() && word.iter().all(|it| it.is_ascii_alphanumeric() || b"/-_.".contains(it)) {
            true => text.into_owned(),
            false => format!("'{}'", text.replace('\'', r"'\''")),
        }
    };
    let (name, cwd) = (quote(name.as_bytes()), quote(&spec.cwd));
    let mut words = vec![format!("dunlin run -d --name {name} --restart {restart} --cwd {cwd}")];
    words.extend(
        spec.volumes
            .iter()
            .map(|it| format!("--volume {}", quote(it.as_bytes()))),
    );
    words.push("--".into());
    words.extend(spec.argv.iter().map(|it| quote(it)));
    Ok(words.join(" "))
}

fn encode(launch: &Launch) -> Result<String, Failure> {
    let bytes = form::encode(&(Launch::VERSION, launch)).map_err(|error| start_failure(&error))?;
    if bytes.len() > MAX_LAUNCH_BYTES {
        let message = format!("the arguments and environment of a service have at most {MAX_LAUNCH_BYTES} bytes");
        return invalid(message, "start it by `env -i dunlin run`, or by a script");
    }
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
