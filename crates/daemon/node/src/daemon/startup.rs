//! Takes an assembled node through the phases of its start.

use super::events::{self, Workers};
use super::membership;
use crate::control;
use crate::node::Node;
use dunlin_nest::NestEvent;
use dunlin_peers::{RequestHandlers, timers};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

/// How long to wait for the exit status, from PID 1, of a run that ended while there was no daemon.
const WORD_WITHIN: Duration = Duration::from_secs(3);

/// Takes over what an earlier daemon has left, and begins to handle events. `nest_gone` gets readable when the nest ends.
pub(super) fn start(
    node: &Arc<Node>,
    watched_ends: Receiver<(Pid, ExitStatus)>,
    nest_events: Receiver<NestEvent>,
    nest_gone: Arc<OwnedFd>,
) -> io::Result<()> {
    node.tasks.peers.serve(handlers(node));
    node.tasks.consensus.catch_up();
    node.subsystems.iter().try_for_each(|it| it.restore())?;
    node.subsystems.iter().try_for_each(|it| it.start())?;
    membership::follow(node);
    node.tasks.consensus.start()?;
    let workers = Workers::start(node, watched_ends)?;
    let untold = node.tasks.child_ends.restore()?;
    settle_ended_runs(node, node.runs.restored())?;
    let weak = Arc::downgrade(node);
    dunlin_sys::threads::spawn("nest", move || {
        if events::take(&weak, &workers, untold.into_iter().chain(nest_events)) {
            // The write fails only if the daemon is ending anyway.
            let _ = rustix::io::write(&*nest_gone, &1u64.to_ne_bytes());
        }
    })?;
    Ok(())
}

fn handlers(node: &Arc<Node>) -> RequestHandlers {
    let mut handlers = RequestHandlers::default();
    node.tasks.serve(&mut handlers);
    node.subsystems.iter().for_each(|it| it.serve(&mut handlers));
    node.drain.serve(&mut handlers);
    node.serve(&mut handlers);
    control::serve_peers(node, &mut handlers);
    handlers
}

/// Settles the runs that have ended while there was no daemon. PID 1 reports their exit status as soon as a daemon
/// listens. If there is no report within [`WORD_WITHIN`], the status is unknown.
fn settle_ended_runs(node: &Arc<Node>, runs: Vec<Pid>) -> io::Result<()> {
    let gone = |node: &Node, pid: &Pid| {
        !node.moves.sleepers.has(*pid) && node.tasks.nest.host_pid(*pid).is_ok_and(|found| found.is_none())
    };
    let silent: Vec<Pid> = runs.into_iter().filter(|pid| gone(node, pid)).collect();
    timers::repeat("settle", node, WORD_WITHIN, move |node| {
        for pid in &silent {
            if let Some(run) = node.runs.runs.of(*pid).filter(|_| gone(node, pid)) {
                node.policy.launcher.ended(&run, *pid, ExitStatus::Unknown);
            }
        }
        None
    })
}
