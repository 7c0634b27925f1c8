//! The requests between the origin of a queue and the nodes with stand-ins. Each may be repeated.
//!
//! Times are those of the custodian's monotonic clock, which outlives its daemon.

use dunlin_peers::request;
use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};

/// What poll(2) tells about a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FillLevel {
    /// It is only writable.
    Empty,
    /// It is readable and writable.
    Partial,
    /// It is only readable.
    Full,
}

/// The level of a queue at some time.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct LevelReading {
    pub(super) level: FillLevel,
    pub(super) at_ns: u64,
    /// The custodian's epoch. Times of two epochs may be from two clocks.
    #[serde(default)]
    pub(super) epoch: u64,
}

/// Asks for the level of an export. The reply is `None` if there is no such export.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReadQueue {
    pub(super) id: u64,
    /// The maker. `None` means the called node.
    #[serde(default)]
    pub(super) origin: Option<Slot>,
}

request!(ReadQueue, "queue read", Option<LevelReading>);

/// Waits a while for any export to change. The caller may get more stand-ins meanwhile.
#[derive(Debug, Serialize, Deserialize)]
pub struct WatchQueues {
    /// The exports for which the caller has stand-ins.
    pub(super) ids: Vec<u64>,
    pub(super) since_ns: u64,
    /// The maker. `None` means the called node.
    #[serde(default)]
    pub(super) origin: Option<Slot>,
}

request!(WatchQueues, "queue watch", QueueChanges);

/// The reply to [`WatchQueues`].
#[derive(Debug, Serialize, Deserialize)]
pub struct QueueChanges {
    pub(super) readings: Vec<(u64, LevelReading)>,
    /// Those of the ids that name no export.
    pub(super) lost: Vec<u64>,
    pub(super) until_ns: u64,
}

/// Asks a node for which exports it has stand-ins.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListStandIns;

request!(ListStandIns, "queue stand-ins", Vec<u64>);

/// Asks a node whether one of its processes waits for a notification of a queue.
#[derive(Debug, Serialize, Deserialize)]
pub struct IsQueueAwaited {
    pub(super) origin: Slot,
    pub(super) id: u64,
}

request!(IsQueueAwaited, "queue awaited", bool);
