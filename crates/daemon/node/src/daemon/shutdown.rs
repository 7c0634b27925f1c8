//! `dunlin node --shut-down`: the last daemon of a machine that shuts down. It drains the node, ends the programs that
//! stay, and then the nest.
//!
//! Only a daemon can tell programs from surrogates, which would pass a signal on to programs on other nodes. Programs
//! need it while they end, too: for their output, their missing pages, and to tell their parents.

use super::place::{StateDir, listen};
use super::{Daemon, DaemonError, Network, Node, io_error};
use dunlin_nest::cgroup;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::events::What;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::{program, programs};
use dunlin_tasks::surrogates::registry::HiddenKind;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long the last output of the programs may take to reach their logs.
const READ_WITHIN: Duration = Duration::from_secs(1);
/// How long other nodes may take to collect the exit statuses of the last programs.
const REAPED_WITHIN: Duration = Duration::from_secs(2);

/// Sends the programs away. Those that stay get their stop signal, and the nest is killed once they have ended or `grace` is over.
/// The node is not marked as drained. No other daemon may be running.
pub fn shut_down(config: NodeConfig, grace: Duration) -> Result<(), DaemonError> {
    let Some(group) = living_nest(&config) else {
        return Ok(());
    };
    let exe = std::env::current_exe().map_err(io_error("this program's own file"))?;
    let place = StateDir::claim(&config.state_dir)?;
    let network = Network::Optional(listen(config.listen)?);
    let daemon = Daemon::start(config, &exe, place, network)?;
    let (node, has_network) = (daemon.node(), daemon.peers.is_some());
    node.tasks.intake.set_drained(true);
    let staying = if has_network {
        node.drain.on_shutdown()
    } else {
        tracing::warn!("this node is not drained: its network is gone; hint: order dunlin-nest.service after its unit");
        Vec::new()
    };
    announce_ends(node, &staying).map_err(io_error("ending the programs"))?;
    if end_programs(node, grace).map_err(io_error("ending the programs"))? && has_network {
        // The others find out by themselves that this node is gone.
        if let Err(why) = node
            .drain
            .finish_shutdown()
            .and_then(|()| node.tasks.consensus.retire())
        {
            tracing::warn!(why = why.message, "this node has not handed over everything");
        }
    }
    node.runs.runs.read_rest(READ_WITHIN);
    daemon.stop(super::ending::finish_output);
    Err(io_error("killing the nest")(kill_without_threads(&group)))
}

/// Records why each program ends, and has the other nodes know that no service does so of its own accord.
fn announce_ends(node: &Node, staying: &[Obstacle]) -> io::Result<()> {
    let mut rows = Vec::new();
    for pid in running(node)? {
        let why = staying.iter().find(|obstacle| obstacle.pid == pid);
        let why = why.map_or("it has not left in time".into(), Obstacle::to_string);
        let signal = stop_signal(node, pid).unwrap_or(Signal::TERM.as_raw());
        node.tasks
            .events
            .record(&What::Terminated(program(&node.tasks.nest, pid), signal, why));
        rows.extend(node.runs.catalog.bound(pid));
    }
    node.runs.catalog.interrupt(rows);
    Ok(())
}

fn stop_signal(node: &Node, pid: Pid) -> Option<i32> {
    node.runs.catalog.bound(pid)?.stop_signal
}

/// Whether one of these processes is an ancestor of another. All are PIDs on the machine.
fn is_below(ancestors: &[i32], host: i32) -> bool {
    let parent = |host: &i32| {
        ProcDir::process(*host)
            .status()
            .ok()
            .map(|it| it.ppid)
            .filter(|it| *it > 0)
    };
    !ancestors.is_empty() && std::iter::successors(parent(&host), parent).any(|it| ancestors.contains(&it))
}

/// The control group of the nest, if it has processes.
fn living_nest(config: &NodeConfig) -> Option<PathBuf> {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let group = cgroup::path(&mountinfo, &config.cluster, &config.name).ok()?;
    let processes = cgroup::processes(&group).ok()?;
    (!processes.is_empty()).then_some(group)
}

/// Returns whether all have ended.
fn end_programs(node: &Node, grace: Duration) -> io::Result<bool> {
    let deadline = Instant::now() + grace;
    // What a program starts in order to end gets no signal. A blank gets one when it has become a program.
    let mut untold: BTreeSet<Pid> = node.tasks.proc.pids()?.into_iter().collect();
    loop {
        let running = running(node)?;
        let host = |pid: &Pid| node.tasks.nest.host_pid(*pid).ok().flatten();
        // A program with a stop signal ends its workers itself. SIGTERM would cut their work short.
        let leaders = Vec::from_iter(
            running
                .iter()
                .filter(|pid| stop_signal(node, **pid).is_some())
                .filter_map(host),
        );
        for pid in &running {
            if !untold.contains(pid) || host(pid).is_some_and(|host| is_below(&leaders, host)) {
                continue;
            }
            untold.remove(pid);
            let signal = stop_signal(node, *pid).unwrap_or(Signal::TERM.as_raw());
            if let Some(process) = node.tasks.nest.pidfd(*pid)? {
                // It fails only if the process has ended. A stopped one handles a signal only after SIGCONT.
                let _ = [signal, Signal::CONT.as_raw()].map(|it| dunlin_sys::pidfd::send(&process, it, None));
            }
        }
        // A keeper has pages without which a program on another node would end.
        let keepers = node.tasks.hidden.all(HiddenKind::Keeper, Duration::ZERO);
        if running.is_empty() && keepers.is_empty() {
            break;
        }
        if Instant::now() >= deadline {
            tracing::warn!(
                ?running,
                ?keepers,
                "these have not ended within {grace:?}, and are killed"
            );
            return Ok(false);
        }
        std::thread::sleep(LOOK_EVERY);
    }
    let deadline = Instant::now() + REAPED_WITHIN;
    while !programs(&node.tasks.proc, &node.tasks.hidden)?.is_empty() && Instant::now() < deadline {
        std::thread::sleep(LOOK_EVERY);
    }
    tracing::info!("the programs of this node have ended");
    Ok(true)
}

/// The programs that have not ended, also those that wait for a lease: it may come back.
fn running(node: &Node) -> io::Result<Vec<Pid>> {
    let mut running = Vec::new();
    for pid in programs(&node.tasks.proc, &node.tasks.hidden)? {
        if node.tasks.nest.host_pid(pid)?.is_some_and(|host| !has_exited(host)) {
            running.push(pid);
        }
    }
    Ok(running)
}

/// Whether only a zombie is left. The first thread of a process is a zombie as soon as it alone has ended.
fn has_exited(host: i32) -> bool {
    let process = ProcDir::process(host);
    let is_zombie = process.status().map_or(true, |status| status.state == 'Z');
    is_zombie && process.threads().unwrap_or_default().len() <= 1
}

/// Replaces this process by one that kills the nest. A thread of the daemon that saw a surrogate die would have its
/// program killed, and execve(2) ends all threads first.
fn kill_without_threads(group: &Path) -> io::Error {
    let kill = group.join("cgroup.kill");
    Command::new("/bin/sh").args(["-c", "echo 1 >\"$0\""]).arg(kill).exec()
}
