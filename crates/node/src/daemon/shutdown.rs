//! `dunlin node --shut-down`: the last daemon of a machine that shuts down. It ends the programs, and then the nest.
//!
//! Only a daemon can tell programs from surrogates, which would pass a signal on to programs on other nodes. Programs
//! need it while they end, too: for their output, their missing pages, and to tell their parents.

use super::{Daemon, DaemonError, Node, io_error};
use crate::config::NodeConfig;
use crate::processes::programs;
use crate::surrogates::registry::HiddenKind;
use dunlin_nest::cgroup;
use dunlin_proto::ids::Pid;
use rustix::process::{Signal, pidfd_send_signal};
use std::collections::BTreeSet;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long other nodes may take to collect the exit statuses of the last programs.
const REAPED_WITHIN: Duration = Duration::from_secs(2);

/// Sends SIGTERM to the programs that run on this node, and kills the nest once they have ended or `grace` is over.
/// Programs on other nodes run on. No other daemon may be running.
pub fn shut_down(config: NodeConfig, grace: Duration) -> Result<(), DaemonError> {
    let Some(group) = living_nest(&config) else {
        return Ok(());
    };
    let exe = std::env::current_exe().map_err(io_error("this program's own file"))?;
    let daemon = Daemon::start(config, &exe)?;
    daemon.node().destination.close(true);
    end_programs(daemon.node(), grace).map_err(io_error("ending the programs"))?;
    daemon.stop();
    Err(io_error("killing the nest")(kill_without_threads(&group)))
}

/// The control group of the nest, if it has processes.
fn living_nest(config: &NodeConfig) -> Option<PathBuf> {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let group = cgroup::path(&mountinfo, &config.cluster, &config.name).ok()?;
    let processes = std::fs::read_to_string(group.join("cgroup.procs")).ok()?;
    (!processes.is_empty()).then_some(group)
}

fn end_programs(node: &Node, grace: Duration) -> io::Result<()> {
    let deadline = Instant::now() + grace;
    // What a program starts in order to end gets no signal. A blank gets one when it has become a program.
    let mut untold: BTreeSet<Pid> = node.proc.pids()?.into_iter().collect();
    loop {
        let running = running(node)?;
        for pid in running.iter().filter(|pid| untold.remove(pid)) {
            if let Some(process) = node.nest.pidfd(*pid)? {
                // It fails only if the process has ended. A stopped one handles SIGTERM only after SIGCONT.
                let _ = [Signal::TERM, Signal::CONT].map(|signal| pidfd_send_signal(&process, signal));
            }
        }
        // A keeper has pages without which a program on another node would end.
        let keepers = node.hidden.all(HiddenKind::Keeper, Duration::ZERO);
        if running.is_empty() && keepers.is_empty() {
            break;
        }
        if Instant::now() >= deadline {
            tracing::warn!(
                ?running,
                ?keepers,
                "these have not ended within {grace:?}, and are killed"
            );
            return Ok(());
        }
        std::thread::sleep(LOOK_EVERY);
    }
    let deadline = Instant::now() + REAPED_WITHIN;
    while !programs(&node.proc, &node.hidden)?.is_empty() && Instant::now() < deadline {
        std::thread::sleep(LOOK_EVERY);
    }
    tracing::info!("the programs of this node have ended");
    Ok(())
}

/// The programs that have not ended, also those that wait for a lease: it may come back.
fn running(node: &Node) -> io::Result<Vec<Pid>> {
    let mut running = Vec::new();
    for pid in programs(&node.proc, &node.hidden)? {
        if node.nest.host_pid(pid)?.is_some_and(|host| !has_exited(host)) {
            running.push(pid);
        }
    }
    Ok(running)
}

/// Whether only a zombie is left. The first thread of a process is a zombie as soon as it alone has ended.
fn has_exited(host: i32) -> bool {
    let process = dunlin_sys::procfs::ProcDir::process(host);
    let is_zombie = process.status().map_or(true, |status| status.state == 'Z');
    is_zombie && process.threads().unwrap_or_default().len() <= 1
}

/// Replaces this process by one that kills the nest. A thread of the daemon that saw a surrogate die would have its
/// program killed, and execve(2) ends all threads first.
fn kill_without_threads(group: &Path) -> io::Error {
    let kill = group.join("cgroup.kill");
    Command::new("/bin/sh").args(["-c", "echo 1 >\"$0\""]).arg(kill).exec()
}
