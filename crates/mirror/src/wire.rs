//! What the owner's server and the standby tell each other. One connection lasts for one term.

use crate::image::Digest;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// That of these messages, and of the [orders](crate::control). A server outlives the daemon that has started it.
pub const VERSION: u32 = 1;

/// The size limit of a message, without the blocks of a write.
pub(crate) const MAX_FRAME: usize = 8 << 10;
/// So many bytes are compared at a time.
pub(crate) const BATCH: u64 = 8 << 20;
/// How often the standby says that it works, and after how long a silence the owner gives it up.
pub(crate) const BEAT_EVERY: Duration = Duration::from_millis(500);
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(3);

/// What the standby does, in the order of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlockStep {
    /// Writes at this offset so many bytes, which follow.
    Write(u64, u32),
    /// Syncs its disk, and confirms this number.
    Flush(u64),
    /// Tells the digests of so many bytes at this offset.
    Compare(u64, u32),
    /// The same as a flush. The copies are equal now, so it also stores that its image is whole.
    Complete(u64),
    /// Gives its image this larger size.
    Grow(u64),
}

/// What the standby answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlockReceipt {
    /// All writes before the flush with this number are on its disk.
    Flushed(u64),
    /// Answers [`BlockStep::Compare`].
    Digests(Vec<Digest>),
    /// It lives, and its disk does not hang.
    Beat,
}
