//! What init keeps of segments.

use super::nest_shm::Name;
use dunlin_nest::Record;
use dunlin_pager::segments::Window;
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::SegmentId;
use serde::{Deserialize, Serialize};

/// A segment of this node. Its descriptors are the memory, the two parts of the journal, and the two ends of the pipe.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SegmentRecord {
    pub(super) segment: SegmentId,
    pub(super) memory: Memory,
    pub(super) bytes: u64,
    /// The name that the memory had when this node began to serve it.
    pub(super) name: Option<Name>,
    pub(super) stage: Stage,
}

/// How far a segment is on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// Its processes are being attached. No page may leave yet.
    Adopting,
    /// It is a replica that programs cannot find yet.
    Joining,
    /// Pages come and go.
    Shared,
    /// It is no segment any more for other nodes. What is left to do concerns only this one.
    Ending,
}

/// Has init pass the calls that open or map shared memory to the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Forwarding {}

impl Record for Forwarding {
    const KIND: &'static str = "shm-forwarding";
    const VERSION: u16 = 1;
}

impl Record for SegmentRecord {
    const KIND: &'static str = "segment";
    const VERSION: u16 = 3;
}

/// The address space of a process that uses a segment. Its descriptor is the userfaultfd.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SpaceRecord {
    pub(super) segment: SegmentId,
    pub(super) windows: Vec<Window>,
}

impl Record for SpaceRecord {
    const KIND: &'static str = "segment-space";
    const VERSION: u16 = 2;
}
