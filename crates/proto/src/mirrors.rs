//! Mirrors: volumes whose blocks are on two nodes. See docs/design/mirrors.md.

use crate::ids::Slot;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The sizes that a mirror can have.
pub const MIRROR_BYTES: RangeInclusive<u64> = 32 << 20..=4 << 40;

/// What the register has of a mirror, beside its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// The size of its image.
    pub bytes: u64,
    /// Whether it grows by itself, because nobody has named its size.
    pub grows: bool,
    /// Rises with each vote that makes a copy stale, and with each epoch.
    pub term: u64,
    /// The epoch that has begun when a node last took it without a move, or 0.
    pub seized: u64,
    /// The node whose copy is current too: it has each write that a flush has confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Slot>,
}

/// What a node's image of a mirror is. It is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageKind {
    /// The node mounts it, since this epoch. The file system tells whether it is the volume, or the copy of a move.
    Mounted {
        /// That epoch.
        since: u64,
    },
    /// The node does not mount it.
    Replica {
        /// The term in which it has last followed an owner, or 0 if it was changed since.
        term: u64,
        /// Whether it is like the disk of an owner after a power cut. It is not while it is being filled.
        is_whole: bool,
    },
}

/// What the server of a mounted image has of a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pairing {
    /// None. A flush needs only its own disk.
    Alone {
        /// The term of its last standby, or 0.
        last_term: u64,
    },
    /// It brings a copy up to date.
    Filling {
        /// The node of that copy.
        node: Slot,
        /// The term of the connection.
        term: u64,
    },
    /// Each flush waits for that copy.
    Paired {
        /// Its node.
        node: Slot,
        /// The term of the connection.
        term: u64,
    },
    /// It has lost the standby of this term. Flushes wait for a later term.
    Stalled {
        /// That term.
        term: u64,
    },
    /// Its own disk has failed. All requests wait.
    Broken,
    /// All requests fail.
    Failed,
}

impl Pairing {
    /// The term of the standby that it has or waits for.
    pub fn term(self) -> Option<u64> {
        match self {
            Pairing::Filling { term, .. } | Pairing::Paired { term, .. } | Pairing::Stalled { term } => Some(term),
            Pairing::Alone { .. } | Pairing::Broken | Pairing::Failed => None,
        }
    }

    /// What it becomes when its connection ends. The voters may call a paired copy current at any time.
    pub fn without_connection(self) -> Pairing {
        match self {
            Pairing::Filling { term, .. } => Pairing::Alone { last_term: term },
            Pairing::Paired { term, .. } => Pairing::Stalled { term },
            other => other,
        }
    }
}

/// Asks for a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorWish {
    /// Its size, unless the daemon is to choose one.
    pub bytes: Option<u64>,
}

/// What `dunlin volumes` tells of a mirror.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorRow {
    /// Its size.
    pub bytes: u64,
    /// The name of the node that has the second current copy.
    pub standby: Option<String>,
    /// The node that is getting that copy, and how many bytes are still to be compared.
    pub filling: Option<(String, u64)>,
    /// Why no node is getting it.
    pub hindrance: Option<String>,
}
