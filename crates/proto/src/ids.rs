//! The identifiers of the cluster: nodes by slot, processes by PID, moves, images and runs.
//!
//! A PID tells which node gave it out ([`Modulus::home`]).

use serde::{Deserialize, Serialize};
use std::fmt;

/// A node's number in the cluster, below the modulus. Messages name nodes by slot, people name them by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(pub u16);

impl Slot {
    /// The first slot of a *witness*, a member that only votes. No process has its home there, because a modulus is at most
    /// 1,024.
    pub const FIRST_WITNESS: Slot = Slot(1024);

    /// Whether this is the slot of a witness.
    pub fn is_witness(self) -> bool {
        self >= Slot::FIRST_WITNESS
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "slot {}", self.0)
    }
}

/// A PID or TID inside the nests, as programs see it. It is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Pid(pub i32);

impl fmt::Display for Pid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The highest PID that every node uses for itself. Processes with PIDs up to this one never move.
pub const LAST_OWN_PID: i32 = 100;

/// The cluster's modulus M, fixed when the cluster is created. The node with slot s gives out only PIDs p with `p mod M
/// == s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Modulus(pub u16);

impl Default for Modulus {
    fn default() -> Self {
        Modulus(64)
    }
}

impl Modulus {
    /// The slot of the node that gave `pid` out; `None` for PIDs up to [`LAST_OWN_PID`].
    pub fn home(self, pid: Pid) -> Option<Slot> {
        (pid.0 > LAST_OWN_PID).then(|| Slot((pid.0 % i32::from(self.0)) as u16))
    }
}

/// Orders the news about where a process is: news with an older incarnation is dropped. Every committed or aborted move
/// raises it.
///
/// The upper 48 bits count the commits, the low 16 bits the aborts since the last commit. So a commit outranks any
/// number of aborts. This matters because a process that moves as part of a tree is moved by the decision of another
/// home, which may not know of all aborts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// The incarnation after a committed move.
    pub fn after_commit(self) -> Self {
        Incarnation(((self.0 >> 16) + 1) << 16)
    }

    /// The first incarnation after this many committed moves.
    pub fn after_commits(commits: u64) -> Self {
        Incarnation(commits << 16)
    }

    /// The number of committed moves.
    pub fn commits(self) -> u64 {
        self.0 >> 16
    }

    /// The last incarnation with this number of committed moves. The table keeps it of a process that has ended.
    pub fn ended(self) -> Self {
        Incarnation(self.0 | 0xffff)
    }

    /// The incarnation after an aborted move.
    pub fn after_abort(self) -> Self {
        Incarnation(self.0 + 1)
    }
}

/// One attempt to move a process, or a tree of them. No two attempts in the cluster have the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MoveId {
    /// The node that the process leaves.
    pub source: Slot,
    /// Drawn at random by the source when the attempt starts.
    pub nonce: u64,
}

impl fmt::Display for MoveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}-{:016x}", self.source.0, self.nonce)
    }
}

/// The pages of one process that one move left behind on one node, or a [loan](ImageId::loan).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ImageId {
    /// The node that holds the pages.
    pub holder: Slot,
    /// Drawn at random by the holder.
    pub nonce: u64,
}

impl ImageId {
    /// Marks the holder of a loan. No slot has this bit.
    const LOAN: u16 = 1 << 15;

    /// The id of pages that a program has lent to these nodes, which may be the same. It has 48 bits of `random`.
    pub fn loan([first, second]: [Slot; 2], random: u64) -> ImageId {
        ImageId {
            holder: Slot(first.0 | Self::LOAN),
            nonce: u64::from(second.0) << 48 | random >> 16,
        }
    }

    /// Whether its pages stay where they are until the program needs them.
    pub fn is_loan(self) -> bool {
        self.holder.0 & Self::LOAN != 0
    }

    /// The nodes that have each of its pages.
    pub fn holders(self) -> impl Iterator<Item = Slot> {
        let (first, second) = (Slot(self.holder.0 & !Self::LOAN), Slot((self.nonce >> 48) as u16));
        std::iter::once(first).chain((self.is_loan() && second != first).then_some(second))
    }
}

/// Shared memory that processes on several nodes may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SegmentId {
    /// The node that decides where its pages are.
    pub manager: Slot,
    /// Drawn at random by the manager.
    pub nonce: u64,
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}-{:016x}", self.manager.0, self.nonce)
    }
}

/// One `dunlin run`. The other ends of its standard streams are on the node that started it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunId {
    /// The node that started it.
    pub origin: Slot,
    /// Drawn at random by the origin.
    pub nonce: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pid_names_its_home() {
        let m = Modulus(64);
        assert_eq!(m.home(Pid(129)), Some(Slot(1)));
        assert_eq!(m.home(Pid(128)), Some(Slot(0)));
        assert_eq!(m.home(Pid(100)), None);
        assert_eq!(m.home(Pid(101)), Some(Slot(37)));
    }
}
