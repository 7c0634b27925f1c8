//! Takes the pages of a segment from nodes that do not use it any more, and ends it when at most one node uses it.
//!
//! The manager asks all nodes about each segment once a second. It ends a segment in three steps:
//! 1. The last node that uses it, the *owner*, fetches all pages. Memory with a name and no user goes to the manager,
//!    or to another member if the manager is drained.
//! 2. The manager pauses, so that no page leaves the owner. The other nodes drop their replicas.
//! 3. The memory becomes ordinary memory of the owner.

use super::programs::private;
use super::records::Stage;
use super::{ANSWER_WITHIN, SharedMemory, ask_all};
use dunlin_cluster::segment::Manager;
use dunlin_cluster::services::is_open;
use dunlin_pager::segments::SegmentState;
use dunlin_peers::{Request, RequestHandlers, request};
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::stall::{Subject, Task};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

const TIDY_EVERY: Duration = Duration::from_secs(1);
/// The pause while pages are leaving a node.
const WHILE_FETCHING: Duration = Duration::from_millis(100);
/// The start and the end of a segment touch the memory of its processes.
const ATTACH: Task = Task::per_call("segment stage", Duration::from_secs(1));

/// Asks how a node uses a segment.
#[derive(Debug, Serialize, Deserialize)]
struct GetSegmentUse {
    segment: SegmentId,
}

impl Request for GetSegmentUse {
    const NAME: &'static str = "segment use";
    /// `None` if the node does not have the segment.
    type Reply = Option<SegmentUse>;
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SegmentUse {
    /// The first runs of pages that the node has. `None` if processes there use the segment.
    unused: Option<Vec<Range<u64>>>,
    /// Whether the memory has a name there. `None` if the node cannot tell yet.
    has_name: Option<bool>,
    #[serde(default)]
    users: SegmentUsers,
    /// The greatest turn in which the node has taken part.
    #[serde(default)]
    pub(super) last_turn: u64,
}

/// How the processes of a node use a segment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum SegmentUsers {
    Nobody,
    /// They have it open, are opening it, or have a private mapping of it.
    Descriptors,
    /// They have shared mappings of it. This is assumed of a node whose version does not tell.
    #[default]
    Mappings,
}

/// Tells a node what to do with a segment. The reply is whether that is done.
#[derive(Debug, Serialize, Deserialize)]
struct TendSegment {
    segment: SegmentId,
    order: SegmentOrder,
}

#[derive(Debug, Serialize, Deserialize)]
enum SegmentOrder {
    /// Remove its name, as a program has done on another node.
    RemoveName,
    /// Begin to fetch these pages.
    Fetch(Vec<Range<u64>>),
    /// Fetch all pages.
    FetchAll,
    /// Drop the replica, unless it is used.
    Forget,
    /// Make ordinary memory of it, if all pages are there.
    Own,
}

request!(TendSegment, "tend segment", bool);

/// Tells a manager to look at its segments now.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TidySegments {}

request!(TidySegments, "tidy segments", ());

impl SharedMemory {
    pub(super) fn serve_upkeep(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(
            self,
            |sharing, _, GetSegmentUse { segment }| Ok(sharing.use_of(segment)),
        );
        handlers.add(self, |sharing, _, TendSegment { segment, order }| {
            Ok(sharing.tend(segment, order))
        });
        handlers.add(self, |sharing, _, TidySegments {}| {
            sharing.tidy_soon();
            Ok(())
        });
    }

    fn tidy_soon(&self) {
        self.upkeep.fire();
    }

    /// Whether processes here use a segment, or soon may.
    pub(super) fn is_used(&self, state: &SegmentState) -> bool {
        self.is_pinned(state.id) || self.users(state) != SegmentUsers::Nobody
    }

    /// Whether no process has mapped or opened a segment since it was found unused.
    fn is_free(&self, segment: SegmentId) -> bool {
        !self.is_open(segment) && self.state_of(segment).is_some_and(|state| state.processes == 0)
    }

    fn is_pinned(&self, segment: SegmentId) -> bool {
        self.table.with(segment, |row| row.is_pinned()) == Some(true)
    }

    fn users(&self, state: &SegmentState) -> SegmentUsers {
        if state.processes > 0 || state.has_twins {
            return SegmentUsers::Mappings;
        }
        let Some((memory @ Memory::File(_), stage)) =
            self.table.with(state.id, |row| (row.record.memory, row.record.stage))
        else {
            return SegmentUsers::Nobody;
        };
        if stage == Stage::Adopting && self.programs.have_mapped(memory) {
            return SegmentUsers::Mappings;
        }
        match self.is_open(state.id) || self.programs.have_file(memory) {
            true => SegmentUsers::Descriptors,
            false => SegmentUsers::Nobody,
        }
    }

