//! Refuses to move sockets to a node that the packets of this nest do not reach. Their connections would stall.

use crate::preflight::Preflight;
use dunlin_network::sockets::endpoints;
use dunlin_process::image::Plan;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Slot;

impl Preflight {
    /// An obstacle for each process that needs the path to `to`, if that is blocked.
    pub(super) fn path_obstacles<'a>(&self, plans: impl Iterator<Item = &'a Plan>, to: Slot) -> Vec<Obstacle> {
        let Some(blockage) = self.datapath.blockage(to) else {
            return Vec::new();
        };
        let hint = blockage.hint.unwrap_or_default();
        let refuse = |plan: &Plan| {
            let object = need_of(plan)?;
            Some(obstacle(
                plan.image.lineage.pid,
                "network",
                object,
                &blockage.message,
                hint.as_str(),
            ))
        };
        plans.filter_map(refuse).collect()
    }
}

/// The first thing of a process that gets packets from other nodes.
fn need_of(plan: &Plan) -> Option<String> {
    let traits = &plan.image.traits;
    if traits.own_network().is_some() {
        return traits.private_address().map(|_| "its private network".into());
    }
    let mut all = plan.image.files.sockets().flat_map(|(_, socket)| endpoints::of(socket));
    all.next().map(|endpoint| endpoint.to_string())
}
