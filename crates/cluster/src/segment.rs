//! Keeps the pages of a segment coherent. A segment is shared memory that processes on several nodes have mapped.
//!
//! One node may write a page, or any number of nodes may read it. So each page is sequentially consistent, as in Li and Hudak,
//! *Memory Coherence in Shared Virtual Memory Systems* (1989). The [`Manager`] of a segment decides who has each page. A
//! [`Member`] is a node with processes that use the segment.
//!
//! Each decision about a page is a *turn*, and turns have numbers. A message about an older turn than the last one that the
//! receiver knows is ignored. So messages may be lost, late, doubled and reordered.
//!
//! Messages and actions are about a [`PageRun`], and mean the same as one for each of its pages. A state machine splits a run
//! where the states of its pages differ.
//!
//! Daemons may die between any two actions. If the node of the manager dies, another node [takes over](Origin::Heir): it asks
//! the living members what they have of a page when somebody wants it.

mod manager;
mod member;
mod repeat;
mod runs;
mod sleepers;
mod watches;

pub use manager::{Entry, Manager, ManagerAction, Origin};
pub use member::{CloseWrites, Held, Member, MemberAction, Sent};
pub use runs::{LONGEST_RUN, PageRun, RunMap};
pub use sleepers::{SleeperAction, Sleepers, WordState};
pub use watches::{Watches, WordWatch};

use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The monotonic time since any fixed moment.
pub type Now = Duration;

/// What a node may do with a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// Other nodes may have the page, too. A write is a fault.
    Read,
    /// No other node has the page.
    Write,
}

/// A message about a run of pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageMsg {
    /// The number of the first page in the segment.
    pub page: u64,
    /// How many pages follow it.
    #[serde(default)]
    pub more: u16,
    /// The turn that the message belongs to.
    pub turn: u64,
    /// What is said.
    pub body: Body,
}

impl PageMsg {
    /// A message about a run of 1 to [`LONGEST_RUN`] pages.
    pub fn new(run: PageRun, turn: u64, body: Body) -> PageMsg {
        debug_assert!((1..=LONGEST_RUN).contains(&run.count()), "{run:?}");
        let (page, more) = (run.start, (run.count() - 1) as u16);
        PageMsg { page, more, turn, body }
    }

    /// Its pages.
    pub fn run(&self) -> PageRun {
        (self.page..self.page.saturating_add(1 + u64::from(self.more))).into()
    }

    /// The same message about other pages.
    pub fn about(&self, run: PageRun) -> PageMsg {
        PageMsg::new(run, self.turn, self.body)
    }

    /// Whether the state machines of a segment with this many pages may take it.
    pub fn fits(&self, pages: u64) -> bool {
        u64::from(self.more) < LONGEST_RUN && self.run().end <= pages
    }
}

/// The content of a [`PageMsg`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Member to manager: a thread waits for the page.
    Want(Access),
    /// Manager to member: remove the page, because another node will write it.
    Drop,
    /// Member to manager: the page is removed.
    Dropped,
    /// Manager to the page's owner: send the page to another member.
    Pass {
        /// The member that gets it.
        to: Slot,
        /// What that member may do with it.
        access: Access,
        /// Whether that member can read the page already, so that it needs no content.
        has_copy: bool,
    },
    /// Member to member: here is the page.
    Page {
        /// What the receiver may do with it.
        access: Access,
        /// Whether the content is sent along.
        has_content: bool,
    },
    /// Member to member: confirms [`Body::Page`].
    Received,
    /// Member to member: a new manager has already asked what is left, so the page comes too late. The sender keeps it.
    Refused,
    /// Manager to member: has the page come?
    HasCome,
    /// Member to manager: the page has come.
    Arrived,
    /// Manager to owner: no other node has the page any more, and the owner may write it.
    Alone,
    /// Manager to member, after the death of a node: which access is left? Everything before this turn is void.
    Settle,
    /// Member to manager: answers [`Body::Settle`].
    Settled(Option<Access>),
    /// Manager to member: the only copy was on a node that has died.
    Lost,
}
