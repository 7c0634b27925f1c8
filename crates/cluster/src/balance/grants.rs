//! The processes that a node has agreed to take, until its measured load contains them.

use super::LoadOffer;
use dunlin_proto::ids::Pid;
use dunlin_proto::load::NodeLoad;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a process may take to come.
const COMES_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Grant {
    since: Duration,
    offer: LoadOffer,
    /// How many measurements there were since the process has come. `None` before that.
    measured: Option<u32>,
}

/// The grants of one node.
#[derive(Debug, Default)]
pub struct Grants(BTreeMap<Pid, Grant>);

impl Grants {
    pub fn add(&mut self, now: Duration, offer: &LoadOffer) {
        let grant = Grant {
            since: now,
            offer: *offer,
            measured: None,
        };
        self.0.insert(offer.pid, grant);
    }

    /// The process does not come.
    pub fn remove(&mut self, pid: Pid) {
        self.0.remove(&pid);
    }

    /// The process has come. It counts until the second measurement from now on: only that one is of a time in which the
    /// process was here all the while.
    pub fn settle(&mut self, pid: Pid) {
        if let Some(grant) = self.0.get_mut(&pid) {
            grant.measured.get_or_insert(0);
        }
    }

    /// The load was measured just now.
    pub fn measured(&mut self, now: Duration) {
        self.0.retain(|_, grant| match &mut grant.measured {
            Some(times) => {
                *times += 1;
                *times < 2
            }
            None => now.saturating_sub(grant.since) <= COMES_WITHIN,
        });
    }

    /// The load with all that is to come.
    pub fn with(&self, load: NodeLoad) -> NodeLoad {
        let offers = self.0.values().map(|grant| grant.offer);
        offers.fold(load, |load, offer| load.with(offer.wanted, offer.memory_bytes))
    }
}