    /// Who uses a segment on other nodes. `None` if a node does not answer.
    pub(super) fn users_elsewhere(&self, segment: SegmentId) -> Option<SegmentUsers> {
        let others = self.poll(segment)?.into_iter().filter(|(node, _)| *node != self.here);
        Some(
            others
                .map(|(_, member)| member.users)
                .max()
                .unwrap_or(SegmentUsers::Nobody),
        )
    }

    fn use_of(&self, segment: SegmentId) -> Option<SegmentUse> {
        let is_member = || self.table.with(segment, |row| row.is_member()) == Some(true);
        let (record, state) = (self.table.get(segment)?, self.state_of(segment)?);
        let has_name = || match record.memory {
            // A file that was moved into a directory must not lose its content.
            Memory::File(_) => self
                .file_of(segment)
                .and_then(|file| file.metadata())
                .map_or(true, |meta| meta.nlink() > 0),
            Memory::SystemV(_) | Memory::Anonymous(_) => {
                self.shm.name_of(record.memory).is_some_and(|name| name.lasts())
            }
        };
        let (is_pinned, users) = (self.is_pinned(segment), self.users(&state));
        let found = SegmentUse {
            users,
            last_turn: self.engine.last_turn(segment),
            unused: (!is_pinned && users == SegmentUsers::Nobody).then(|| self.engine.held(segment)),
            has_name: (record.stage != Stage::Joining).then(has_name),
        };
        // This comes last: a replica that ends loses its name, and no other node may take that for a removal.
        is_member().then_some(found)
    }

    /// The first runs of the pages here, for each segment that other nodes will take them from when no process here uses it.
    pub fn pages_to_give(&self) -> Vec<(SegmentId, Vec<Range<u64>>)> {
        let held = |state: SegmentState| {
            let runs = self.engine.held(state.id);
            let stays = || state.is_managed_here && self.users_elsewhere(state.id) == Some(SegmentUsers::Nobody);
            (!runs.is_empty() && !stays()).then_some((state.id, runs))
        };
        self.engine.states().into_iter().filter_map(held).collect()
    }

    /// Whether a node has a segment. `None` if it does not answer.
    pub(super) fn is_member_on(&self, node: Slot, segment: SegmentId) -> Option<bool> {
        let reply = self.peers.ask_within(node, &GetSegmentUse { segment }, ANSWER_WITHIN);
        Some(reply.ok()?.is_some())
    }

    /// How the living members use a segment. `None` if a node does not answer.
    pub(super) fn poll(&self, segment: SegmentId) -> Option<BTreeMap<Slot, SegmentUse>> {
        let mut members = BTreeMap::from([(self.here, self.use_of(segment)?)]);
        for (node, reply) in ask_all(&self.peers, &GetSegmentUse { segment }) {
            members.extend(reply?.map(|found| (node, found)));
        }
        Some(members)
    }

    /// Removes the name of a segment on all nodes if it is gone on one. Returns whether no node has it any more.
    pub(super) fn spread_removal(&self, segment: SegmentId, members: &BTreeMap<Slot, SegmentUse>) -> bool {
        let mut named = members.iter().filter(|(_, member)| member.has_name == Some(true));
        members.values().any(|member| member.has_name == Some(false))
            && named.all(|(node, _)| self.order(*node, segment, SegmentOrder::RemoveName))
    }

    fn order(&self, node: Slot, segment: SegmentId, order: SegmentOrder) -> bool {
        self.peers
            .ask_within(node, &TendSegment { segment, order }, ANSWER_WITHIN)
            .unwrap_or(false)
    }

    fn tend(&self, segment: SegmentId, order: SegmentOrder) -> bool {
        let (Some(record), Some(state)) = (self.table.get(segment), self.state_of(segment)) else {
            return false;
        };
        match order {
            SegmentOrder::RemoveName => {
                let _changing = self.names.changing();
                self.shm.remove(record.memory).is_ok()
            }
            SegmentOrder::Fetch(runs) => {
                self.engine.fetch(segment, runs);
                true
            }
            SegmentOrder::FetchAll => {
                self.engine.fetch(segment, self.engine.lacking(segment));
                self.engine.is_whole(segment)
            }
            SegmentOrder::Forget => !self.is_used(&state) && self.retire(segment, || self.is_free(segment)),
            SegmentOrder::Own => {
                // System V memory that has lost its id cannot be attached again. It stays a segment while it is used.
                let has_id = self.table.with(segment, |row| row.attachment.is_some()) == Some(true);
                let may_end = has_id || !matches!(record.memory, Memory::SystemV(_));
                may_end
                    && self.programs.release_mutexes(segment)
                    && self.retire(segment, || self.engine.is_whole(segment))
            }
        }
    }

    /// Enters the stage `Ending`, unless the segment is pinned or `may_end` says no. Returns whether it did.
    fn retire(&self, segment: SegmentId, may_end: impl FnOnce() -> bool) -> bool {
        let retired = self.table.with(segment, |row| {
            if !row.is_pinned() && may_end() {
                row.record.stage = Stage::Ending;
            }
            row.record.stage == Stage::Ending
        });
        let is_retired = retired == Some(true) && self.enter(segment, Stage::Ending).is_ok();
        if is_retired {
            self.tidy_soon();
        }
        is_retired
    }

