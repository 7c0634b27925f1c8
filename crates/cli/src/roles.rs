//! `dunlin node` runs the daemon of a node, or removes a node from its machine with `--end`.
//!
//! Before the daemon starts, this module sets up its log. In a lab it also enters a new session and the lab's control
//! group.

use crate::exit::{self, FAILED, Failed, Outcome, REFUSED, UNREACHABLE};
use clap::Args;
use dunlin_lab::control::Connection;
use dunlin_node::daemon::{applied, review};
use dunlin_peers::config::{ConfigFile, NodeConfig};
use dunlin_proto::control::{Reply, Request};
use dunlin_proto::ids::{Pid, Slot};
use std::error::Error;
use std::path::PathBuf;

/// `dunlin node`.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The node's configuration (TOML)
    #[arg(long, value_name = "FILE", default_value = crate::service::CONFIG)]
    config: PathBuf,
    /// Remove the node from this machine instead: its daemon, its nest, and all that they have created here
    #[arg(long)]
    end: bool,
    /// With --end: kill the programs that run here, and those started here that run elsewhere
    #[arg(long, requires = "end")]
    kill: bool,
    /// Of dunlin-nest.service: end the programs that run here, within so many seconds, and then the nest.
    #[arg(long, hide = true, value_name = "SECONDS", conflicts_with = "end")]
    shut_down: Option<u32>,
    /// Of a lab: leave the caller's session and join this control group first.
    #[arg(long, hide = true, value_name = "DIR")]
    lab_group: Option<PathBuf>,
}

/// Runs the daemon until it is told to end.
pub fn node(args: NodeArgs) -> Outcome {
    if args.end {
        return end(&args);
    }
    if let Some(group) = &args.lab_group {
        // Join the group first, so that everything that is started later ends with the lab.
        dunlin_lab::cgroup::join(group)?;
        rustix::process::setsid().map_err(|e| Failed::new(FAILED, format!("leaving the session: {e}")))?;
    }
    crate::log::start();
    if let Err(error) = dunlin_sys::stall::reserve_low_descriptors() {
        tracing::warn!(%error, "a user will be able to hold up the tools and services that this daemon starts");
    }
    if args.shut_down.is_none()
        && let Err(error) = dunlin_sys::stall::closer::start(report_stalled_end)
    {
        tracing::warn!(%error, "a user will be able to hold up the end of this daemon");
    }
    let file = ConfigFile::load(&args.config).map_err(|e| Failed::new(FAILED, error_text(&e)))?;
    // If the node is no member, the daemon says so itself.
    let of_cluster = review::of_cluster(&file).unwrap_or_default();
    for finding in [
        review::of_file(&file),
        review::of_mounts(&file),
        of_cluster,
        applied::awaiting_reboot(&file),
    ]
    .concat()
    {
        tracing::warn!("configuration {}: {finding}", args.config.display());
    }
    if !Slot(file.config.slot).is_witness() && args.shut_down.is_none() {
        if let Some(complaint) = crate::kernel::never_overrides() {
            return Err(Failed::new(crate::exit::REFUSED, complaint));
        }
        if let Some(complaint) = crate::kernel::too_old() {
            tracing::warn!("{}", complaint.replace('\n', "; "));
        }
    }
    let ran = match args.shut_down {
        Some(seconds) => dunlin_node::daemon::shut_down(file.config, std::time::Duration::from_secs(seconds.into())),
        None => dunlin_node::daemon::run(file.config),
    };
    ran.map_err(|e| Failed::new(FAILED, error_text(&e)))?;
    Ok(0)
}

/// systemd waits for the last thread of its main process. So an orphan takes that role, and fails at once.
fn report_stalled_end() {
    tracing::warn!("the daemon has ended, but a thread of it still waits for a file server or a pipe");
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        let script = "(while [ -e /proc/$$ ]; do sleep 0.1; done; systemd-notify --pid=parent; exit 1) &";
        if let Err(error) = std::process::Command::new("/bin/sh").args(["-c", script]).status() {
            tracing::warn!(%error, "systemd does not learn that the daemon has ended");
        }
    }
}

type Service = fn(Option<&std::path::Path>) -> std::io::Result<()>;

/// The services that a daemon starts, by their first argument.
pub const SERVICES: [(&str, Service); 3] = [
    (dunlin_files::service::ROLE, dunlin_filesd::service::run),
    (dunlin_files::shm::service::ROLE, dunlin_filesd::shm::run),
    (dunlin_mirror::control::ROLE, dunlin_mirror::process::run),
];

/// Runs a service in this control group.
pub fn service(run: Service, cgroup: Option<std::ffi::OsString>) -> Outcome {
    crate::log::start();
    // systemd signals all processes of a unit at once, and programs need their files to end. A service ends with init.
    dunlin_sys::termination::ignore();
    let cgroup = cgroup.map(|nest| dunlin_nest::cgroup::plain(nest.as_ref()));
    let ran = run(cgroup.as_deref());
    ran.map_err(|e| Failed::new(FAILED, format!("a file service: {e}")))?;
    Ok(0)
}

/// Removes a node from this machine. Refuses if programs would end with it, unless the user accepts that with `--kill`.
fn end(args: &NodeArgs) -> Outcome {
    let config = NodeConfig::load(&args.config).map_err(|e| Failed::new(FAILED, error_text(&e)))?;
    refuse_with_programs(&config, args.kill)?;
    dunlin_node::removal::remove(&config).map_err(|e| Failed::new(FAILED, e.to_string()))?;
    exit::say(&format!("node {} has ended, and nothing of it is left", config.name));
    Ok(0)
}

/// Fails if programs would end with the node, unless the user accepts that with `--kill`.
pub fn refuse_with_programs(config: &NodeConfig, kill: bool) -> Result<(), Failed> {
    let programs = match kill || Slot(config.slot).is_witness() {
        true => Vec::new(),
        false => programs_of(config)?,
    };
    if programs.is_empty() {
        return Ok(());
    }
    let pids: Vec<_> = programs.iter().map(ToString::to_string).collect();
    let message = format!(
        "programs would end with node {}: {}\nhint: move those that run here away and wait for those that were started here \
         (`dunlin ps`), or add --kill",
        config.name,
        pids.join(", ")
    );
    Err(Failed::new(REFUSED, message))
}

/// The processes that run on this node or have their home here.
fn programs_of(config: &NodeConfig) -> Result<Vec<Pid>, Failed> {
    let socket = config.state_dir.join("control.sock");
    let answer = Connection::open(&socket).and_then(|mut daemon| {
        daemon.ask(&Request::Ps {
            local: false,
            load: false,
        })
    });
    match answer {
        Ok(Reply::Processes { rows, .. }) => {
            let here = rows
                .into_iter()
                .filter(|row| row.node == config.name || row.home == config.name);
            Ok(here.map(|row| row.pid).collect())
        }
        // There is neither a daemon nor a nest, so no program can end.
        Err(_) if !config.state_dir.join("init.sock").exists() => Ok(Vec::new()),
        Ok(_) | Err(_) => Err(Failed::new(
            UNREACHABLE,
            format!(
                "the daemon of node {} does not say which programs would end with it\nhint: start it, or add --kill",
                config.name
            ),
        )),
    }
}

/// The text of an error and of its causes, without repetitions.
pub fn error_text(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}
