//! How busy processes and nodes are.
//!
//! Amounts of CPU are in thousandths of one CPU, so that they are the same on all machines and can be compared exactly.

use crate::ids::Pid;
use serde::{Deserialize, Serialize};

/// What a process or a node got of the CPUs in the last second or so, and what it wanted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuLoad {
    /// What it used.
    pub used: u32,
    /// What it would have used if it had never waited for a CPU.
    pub wanted: u32,
    /// How many of its threads waited for a CPU, on average, in thousandths of a thread.
    pub waiting: u32,
}

impl std::ops::AddAssign for CpuLoad {
    fn add_assign(&mut self, other: CpuLoad) {
        self.used = self.used.saturating_add(other.used);
        self.wanted = self.wanted.saturating_add(other.wanted);
        self.waiting = self.waiting.saturating_add(other.waiting);
    }
}

/// What a daemon has seen since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// The moves away from its node.
    pub moves: u64,
    /// The sum of their freezes, in microseconds.
    pub freeze_us: u64,
    /// The processes that have ended because a node died.
    pub losses: u64,
}

/// Whether nodes send programs away by themselves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Balancing {
    /// They do not.
    #[default]
    Off,
    /// They do not, and say what they would do.
    Advise,
    /// They do.
    On,
}

/// What a node has decided about a program, or why it has decided nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// When, in milliseconds since 1970. If it was repeated, the last time.
    pub at_ms: u64,
    /// How often in a row.
    pub times: u32,
    /// The name of the node.
    pub node: String,
    /// The program. `None` if it is about the whole node.
    pub pid: Option<Pid>,
    /// The decision and its numbers, as a clause without a subject: "moved to n2: …".
    pub text: String,
}

/// What a node has and what its programs want of it. Nodes tell each other, to decide who should run what.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// The CPUs that it has, in thousandths. Not 0.
    pub capacity: u32,
    /// The CPUs that its programs want, in thousandths.
    pub wanted: u32,
    /// Its memory in bytes. Not 0.
    pub memory_bytes: u64,
    /// The memory that is in use, in bytes.
    pub used_bytes: u64,
}

impl NodeLoad {
    /// The share of its CPUs that is wanted, in thousandths. Above 1000, somebody waits.
    pub fn pressure(&self) -> u32 {
        (u64::from(self.wanted) * 1000 / u64::from(self.capacity.max(1))).min(u64::from(u32::MAX)) as u32
    }

    /// The share of its memory that is in use, in thousandths.
    pub fn fullness(&self) -> u32 {
        (u128::from(self.used_bytes) * 1000 / u128::from(self.memory_bytes.max(1))).min(u128::from(u32::MAX)) as u32
    }

    /// The load with this process, too.
    pub fn with(self, wanted: u32, memory_bytes: u64) -> NodeLoad {
        NodeLoad {
            wanted: self.wanted.saturating_add(wanted),
            used_bytes: self.used_bytes.saturating_add(memory_bytes),
            ..self
        }
    }

    /// The load without this process.
    pub fn without(self, wanted: u32, memory_bytes: u64) -> NodeLoad {
        NodeLoad {
            wanted: self.wanted.saturating_sub(wanted),
            used_bytes: self.used_bytes.saturating_sub(memory_bytes),
            ..self
        }
    }
}
