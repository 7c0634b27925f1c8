//! Follows the deaths of nodes. The heir of a dead manager manages its segments.

use super::joining::Shape;
use super::{ANSWER_WITHIN, Sharing};
use crate::peers::{Request, Services};
use dunlin_cluster::succession::Succession;
use dunlin_proto::ids::{SegmentId, Slot};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How often to look for nodes that have died.
const EVERY: Duration = Duration::from_millis(100);
/// Each manager has 2 to the power of this many turns for a page.
const TURNS: u32 = 40;

/// Tells the heir of a dead manager about a segment, which it may not have.
#[derive(Debug, Serialize, Deserialize)]
struct ManageSegment {
    segment: SegmentId,
    shape: Shape,
}

impl Request for ManageSegment {
    const NAME: &'static str = "manage segment";
    type Reply = ();
}

impl Sharing {
    pub(super) fn serve_heirs(self: &Arc<Self>, services: &mut Services) {
        services.add(self, |sharing, _, ManageSegment { segment, shape }| {
            if sharing.table.get(segment).is_none()
                && let Err(error) = sharing
                    .make_replica(segment, sharing.here, shape)
                    .and_then(|()| sharing.publish(segment))
            {
                tracing::error!(%segment, %error, "shared memory cannot be managed here");
            }
            Ok(())
        });
    }

    /// Tells the segments which nodes are dead. Returns the pause before the next call.
    pub(super) fn follow_deaths(&self) -> Duration {
        let table = self.peers.members.table();
        let living = Succession::of(&table);
        let nodes = || table.nodes.iter().map(|node| node.slot);
        let first_turn = table.number << TURNS;
        if !living.is_living(self.here) {
            self.isolate(nodes(), first_turn);
            return EVERY;
        }
        self.engine.forgive(nodes().filter(|node| living.is_living(*node)));
        for node in nodes().filter(|node| !living.is_living(*node)) {
            self.engine.lose(node, living.keeper(node));
        }
        for state in self.engine.states() {
            let segment = state.id;
            if state.is_managed_here || self.table.with(segment, |row| row.is_member()) != Some(true) {
                continue;
            }
            if state.manager == self.here {
                self.take_over(segment, first_turn);
            } else if state.manager != segment.manager
                && let Some(shape) = self.shape_of(segment)
            {
                let _ = self
                    .peers
                    .ask_within(state.manager, &ManageSegment { segment, shape }, ANSWER_WITHIN);
            }
        }
        EVERY
    }

    /// The others have called this node dead, and go on without its pages. Its processes keep what is here.
    fn isolate(&self, nodes: impl Iterator<Item = Slot>, first_turn: u64) {
        let others: Vec<Slot> = nodes.filter(|node| *node != self.here).collect();
        for state in self.engine.states() {
            if self
                .table
                .with(state.id, |row| std::mem::replace(&mut row.is_isolated, true))
                == Some(false)
            {
                others.iter().for_each(|node| self.engine.lose(*node, self.here));
                if state.manager != self.here {
                    self.engine.take_over(state.id, first_turn, BTreeSet::from([self.here]));
                }
            }
        }
    }

    /// Manages a segment whose manager has died, as soon as all living nodes have told whether they have it.
    fn take_over(&self, segment: SegmentId, first_turn: u64) {
        if let Some(members) = self.poll(segment) {
            let members = members.into_keys().collect();
            tracing::info!(%segment, ?members, "this node manages shared memory whose manager has died");
            self.engine.take_over(segment, first_turn, members);
        }
    }
}
