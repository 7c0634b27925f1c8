//! `dunlin node --shut-down`: the last daemon of a machine that shuts down. It drains the node, ends the programs that
//! stay, and then the nest.
//!
//! Only a daemon can tell programs from surrogates, which would pass a signal on to programs on other nodes. Programs
//! need it while they end, too: for their output, their missing pages, and to tell their parents.

use super::place::{StateDir, listen};
use super::{Daemon, DaemonError, Network, Node, io_error};
use dunlin_nest::cgroup;
use dunlin_nest::tasks::is_zombie;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::events::What;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_proto::tags::RunTag;
use dunlin_runs::ending::{Ending, Plan, Step, in_words};
use dunlin_runs::locator::Place;
use dunlin_tasks::processes::{program, programs};
use dunlin_tasks::surrogates::registry::HiddenKind;
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long processes may take to end after SIGKILL.
const KILLED_WITHIN: Duration = Duration::from_secs(10);
/// How long the last output of the programs may take to reach their logs.
const READ_WITHIN: Duration = Duration::from_secs(1);
/// How long other nodes may take to collect the exit statuses of the last programs.
const REAPED_WITHIN: Duration = Duration::from_secs(2);

/// Sends the programs away. Those that stay are stopped, with their own stop timeouts but at least `grace`. The nest is then
/// killed. The node is not marked as drained. No other daemon may be running.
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
    let have_ended = end_programs(node, grace).map_err(io_error("ending the programs"))?;
    if let Err(error) = node.storage.volumes.sync_mirrors() {
        tracing::warn!(%error, "a mirror may lose what was not synced");
    }
    if has_network {
        node.drain.await_followers();
    }
    if have_ended && has_network {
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
    if let Err(error) = node.network.datapath.resign() {
        tracing::warn!(%error, "the clients of sleeping programs may be reset");
    }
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

/// The control group of the nest, if it has processes.
fn living_nest(config: &NodeConfig) -> Option<PathBuf> {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let group = cgroup::path(&mountinfo, &config.cluster, &config.name).ok()?;
    let processes = cgroup::processes(&group).ok()?;
    (!processes.is_empty()).then_some(group)
}

/// Returns whether all have ended, and nothing needs their memory.
fn end_programs(node: &Node, grace: Duration) -> io::Result<bool> {
    let began = Instant::now();
    let (whole, longest) = runs_to_end(node, grace)?;
    let end_runs = || {
        if let Err(why) = node
            .runs
            .endings
            .end(&whole, &mut |warning| tracing::warn!("{warning}"))
        {
            tracing::warn!(why = why.message, "a run may not have ended whole");
        }
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, end_runs)?;
        end_guests(node, &whole, longest)
    })?;
    // A keeper has pages without which a program on another node would end.
    let keepers = || node.tasks.hidden.all(HiddenKind::Keeper, Duration::ZERO);
    while !keepers().is_empty() && began.elapsed() < grace {
        std::thread::sleep(LOOK_EVERY);
    }
    let running = running(node)?;
    if !running.is_empty() || !keepers().is_empty() {
        tracing::warn!(?running, keepers = ?keepers(), "these have not ended, and are killed with the nest");
        return Ok(false);
    }
    let deadline = Instant::now() + REAPED_WITHIN;
    while !programs(&node.tasks.proc, &node.tasks.hidden)?.is_empty() && Instant::now() < deadline {
        std::thread::sleep(LOOK_EVERY);
    }
    tracing::info!("the programs of this node have ended");
    Ok(true)
}

/// The runs that have processes here, unless their first process lives on another node. Also returns the longest stop timeout
/// of all that have processes here.
fn runs_to_end(node: &Node, grace: Duration) -> io::Result<(Vec<Ending>, Duration)> {
    let mut rows = node.runs.catalog.rows();
    rows.sort_by_key(|row| row.started_ms);
    let known = BTreeMap::from_iter(rows.iter().map(|row| (RunTag::of(row), node.runs.endings.of(row))));
    let census = node.runs.endings.census_here(&Vec::from_iter(known.keys().copied()))?;
    let mut runs = Vec::from_iter(known.into_values());
    runs.retain(|run| census.living(run.tag).next().is_some());
    for run in &mut runs {
        run.timeout = run.timeout.max(grace);
    }
    let longest = runs.iter().map(|run| run.timeout).max().unwrap_or(grace);
    // A first process that cannot be found may well run.
    let may_be_elsewhere = |pid| matches!(node.runs.locator.find(pid), Ok(Place::At(_)) | Err(_));
    runs.retain(|run| !run.first.is_some_and(may_be_elsewhere));
    Ok((runs, longest))
}

/// Ends the processes here that belong to none of these runs. Their own runs go on elsewhere.
fn end_guests(node: &Node, whole: &[Ending], timeout: Duration) -> io::Result<()> {
    let tags = Vec::from_iter(whole.iter().map(|run| run.tag));
    let mut plan = Plan::new(None, None, timeout);
    let began = Instant::now();
    loop {
        // In this order: a new process of those runs must not be taken for a guest.
        let mut guests = BTreeSet::from_iter(running(node)?);
        let census = node.runs.endings.census_here(&tags)?;
        for (pid, _) in tags.iter().flat_map(|tag| census.living(*tag)) {
            guests.remove(&pid);
        }
        // A blank is a guest when it has become a program.
        if guests.is_empty() && node.tasks.hidden.arriving().is_empty() {
            return Ok(());
        }
        if began.elapsed() > timeout + KILLED_WITHIN {
            tracing::warn!("SIGKILL has not ended {}", in_words(&guests));
            return Ok(());
        }
        let signals = match plan.step(began.elapsed(), &guests) {
            Step::Ask(signals) => signals,
            Step::Kill => guests.iter().map(|pid| (*pid, Signal::KILL.as_raw())).collect(),
        };
        for (pid, signal) in signals {
            if let Some(process) = node.tasks.nest.pidfd(pid)? {
                // It fails only if the process has ended. A stopped one handles a signal only after SIGCONT.
                let _ = [signal, Signal::CONT.as_raw()].map(|signal| dunlin_sys::pidfd::send(&process, signal, None));
            }
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

/// The programs that have not ended, also those that wait for a lease: it may come back.
fn running(node: &Node) -> io::Result<Vec<Pid>> {
    let mut running = Vec::new();
    for pid in programs(&node.tasks.proc, &node.tasks.hidden)? {
        if node.tasks.nest.host_pid(pid)?.is_some_and(|host| !is_zombie(host)) {
            running.push(pid);
        }
    }
    Ok(running)
}

/// Replaces this process by one that kills the nest. A thread of the daemon that saw a surrogate die would have its
/// program killed, and execve(2) ends all threads first.
fn kill_without_threads(group: &Path) -> io::Error {
    let kill = group.join("cgroup.kill");
    Command::new("/bin/sh").args(["-c", "echo 1 >\"$0\""]).arg(kill).exec()
}
