//! Keeps segments going when other nodes die or reboot.
//!
//! A manager that reboots before it is called dead is its own heir. So the members need not agree on when that has happened.

use super::SharedMemory;
use super::table::Row;
use dunlin_cluster::succession::Succession;
use dunlin_pager::segments::SegmentState;
use dunlin_proto::ids::{SegmentId, Slot};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How often to look for nodes that have died.
const DEATHS_EVERY: Duration = Duration::from_millis(100);
/// Each manager has 2 to the power of this many turns for a page.
const TURNS: u32 = 40;
/// A reboot leaves the table of members as it is. The heir then begins so far above all turns that the members know.
const SKIPPED_TURNS: u64 = 1 << 32;

/// Tells the segments which nodes are dead. Returns the pause before the next call.
pub(super) fn follow(sharing: &SharedMemory) -> Duration {
    let table = sharing.peers.members.table();
    let living = Succession::of(&table);
    let nodes = || table.nodes.iter().map(|node| node.slot);
    let first_turn = table.number << TURNS;
    if !living.is_living(sharing.here) {
        isolate(sharing, nodes(), first_turn);
        return DEATHS_EVERY;
    }
    sharing.engine.forgive(nodes().filter(|node| living.is_living(*node)));
    for node in nodes().filter(|node| !living.is_living(*node)) {
        sharing.engine.lose(node, living.keeper(node));
    }
    for state in sharing.engine.states() {
        let segment = state.id;
        if sharing.table.with(segment, |row| row.is_member()) != Some(true) {
            continue;
        }
        follow_reboots(sharing, &state, &living);
        if state.is_managed_here {
            continue;
        }
        if state.manager == sharing.here {
            take_over(sharing, segment, first_turn);
        } else if state.manager != segment.manager {
            sharing.appoint(state.manager, segment);
        }
    }
    DEATHS_EVERY
}

/// The nodes whose old nests may still count as members of a segment.
pub(super) fn rebooted(sharing: &SharedMemory, segment: SegmentId) -> Vec<Slot> {
    let since = sharing.table.with(segment, |row| row.reboots_until);
    since.map_or_else(Vec::new, |since| sharing.introductions.rebooted_since(since))
}

fn follow_reboots(sharing: &SharedMemory, state: &SegmentState, living: &Succession) {
    let (segment, began, mut is_done) = (state.id, Instant::now(), true);
    for node in rebooted(sharing, segment)
        .into_iter()
        .filter(|node| living.is_living(*node))
    {
        let is_member = sharing.is_member_on(node, segment);
        is_done &= is_member.is_some();
        if is_member == Some(false) {
            sharing.engine.lose_nest(segment, node);
            if node == state.manager {
                sharing.appoint(node, segment);
                is_done = false;
            }
        }
    }
    if is_done {
        sharing.table.with(segment, |row| row.reboots_until = began);
    }
}

/// The others have called this node dead, and go on without its pages. Its processes keep what is here.
fn isolate(sharing: &SharedMemory, nodes: impl Iterator<Item = Slot>, first_turn: u64) {
    let others: Vec<Slot> = nodes.filter(|node| *node != sharing.here).collect();
    for state in sharing.engine.states() {
        let isolate = |row: &mut Row| std::mem::replace(&mut row.is_isolated, true);
        if sharing.table.with(state.id, isolate) == Some(false) {
            others.iter().for_each(|node| sharing.engine.lose(*node, sharing.here));
            if state.manager != sharing.here {
                sharing
                    .engine
                    .take_over(state.id, first_turn, BTreeSet::from([sharing.here]));
            }
        }
    }
}

/// Manages a segment whose manager has died, as soon as all living nodes have told whether they have it.
fn take_over(sharing: &SharedMemory, segment: SegmentId, first_turn: u64) {
    if let Some(members) = sharing.poll(segment) {
        let above = members.values().map(|it| it.last_turn.saturating_add(SKIPPED_TURNS));
        let first_turn = above.fold(first_turn, u64::max);
        let members = members.into_keys().collect();
        tracing::info!(%segment, ?members, "this node manages shared memory whose manager has died");
        sharing.engine.take_over(segment, first_turn, members);
    }
}
