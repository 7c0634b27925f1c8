//! `dunlin reboot`. The command only puts a record into the register. Each node takes its own [`turn`] by that, so the reboots
//! need no coordinator, and outlast the node that was asked.

mod machine;
mod turn;

use super::balancing::only_root;
use super::health;
use crate::node::Node;
use dunlin_cluster::reboots::{self, at_step, stamp};
use dunlin_cluster::register::Amendment;
use dunlin_peers::LOOK_WITHIN;
use dunlin_peers::failure::{failure, invalid, named_node};
use dunlin_peers::timers::{Next, Timer};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, FailureKind, Obstacle, Reply};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Members;
use dunlin_proto::peer::Caller;
use dunlin_proto::reboots::{MAX_COMMAND_BYTES, RebootRequest, RebootStep, RebootTerms, Reboots};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How soon a node notices that its turn has come, and how often it tries again after a vote has failed.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Has this node take its turns from now on.
pub fn begin(node: &Arc<Node>) -> io::Result<()> {
    let own = node.slot();
    let is_due = move |table: &Members| {
        table
            .register
            .reboots
            .as_ref()
            .is_some_and(|all| all.turn() == Some(own))
    };
    let condition = node.tasks.peers.members.when_changed_or(is_due);
    Timer::new("reboot")
        .polls(LOOK_EVERY, condition)
        .start(node, move |node| {
            let table = node.tasks.peers.members.table();
            if let Some(record) = table.register.reboots.clone().filter(|_| is_due(&table)) {
                turn::take(node, *record);
            }
            Next::Idle
        })
}

pub(super) fn serve(node: &Node, caller: Caller, request: &RebootRequest) -> Result<Reply, Failure> {
    only_root(caller, "machines are rebooted for all users")?;
    let present = node.tasks.peers.members.table().register.reboots.clone();
    match request {
        RebootRequest::Show => {}
        RebootRequest::Cancel => cancel(node, present.as_deref())?,
        RebootRequest::Begin(names, terms) => {
            let obstacles = start(node, present.as_deref(), names, terms)?;
            if !obstacles.is_empty() {
                return Ok(Reply::Refused(obstacles));
            }
        }
    }
    Ok(Reply::Reboots(health::reboots(node)))
}

/// Returns whether the register has the `next` record now.
fn replace(node: &Node, present: Option<&Reboots>, next: Option<&Reboots>) -> Result<bool, Failure> {
    let seen = stamp(present);
    node.tasks
        .consensus
        .amend(Amendment::Reboots(seen, next.cloned().map(Box::new)))?;
    let members = &node.tasks.peers.members;
    members.wait_until(LOOK_WITHIN, |table| stamp(table.register.reboots.as_deref()) != seen);
    // The first node may have gone on already.
    let is_later = |now: &Reboots, next: &Reboots| present.is_none_or(|old| old.id != next.id) && now.id == next.id;
    let now = members.table().register.reboots.clone();
    Ok(now.as_deref() == next || now.as_deref().zip(next).is_some_and(|(now, next)| is_later(now, next)))
}

/// Returns why the reboots do not begin.
fn start(
    node: &Node,
    present: Option<&Reboots>,
    names: &[String],
    terms: &RebootTerms,
) -> Result<Vec<Obstacle>, Failure> {
    if terms
        .before
        .as_ref()
        .is_some_and(|script| script.len() > MAX_COMMAND_BYTES || script.contains('\0'))
    {
        let why = format!("the command is longer than {MAX_COMMAND_BYTES} bytes, or is no text");
        return invalid(why, "put it into a script on each node");
    }
    let mut nodes: Vec<Slot> = names
        .iter()
        .map(|name| named_node(&node.tasks.peers, name))
        .collect::<Result<_, _>>()?;
    if nodes.iter().any(|slot| slot.is_witness()) {
        return invalid(
            "a witness has no programs to drain",
            "reboot it by hand, while `dunlin status` is ok",
        );
    }
    if nodes.is_empty() {
        nodes.extend(node.tasks.peers.members.table().nodes.iter().map(|member| member.slot));
    }

    let under_way = || {
        let hint = "`dunlin reboot` without arguments follows it, and `dunlin reboot --cancel` ends it";
        vec![obstacle(
            Pid(0),
            "reboot",
            "of the cluster",
            "another one is under way",
            hint,
        )]
    };
    if present.is_some_and(|record| record.turn().is_some()) {
        return Ok(under_way());
    }
    let faults = health::faults_for_reboot(node);
    if !faults.is_empty() {
        let each = faults
            .into_iter()
            .map(|row| obstacle(Pid(0), "status", row.topic, row.text, row.hint.unwrap_or_default()));
        return Ok(each.collect());
    }
    let mut record = reboots::begin(dunlin_sys::random() as i64, nodes, node.slot(), terms.clone());
    if let Some(last) = present {
        reboots::resume(&mut record, last, &node.tasks.peers.members.table().register.drained);
    }
    Ok(if replace(node, present, Some(&record))? {
        Vec::new()
    } else {
        under_way()
    })
}

fn cancel(node: &Node, present: Option<&Reboots>) -> Result<(), Failure> {
    let running = present.filter(|record| record.turn().is_some());
    let next = running.map(|record| at_step(record, RebootStep::Stopped("they were cancelled".into())));
    let changed = || {
        failure(
            FailureKind::Other,
            "the reboots have just gone on",
            Some("give the command again"),
        )
    };
    (present.is_none() || replace(node, present, next.as_ref())?)
        .then_some(())
        .ok_or_else(changed)
}
