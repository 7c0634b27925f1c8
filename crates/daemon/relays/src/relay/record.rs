//! What init keeps of a proxy for the next daemon.

use crate::openers::Opener;
use dunlin_nest::Record;
use dunlin_process::relaying::{Inode, Original};
use dunlin_proto::ids::{Pid, SegmentId, Slot};
use dunlin_proto::stream::StreamRef;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::BorrowedFd;

/// Gives init a record, and the descriptors that its kind adds to those of the buffers.
pub(crate) type Store<'a> = &'a dyn Fn(ProxyRecord, &[BorrowedFd<'_>]) -> io::Result<()>;

/// Each of the last three fields belongs to one kind.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProxyRecord {
    pub id: u64,
    pub original: Original,
    pub near: Inode,
    pub segments: BTreeSet<SegmentId>,
    #[serde(default)]
    pub stream: Option<StreamRef>,
    #[serde(default)]
    pub writers: Vec<Pid>,
    /// The node that logs the output of a spread run.
    #[serde(default)]
    pub logger: Option<Slot>,
    #[serde(default)]
    pub openers: Vec<Opener>,
    #[serde(default)]
    pub stand_ins: Option<Vec<StandsFor>>,
}

impl Record for ProxyRecord {
    const KIND: &'static str = "relay-proxy";
    const VERSION: u16 = 3;
}

impl ProxyRecord {
    pub fn new(id: u64, (original, stream): (Original, Option<StreamRef>), near: Inode) -> ProxyRecord {
        ProxyRecord {
            id,
            original,
            near,
            segments: BTreeSet::new(),
            stream,
            writers: Vec::new(),
            logger: None,
            openers: Vec::new(),
            stand_ins: None,
        }
    }
}

/// What a stand-in is bound to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StandsFor {
    /// The name of a sender. Answers reach it only if that is abstract.
    Sender(Vec<u8>),
    /// The file with this number, for one datagram or as the peer.
    File(u64),
}
