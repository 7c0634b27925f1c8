//! `dunlin compose` runs the services of a compose file as containers. See docs/reference/compose.md.
//!
//! Compose itself reads the file ([`resolver`]). Each service then becomes a command line of `dunlin run` ([`translation`]), so
//! the daemons know little of all this: they keep a [record](dunlin_proto::projects::Project) for the commands without a file.

mod build;
mod checks;
mod docker;
mod down;
mod file;
mod line;
mod listing;
mod mounts;
mod options;
mod order;
mod output;
mod resolver;
mod translation;
mod up;

use crate::exit::{self, Failed, NOT_THERE, Outcome};
use crate::text::plain;
use crate::{Target, logs, run};
use clap::{Args, Subcommand};
use dunlin_proto::control::{Inspection, ProgramRequest, Reply, Request};
use dunlin_proto::projects::{Project, ProjectRequest};
use resolver::Source;
use std::collections::BTreeMap;

/// `dunlin compose`.
#[derive(Debug, Args)]
pub struct ComposeArgs {
    #[command(flatten)]
    source: Source,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Start the services, and replace those that have changed; an update that does not get healthy is taken back
    Up(options::UpArgs),
    /// List the services
    Ps {
        /// Print the list as JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the output of the services, with that of their earlier starts
    Logs {
        #[command(flatten)]
        choice: logs::Choice,
        /// Only that of these
        #[arg(value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Run a command in the container of a service
    Exec(run::ExecArgs),
    /// Fetch the images of the services again; the next `up` starts the new ones
    Pull {
        /// Only those of these
        #[arg(value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Stop the services, and remove their containers
    Down(down::DownArgs),
}

/// Carries out the command.
pub fn compose(ComposeArgs { source, action }: ComposeArgs, target: &Target) -> Outcome {
    match action {
        Action::Up(args) => up::up(args, source, target),
        Action::Pull { services } => build::pull(&source.resolve()?, &services, target),
        Action::Down(args) => down::down(&args, &source.name()?, target),
        Action::Ps { json } => listing::ps(&find(&source, target)?, json, target),
        Action::Logs { choice, services } => output::logs(&find(&source, target)?, &services, choice, target),
        Action::Exec(mut args) => {
            let project = find(&source, target).map_err(Failed::into_program_failure)?;
            let service = args.container_mut();
            let found = project.services.get(service.as_str());
            *service = found
                .ok_or_else(|| no_service(service).into_program_failure())?
                .program
                .clone();
            run::exec(args, target)
        }
    }
}

fn ask(request: ProjectRequest, target: &Target) -> Result<BTreeMap<String, Project>, Failed> {
    match target.ask(&Request::Projects(request))? {
        Reply::Projects(all) => Ok(all),
        other => Err(exit::unexpected(other)),
    }
}

fn find(source: &Source, target: &Target) -> Result<Project, Failed> {
    let name = source.name()?;
    let mut all = ask(ProjectRequest::List, target)?;
    all.remove(&name).ok_or_else(|| {
        let names = Vec::from_iter(all.keys().map(|name| plain(name)));
        let hint = match names.is_empty() {
            true => "`dunlin compose up` starts it".into(),
            false => format!("-p names one of: {}", names.join(", ")),
        };
        Failed::new(
            NOT_THERE,
            format!("the cluster has no project {}\nhint: {hint}", plain(&name)),
        )
    })
}

fn no_service(name: &str) -> Failed {
    let message = format!(
        "the project has no service {}\nhint: `dunlin compose ps` lists them",
        plain(name)
    );
    Failed::new(NOT_THERE, message)
}

/// `None` if the cluster knows no program of this name.
fn inspect(program: &str, target: &Target) -> Result<Option<Inspection>, Failed> {
    let request = Request::Programs(ProgramRequest::Inspect(program.into()));
    match target.follow(&request, |_| Ok(()))? {
        Reply::Inspected(found) => Ok(Some(*found)),
        other => match exit::unexpected(other) {
            failed if failed.code == NOT_THERE => Ok(None),
            failed => Err(failed),
        },
    }
}

/// Names the service in front of a failure.
fn of_service(name: &str) -> impl FnOnce(Failed) -> Failed {
    move |failed| Failed::new(failed.code, format!("service {}: {}", plain(name), failed.message))
}

/// Runs a short program on a node, in the files of that node.
fn run_on(node: &str, words: &[&str], target: &Target) -> Result<(), Failed> {
    let before = ["--on", node, "--leave-files", "--cwd", "/", "--stay"];
    let words = Vec::from_iter(before.iter().chain(words).map(|word| word.to_string()));
    let mut start = run::Start::parse(&words, target)?;
    start.spec.tty = None;
    let (mut connection, _) = start.begin(target)?;
    let mut said = Vec::new();
    loop {
        match connection
            .receive()
            .map_err(|error| crate::connect::lost(&connection, &error))?
        {
            Reply::Output { bytes, .. } => said.extend(bytes),
            Reply::Exited(dunlin_proto::control::ExitStatus::Code(0)) => return Ok(()),
            _ => return Err(Failed::new(exit::FAILED, plain(String::from_utf8_lossy(&said).trim()))),
        }
    }
}
