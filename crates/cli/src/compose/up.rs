//! `dunlin compose up`: carries out a [`Plan`].

use super::checks::{Plan, PlannedService, Step};
use super::file::Condition;
use super::options::UpArgs;
use super::order::{Board, Stage, side_by_side};
use super::resolver::Source;
use super::{ask, docker, down, inspect, output, run_on, translation};
use crate::exit::{self, FAILED, Failed, Outcome};
use crate::text::plain;
use crate::{Target, programs, run, volumes};
use dunlin_proto::containers::NAMED_VOLUMES;
use dunlin_proto::control::{ExitStatus, Placement, ProgramRequest, Reply, Request};
use dunlin_proto::projects::{Project, ProjectRequest, ProjectService};
use dunlin_proto::volumes::VolumeRequest;
use dunlin_sys::mutex::lock;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

/// How often to look whether a job has ended.
const JOB_POLL: Duration = Duration::from_millis(100);
/// A job that starts again after failures is given up after so many.
const JOB_RESTARTS: u64 = 5;
/// How much of the log of a failed job is shown.
const LOG_LINES: u64 = 30;
const LOG_BYTES: usize = 8 << 10;

pub fn up(mut args: UpArgs, source: Source, target: &Target) -> Outcome {
    let source = source.merge(std::mem::take(&mut args.source));
    let plan = Plan::make(&args, &source, target)?;
    if args.dry_run {
        return exit::print(&String::from_iter(
            plan.services.iter().map(|(name, service)| described(name, service)),
        ));
    }
    let mut project = record(&plan);
    ask(
        ProjectRequest::Set(plan.file.name.clone(), Some(project.clone())),
        target,
    )?;
    // They may have ports that the others are to get.
    retire(&plan, &mut project, args.remove_orphans, target)?;
    let starter = Starter::new(&plan, target)?;
    starter.prepare_volumes(args.import)?;
    side_by_side(plan.services.keys(), |name, board| starter.bring_up(name, board))?;
    match args.detach {
        true => Ok(0),
        false => {
            project.services.retain(|name, _| plan.services.contains_key(name));
            output::attach(&project, target)
        }
    }
}

/// What a dry run prints of a service.
fn described(name: &str, service: &PlannedService) -> String {
    let shown = |word: &String| {
        let word = word
            .strip_prefix("--env=")
            .map_or(word.clone(), |variable| format!("--env={}", programs::hidden(variable)));
        match word
            .chars()
            .all(|letter| letter.is_ascii_alphanumeric() || "/-_.,:=".contains(letter))
            && !word.is_empty()
        {
            true => word,
            false => format!("'{}'", word.replace('\'', r"'\''")),
        }
    };
    let words = Vec::from_iter(service.words.iter().map(shown)).join(" ");
    let line = match service.step {
        Step::Create => format!("{name} would start: dunlin run {words}"),
        Step::Replace => format!("{name} would be replaced: dunlin run --replace {words}"),
        Step::Resume => format!("{name} would start again"),
        Step::Keep => format!("{name} is up to date"),
    };
    plain(&line) + "\n"
}

/// The record of the project with the planned services. One that gets another name keeps its old entry under that name.
fn record(plan: &Plan) -> Project {
    let mut project = plan.project.clone();
    project.is_mirrored = plan.mirror.is_some();
    for (name, service) in &plan.services {
        let entry = ProjectService {
            program: translation::program(&plan.file, name),
            links: service.start.spec.options.kept.links.clone(),
            dependencies: plan.file.services[name].depends_on.keys().cloned().collect(),
        };
        project.services.retain(|_, other| other.program != entry.program);
        if let Some(renamed) = project.services.insert(name.clone(), entry) {
            project
                .services
                .insert(format!("{RENAMED}{}", renamed.program), renamed);
        }
    }
    let is_own = |path: &&String| Path::new(path).starts_with(NAMED_VOLUMES) && !plan.is_external(path);
    project
        .volumes
        .extend(plan.needed_volumes().into_iter().filter(is_own).cloned());
    project.volumes.retain(|path| !plan.is_external(path));
    project
}

