//! Keeps the news of an exit behind the output of its process. See "Exits" in docs/design/relays.md.

use crate::relay::proxy::{FlushError, Proxy};
use crate::{CHECK_EVERY, FLUSH_WITHIN, Relays, SILENT_AT_MOST};
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::relaying::Role;
use dunlin_proto::ids::Pid;
use std::sync::Arc;
use std::time::Instant;

/// The flushes for one exit, each with its ticket. What is late is still delivered.
pub struct PendingOutput {
    flushes: Vec<(Arc<Proxy>, u64)>,
    soon: Instant,
}

impl Relays {
    /// Flushes what processes here have written, before the news that one of them has ended. `None` if there is nothing to
    /// wait for.
    pub fn flush_output(&self) -> Option<PendingOutput> {
        let soon = Instant::now() + FLUSH_WITHIN;
        // Nothing announces the close of a proxy without bytes, such as a listener.
        let has_no_bytes = |role: Role| !role.reads() && !role.writes();
        let flushes = self.flush(|proxy| proxy.has_output() || has_no_bytes(proxy.original.role));
        (!flushes.is_empty()).then_some(PendingOutput { flushes, soon })
    }

    /// Notes a process that arrives or leaves with these descriptors.
    pub fn note_writer(&self, pid: Pid, files: &Files) {
        for description in &files.descriptions {
            if let DescriptionKind::Relayed(relayed) = &description.kind {
                let proxies = self.proxies(|proxy| proxy.writes_to(&relayed.original));
                proxies.iter().for_each(|it| it.writers.add([pid]));
            }
        }
    }
}

impl PendingOutput {
    /// Waits for the origins, but not for their readers. Returns whether all output has arrived.
    pub fn await_origins(&mut self) -> bool {
        let soon = self.soon;
        self.flushes.retain(|(proxy, ticket)| {
            let later = || proxy.unanswered_since().map_or(soon, |since| since + SILENT_AT_MOST);
            is_late(proxy, *ticket, soon) && is_late(proxy, *ticket, later())
        });
        self.flushes.is_empty()
    }

    /// Keeps only the flushes that wait for a reader, and may have bytes of these processes. Returns whether there is one.
    pub fn narrow_to(&mut self, writers: &[Pid]) -> bool {
        self.flushes
            .retain(|(proxy, _)| proxy.carries_output() && proxy.awaits_reader() && proxy.writers.has_any(writers));
        !self.flushes.is_empty()
    }

    /// Waits without a deadline, as the writer would have on one machine.
    pub fn await_readers(self) {
        for (proxy, ticket) in self.flushes {
            while is_late(&proxy, ticket, Instant::now() + CHECK_EVERY) && !proxy.is_flushed(ticket) {}
        }
    }
}

fn is_late(proxy: &Proxy, ticket: u64, deadline: Instant) -> bool {
    matches!(proxy.await_flush(ticket, deadline), Err(FlushError::Late))
}
