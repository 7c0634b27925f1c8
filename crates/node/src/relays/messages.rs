//! The requests between the two sides of a relay.
//!
//! A position counts the bytes of one direction since the relay began. So a request that is repeated does no harm.

use crate::peers::Request;
use dunlin_process::relaying::Original;
use serde::{Deserialize, Serialize};

/// Asks the origin to keep a description for a new relay.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenRelay {
    pub(super) id: u64,
    pub(super) original: Original,
}

impl Request for OpenRelay {
    const NAME: &'static str = "relay-open";
    type Reply = ();
}

/// Tells the origin that a proxy is closed.
#[derive(Debug, Serialize, Deserialize)]
pub struct CloseRelay {
    pub(super) id: u64,
}

impl Request for CloseRelay {
    const NAME: &'static str = "relay-close";
    type Reply = ();
}

/// Tells a proxy that its original may have changed. The reply says whether the proxy exists.
#[derive(Debug, Serialize, Deserialize)]
pub struct WakeRelay {
    pub(super) id: u64,
}

impl Request for WakeRelay {
    const NAME: &'static str = "relay-wake";
    type Reply = bool;
}

/// Bytes that are written at once. No write of up to PIPE_BUF bytes lies in two chunks.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Chunk(#[serde(with = "dunlin_proto::bytes")] pub Vec<u8>);

/// Consecutive bytes of a stream.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Span {
    /// The position of the first byte.
    pub(super) start: u64,
    pub(super) chunks: Vec<Chunk>,
}

impl Span {
    /// Removes the bytes before a position.
    pub fn from(mut self, position: u64) -> Span {
        for Chunk(bytes) in &mut self.chunks {
            let known = position.saturating_sub(self.start).min(bytes.len() as u64);
            bytes.drain(..known as usize);
            self.start += known;
        }
        self.chunks.retain(|chunk| !chunk.0.is_empty());
        self
    }
}

/// How far the receiver of a stream is.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// The bytes before this position outlive the receiving daemon.
    pub(super) accepted: u64,
    /// The bytes before this position have reached the program's pipe or socket.
    pub(super) delivered: u64,
}

impl Receipt {
    /// Whether the receiver accepts more.
    pub fn has_room(self) -> bool {
        self.accepted == self.delivered
    }
}

/// Brings the output of a proxy to the origin, and asks for input. The reply is `None` if the relay has ended.
#[derive(Debug, Serialize, Deserialize)]
pub struct Exchange {
    pub(super) id: u64,
    /// The sender's monotonic time. The origin refuses a request that a later one has overtaken.
    pub(super) sent_ns: u64,
    pub(super) output: Span,
    /// Whether a full pipe or socket is enlarged for the output.
    pub(super) is_urgent: bool,
    /// Whether the program has shut down receiving, and whether sending.
    pub(super) shutdown: (bool, bool),
    pub(super) input: Receipt,
    /// The position up to which programs have read the input.
    pub(super) read: u64,
    /// For how many bytes a program waits.
    pub(super) wanted: u64,
}

impl Request for Exchange {
    const NAME: &'static str = "relay-exchange";
    type Reply = Option<Exchanged>;
}

/// The reply to an [`Exchange`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Exchanged {
    pub(super) output: Receipt,
    /// Whether the output has no reader any more.
    pub(super) is_broken: bool,
    pub(super) input: Span,
    /// The position up to which the input was taken out of the original. Later bytes are copies.
    pub(super) taken: u64,
    pub(super) supply: Supply,
}

/// What else there is to read at the origin.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Supply {
    /// Nothing that must be asked for.
    #[default]
    Nothing,
    /// Bytes that others may read, too. They go to whoever waits for them.
    OnDemand,
    /// The end of the stream.
    End,
}
