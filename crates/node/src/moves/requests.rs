//! Requests between the nodes of a move that are not part of the move protocol.

use crate::failure::failure;
use crate::moves::ahead::{GetAhead, Recall};
use crate::moves::links::speed::LinkProbe;
use crate::moves::machine::GetMachine;
use crate::moves::mover::Mover;
use crate::peers::{Request, Services};
use dunlin_process::image::Plan;
use dunlin_process::machine::Machine;
use dunlin_process::tracee::clocks;
use dunlin_proto::control::{FailureKind, Obstacle};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Asks a possible destination what would prevent these processes from being restored there.
#[derive(Debug, Serialize, Deserialize)]
pub struct Examine {
    /// The plans of the processes, without pages.
    pub plans: Vec<Plan>,
}

impl Request for Examine {
    const NAME: &'static str = "examine";
    type Reply = Vec<Obstacle>;
}

/// Asks a node for its CLOCK_MONOTONIC and CLOCK_BOOTTIME outside the nest, in nanoseconds.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetClocks;

impl Request for GetClocks {
    const NAME: &'static str = "clocks";
    type Reply = [i64; 2];
}

impl Mover {
    /// Registers these requests.
    pub fn serve_peers(self: &Arc<Self>, services: &mut Services) {
        services.add(self, |mover, _, Examine { plans }| {
            let examined = mover.examine_plans(&plans);
            examined.map_err(|why| failure(FailureKind::Other, format!("the nest: {why}"), None))
        });
        services.add(self, |mover, _, GetAhead { by, pid }| {
            Ok(mover.ahead.pages_left(by, pid))
        });
        services.add(self, |mover, _, Recall { by, pid, ranges }| {
            Ok(mover.ahead.recall(by, pid, ranges))
        });
        services.add(self, |mover, from, step| {
            let is_arriving = |id| lock(&mover.destinations).contains_key(&id);
            Ok(mover.takers.follow(from, step, is_arriving))
        });
        services.add(self, |_, _, GetClocks| Ok(clocks::now()));
        services.add(self, |_, _, _: LinkProbe| Ok(()));
        services.add(self, |mover, _, GetMachine| {
            let machine = Machine::here(mover.nest.init_pid(), !mover.config.cpu.hide.is_empty());
            machine.map_err(|why| failure(FailureKind::Other, format!("its machine: {why}"), None))
        });
        self.serve_files(services);
        self.serve_orphans(services);
    }
}
