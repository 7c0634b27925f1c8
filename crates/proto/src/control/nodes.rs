//! What commands say about a node that answers.

use super::DrainState;
use crate::load::{Counts, CpuLoad};
use serde::{Deserialize, Serialize};

/// A node of the cluster, as `dunlin nodes` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    /// The name of the node.
    pub name: String,
    /// The CPUs that its programs can use, in thousandths.
    pub cpus: u32,
    /// The load of its CPUs. It includes what runs beside the nest, unless the nest has a limit of its own.
    pub cpu: CpuLoad,
    /// The memory that its programs can use, in bytes.
    pub memory_bytes: u64,
    /// How much of it programs could still get without swapping, in bytes.
    pub available_bytes: u64,
    /// The number of processes that run there.
    pub processes: u32,
    /// It takes no programs in, because it is drained.
    #[serde(default)]
    pub is_drained: bool,
    /// How far that drain is. Only the answer to a command has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainState>,
    /// What its daemon has seen since it started.
    #[serde(default)]
    pub counts: Counts,
}
