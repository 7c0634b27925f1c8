//! `dunlin drain`: sends everything away that this node has for others, and names what cannot go.

use super::belongings;
use super::dependencies::{self, Dependent};
use super::recall::Recalled;
use crate::balance::{Progress, Scope};
use crate::node::Node;
use dunlin_cluster::register::Amendment;
use dunlin_cluster::services::is_open;
use dunlin_cluster::views::voters;
use dunlin_peers::events::What;
use dunlin_peers::failure::{failure, nest_failure, unreachable};
use dunlin_peers::timers;
use dunlin_proto::control::{Failure, FailureKind, Obstacle};
use dunlin_proto::ids::Slot;
use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

/// How long the next gateway may take to get the outside address.
const GATEWAY_WITHIN: Duration = Duration::from_secs(5);
/// How long what has just left may still show as a dependency.
const LINGERS: Duration = Duration::from_secs(2);
/// The same for shared memory that this node manages. A move keeps that a segment for up to 10 s.
const SEGMENT_LINGERS: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How often the number of logs that are left is told.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// Closes this node and empties it. Returns the obstacles of what stays, or still depends on it.
pub fn drain(node: &Node, scope: Scope, tell: &mut dyn FnMut(Progress)) -> Result<Vec<Obstacle>, Failure> {
    if let Err(why) = publish_mark(node) {
        let name = &node.config.name;
        tell(Progress::Note(format!(
            "{name} keeps its roles, because no vote is possible: {}",
            why.message
        )));
    }
    // In a shutdown, the copies could use up the time of the programs.
    if scope.deadline.is_none() {
        node.volumes.leave_full_disks(&mut |note| tell(Progress::Note(note)));
    }
    let left = || scope.deadline.map(|at| at.saturating_duration_since(Instant::now()));
    // A shutdown would end the recalled processes at its deadline. So they leave in the first half of its time.
    let halfway = left().map(|left| Instant::now() + left / 2);
    let recalled = Recalled::for_relays(node, scope.mode, left().map(|left| left / 8), tell);
    let deadline = if recalled.is_empty() { scope.deadline } else { halfway };
    let staying = node.balance.empty(Scope { deadline, ..scope }, tell);
    recalled.send_back(node, tell);
    let mut staying = staying?;
    if !staying.is_empty() && deadline != scope.deadline {
        staying = node.balance.empty(scope, tell)?;
    }
    staying.extend(node.volumes.hand_over(&mut |note| tell(Progress::Note(note))));
    if !staying.is_empty() {
        return Ok(staying);
    }
    hand_over(node, scope.deadline, tell)?;
    let mut found = settled_needs(node);
    // Only the obstacles of segments are passing.
    if left().is_none_or(|left| left > 2 * SEGMENT_LINGERS)
        && found
            .as_ref()
            .is_ok_and(|all| !all.is_empty() && all.iter().all(|it| it.is_passing))
    {
        let recalled = Recalled::for_segments(node, scope.mode, tell);
        // The segments end meanwhile.
        let _ = settled_needs(node);
        recalled.send_back(node, tell);
        found = settled_needs(node);
    }
    let found = found.map_err(|mut failure| {
        failure.hint =
            Some("programs there may still depend on this node; drain it again when that one answers".into());
        failure
    })?;
    warnings(node).into_iter().for_each(|note| tell(Progress::Note(note)));
    if found.is_empty() {
        node.events.record(&What::Drained);
    }
    Ok(found)
}

/// What still needs this node, after a wait for what is about to leave.
fn settled_needs(node: &Node) -> Result<Vec<Obstacle>, Failure> {
    let needs = || {
        let mut dependents = dependencies::on_this_node(node).map_err(|error| unreachable(&error))?;
        // A node remembers a call for a minute, also if its object has been removed or handed over.
        if node.ipc.handover.makers().map_err(nest_failure)?.is_empty() {
            dependents.retain(|(_, it)| it.what != "system-v");
        }
        let dependents = dependents.iter().map(|dependent| obstacle(node, dependent));
        Ok(dependents
            .chain(belongings::obstacles(node).map_err(nest_failure)?)
            .collect())
    };
    let changing_at = Cell::new(Instant::now());
    timers::retry(
        SEGMENT_LINGERS,
        LINGERS / 4,
        needs,
        |found: &Result<Vec<Obstacle>, _>| {
            if found.as_ref().is_ok_and(|all| all.iter().all(|it| it.is_passing)) {
                changing_at.set(Instant::now());
            }
            !found.as_ref().is_ok_and(Vec::is_empty) && changing_at.get().elapsed() < LINGERS
        },
    )
}

/// Lets this node take programs in again.
pub fn undo(node: &Node) -> Result<(), Failure> {
    let was_closed = node.destination.stays_closed();
    node.balance.close(false)?;
    if was_closed {
        node.events.record(&What::Undrained);
    }
    take_back(node)?;
    // The daemon tries again.
    let _ = publish_mark(node);
    Ok(())
}

/// Does what an interrupted drain, its undoing or a reboot has left to do.
pub fn follow_mark(node: &Node) -> Result<(), Failure> {
    node.ipc.handover.tidy();
    let taken = take_back(node).inspect_err(|why| tracing::warn!("{}", why.message));
    publish_mark(node).and(taken)
}

fn take_back(node: &Node) -> Result<(), Failure> {
    let taken = node.ipc.handover.take_back(|| !node.destination.stays_closed());
    taken.map_err(|why| {
        let name = &node.config.name;
        let message = format!("{name} takes no programs until its semaphores and message queues are back: {why}");
        failure(
            FailureKind::Other,
            message,
            Some("its daemon keeps trying; start the node that has them, or give them up by `dunlin cluster remove`"),
        )
    })
}

