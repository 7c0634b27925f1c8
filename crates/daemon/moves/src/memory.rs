//! The memory that processes have on other nodes: after a move, or because they have lent it.
//!
//! - [`Keepers`] has the images that moves have left on this node.
//! - [`Arrivals`] serves the missing pages of the processes that have come here.
//! - [`borrowing`] sends pages of this node's programs away, and [`loans`] holds those of others.
//!
//! None knows the moves that are under way.

pub mod advice;
pub(crate) mod arrivals;
pub(crate) mod borrowing;
pub mod copies;
pub(crate) mod keepers;
pub(crate) mod loans;
pub(crate) mod offer;
pub(crate) mod shared;
pub(crate) mod userfaultfds;

pub use arrivals::Arrivals;
pub use keepers::Keepers;
