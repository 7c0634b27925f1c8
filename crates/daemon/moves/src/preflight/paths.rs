//! Refuses to move sockets to a node that the packets of this nest do not reach. Their connections would stall.

use crate::preflight::Preflight;
use dunlin_network::sockets::endpoints;
use dunlin_process::image::Plan;
use dunlin_process::obstacle::obstacle;
use dunlin_process::sockets_network::{SocketsNetwork, is_in_nest};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Slot;

impl Preflight {
    /// An obstacle for each process that needs the path to `to`, if that is blocked, or a second network beside it.
    pub(super) fn path_obstacles(&self, plans: &[&Plan], to: Slot) -> Vec<Obstacle> {
        let strays = SocketsNetwork::default().admit_all(plans);
        let Some(blockage) = self.datapath.blockage(to) else {
            return strays;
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
        plans.iter().copied().filter_map(refuse).chain(strays).collect()
    }
}

/// The first thing of a process that gets packets from other nodes.
fn need_of(plan: &Plan) -> Option<String> {
    if plan.image.traits.private_address().is_some() {
        return Some("its private network".into());
    }
    let sockets = plan.image.files.sockets().map(|(_, socket)| socket);
    let mut all = sockets
        .filter(|socket| is_in_nest(plan, socket))
        .flat_map(endpoints::of);
    all.next().map(|endpoint| endpoint.to_string())
}
