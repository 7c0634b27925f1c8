//! The requests between the two sides of a relay.

use dunlin_cluster::relay::Update;
use dunlin_peers::{Request, request};
use dunlin_process::descriptors::passed::PassedFile;
use dunlin_process::descriptors::template::Template;
use dunlin_process::relaying::{Original, Role};
use dunlin_proto::stream::StreamRef;
use serde::{Deserialize, Serialize};

pub use dunlin_cluster::relay::{Exchange, Exchanged};

/// Asks the origin to keep a description for a new relay.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenRelay {
    pub(super) id: u64,
    pub(super) original: Original,
    /// The user of the moving process, unless that is the original's owner.
    #[serde(default)]
    pub(super) courier: Option<u32>,
}

request!(OpenRelay, "relay-open", ());

/// Like [`OpenRelay`], for a pipe of a run. The reply is `false` if the stream has ended.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenStream {
    pub(super) id: u64,
    pub(crate) stream: StreamRef,
    pub(crate) role: Role,
    /// The position of the next output. It is not 0 if the origin has lost the relay in a reboot.
    pub(super) position: u64,
}

request!(OpenStream, "relay-open-stream", bool);

/// Tells the origin that a proxy is closed.
#[derive(Debug, Serialize, Deserialize)]
pub struct CloseRelay {
    pub(super) id: u64,
    /// A program has closed the socket with nothing unread, and has not taken it to another node.
    #[serde(default)]
    pub(super) has_read_all: bool,
    /// Whether a program's close has reset its TCP proxy, if that is known.
    #[serde(default)]
    pub(super) is_reset: Option<bool>,
}

request!(CloseRelay, "relay-close", ());

/// Tells a proxy that its original may have changed. The reply says whether the proxy exists.
#[derive(Debug, Serialize, Deserialize)]
pub struct WakeRelay {
    pub(super) id: u64,
    /// It saves the proxy an exchange.
    #[serde(default)]
    pub(super) update: Option<Update>,
}

request!(WakeRelay, "relay-wake", bool);

/// Asks for one descriptor of a message. The reply has its open flags, or the reason why it cannot cross.
#[derive(Debug, Serialize, Deserialize)]
pub struct FetchDescriptor {
    pub(super) relay: u64,
    pub(super) position: u64,
    pub(super) index: u8,
    /// The id of its own relay, if it needs one.
    pub(super) id: u64,
}

impl Request for FetchDescriptor {
    const NAME: &'static str = "relay-descriptor";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = Result<(PassedObject, u32), String>;
}

/// How the other node gets it.
#[derive(Debug, Serialize, Deserialize)]
pub enum PassedObject {
    /// The export exists.
    Relayed(Original, Template),
    /// It needs no relay.
    File(PassedFile),
}
