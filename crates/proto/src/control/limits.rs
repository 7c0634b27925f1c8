//! Limits of CPU time, memory and tasks.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The most that the processes of a nest or of a run may use together. By default, as much as the machine has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Limits {
    /// CPU time in percent of one CPU. On a machine with 4 CPUs, 400 is no limit.
    #[serde(default)]
    pub cpu_percent: Option<u32>,
    /// Memory in bytes. The kernel kills one of the processes if they need more.
    #[serde(default)]
    pub memory_bytes: Option<u64>,
    /// Processes and threads. Only containers have this limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tasks: Option<u32>,
    /// Swap beside limited memory, in bytes. Only the containers of another runtime get any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swap_bytes: Option<u64>,
    /// How many bytes of other nodes' memory a run may use when its own run out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub borrow_bytes: Option<u64>,
    /// Whether each page that it lends is to have two holders. Otherwise it accepts one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_two_holders: bool,
}

impl Limits {
    /// The CPU time that a run may ask for.
    pub const CPU_PERCENT: RangeInclusive<u32> = 1..=102_400;
    /// The memory that a run may ask for. With less, the kernel may kill it before it has started.
    pub const MEMORY_BYTES: RangeInclusive<u64> = 4 << 20..=1 << 50;

    /// Whether anything is limited.
    pub fn is_set(self) -> bool {
        self != Limits::default()
    }

    /// The least number of holders that a run accepts for a lent page.
    pub fn holders(self) -> usize {
        if self.needs_two_holders { 2 } else { 1 }
    }

    /// Whether a run may ask for these.
    pub fn is_valid(self) -> bool {
        self.cpu_percent.is_none_or(|it| Self::CPU_PERCENT.contains(&it))
            && [self.memory_bytes, self.borrow_bytes]
                .iter()
                .flatten()
                .all(|it| Self::MEMORY_BYTES.contains(it))
            && (self.borrow_bytes.is_some() || !self.needs_two_holders)
            && self.tasks.is_none()
            && self.swap_bytes.is_none()
    }
}

/// The pages that a process has lent to other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lent {
    /// How many pages of 4 KiB. Most have two holders.
    pub pages: u64,
    /// How many of them each node holds, by its name.
    pub holders: BTreeMap<String, u64>,
    /// For how many pages its threads have waited on this node, since its daemon has served it.
    pub faults: u64,
}

/// The limits of one run. Its processes share them on each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Quota {
    /// Random.
    pub id: u64,
    /// At least one is set.
    pub limits: Limits,
}