    /// Looks at all segments. Returns the pause before the next look.
    pub(super) fn tidy(self: &Arc<Self>) -> Duration {
        private::look(&self.programs);
        let mut pause = TIDY_EVERY;
        for state in self.engine.states() {
            let segment = state.id;
            let Some((stage, is_isolated)) = self.table.with(segment, |row| (row.record.stage, row.is_isolated)) else {
                continue;
            };
            let is_unknown = || self.is_member_on(state.manager, segment) == Some(false);
            if stage == Stage::Ending {
                let this = self.clone();
                if let Ok(Err(error)) = ATTACH.run(Subject::Object(segment.nonce), move || this.end(segment)) {
                    tracing::warn!(%segment, %error, "a segment has not ended yet");
                }
            } else if state.is_managed_here && !is_isolated {
                pause = pause.min(self.manage(segment).unwrap_or(TIDY_EVERY));
            } else if is_isolated || state.processes == 0 && self.engine.held(segment).is_empty() && is_unknown() {
                self.tend(segment, SegmentOrder::Forget);
            }
        }
        pause
    }

    /// Takes the next step for a segment that this node manages. Returns a pause if the step after it is due soon.
    fn manage(self: &Arc<Self>, segment: SegmentId) -> Option<Duration> {
        let polled_at = Instant::now();
        let members = self.poll(segment)?;
        if let Some(record) = self
            .table
            .get(segment)
            .filter(|it| it.stage == Stage::Adopting && members.len() > 1)
        {
            let (this, subject) = (self.clone(), Subject::Object(segment.nonce));
            ATTACH.run(subject, move || this.finish_adoption(record.memory)).ok()?;
        }
        let is_nameless = self.spread_removal(segment, &members);
        let mut users = members
            .iter()
            .filter(|(_, member)| member.unused.is_none())
            .map(|(node, _)| *node);
        let owner = users
            .next()
            .or((!is_nameless && members.len() > 1).then(|| self.heir_among(&members)));
        if let Some(owner) = owner {
            // A fetch takes the copies of all other nodes away, and a private mapping that is not attached yet would show holes.
            let (is_shared, table) = (users.next().is_some(), self.peers.members.table());
            let has_readers = is_shared && members.values().all(|it| it.users != SegmentUsers::Mappings);
            let others = members
                .iter()
                .filter(|(node, _)| **node != owner && !(has_readers && is_open(&table, **node)));
            let unused: Vec<_> = others
                .filter_map(|(_, member)| member.unused.clone())
                .flatten()
                .collect();
            if !unused.is_empty() {
                return self
                    .order(owner, segment, SegmentOrder::Fetch(unused))
                    .then_some(WHILE_FETCHING);
            }
            if is_shared || !self.order(owner, segment, SegmentOrder::FetchAll) {
                return None;
            }
        }
        let is_closing = self.table.with(segment, |row| {
            row.is_closing = row.joined_at < polled_at && !row.is_pinned();
            row.is_closing
        })?;
        if is_closing {
            let others = members
                .into_keys()
                .filter(|node| *node != self.here && Some(*node) != owner);
            self.close(segment, owner, others.collect());
            self.table.with(segment, |row| row.is_closing = false);
        }
        None
    }

    /// The member that gets memory with a name and no user.
    fn heir_among(&self, members: &BTreeMap<Slot, SegmentUse>) -> Slot {
        let table = self.peers.members.table();
        let named = members.iter().filter(|(_, member)| member.has_name == Some(true));
        let mut nodes = std::iter::once(self.here).chain(named.map(|(node, _)| *node));
        nodes.find(|node| is_open(&table, *node)).unwrap_or(self.here)
    }

    /// Tries the last two steps of ending a segment. `others` are the members except the owner and this node.
    fn close(&self, segment: SegmentId, owner: Option<Slot>, others: Vec<Slot>) {
        let is_at_rest = self.engine.with_manager(segment, Manager::pause) == Some(true);
        let is_free = owner == Some(self.here) || self.is_free(segment);
        // A page may have left the owner before the pause.
        let may_end =
            is_free && owner.is_none_or(|owner| is_at_rest && self.order(owner, segment, SegmentOrder::FetchAll));
        let forgets = |node: &Slot| may_end && self.order(*node, segment, SegmentOrder::Forget);
        let dismissed: Vec<Slot> = others.iter().copied().take_while(forgets).collect();
        if may_end && dismissed == others && owner.is_none_or(|owner| self.order(owner, segment, SegmentOrder::Own)) {
            self.table.with(segment, |row| row.record.stage = Stage::Ending);
            self.tidy_soon();
        } else if self.table.get(segment).is_some_and(|it| it.stage != Stage::Adopting) {
            self.engine.with_manager(segment, |manager| manager.resume(dismissed));
        }
    }
}
