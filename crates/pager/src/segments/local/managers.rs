//! What becomes of a segment when nodes die or return, and when it is not shared any more.

use super::Local;
use dunlin_cluster::segment::{Access, LONGEST_RUN, Manager, Now, Origin, RunMap};
use dunlin_proto::ids::Slot;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

impl Local {
    /// A node has died. If it has managed the segment, `heir` does so from now on.
    pub(in crate::segments) fn lose(&mut self, now: Now, node: Slot, heir: Slot) -> io::Result<()> {
        if !self.dead.insert(node) {
            return Ok(());
        }
        // Whether a page has reached the other memory is not known. If it has, its program may have changed it.
        self.member.lose(node, |_, _| true);
        if self.managed_by == node {
            self.journal.follows(heir)?;
            self.managed_by = heir;
            self.member.follow(now, heir);
        } else if let Some(manager) = &mut self.manager {
            manager.lose(now, node);
        }
        self.act(now, None)
    }

    /// A node that has died is back. It has lost everything.
    pub(in crate::segments) fn forgive(&mut self, node: Slot) {
        if self.dead.remove(&node) {
            self.member.forgive(node);
        }
    }

    /// Manages the segment from now on, because its manager has died. `members` are the living nodes that have it, and
    /// `turn` is greater than all turns before.
    pub(in crate::segments) fn take_over(&mut self, now: Now, turn: u64, members: BTreeSet<Slot>) -> io::Result<()> {
        let origin = Origin::Heir { turn, members };
        self.journal.manages(origin.clone())?;
        self.manager = Some(Manager::restore(now, origin, RunMap::default()));
        self.act(now, None)
    }

    /// Fetches these pages for writing in the background, in place of those of an earlier call.
    pub(in crate::segments) fn fetch(&mut self, now: Now, runs: Vec<Range<u64>>) -> io::Result<()> {
        let pages = self.memory.pages();
        self.to_fetch = runs.into_iter().map(|run| run.start..run.end.min(pages)).collect();
        self.act(now, None)
    }

    /// Asks for the next pages of [`Local::fetch`] if few are on their way. Returns whether it did.
    pub(super) fn fetch_more(&mut self, now: Now) -> bool {
        /// A page fault may wait behind this many pages, and one more run.
        const UNDER_WAY: u64 = 2 * LONGEST_RUN;
        let Some(rest) = self
            .to_fetch
            .front_mut()
            .filter(|_| self.member.unanswered() <= UNDER_WAY)
        else {
            return false;
        };
        let end = rest.end.min(rest.start.saturating_add(LONGEST_RUN));
        self.member.fetch(now, (rest.start..end).into(), Access::Write);
        rest.start = end;
        if rest.is_empty() {
            self.to_fetch.pop_front();
        }
        true
    }

    /// See [`Member::pin`](dunlin_cluster::segment::Member::pin). `None` while the memory lags behind the state machine.
    pub(in crate::segments) fn pin(
        &mut self,
        now: Now,
        reader: u64,
        pages: Range<u64>,
        access: Access,
    ) -> io::Result<Option<u64>> {
        let missing = self.member.pin(now, reader, pages, access);
        self.act(now, None)?;
        Ok(self.stall.is_none().then_some(missing))
    }

    /// Whether all pages are in the memory of this node, and of no other.
    pub(in crate::segments) fn is_whole(&self) -> bool {
        self.stall.is_none() && self.member.runs(1, |access| access != Some(Access::Write)).is_empty()
    }

    /// The node that manages the segment, and whether it is this one and ready.
    pub(in crate::segments) fn manager(&self) -> (Slot, bool) {
        (self.managed_by, self.managed_by == self.here && self.manager.is_some())
    }
}
