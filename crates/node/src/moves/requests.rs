//! Requests between the nodes of a move that are not part of the move protocol.

use crate::failure::failure;
use crate::moves::Mover;
use crate::moves::links::speed::LinkProbe;
use crate::moves::machine::GetMachine;
use crate::peers::{Reached, Request, Services};
use dunlin_process::image::Plan;
use dunlin_process::tracee::clocks;
use dunlin_proto::control::{FailureKind, Obstacle};
use dunlin_proto::ids::{MoveId, Pid};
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

/// Asks the destination how many pages still have to come of a process whose memory is sent ahead of the freeze. The
/// reply is `None` if none is sent.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetAhead {
    /// The move that it belongs to.
    pub by: MoveId,
    /// The PID of the process.
    pub pid: Pid,
}

impl Request for GetAhead {
    const NAME: &'static str = "ahead";
    type Reply = Option<u64>;
}

/// Tells the destination that pages of such a process were written after they were sent, and have to be fetched again.
/// The reply is `NotYet` if earlier ones are still to come.
#[derive(Debug, Serialize, Deserialize)]
pub struct Recall {
    /// The move that it belongs to.
    pub by: MoveId,
    /// The PID of the process.
    pub pid: Pid,
    /// The first address and the number of pages of each range.
    pub ranges: Vec<(u64, u64)>,
}

impl Request for Recall {
    const NAME: &'static str = "recall";
    type Reply = Reached;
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
        services.add(self, |mover, _, GetAhead { by, pid }| Ok(mover.ahead_here(by, pid)));
        services.add(self, |mover, _, Recall { by, pid, ranges }| {
            Ok(mover.recall_here(by, pid, ranges))
        });
        services.add(self, |mover, from, step| Ok(mover.follow_locks(from, step)));
        services.add(self, |_, _, GetClocks| Ok(clocks::now()));
        services.add(self, |_, _, _: LinkProbe| Ok(()));
        services.add(self, |mover, _, GetMachine| {
            let machine = mover.machine();
            machine.map_err(|why| failure(FailureKind::Other, format!("its machine: {why}"), None))
        });
        self.serve_files(services);
        self.serve_orphans(services);
    }
}
