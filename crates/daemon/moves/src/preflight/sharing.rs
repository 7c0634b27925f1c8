//! Makes segments of the memory that moving processes will reach by paging.

use crate::asker::Asker;
use crate::outcome::MoveOutcome;
use crate::preflight::Preflight;
use crate::requests::GetClocks;
use dunlin_peers::failure::failure;
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::{Pid, SegmentId, Slot};
use dunlin_shm::{Candidate, WriteRate};
use std::collections::BTreeSet;
use std::time::Instant;

impl Preflight {
    /// The memory of these processes that must be a segment when they move. Fails with what is in the way.
    pub(crate) fn memory_to_share(
        &self,
        process_set: &[(Pid, i32)],
        tree: bool,
    ) -> Result<Vec<Candidate>, MoveOutcome> {
        let candidates = self.segments.candidates(process_set, tree);
        MoveOutcome::refuse(candidates.iter().flat_map(|one| one.obstacles.clone()).collect())?;
        Ok(candidates)
    }

    /// Makes segments of [that memory](Preflight::memory_to_share), and returns them. Without `may_split`, memory that
    /// others here use stays as it is, and is an obstacle.
    pub(crate) fn share_memory(
        &self,
        process_set: &[(Pid, i32)],
        tree: bool,
        may_split: bool,
    ) -> Result<Vec<SegmentId>, MoveOutcome> {
        let root = process_set.first().map_or(Pid(0), |(pid, _)| *pid);
        let mut segments = Vec::new();
        for candidate in self.memory_to_share(process_set, tree)? {
            if !may_split && !candidate.staying.is_empty() {
                continue;
            }
            segments.push(self.segments.share(&candidate).map_err(|error| {
                let message = format!("process {root} was not moved: its shared memory cannot be served: {error}");
                let hint = (!tree).then_some("move the whole tree (--tree)");
                MoveOutcome::because(error, failure(FailureKind::MoveFailed, message, hint))
            })?);
        }
        Ok(segments)
    }

    /// What a user should know before a process, or its tree, leaves others that share its memory.
    pub fn sharing_notes(&self, pid: Pid, to: Option<Slot>, tree: bool, asker: Asker) -> Vec<String> {
        let mut shared = self
            .segments
            .candidates(&self.process_set(pid, tree, asker).unwrap_or_default(), tree);
        shared.retain(|candidate| !candidate.staying.is_empty());
        let others: BTreeSet<&Pid> = shared.iter().flat_map(|candidate| &candidate.staying).collect();
        let others = match (others.first(), others.len()) {
            (None, _) => return Vec::new(),
            (Some(first), 1) => format!("process {first}, which stays"),
            (Some(first), all) => format!("process {first} and {} more, which stay", all - 1),
        };
        let took = match to.and_then(|to| self.round_trip_us(to)) {
            Some(us) => format!("; a round trip to that node takes {us} µs"),
            None => String::new(),
        };
        let WriteRate {
            pages_per_second,
            hot_pages,
        } = WriteRate::measure(&shared);
        let warning = format!(
            "sharing may be slow: the memory has at least {pages_per_second:.0} changed pages a second, and {hot_pages} of its \
             pages changed all the time; move all its processes together (--tree) if both sides use those"
        );
        let note =
            format!("it shares memory with {others}: a page that both sides use goes over the network each time{took}");
        [note].into_iter().chain((hot_pages > 0).then_some(warning)).collect()
    }

    /// The shortest of a few requests to a node, in microseconds.
    fn round_trip_us(&self, to: Slot) -> Option<u128> {
        let ask = |_| {
            let asked_at = Instant::now();
            self.tasks
                .peers
                .ask(to, &GetClocks)
                .ok()
                .map(|_| asked_at.elapsed().as_micros())
        };
        (0..8).map_while(ask).min()
    }
}