/// Begins the key of a program that its service has left for another name. No service of a file begins so.
const RENAMED: &str = "~";

/// Removes the programs that services had under other names, and perhaps the orphans.
fn retire(plan: &Plan, project: &mut Project, removes_orphans: bool, target: &Target) -> Result<(), Failed> {
    let unknown = project
        .services
        .extract_if(.., |name, _| !plan.file.services.contains_key(name));
    let (retired, orphans) = unknown.partition(|(name, _)| removes_orphans || name.starts_with(RENAMED));
    let retired = Project {
        services: retired,
        ..Project::default()
    };
    for name in orphans.keys() {
        let what = format!("the file has no service {} any more", plain(name));
        exit::say(&format!("warning: {what}\nhint: --remove-orphans removes it"));
    }
    project.services.extend(orphans);
    if !retired.services.is_empty() {
        down::remove_services(&retired, None, false, target)?;
        ask(
            ProjectRequest::Set(plan.file.name.clone(), Some(project.clone())),
            target,
        )?;
    }
    Ok(())
}

struct Starter<'a> {
    plan: &'a Plan,
    target: &'a Target,
    /// The name of the node that is asked. It gets the new volumes.
    here: String,
    /// The names of the nodes that take programs in.
    open_nodes: BTreeSet<String>,
    /// Held during the start of a service with a new volume that others have too, because the first one makes it.
    sharing: Mutex<()>,
}

