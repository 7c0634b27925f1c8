//! The positions and receipts of a relayed pipe or socket. See docs/design/relays.md.
//!
//! A [`Pump`] at the proxy sends an [`Exchange`], and the [`Origin`] answers it. An [`Update`] may follow the answer.
//! Neither side has state that a later daemon needs.
//! They reach pipes, programs and the network only through [`Side`], [`PumpHost`] and [`OriginHost`]. Each call
//! of those is one effect, and the daemon may be killed between any two.

mod buffers;
mod messages;
mod origin;
mod pump;

pub use buffers::{Buffer, Side, Sizes, receipt, taken};
pub use messages::{Chunk, Enclosure, Enclosures, Exchange, Exchanged, Receipt, Span, Supply, Update};
pub use origin::{Access, News, Origin, OriginHost};
pub use pump::{End, Near, Next, Pump, PumpHost};

/// What the moved process does with the description. With a listening socket, it does neither.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Directions {
    /// Whether bytes go to the process. They are its *input*.
    pub reads: bool,
    /// Whether bytes come from the process. They are its *output*.
    pub writes: bool,
}
