//! Starts programs in the nest, for `dunlin run` and for services, and notes the ends of their runs.

use crate::containers::Containers;
use crate::launch::Launch;
use dunlin_images::bundle::Bundle;
use dunlin_moves::machine::hidden_features;
use dunlin_nest::{Grouping, SpawnError, SpawnSpec};
use dunlin_peers::events::unix_ms;
use dunlin_peers::failure::{failure, log};
use dunlin_proto::containers::Container;
use dunlin_proto::control::{ExitStatus, Failure, FailureKind, Limits, Quota, RunRow, STOP_SECONDS_WITH_DATA};
use dunlin_proto::ids::{Pid, RunId};
use dunlin_proto::peer::Starter;
use dunlin_proto::problem::Problem;
use dunlin_proto::register::Instance;
use dunlin_proto::tags::RunTag;
use dunlin_runs::catalog::Catalog;
use dunlin_runs::outbox::Drain;
use dunlin_runs::{Owner, Run, Runs, Wiring};
use dunlin_storage::volumes::Volumes;
use dunlin_sys::critical::Section;
use dunlin_sys::spawn::Step;
use dunlin_tasks::Tasks;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// How many runs a user may have on a node. Each one costs the daemon two threads and some descriptors.
const MAX_RUNS: usize = 1000;
/// podman's default, which it also leaves out if the kernel lacks the controller.
const CONTAINER_TASKS: u32 = 2048;

/// What a program gets on the node where it starts.
#[derive(Default)]
pub struct Setting {
    /// The id of its run, if that was needed before the start.
    pub run: Option<RunId>,
    /// Its mount namespace, unless that is the nest's.
    pub mounts: Option<OwnedFd>,
    /// The start of a service that it is.
    pub service: Option<Instance>,
    /// `None` for a detached run.
    pub caller: Option<Listener>,
}

/// What takes the output of a run, and what is called if that fails.
pub type Listener = (Box<dyn Drain>, Box<dyn FnOnce() + Send>);

/// Starts the runs of this node.
pub struct Launcher {
    tasks: Arc<Tasks>,
    runs: Arc<Runs>,
    catalog: Arc<Catalog>,
    volumes: Arc<Volumes>,
    containers: Arc<Containers>,
}

impl Launcher {
    /// Starts nothing yet.
    pub fn new(
        tasks: &Arc<Tasks>,
        runs: Arc<Runs>,
        catalog: Arc<Catalog>,
        volumes: Arc<Volumes>,
        containers: Arc<Containers>,
    ) -> Arc<Launcher> {
        Arc::new(Launcher {
            tasks: tasks.clone(),
            runs,
            catalog,
            volumes,
            containers,
        })
    }

    /// Fails if this node is drained.
    pub fn check_open(&self) -> Result<(), Failure> {
        if !self.tasks.intake.is_closed() {
            return Ok(());
        }
        let message = format!("node {} is drained, and starts no programs", self.tasks.config.name);
        let hint = format!(
            "name another --node, or: dunlin drain {} --undo",
            self.tasks.config.name
        );
        Err(failure(FailureKind::Other, message, Some(&hint)))
    }

