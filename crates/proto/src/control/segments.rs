//! What users see of memory that processes on several nodes share.

use serde::{Deserialize, Serialize};

/// A segment, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRow {
    /// Identifies the segment on all nodes.
    pub id: String,
    /// What its programs know it as: a path, a System V id, or anonymous memory.
    pub name: String,
    /// Its length in bytes.
    pub bytes: u64,
    /// What has come to this node.
    pub traffic: SegmentTraffic,
}

/// The pages of a segment that have come to one node in the last full second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentTraffic {
    /// How many have come.
    pub pages_per_second: u32,
    /// The pages that nodes fight over most: the offset in bytes, and how often the page has come.
    pub contended: Vec<(u64, u32)>,
}
