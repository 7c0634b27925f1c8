//! Tells the arbiter that a port is free although its claim still stands.
//!
//! A program may bind a port and close it before any report has shown it. The reports cannot tell that from a bind(2) that
//! is still to come. The node of the program can: it knows the threads whose calls have made the claims.

use super::{Ports, bound};
use dunlin_cluster::ports::CLAIM_STANDS;
use dunlin_peers::request;
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

/// Asks a node which of these ports are not bound there, and not about to be.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GetClosed {
    pub ports: Vec<Endpoint>,
}

request!(GetClosed, "closed ports", Vec<Endpoint>);

/// The latest call of each thread that has claimed ports. The earlier calls of a thread are over.
#[derive(Debug, Default)]
pub(super) struct Claimants(Mutex<BTreeMap<Pid, Claimant>>);

#[derive(Debug)]
struct Claimant {
    call: u64,
    ports: Vec<Endpoint>,
    answered_at: Option<Instant>,
}

impl Claimants {
    /// Notes a call before it claims these ports.
    pub(super) fn begin(&self, tid: Pid, call: u64, ports: &[Endpoint]) {
        let claimant = Claimant {
            call,
            ports: ports.to_vec(),
            answered_at: None,
        };
        let mut all = lock(&self.0);
        all.retain(|_, old| old.answered_at.is_none_or(|at| at.elapsed() < CLAIM_STANDS));
        all.insert(tid, claimant);
    }

    /// Notes that the kernel has the answer to a call.
    pub(super) fn answered(&self, tid: Pid, call: u64) {
        if let Some(claimant) = lock(&self.0).get_mut(&tid).filter(|claimant| claimant.call == call) {
            claimant.answered_at = Some(Instant::now());
        }
    }
}

impl Ports {
    /// Those of the ports that are not bound here, not about to be, and not moving.
    pub(super) fn closed(&self, mut ports: Vec<Endpoint>) -> Vec<Endpoint> {
        // The answer wakes the thread, and the rest of the call has no interruptible sleep.
        let may_be_in_call = |tid: Pid| match self.proc.activity(tid) {
            Ok(activity) => matches!(activity, Some(('R' | 'D', _))),
            Err(_) => true,
        };
        for (tid, claimant) in lock(&self.claimants.0).iter() {
            let is_about_them = claimant.ports.iter().any(|port| ports.contains(port));
            if is_about_them
                && claimant
                    .answered_at
                    .is_none_or(|at| at.elapsed() < CLAIM_STANDS && may_be_in_call(*tid))
            {
                return Vec::new();
            }
        }
        // This comes second, so that it shows what the calls have bound.
        let Ok(bound) = bound::look(&self.datapath) else {
            return Vec::new();
        };
        ports.retain(|port| !bound.contains(port) && !self.datapath.is_held(port).unwrap_or(true));
        ports
    }
}
