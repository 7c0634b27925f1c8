//! `dunlin compose down`.

use super::order::{Stage, all_of, side_by_side};
use super::{ask, run_on};
use crate::exit::{self, Failed, NOT_THERE, Outcome};
use crate::text::plain;
use crate::{Target, stop, volumes};
use clap::Args;
use dunlin_proto::control::{ProgramRequest, Reply};
use dunlin_proto::projects::{Project, ProjectRequest};
use dunlin_proto::volumes::{VolumeRequest, VolumeRow};

/// `dunlin compose down`.
#[derive(Debug, Args)]
pub struct DownArgs {
    /// Also delete the named volumes with all their data; external volumes and mounted directories stay
    #[arg(short, long)]
    volumes: bool,
    /// Send SIGKILL to a service that has not ended after so many seconds [default: its stop_grace_period]
    #[arg(short, long, value_name = "SECONDS")]
    timeout: Option<u32>,
    /// Has no effect, because all services of the project are removed
    #[arg(long, hide = true)]
    remove_orphans: bool,
}

pub fn down(args: &DownArgs, name: &str, target: &Target) -> Outcome {
    let Some(mut project) = ask(ProjectRequest::List, target)?.remove(name) else {
        exit::say(&format!("warning: the cluster has no project {}", plain(name)));
        return Ok(0);
    };
    remove_services(&project, args.timeout, args.volumes, target)?;
    project.services.clear();
    let mut failures = Vec::new();
    if args.volumes {
        let (rows, _) = volumes::ask(VolumeRequest::List, target)?;
        project.volumes.retain(|path| {
            let deleted = rows.iter().find(|row| row.path == *path).map(|row| delete(row, target));
            deleted
                .and_then(Result::err)
                .map(|failed| failures.push(failed))
                .is_some()
        });
    }
    // The record stays for a later `down --volumes`.
    let rest = Some(project).filter(|project| !project.volumes.is_empty());
    ask(ProjectRequest::Set(name.into(), rest), target)?;
    all_of(failures).map(|()| 0)
}

/// Stops each service after those that depend on it, and calls `then` with its name and its program.
pub fn stop_services(
    project: &Project,
    timeout: Option<u32>,
    target: &Target,
    then: impl Fn(&str, &str) -> Result<(), Failed> + Sync,
) -> Result<(), Failed> {
    side_by_side(project.services.keys(), |name, board| {
        for (dependent, _) in project
            .services
            .iter()
            .filter(|(_, other)| other.dependencies.contains(name))
        {
            // A service whose user does not stop is stopped all the same.
            board.awaits(dependent, Stage::Started);
        }
        let program = &project.services[name].program;
        unless_missing(stop::halt(program, timeout, target))?;
        board.reach(name, Stage::Started);
        then(name, program)
    })
}

/// Stops the services, and removes their containers and logs.
pub fn remove_services(
    project: &Project,
    timeout: Option<u32>,
    with_data: bool,
    target: &Target,
) -> Result<(), Failed> {
    stop_services(project, timeout, target, |name, program| {
        let program = program.into();
        match target.ask_about(ProgramRequest::Remove { program, with_data })? {
            Reply::Done => {}
            other => unless_missing(Err(exit::unexpected(other)))?,
        }
        exit::print(&format!("{} is removed\n", plain(name))).map(drop)
    })
}

fn unless_missing(result: Result<(), Failed>) -> Result<(), Failed> {
    result.or_else(|failed| (failed.code == NOT_THERE).then_some(()).ok_or(failed))
}

/// The volume is emptied first, because a mirror would otherwise copy its files out.
fn delete(volume: &VolumeRow, target: &Target) -> Result<(), Failed> {
    let path = volume.path.as_str();
    if let Some(pid) = volume.programs.first() {
        let message = format!(
            "{} stays, because process {pid} uses it\nhint: stop that, and repeat the command",
            plain(path)
        );
        return Err(Failed::new(exit::REFUSED, message));
    }
    let empty = r#"cd "$1"; find . -mindepth 1 -maxdepth 1 ! -name .dunlin-volume -exec rm -rf -- {} +"#;
    run_on(
        &volume.node,
        &["--volume", path, "--", "sh", "-ec", empty, "sh", path],
        target,
    )?;
    volumes::ask(VolumeRequest::Release(path.into()), target)?;
    exit::print(&format!("{} is deleted\n", plain(path))).map(drop)
}
