//! Finds out whether the holder of a robust mutex in a segment has died, on whatever node it was.

use super::{Sharing, ask_all};
use crate::peers::{Request, Services};
use dunlin_proto::ids::{Pid, SegmentId};
use dunlin_sys::procfs::ProcDir;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the mutexes are looked at. The nodes are asked about a holder that is seen twice in a row.
const EVERY: Duration = Duration::from_millis(200);
/// For how long after a departure a node does not call a thread absent. The destination may have answered before the
/// thread arrived there. Answers that are further apart than this are void.
const DOUBT_FOR: Duration = Duration::from_secs(1);

/// Asks whether a node has a thread that uses a segment.
#[derive(Debug, Serialize, Deserialize)]
struct FindHolder {
    segment: SegmentId,
    tid: Pid,
}

impl Request for FindHolder {
    const NAME: &'static str = "find holder";
    type Reply = HolderState;
}

/// The greatest answer of all nodes counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum HolderState {
    Absent,
    Unknown,
    Alive,
}

/// The holders that were seen at the last look.
#[derive(Default)]
pub(super) struct Suspects(BTreeSet<(SegmentId, u32)>);

impl Suspects {
    /// Releases the mutexes of dead holders. Returns the pause before the next call.
    pub(super) fn check(&mut self, sharing: &Sharing) -> Duration {
        let before = std::mem::take(&mut self.0);
        for state in sharing.engine.states() {
            let mut held = sharing.engine.robust_holders(state.id);
            self.0.extend(held.iter().map(|(_, holder)| (state.id, *holder)));
            held.retain(|(_, holder)| before.contains(&(state.id, *holder)));
            sharing.release(state.id, &held);
        }
        EVERY
    }
}

impl Sharing {
    pub(super) fn serve_holders(self: &Arc<Self>, services: &mut Services) {
        services.add(self, |sharing, _, FindHolder { segment, tid }| {
            Ok(sharing.holder_here(segment, tid))
        });
    }

    /// Releases the mutexes of dead holders now. Returns whether all holders were alive, so that the kernel can take over.
    pub(super) fn release_dead_holders(&self, segment: SegmentId) -> bool {
        self.release(segment, &self.engine.robust_holders(segment))
    }

    fn release(&self, segment: SegmentId, held: &[(u64, u32)]) -> bool {
        let mut states = BTreeMap::new();
        for (mutex, holder) in held {
            let state = states
                .entry(holder)
                .or_insert_with(|| self.holder_anywhere(segment, Pid(*holder as i32)));
            if *state == HolderState::Absent {
                self.engine.holder_died(segment, *mutex, *holder);
            }
        }
        states.values().all(|state| *state == HolderState::Alive)
    }

    fn holder_anywhere(&self, segment: SegmentId, tid: Pid) -> HolderState {
        let asked_at = Instant::now();
        let mut state = self.holder_here(segment, tid);
        if state == HolderState::Absent {
            let replies = ask_all(&self.peers, &FindHolder { segment, tid }, state, HolderState::Unknown);
            state = replies.into_iter().map(|(_, state)| state).fold(state, Ord::max);
        }
        match asked_at.elapsed() < DOUBT_FOR {
            true => state,
            false => state.max(HolderState::Unknown),
        }
    }

    fn holder_here(&self, segment: SegmentId, tid: Pid) -> HolderState {
        let Ok(host) = self.nest.host_pid(tid) else {
            return HolderState::Unknown;
        };
        let uses_it = |host: i32| self.segments_in(host).iter().any(|(used, _)| *used == segment);
        // A thread in a PID namespace of its own writes the TID that it has there.
        let has_it_inside = |process: i32| {
            let is_it = |host| {
                ProcDir::thread(process, host)
                    .status()
                    .is_ok_and(|status| status.ns_pids.last() == Some(&tid.0))
            };
            !self.shm.has_namespace(process, "pid")
                && uses_it(process)
                && ProcDir::process(process)
                    .threads()
                    .unwrap_or_default()
                    .into_iter()
                    .any(is_it)
        };
        if host.is_some_and(uses_it) || self.programs().into_iter().any(|(_, host)| has_it_inside(host)) {
            return HolderState::Alive;
        }
        match self.table.with(segment, |row| row.departed_at.elapsed() < DOUBT_FOR) {
            Some(true) => HolderState::Unknown,
            Some(false) | None => HolderState::Absent,
        }
    }
}
