//! Finds shared memory on other nodes for shm_open(3), sem_open(3) and shmat(2).
//!
//! If this node does not have the name, it asks all others. The one that has it makes a segment of the memory, and this node
//! joins. Then the kernel carries the call out on the replica.
//! [`dunlin_cluster::search`] keeps two nodes from creating the same name.

use super::Names;
use crate::ask_all;
use dunlin_cluster::search::{Answer, Rules, Verdict};
use dunlin_peers::request;
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::rights::Rights;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;

/// Asks whether a node has memory with a name.
#[derive(Debug, Serialize, Deserialize)]
pub struct FindMemory {
    pub key: MemoryKey,
    /// The rights of the process that wants to use the memory. `None` if it only must not exist.
    pub rights: Option<Rights>,
    /// Whether the sender's kernel has checked the permissions of a stub.
    #[serde(default)]
    pub is_checked: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum MemoryKey {
    /// A path below /dev/shm.
    File(Vec<u8>),
    /// An id of System V shared memory.
    SystemV(i32),
}

request!(FindMemory, "find memory", FoundMemory);

/// The greatest answer of all nodes counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FoundMemory {
    Nothing,
    /// A node has not answered.
    Unknown,
    /// The memory is being created, or cannot be shared at the moment.
    Busy,
    /// It exists, and the process may not both read and write it, or one of the two nests is native.
    Denied,
    /// It is this segment, with this manager.
    Segment(SegmentId, Slot),
}

impl Names {
    /// Whether a program of this node may be about to create the name.
    pub fn is_reserved(&self, key: &MemoryKey) -> bool {
        matches!(key, MemoryKey::File(name) if self.searches.is_reserved(name))
    }

    /// Has this node `join` the memory if another one has it. Returns its segment, if it is one. With `creates`, the caller
    /// creates the name if nobody has it.
    pub fn look_up(
        &self,
        wanted: &FindMemory,
        creates: bool,
        find_here: impl Fn() -> Result<Option<Memory>, FoundMemory>,
        join: impl Fn(SegmentId, Slot) -> io::Result<()>,
    ) -> Result<Option<SegmentId>, Errno> {
        let name = match &wanted.key {
            MemoryKey::File(name) => Some(name),
            MemoryKey::SystemV(_) => None,
        };
        let rules = wanted.rights.as_ref().map_or(Rules::NEW_MEMORY, |_| Rules::MEMORY);
        let mut rounds = self.searches.begin(rules, name.filter(|_| creates).cloned());
        loop {
            let replies = match find_here() {
                Ok(Some(memory)) => return Ok(self.table.of_memory(memory).map(|record| record.segment)),
                Ok(None) => ask_all(&self.peers, wanted),
                Err(busy) => vec![(self.peers.own(), Some(busy))],
            };
            let best = replies.iter().filter_map(|(_, found)| *found).max();
            if let Some(FoundMemory::Segment(segment, manager)) = best {
                match join(segment, manager) {
                    Ok(()) => return Ok(Some(segment)),
                    Err(error) => tracing::info!(%segment, %error, "memory of another node cannot be opened yet"),
                }
            } else if best == Some(FoundMemory::Denied) {
                return Err(Errno::ACCESS);
            }
            let answer = |&(node, found): &(Slot, Option<FoundMemory>)| match found {
                Some(FoundMemory::Nothing) => (node, Answer::Free),
                Some(FoundMemory::Unknown) | None => (node, Answer::Silent),
                Some(FoundMemory::Busy | FoundMemory::Denied | FoundMemory::Segment(..)) => (node, Answer::Busy),
            };
            match rounds.decide(&replies.iter().map(answer).collect::<Vec<_>>()) {
                Some(Verdict::Absent | Verdict::Create) => return Ok(None),
                Some(Verdict::TimedOut) => return Err(Errno::BUSY),
                None => {}
            }
        }
    }
}
