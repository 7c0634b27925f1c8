//! The requests between the two sides of a relay.

use crate::peers::Request;
use dunlin_process::relaying::Original;
use serde::{Deserialize, Serialize};

pub use dunlin_cluster::relay::{Exchange, Exchanged};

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

/// The reply is `None` if the relay has ended.
impl Request for Exchange {
    const NAME: &'static str = "relay-exchange";
    type Reply = Option<Exchanged>;
}
