//! The memory of processes that have moved, until all of it has followed them.
//!
//! - [`Keepers`] has the images that moves have left on this node.
//! - [`Arrivals`] serves the missing pages of the processes that have come here.
//!
//! Neither knows the moves that are under way.

pub mod advice;
pub(crate) mod arrivals;
pub mod copies;
pub(crate) mod keepers;
pub(crate) mod offer;
pub(crate) mod shared;
pub(crate) mod userfaultfds;

pub use arrivals::Arrivals;
pub use keepers::Keepers;