impl<'a> Starter<'a> {
    fn new(plan: &'a Plan, target: &'a Target) -> Result<Starter<'a>, Failed> {
        let here = match target.ask(&Request::Shared)? {
            Reply::Shared { node, .. } => node,
            other => return Err(exit::unexpected(other)),
        };
        let has_volumes = plan
            .needed_volumes()
            .iter()
            .any(|path| plan.volumes.contains_key(*path));
        let open_nodes = match has_volumes.then(|| target.ask(&Request::Nodes)).transpose()? {
            Some(Reply::Nodes { rows, .. }) => rows
                .into_iter()
                .filter(|row| !row.is_drained)
                .map(|row| row.name)
                .collect(),
            Some(other) => return Err(exit::unexpected(other)),
            None => BTreeSet::new(),
        };
        Ok(Starter {
            plan,
            target,
            here,
            open_nodes,
            sharing: Mutex::default(),
        })
    }

    /// Makes the volumes that begin with other files than those of an image, and gives plain ones their second copy.
    fn prepare_volumes(&self, imports: bool) -> Result<(), Failed> {
        let plan = self.plan;
        for path in plan.needed_volumes() {
            let imported = docker::volume_like(path).filter(|_| imports);
            let request = match (plan.volumes.get(path), plan.mirror, imported) {
                (Some(row), Some(wish), _) if row.mirror.is_none() => VolumeRequest::Mirror(path.clone(), wish),
                (Some(_), ..) => continue,
                (None, _, Some(original)) => {
                    // A half-made copy must never count as the volume's data.
                    let script = r#"mkdir -p -m 700 "${2%/*}"; rm -rf "$2.part"; cp -aT "$1" "$2.part"; sync -f "$2.part"; mv -T "$2.part" "$2""#;
                    let words = ["--", "sh", "-ec", script, "sh", &original.to_string_lossy(), path];
                    run_on(&self.here, &words, self.target)?;
                    VolumeRequest::Define(path.clone(), plan.mirror)
                }
                (None, ..) if plan.surroundings.new_directories.contains(path) => {
                    VolumeRequest::Define(path.clone(), plan.mirror)
                }
                (None, ..) => continue,
            };
            volumes::ask(request, self.target)?;
        }
        Ok(())
    }

    /// Starts a service after those that it depends on, and waits until it works.
    fn bring_up(&self, name: &str, board: &Board) -> Result<(), Failed> {
        let service = &self.plan.services[name];
        let mut step = service.step;
        for (other, dependency) in &self.plan.file.services[name].depends_on {
            let stage = match dependency.condition {
                Condition::Started => Stage::Started,
                Condition::Healthy | Condition::Completed => Stage::Done,
            };
            if !board.awaits(other, stage) && dependency.required != Some(false) {
                return Err(Failed::new(
                    FAILED,
                    format!("it is left as it was, because {} has failed", plain(other)),
                ));
            }
            let is_replaced = self
                .plan
                .services
                .get(other)
                .is_some_and(|other| other.step == Step::Replace);
            if step == Step::Keep && dependency.restart && is_replaced {
                step = Step::Resume;
            }
        }
        let program = translation::program(&self.plan.file, name);
        let done = match step {
            Step::Create => self.start(service, false).map(|()| "has started"),
            Step::Replace => self.start(service, true).map(|()| "is replaced"),
            Step::Resume => self.restart(&program).map(|()| "has started again"),
            Step::Keep => Ok("is up to date"),
        }?;
        board.reach(name, Stage::Started);
        match self.plan.file.is_job(name) {
            true => self.await_job(&program)?,
            false => self.await_health(&program)?,
        }
        exit::print(&format!("{} {done}\n", plain(name))).map(drop)
    }

    fn start(&self, service: &PlannedService, replaces: bool) -> Result<(), Failed> {
        let mut start = service.start.clone();
        start.spec.options.replaces = replaces;
        let own = &service.start.spec.volumes;
        let is_new = |path: &&String| !self.plan.volumes.contains_key(*path);
        // The containers of a volume run on its node.
        let owner = own
            .iter()
            .find_map(|path| self.plan.volumes.get(path))
            .map(|row| &row.node);
        let node = owner.filter(|owner| self.open_nodes.contains(*owner));
        if let Some(node) = node.or(own.iter().find(is_new).map(|_| &self.here)) {
            start.spec.placement = Placement::Best(vec![node.clone()]);
        }
        let users = |path| {
            self.plan
                .services
                .values()
                .filter(|other| other.start.spec.volumes.contains(path))
                .count()
        };
        let _turn = own
            .iter()
            .filter(is_new)
            .any(|path| users(path) > 1)
            .then(|| lock(&self.sharing));
        start.begin(self.target).map(drop)
    }

    fn restart(&self, program: &str) -> Result<(), Failed> {
        let request = ProgramRequest::Restart {
            program: program.into(),
            grace_seconds: None,
            is_fresh: false,
        };
        match self.target.ask_about(request)? {
            Reply::Restarted(_) => Ok(()),
            other => Err(exit::unexpected(other)),
        }
    }

    fn await_health(&self, program: &str) -> Result<(), Failed> {
        match self.target.ask_about(ProgramRequest::AwaitHealth(program.into()))? {
            Reply::Done => Ok(()),
            other => Err(exit::unexpected(other)),
        }
    }

    /// Waits until a program has exited with 0. It has no time limit, because a migration of data can take hours.
    fn await_job(&self, program: &str) -> Result<(), Failed> {
        loop {
            let found = inspect(program, self.target)?.unwrap_or_default();
            let status = found
                .run
                .as_ref()
                .and_then(|run| run.end.as_ref())
                .map(|end| end.status);
            let may_start_again = found.service.is_some_and(|(_, restarts)| restarts < JOB_RESTARTS);
            match (status, found.node) {
                (Some(ExitStatus::Code(0)), _) => return Ok(()),
                (_, None) if !may_start_again => {
                    let log = found
                        .run
                        .map(|run| run::end_of_log(run.pid, Some(LOG_LINES), LOG_BYTES, self.target));
                    let log = crate::text::plain_lines(log.transpose()?.unwrap_or_default().trim_end());
                    return Err(Failed::new(
                        FAILED,
                        format!("it has not completed\nhint: its log ends with:\n{log}"),
                    ));
                }
                _ => std::thread::sleep(JOB_POLL),
            }
        }
    }
}
