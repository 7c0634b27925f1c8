//! Decides what waits for a run that sleeps. See docs/design/sleep.md.
//!
//! Each node tells the register which runs sleep on its disk. The others then keep their names, ports, services and mirrors, also
//! while that node is off. Only the removal of the node or of the service ends that wait.

use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::register::{Instance, Register, SleepingRun};
use dunlin_proto::volumes::VolumeId;

/// Replaces the entries of a node.
pub(crate) fn enter(register: &mut Register, node: Slot, runs: &[SleepingRun]) {
    register.sleeping = with_entries(register, node, runs);
}

/// Whether the register has the entries that these runs of a node would give it.
pub fn is_entered(register: &Register, node: Slot, runs: &[SleepingRun]) -> bool {
    register.sleeping == with_entries(register, node, runs)
}

fn with_entries(register: &Register, node: Slot, runs: &[SleepingRun]) -> Vec<SleepingRun> {
    let others = register.sleeping.iter().filter(|run| run.node() != node);
    let own = runs.iter().filter(|run| run.node() == node && may_wake(register, run));
    let mut all = Vec::from_iter(others.chain(own).cloned());
    all.sort_by_key(|run| run.bearer.run());
    all
}

/// A service never wakes after it was removed or started anew.
fn may_wake(register: &Register, run: &SleepingRun) -> bool {
    let is_present = |instance| register.services.values().any(|service| service.instance == instance);
    run.instance.is_none_or(is_present)
}

/// Forgets the runs that will never wake.
pub(crate) fn tidy(register: &mut Register, is_member: impl Fn(Slot) -> bool) {
    let mut all = std::mem::take(&mut register.sleeping);
    all.retain(|run| is_member(run.node()) && may_wake(register, run));
    register.sleeping = all;
}

/// The node on whose disk this instance sleeps.
pub fn node_of_instance(register: &Register, instance: Instance) -> Option<Slot> {
    node_of(register, |run| run.instance == Some(instance))
}

/// The node on whose disk a run with this endpoint sleeps.
pub fn node_of_endpoint(register: &Register, endpoint: &Endpoint) -> Option<Slot> {
    node_of(register, |run| run.endpoints.contains(endpoint))
}

/// The node on whose disk a run with this volume sleeps.
pub fn node_of_volume(register: &Register, volume: VolumeId) -> Option<Slot> {
    node_of(register, |run| run.volumes.contains(&volume))
}

/// The PIDs that sleeping runs have from other nodes than their own.
pub fn foreign_ids(register: &Register) -> impl Iterator<Item = Pid> {
    register.sleeping.iter().flat_map(|run| run.foreign_ids.iter().copied())
}

/// Whether this run sleeps.
pub fn has_run(register: &Register, id: RunId) -> bool {
    node_of(register, |run| run.bearer.run() == id).is_some()
}

fn node_of(register: &Register, is_it: impl Fn(&SleepingRun) -> bool) -> Option<Slot> {
    register.sleeping.iter().find(|run| is_it(run)).map(SleepingRun::node)
}
