//! A volume moves with its program, between nodes that share no disk.

mod afar;
mod ahead;
mod content;
mod descriptors;
mod durability;
mod endpoints;
mod faults;
mod following;
mod kills;
mod outsiders;
mod plain;
mod protections;
mod refusals;
mod rivals;
mod service;
mod verified;
mod watches;

use crate::support::agent::{Agent, agent_spec};
use crate::support::commands::{must, rows, start};
use crate::support::{Workshop, until};
use dunlin_lab::Lab;
use dunlin_lab::harness::{Run, spec};
use dunlin_proto::control::{Placement, RunSpec};
use dunlin_proto::ids::Pid;
use serde_json::Value;

/// On the [disks](crate::support::disks) of the nodes.
const DATA: &str = "/disk/data";

/// The row of [`DATA`] in `dunlin volumes`. No test switches n3 off.
#[track_caller]
fn listed(lab: &Lab) -> Value {
    let mut all = rows(lab, &["--node", "n3", "volumes"]).into_iter();
    all.find(|row| row["path"] == DATA).expect("the volume is listed")
}

#[track_caller]
fn until_on(lab: &Lab, node: &str) {
    let mut last = Value::Null;
    until(&format!("the volume is on {node}"), || {
        let row = listed(lab);
        if row["faults"] != last["faults"] {
            println!("{row}");
        }
        last = row;
        last["node"] == node && last["state"] == "ready"
    });
}

/// Starts a program that has the volume and does nothing.
#[track_caller]
fn sleeper(lab: &Lab, node: &str) -> Pid {
    start(lab, node, &["--volume", DATA, "--cwd", "/"], "exec sleep 1000")
}

/// Moves a program with its volume, compares both copies, and waits for the vote.
#[track_caller]
fn move_with_volume(lab: &Lab, pid: Pid, node: &str) {
    must(lab, &["move", "--verify", &pid.to_string(), node]);
    until_on(lab, node);
}

/// Starts a command on that node, even if it names the volume of another one.
fn run_on(lab: &Lab, node: &str, words: &[&str]) -> Run {
    lab.node(node).run_as(RunSpec {
        placement: Placement::Best(vec![node.into()]),
        ..spec(words)
    })
}

/// What a script prints on a node.
#[track_caller]
fn shell(lab: &Lab, node: &str, script: &str) -> String {
    let ended = run_on(lab, node, &["sh", "-ec", script]).wait();
    assert_eq!(ended.stderr, "", "{script}");
    ended.stdout
}

/// Starts an agent that has these volumes.
fn agent(lab: &Lab, node: &str, workshop: &Workshop, volumes: &[&str]) -> Agent {
    let pid = lab.node(node).run_detached_as(RunSpec {
        volumes: volumes.iter().map(ToString::to_string).collect(),
        ..agent_spec(workshop, "agent")
    });
    Agent::attach(workshop, "agent", pid)
}
