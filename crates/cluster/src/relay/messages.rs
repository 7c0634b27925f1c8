//! What the two sides of a relay tell each other.
//!
//! A position counts the bytes of one direction since the relay began. So bytes that are sent again do no harm.

use dunlin_proto::ids::Pid;
use dunlin_proto::stream::TtyState;
use serde::{Deserialize, Serialize};

/// Bytes that are written at once. No write of up to PIPE_BUF bytes lies in two chunks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Chunk(#[serde(with = "dunlin_proto::bytes")] pub Vec<u8>);

/// Consecutive bytes of a stream.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct Span {
    /// The position of the first byte.
    pub start: u64,
    /// The bytes, in order.
    pub chunks: Vec<Chunk>,
}

impl Span {
    /// The position after the last byte.
    pub(super) fn end(&self) -> u64 {
        self.start + self.chunks.iter().map(|chunk| chunk.0.len() as u64).sum::<u64>()
    }
}

/// How far the receiver of a stream is.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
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

/// What was sent through a unix socket and is no plain byte. A datagram or a packet counts as one byte of its relay.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct Enclosure {
    /// The position of the first byte that it belongs to.
    pub position: u64,
    /// The number of those bytes.
    pub length: u64,
    /// The datagram or the packet.
    #[serde(with = "dunlin_proto::bytes")]
    pub message: Vec<u8>,
    /// How many descriptors came with it. The receiver fetches them.
    pub descriptors: u8,
    /// The sender's PID, user and group, if its socket has recorded them.
    pub sender: Option<(Pid, u32, u32)>,
    /// From the origin: the name of the sending socket. To the origin: the addressee of an unconnected socket, which is an
    /// abstract name or the digits of a file's number. An abstract name begins with a zero byte.
    #[serde(with = "dunlin_proto::bytes")]
    pub name: Vec<u8>,
}

/// What the two [sides](super::Side) of a relay tell each other beside its bytes.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct Enclosures {
    /// They are repeated until their bytes are delivered, so the receiver stores none.
    pub list: Vec<Enclosure>,
    /// The messages before this position need not be repeated to the present daemon.
    pub known: u64,
    /// The settings of a terminal. A proxy sends them only if a program has changed them.
    pub settings: Option<TtyState>,
    /// The settings of the proxy before that change.
    #[serde(default)]
    pub settings_before: Option<TtyState>,
    /// The abstract names at which the origin has found no socket since the last exchange.
    #[serde(default)]
    pub closed_names: Vec<Vec<u8>>,
    /// The abstract name to which a program has connected its datagram socket. It is empty after AF_UNSPEC.
    #[serde(default)]
    pub peer: Option<Vec<u8>>,
}

/// Brings the output of a proxy to the origin, and asks for input.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct Exchange {
    /// The relay.
    pub id: u64,
    /// The sender's monotonic time. The origin refuses a request that is not later than its last one.
    pub sent_ns: u64,
    /// What the program has written.
    pub output: Span,
    /// Whether a full pipe or socket is enlarged for the output.
    pub is_urgent: bool,
    /// Whether the program has shut down receiving, and whether sending.
    pub shutdown: (bool, bool),
    /// How far the proxy is with the input.
    pub input: Receipt,
    /// The position up to which programs have read the input.
    pub read: u64,
    /// For how many bytes a program waits.
    pub wanted: u64,
    /// Whether the proxy has dropped its copies after `read`, so that others may read again.
    #[serde(default)]
    pub gives_back: bool,
    /// Whether an [`Update`] may follow the reply.
    #[serde(default)]
    pub takes_updates: bool,
    /// Whether so many bytes have passed that the relay should get larger pipes.
    #[serde(default)]
    pub is_fast: bool,
    /// The host adds them.
    #[serde(default)]
    pub enclosures: Option<Enclosures>,
}

/// The reply to an [`Exchange`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Exchanged {
    /// How far the origin is with the output.
    pub output: Receipt,
    /// Whether the output has no reader any more.
    pub is_broken: bool,
    /// What the program reads next.
    pub input: Span,
    /// The position up to which the input was taken out of the original. Later bytes are copies.
    pub taken: u64,
    /// What follows the input.
    pub supply: Supply,
    /// Whether the proxy gets copies.
    #[serde(default)]
    pub is_exclusive: bool,
    /// Whether the origin has enlarged its pipes, so that the proxy may follow.
    #[serde(default)]
    pub is_wide: bool,
    /// The host adds them.
    #[serde(default)]
    pub enclosures: Option<Enclosures>,
}

/// What the origin adds to its last reply without being asked. It takes nothing out of the original for that, so the next
/// reply makes up for an update that is dropped.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Update {
    /// The [`Exchange::sent_ns`] of that reply's request. After a later one, a position may mean another byte.
    pub after_ns: u64,
    /// How far the origin is with the output.
    pub output: Receipt,
    /// Further copies of the input.
    pub input: Span,
}

/// What else there is to read at the origin.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Supply {
    /// Nothing that must be asked for.
    #[default]
    Nothing,
    /// Bytes that others may read, too. They go to whoever waits for them.
    OnDemand,
    /// The end of the stream.
    End,
}
