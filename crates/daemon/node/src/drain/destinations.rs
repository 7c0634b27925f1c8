//! Orders the nodes that can take the programs of a drained node.

use super::Drain;
use crate::balance::decisive;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_proto::load::NodeLoad;
use std::time::{Duration, Instant};

/// The loads of the nodes are used for so many times as long as it took to get them, which grows with their processes.
const SURVEY_SHARE: u32 = 20;
const SURVEY_LASTS: Duration = Duration::from_secs(1);

/// The loads of the nodes that take programs in, by their names.
pub(super) struct Survey {
    loads: Vec<(String, NodeLoad)>,
    good_until: Instant,
}

impl Survey {
    pub(super) fn is_old(&self) -> bool {
        self.good_until < Instant::now()
    }

    /// The `preferred` node, and then the others, the least loaded first.
    pub(super) fn in_order(&self, preferred: Option<&str>) -> Vec<String> {
        let mut all = self.loads.clone();
        all.sort_by_cached_key(|(name, load)| {
            let is_other = Some(name.as_str()) != preferred;
            (is_other, load.pressure().max(load.fullness()), name.clone())
        });
        all.into_iter().map(|(name, _)| name).collect()
    }

    /// Counts a program that has not arrived yet. `wanted` is in thousandths of a CPU.
    pub(super) fn add(&mut self, node: &str, wanted: u32, memory_bytes: u64) {
        for (_, load) in self.loads.iter_mut().filter(|(name, _)| name == node) {
            *load = load.with(wanted, memory_bytes);
        }
    }
}

impl Drain {
    /// The node that a program tries first: that at which all must meet, or else the standby of its mirror.
    pub(super) fn preferred(&self, pid: Pid, meeting: Option<&str>) -> Option<String> {
        let standby = || Some(self.tasks.peers.name(self.moves.preflight.volumes.standby_for(pid)?));
        meeting.map(String::from).or_else(standby)
    }

    pub(super) fn survey(&self) -> Survey {
        let began = Instant::now();
        let (open, _) = self.balance.open_rows(&self.tasks.peers.others(), |_| true);
        Survey {
            loads: open.iter().map(|row| (row.name.clone(), decisive(row))).collect(),
            good_until: Instant::now() + SURVEY_LASTS.min(began.elapsed() * SURVEY_SHARE),
        }
    }
}

/// The obstacle of a process if the survey has no node.
pub(super) fn no_node(pid: Pid) -> Obstacle {
    let (why, hint) = ("none answers and takes programs in", "`dunlin nodes` shows them");
    obstacle(pid, "node", "every other node", why, hint)
}