/// Has the register say whether this node is closed. The roles of gateway and arbiter follow that.
fn publish_mark(node: &Node) -> Result<(), Failure> {
    let (table, is_closed) = (node.peers.members.table(), node.destination.is_closed());
    match table.register.drained.contains(&node.slot()) == is_closed {
        true => Ok(()),
        false => node.consensus.amend(Amendment::Drained(is_closed)),
    }
}

/// Gives other nodes the runs, the logs, the IPC objects and the outside address. No program is left here.
/// Shared memory has until `deadline`.
pub fn hand_over(node: &Node, deadline: Option<Instant>, tell: &mut dyn FnMut(Progress)) -> Result<(), Failure> {
    let (table, own) = (node.peers.members.table(), node.slot());
    let mut others = Vec::from_iter(
        table
            .nodes
            .iter()
            .map(|it| it.slot)
            .filter(|it| *it != own && is_open(&table, *it)),
    );
    // The heir of this node comes first.
    others.sort_by_key(|slot| (*slot < own, *slot));
    let (mut told_at, mut result) = (Instant::now(), Ok(()));
    for &to in &others {
        result = node.streams.hand_over(to, |left| {
            if told_at.elapsed() > TELL_EVERY {
                told_at = Instant::now();
                tell(Progress::Note(format!("{left} logs left on {}", node.config.name)));
            }
        });
        if result.is_ok() {
            break;
        }
    }
    if table.register.drained.contains(&own) {
        offer(node, &others, "semaphores and message queues", tell, |to| {
            node.ipc.handover.give_all(to)
        });
        offer(node, &others, "unused shared memories", tell, |to| {
            dunlin_shm::handover::give_all(&node.segments, to, deadline)
        });
    }
    let is_relieved = || node.datapath.gateway() == Some(own) || !node.datapath.has_outside_address();
    if !timers::wait_until(GATEWAY_WITHIN, LOOK_EVERY, is_relieved) {
        let message = format!("{} still has the outside address", node.config.name);
        return Err(failure(FailureKind::Other, message, Some("its daemon's log tells why")));
    }
    result
}

/// Tries these nodes until one has taken the objects. `give` tells whether there were any. The drain names those that stay.
fn offer(
    node: &Node,
    others: &[Slot],
    objects: &str,
    tell: &mut dyn FnMut(Progress),
    give: impl Fn(Slot) -> io::Result<bool>,
) {
    for &to in others {
        let there = node.peers.name(to);
        match give(to) {
            Ok(false) => return,
            Ok(true) => return tell(Progress::Note(format!("{objects} have gone to {there}"))),
            Err(why) => tell(Progress::Note(format!("{objects} have not gone to {there}: {why}"))),
        }
    }
}

/// What the cluster loses while this node is off, although no program depends on it now.
fn warnings(node: &Node) -> Vec<String> {
    let (table, own, name) = (node.peers.members.table(), node.slot(), &node.config.name);
    let mut all = Vec::new();
    let (voters, answering) = (voters(&table), node.consensus.answering());
    let others = voters
        .iter()
        .filter(|voter| **voter != own && answering.contains(voter));
    if others.count() * 2 <= voters.len() && table.all().any(|it| it.slot != own && !it.is_away) {
        let (harm, hint) = match voters.len() {
            1 => (
                "no node can join and no service starts again",
                "a third node or a witness",
            ),
            _ => ("moved programs stop", "the nodes that do not answer"),
        };
        all.push(format!(
            "warning: the others have no majority while {name} is off, so {harm}\nhint: first start {hint}"
        ));
    }
    if node.datapath.gateway() == Some(own) && !node.datapath.outside_addresses().is_empty() {
        all.push(format!(
            "warning: {name} is the only gateway, so no client comes in while it is off\nhint: {MORE_GATEWAYS}"
        ));
    }
    all
}

const MORE_GATEWAYS: &str = "`dunlin gateway set ADDRESS` lets any node take the outside address";

fn obstacle(node: &Node, dependent: &(Slot, Dependent)) -> Obstacle {
    let (at, Dependent { pid, what }) = dependent;
    let (here, there) = (&node.config.name, node.peers.name(*at));
    let return_it =
        format!("let it end; or `dunlin drain {here} --undo`, `dunlin move {pid} {here} --tree`, and drain again");
    let (kind, object, hint) = match &**what {
        "files" => ("file", "the files", return_it),
        "volumes" => ("volume", "the volumes", "drain it again".into()),
        "pipes" => ("descriptor", "the pipes", return_it),
        "sockets" => ("descriptor", "the unix sockets", return_it),
        "streams" => (
            "descriptor",
            "the caller or terminal",
            "let it end; `dunlin run -d` needs no caller".into(),
        ),
        "connections" => (
            "connection",
            "the address",
            "let its clients connect to the outside address".into(),
        ),
        "segments" => (
            "memory",
            "the shared memory",
            "move all processes that share it to one node, and drain again".into(),
        ),
        "gateway" => ("connection", "the gateway", MORE_GATEWAYS.into()),
        _ => ("ipc", "the System V objects or message queues", "let it end".into()),
    };
    Obstacle {
        pid: *pid,
        kind: kind.into(),
        object: format!("{object} of {here}"),
        why: format!("it runs on {there}, and would lose that if {here} were switched off"),
        hint,
        is_passing: what == "segments",
    }
}
