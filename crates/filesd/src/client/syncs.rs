//! Makes writes durable for which the kernel sends no FUSE_FSYNC. See "Durability" in docs/design/volumes.md.

use super::View;
use super::callers::Caller;
use dunlin_files::wire::{FileAnswer, FileCall, ROOT, SyncReach};
use rustix::fs::OFlags;
use rustix::io::{Errno, Result};

/// What must be on the disk when a write returns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Durability {
    #[default]
    Nothing,
    Data,
    DataAndAttributes,
}

impl Durability {
    /// The kernel turns RWF_DSYNC and RWF_SYNC into these flags (`fuse_write_flags`). O_DSYNC is one of O_SYNC's two bits.
    pub fn of(flags: OFlags) -> Durability {
        if flags.contains(OFlags::SYNC) {
            Durability::DataAndAttributes
        } else if flags.intersects(OFlags::SYNC | OFlags::DIRECT) {
            Durability::Data
        } else {
            Durability::Nothing
        }
    }

    /// The call that must follow a write to an opening, which gives so much by itself.
    pub fn call_after(self, opening: u64, given: Durability) -> Option<FileCall> {
        (self > given).then_some(FileCall::Sync {
            opening,
            is_data_only: self == Durability::Data,
            reach: None,
        })
    }
}

impl View {
    /// See [`Order::Sync`](dunlin_files::control::Order::Sync).
    pub fn sync(&self, node: Option<u64>, thread: u32) -> Result<()> {
        let mut caller = Caller::NOBODY;
        caller.thread = thread;
        self.write_back_mappings();
        let ask = |call| self.lanes.ask(None, call, &mut || caller.is_gone());
        // With O_DIRECT, the server takes no lease.
        let flags = (OFlags::DIRECT | OFlags::NONBLOCK).bits();
        let (opened, reach) = match node.map(|node| ask(FileCall::Open { node, flags })) {
            Some(Ok(opened)) => (opened, Some(SyncReach::FileSystem)),
            // The server has lost its files, and perhaps the writes.
            Some(Err(Errno::IO | Errno::STALE)) => return Err(Errno::IO),
            Some(Err(_)) | None => (ask(FileCall::Open { node: ROOT, flags })?, Some(SyncReach::All)),
        };
        let FileAnswer::Opened(opening, _) = opened else {
            return Err(Errno::IO);
        };
        let synced = ask(FileCall::Sync {
            opening,
            is_data_only: false,
            reach,
        });
        self.undo(&opened);
        synced.map(drop)
    }
}