    /// After an error, nothing of the program is left.
    pub fn start(&self, launch: Launch, mut setting: Setting) -> Result<Arc<Run>, Failure> {
        let volume_user = launch.volume_user();
        let Launch {
            starter, bounds, spec, ..
        } = launch;
        let Starter { uid, gid, groups } = starter;
        if uid != 0 && self.runs.count_of(uid) >= MAX_RUNS {
            let message = format!("user {uid} has {MAX_RUNS} runs on this node, and gets no more");
            let hint = "a run may start as many programs as it likes: run a script that starts them";
            return Err(failure(FailureKind::Other, message, Some(hint)));
        }
        // An operator may look into a container that a drain has left here.
        if !matches!(spec.container, Some(Container::Of(_))) {
            self.check_open()?;
        }
        let starting = self
            .volumes
            .for_start(&spec.volumes, volume_user, setting.mounts.as_ref().map(AsFd::as_fd))?;
        if !spec.options.snapshots.is_empty() {
            let mounts = setting.mounts.as_ref().map(AsFd::as_fd);
            setting.mounts = Some(
                self.volumes
                    .with_snapshots(&spec.options.snapshots, volume_user, mounts)?,
            );
        }
        let container = self.containers.entrance(&spec)?;
        let wiring = match (spec.detach, spec.tty) {
            (true, size) => Wiring::Detached(size),
            (false, Some(size)) => Wiring::Terminal(size),
            (false, None) => Wiring::Pipes,
        };
        let ((drain, lost), instance) = (setting.caller.unzip(), setting.service);
        let with = |tasks| Quota {
            id: dunlin_sys::random(),
            limits: Limits { tasks, ..spec.limits },
        };
        // Only the default limit of tasks is left out on a kernel without that controller.
        let is_chosen = container
            .as_ref()
            .is_some_and(|(bundle, _)| bundle.options.tasks.is_some());
        let confined = container
            .as_ref()
            .map(|(bundle, _)| with(bundle.options.tasks.or(Some(CONTAINER_TASKS))))
            .filter(|it| is_chosen || self.tasks.nest.limited_group(*it).is_ok());
        let quota = confined.or_else(|| spec.limits.is_set().then(|| with(None)));
        let grouping = Grouping {
            quota,
            service: instance,
        };
        let grouping = match container {
            Some((_, Some(first))) => self
                .tasks
                .nest
                .host_pid(first)
                .and_then(|host| self.tasks.nest.grouping_of(host.ok_or(io::ErrorKind::NotFound)?))
                .map_err(|error| start_failure(&error))?,
            _ => grouping,
        };
        let (before, mut env) = (self.tasks.exits.latest(), spec.env);
        hidden_features(&self.tasks.config).add_to(&mut env);
        let lost = move || lost.into_iter().for_each(|lost| lost());
        let id = setting.run.unwrap_or_else(|| self.runs.new_id());
        let started_ms = unix_ms();
        let _section = Section::begin();
        let run = self.runs.start(id, Owner { uid, gid }, wiring, drain, lost, |stdio| {
            let spec = |control_groups| SpawnSpec {
                argv: spec.argv.clone(),
                env,
                cwd: spec.cwd.clone(),
                umask: spec.umask,
                uid,
                gid,
                groups,
                stdio,
                controlling_tty: spec.tty.is_some(),
                bounds: Some(bounds),
                mounts: setting.mounts,
                control_groups,
            };
            self.tasks.quotas.start_in(grouping, |groups| match &container {
                Some(entrance) => self.containers.start(entrance, grouping.quota, spec(groups)),
                None => self.tasks.nest.spawn(spec(groups)),
            })?
        });
        let run = run.map_err(|error| not_started(&error, &spec.cwd, container.is_some()))?;
        if let Some(pid) = run.pid() {
            let tag = instance.map_or(RunTag::Run(id), RunTag::Service);
            log("tagging the processes of a run", self.tasks.nest.tag_run(pid, tag));
            let row = self.catalog.new_row(&run, pid, &spec.argv, spec.labels);
            let bundle = container.as_ref().filter(|it| it.1.is_none()).map(|it| &it.0);
            // The `VOLUME`s of an image are among the container's files, so no later look at the volumes shows them.
            let has_data = bundle.is_some_and(|bundle| !bundle.own_volumes().is_empty());
            let stop_seconds = spec.options.stop_seconds.or(has_data.then_some(STOP_SECONDS_WITH_DATA));
            self.catalog.add(
                &RunRow {
                    started_ms,
                    instance,
                    quota,
                    volumes: starting.ids.clone(),
                    stop_seconds,
                    stop_signal: spec.options.stop_signal.or(bundle.and_then(Bundle::stop_signal)),
                    ..row
                },
                true,
            );
            // The program may have ended before it was registered. Then its end has been reported already.
            if let Some(status) = self.tasks.exits.reaped_after(pid, before) {
                self.ended(&run, pid, status);
            }
        }
        Ok(run)
    }

    /// Records that the first process of a run has ended. A second call for the same process does no harm.
    pub fn ended(&self, run: &Run, pid: Pid, status: ExitStatus) {
        self.catalog.ended(pid, status);
        self.tasks.exits.record(pid, status, run.owner().uid);
        self.runs.ended(pid, status);
    }
}

fn not_started(error: &SpawnError, cwd: &[u8], is_of_image: bool) -> Failure {
    match error {
        SpawnError::Exec { program, source } if source.kind() == io::ErrorKind::NotFound => failure(
            FailureKind::NotFound,
            format!("{program}: not found"),
            Some(if is_of_image && program != "crun" {
                "does the image have it?"
            } else {
                "is it installed on that node?"
            }),
        ),
        SpawnError::Exec { program, source } => {
            failure(FailureKind::NotExecutable, format!("{program}: {source}"), None)
        }
        // Init names the step only in words.
        SpawnError::Other(error) if !is_of_image && error.to_string().contains(Step::Directory.name()) => {
            let step = Step::Directory.name();
            let named = format!("{step} {}", String::from_utf8_lossy(cwd));
            let hint = "the user must be able to enter it on that node; --cwd names another directory";
            start_failure(&Problem::new(error.to_string().replacen(step, &named, 1), hint).into())
        }
        SpawnError::Other(error) => start_failure(error),
    }
}

/// The failure of a start that the program is not to blame for.
pub fn start_failure(error: &io::Error) -> Failure {
    Problem::of(error).about("the program was not started").into()
}
