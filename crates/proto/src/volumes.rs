//! Volumes: directories that change their node along with their programs. See docs/design/volumes.md.

use crate::ids::{MoveId, Pid, Slot};
use crate::mirrors::{Mirror, MirrorRow, MirrorWish};
use serde::{Deserialize, Serialize};

/// A random number below 2^63.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VolumeId(pub u64);

/// What the register has of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// It differs from that of an earlier volume at the same path.
    pub id: VolumeId,
    /// The user who has made it.
    pub uid: u32,
    /// The groups of that user, the primary one first.
    pub groups: Vec<u32>,
    /// The node that has its files.
    pub owner: Slot,
    /// How many votes on the owner there have been. Before the first, the owner takes whatever the directory has.
    pub epoch: u64,
    /// `None` for a plain volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<Mirror>,
}

/// What a node has of a volume on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyKind {
    /// The files are in the directory itself.
    Live,
    /// The copy has all that the owner had when it stopped its programs for an [`Offer`], and is durable.
    Whole,
    /// What is set aside may be old, incomplete or nothing.
    Old,
}

/// What a node's file service does for a volume. A power cut makes it idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeRole {
    /// It answers no calls.
    Idle,
    /// It answers the calls of all nodes.
    Serving,
    /// It holds the calls, because the copy of this node has become the volume.
    Given(Slot),
}

/// A move that may take a volume along. The owner stores it before the freeze, and the destination with its whole copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The move, whose source is the owner.
    pub by: MoveId,
    /// Its destination.
    pub to: Slot,
}

/// The part that a node has in a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// It is stored.
    pub copy: CopyKind,
    /// The epoch in which the copy got its kind. A node that has just got the volume is one ahead of the register.
    pub epoch: u64,
    /// It is stored.
    pub offer: Option<Offer>,
    /// It is not stored.
    pub role: VolumeRole,
}

/// What `dunlin volumes` asks for. Paths are absolute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeRequest {
    /// The answer is `Volumes`: all for root, else those of the caller.
    List,
    /// Has a directory follow a program that runs. The answer is `Done`.
    Add(Pid, String),
    /// Makes a directory a volume, unless it is one. The answer is `Volumes`, without rows.
    Define(String, Option<MirrorWish>),
    /// Removes the old copies of one volume, or of all. The answer is `Volumes`, with those that were pruned.
    Prune(Option<String>),
    /// Makes a volume a plain directory of its owner. The answer is `Volumes`, with its last row.
    Release(String),
    /// Makes an unused plain volume, or a directory, a mirror. The answer is `Volumes`, with its row.
    Mirror(String, MirrorWish),
    /// Has the stale copy on the node with this name take over from a dead owner. The answer is `Volumes`, with its row.
    Force(String, String),
    /// Gives a mirror this larger size. The answer is the same.
    Grow(String, u64),
    /// Fails unless both copies of a mirror are equal. The answer is the same.
    Scrub(String),
    /// The answer is `Volumes`, with what the register has of the caller's mirrors. No other node is asked.
    Copies,
}

/// One volume of `dunlin volumes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRow {
    /// The directory.
    pub path: String,
    /// The name of its user.
    pub user: String,
    /// The name of the node that has its files.
    pub node: String,
    /// Whether that node answers calls.
    pub is_served: bool,
    /// The node to which it is being copied, and how many bytes are left.
    pub copying: Option<(String, u64)>,
    /// The first processes of the runs that it follows.
    pub programs: Vec<Pid>,
    /// The names of the nodes that have an old copy.
    pub old_copies: Vec<String>,
    /// What is wrong, each with the name of a node.
    pub faults: Vec<(String, String)>,
    /// `None` for a plain volume.
    #[serde(default)]
    pub mirror: Option<MirrorRow>,
}
