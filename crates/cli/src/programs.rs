//! `dunlin inspect`, `restart` and `rm`.

use crate::ended::json_exit;
use crate::exit::{self, Outcome};
use crate::listing::health_word;
use crate::text::plain;
use crate::{Target, signals, stop};
use clap::Args;
use dunlin_proto::control::{ContainerRow, Health, Inspection, ProgramRequest, Reply};
use dunlin_proto::register::Restart;
use serde_json::{Value, json};

/// `dunlin inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// The program, also one that has ended
    #[arg(value_name = "PID|NAME", value_parser = crate::process)]
    program: String,
    /// Show the values of its environment, which may be passwords
    #[arg(long)]
    show_secrets: bool,
}

/// `dunlin restart`.
#[derive(Debug, Args)]
pub struct RestartArgs {
    /// The service or container
    #[arg(value_name = "PID|NAME", value_parser = crate::process)]
    program: String,
    /// Send SIGKILL if it has not ended after so many seconds [default: its --stop-timeout]
    #[arg(short, long, value_name = "SECONDS")]
    timeout: Option<u32>,
    /// Give a service a new container from its image, on the node that is asked; the old one's files stay where they are
    #[arg(long)]
    fresh: bool,
}

/// `dunlin rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// The programs
    #[arg(required = true, value_name = "PID|NAME", value_parser = crate::process)]
    programs: Vec<String>,
    /// Stop a program or a service first, and take a missing one for removed
    #[arg(short, long)]
    force: bool,
    /// Also delete the data in the VOLUMEs of its image; the directories of --volume always stay
    #[arg(short, long)]
    volumes: bool,
}

pub fn inspect(args: InspectArgs, target: &Target) -> Outcome {
    match target.ask_about(ProgramRequest::Inspect(args.program))? {
        Reply::Inspected(mut found) => {
            // No name tells that a variable is harmless: a URL can have a password too.
            for variable in found.env.iter_mut().flatten().filter(|_| !args.show_secrets) {
                *variable = hidden(variable);
            }
            exit::print_json(&json_program(&found))
        }
        other => Err(exit::unexpected(other)),
    }
}

/// `KEY=VALUE` without its value.
pub fn hidden(variable: &str) -> String {
    let (key, _) = variable.split_once('=').unwrap_or((variable, ""));
    format!("{key}=***")
}

pub fn restart(
    RestartArgs {
        program,
        timeout,
        fresh,
    }: RestartArgs,
    target: &Target,
) -> Outcome {
    let (name, grace_seconds, is_fresh) = (plain(&program), timeout, fresh);
    match target.ask_about(ProgramRequest::Restart {
        program,
        grace_seconds,
        is_fresh,
    })? {
        Reply::Restarted(pid) => exit::print(&format!("{name} has started again, as process {pid}\n")),
        other => Err(exit::unexpected(other)),
    }
}

/// Goes on after a failure, and ends with the code of the last one.
pub fn rm(args: RmArgs, target: &Target) -> Outcome {
    let remove = |program: &String| {
        if args.force {
            let stopped = stop::halt(program, None, target);
            stopped.or_else(|failed| (failed.code == exit::NOT_THERE).then_some(()).ok_or(failed))?;
        }
        let (program, with_data) = (program.clone(), args.volumes);
        match target.ask_about(ProgramRequest::Remove { program, with_data })? {
            Reply::Done => Ok(()),
            other => Err(exit::unexpected(other)),
        }
    };
    let mut code = 0;
    for failed in args.programs.iter().filter_map(|it| remove(it).err()) {
        if !args.force || failed.code != exit::NOT_THERE {
            exit::say(&failed.message);
            code = failed.code;
        }
    }
    Ok(code)
}

/// Scripts rely on the names.
fn json_program(it: &Inspection) -> Value {
    let run = it.run.as_ref();
    let limits = run.and_then(|it| it.quota).map(|it| it.limits).unwrap_or_default();
    let volumes = it.volumes.iter();
    json!({
        "name": it.name,
        "state": match (&it.node, it.service) {
            (Some(_), _) if run.is_some_and(|it| it.is_asleep) => "asleep",
            (Some(_), _) => "running",
            (None, Some(_)) => "waiting",
            (None, None) => "ended",
        },
        "pid": run.map(|it| it.pid),
        "node": it.node,
        "user": run.map(|it| &it.user),
        "command": run.map(|it| &it.command),
        "started_ms": run.map(|it| it.started_ms),
        "exit": run.filter(|_| it.node.is_none()).map(json_exit),
        "restart": it.service.map(|(when, _)| match when {
            Restart::OnFailure => "on-failure",
            Restart::Always => "always",
            Restart::OnLoss => "on-loss",
        }),
        "restarts": it.service.map(|it| it.1),
        "stop_signal": run.map(|it| signals::name(it.stop_signal.unwrap_or(signals::TERM))),
        "stop_timeout": it.stop_seconds,
        "limits": {"cpus": limits.cpu_percent.map(|it| f64::from(it) / 100.0), "memory_bytes": limits.memory_bytes},
        "argv": it.argv,
        "env": it.env,
        "cwd": it.cwd,
        "volumes": Vec::from_iter(volumes.map(|it| json!({"path": it.path, "at": it.point, "read_only": it.is_read_only}))),
        "health": it.health.as_ref().map(json_health),
        "container": it.container.as_ref().map(|container| json_container(container, it.health.as_ref())),
    })
}

fn json_health(health: &Health) -> Value {
    json!({"state": health_word(health.state), "failures": health.failures, "fault": health.fault})
}

fn json_container(it: &ContainerRow, health: Option<&Health>) -> Value {
    json!({
        "directory": it.id.directory(),
        "image": it.image,
        "image_names": it.image_names,
        "uid": it.owner.0,
        "gid": it.owner.1,
        "tmpfs": it.tmpfs,
        "own_volumes": it.own_volumes,
        "ports": it.ports,
        "network": if it.published.is_some() { "private" } else { "host" },
        "address": it.address,
        "published": Vec::from_iter(it.published.iter().flatten().map(ToString::to_string)),
        "networks": it.networks,
        "health": health.map(json_health),
    })
}
