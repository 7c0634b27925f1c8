//! The requests between the two sides of a relay.
//!
//! A position counts the bytes of one direction since the relay began. So a request that is repeated does no harm.

use crate::peers::Request;
use dunlin_process::relaying::Original;
use serde::{Deserialize, Serialize};

/// Asks the origin to keep a description for a new relay.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OpenRelay {
    pub id: u64,
    pub original: Original,
}

impl Request for OpenRelay {
    const NAME: &'static str = "relay-open";
    type Reply = ();
}

/// Tells the origin that a proxy is closed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CloseRelay {
    pub id: u64,
}

impl Request for CloseRelay {
    const NAME: &'static str = "relay-close";
    type Reply = ();
}

/// Tells a proxy that its original may have changed. The reply says whether the proxy exists.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WakeRelay {
    pub id: u64,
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
    pub start: u64,
    pub chunks: Vec<Chunk>,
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
    pub accepted: u64,
    /// The bytes before this position have reached the program's pipe or socket.
    pub delivered: u64,
}

impl Receipt {
    /// Whether the receiver accepts more.
    pub fn has_room(self) -> bool {
        self.accepted == self.delivered
    }
}

/// Brings the output of a proxy to the origin, and asks for input. The reply is `None` if the relay has ended.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Exchange {
    pub id: u64,
    /// The sender's monotonic time. The origin refuses a request that a later one has overtaken.
    pub sent_ns: u64,
    pub output: Span,
    /// Whether a full pipe or socket is enlarged for the output.
    pub is_urgent: bool,
    /// Whether the program has shut down receiving, and whether sending.
    pub shutdown: (bool, bool),
    pub input: Receipt,
    /// The position up to which programs have read the input.
    pub read: u64,
    /// For how many bytes a program waits.
    pub wanted: u64,
}

impl Request for Exchange {
    const NAME: &'static str = "relay-exchange";
    type Reply = Option<Exchanged>;
}

/// The reply to an [`Exchange`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Exchanged {
    pub output: Receipt,
    /// Whether the output has no reader any more.
    pub is_broken: bool,
    pub input: Span,
    /// The position up to which the input was taken out of the original. Later bytes are copies.
    pub taken: u64,
    pub supply: Supply,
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
