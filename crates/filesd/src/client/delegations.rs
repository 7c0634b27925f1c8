//! Asks for the delegation of a file that this node writes and often reads, and then answers reads from its [blocks](super::blocks).

use super::View;
use super::blocks::{MAX_LENGTH, Written};
use super::callers::Caller;
use dunlin_files::wire::{FileAnswer, FileCall};
use rustix::io::{Errno, Result};
use std::sync::Arc;
use std::time::Instant;

/// A change of content that is under way. Keep it until the server has answered, also if its caller is killed.
pub(super) struct Changing<'a> {
    view: &'a View,
    node: Option<u64>,
}

impl View {
    /// For a read that bypasses the page cache.
    pub(super) fn read_blocks(
        self: &Arc<Self>,
        caller: Caller,
        (node, handle): (u64, u64),
        (offset, length): (u64, u32),
        done: impl FnOnce(&View, Result<FileAnswer>),
    ) {
        let opening = self.opening(handle);
        let read = |offset, length| FileCall::Read {
            opening,
            offset,
            length,
        };
        let found = (length as usize <= MAX_LENGTH).then(|| {
            self.count_read(node, handle);
            self.caches
                .ledger()
                .blocks
                .read(node, offset..offset.saturating_add(length.into()))
        });
        let fetch = match found.flatten() {
            None => return self.call(caller, None, read(offset, length), done),
            Some(Ok(bytes)) => return done(self, Ok(FileAnswer::Bytes(bytes))),
            Some(Err(fetch)) => fetch,
        };
        let start = fetch.range.start;
        self.call(
            caller,
            None,
            read(start, (fetch.range.end - start) as u32),
            |view, mut result| {
                if let Ok(FileAnswer::Bytes(bytes)) = &mut result {
                    view.caches.ledger().blocks.fill(node, &fetch, bytes);
                    bytes.drain(..bytes.len().min((offset - start) as usize));
                    bytes.truncate(length as usize);
                }
                done(view, result);
            },
        );
    }

    pub(super) fn begin_change(&self, node: u64) -> Changing<'_> {
        self.caches.ledger().blocks.begin_change(node);
        Changing {
            view: self,
            node: Some(node),
        }
    }

    fn count_read(self: &Arc<Self>, node: u64, handle: u64) {
        // A description that has stayed may have a lease, which a delegation would break.
        let has_stayed = self.state().shared_offsets.contains(&handle);
        if has_stayed || !self.caches.ledger().wants_delegation(node) {
            return;
        }
        self.want_caches();
        let view = self.clone();
        dunlin_files::spawn("delegation", move || {
            let answer = view.ask(FileCall::Delegate(view.opening(handle)));
            let mut ledger = view.caches.ledger();
            ledger
                .blocks
                .answered(node, !matches!(answer, Ok(_) | Err(Errno::AGAIN)), Instant::now());
            if let Ok(FileAnswer::Delegated(stamp)) = answer {
                ledger.accept_delegation(node, handle, stamp);
            }
        });
    }
}

impl Changing<'_> {
    /// See [`Blocks::end_change`](super::blocks::Blocks::end_change).
    pub fn end(&mut self, written: Option<Written<'_>>) {
        if let Some(node) = self.node.take() {
            self.view.caches.ledger().blocks.end_change(node, written);
        }
    }
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.end(None);
    }
}
