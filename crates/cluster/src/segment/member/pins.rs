//! Keeps pages on this node while the kernel uses them without page faults, as it does for read(2) and write(2).
//!
//! A reader pins its pages in ascending order. So readers on several nodes never wait for each other in a circle.

use super::Member;
use crate::segment::{Access, Body, Now, PageMsg, PageRun};
use std::ops::Range;
use std::time::Duration;

/// How often a message that waits for a pinned page is looked at.
pub(super) const RETRY: Duration = Duration::from_micros(500);
/// How many pages a reader asks for at once.
const AHEAD: u64 = 64;

/// Is called with writable pages just before they leave. It keeps new writes from beginning, and returns some of the pages
/// if the kernel may still write those, as in a direct read. They stay for now.
pub type CloseWrites<'a> = &'a mut dyn FnMut(PageRun) -> Option<PageRun>;

impl Member {
    /// Pins these pages up to the first one that is not here, and asks for that. Returns the first page that the reader
    /// still waits for, or the end of the range. Must be repeated with the same pages until it returns the end.
    pub fn pin(&mut self, now: Now, reader: u64, pages: Range<u64>, access: Access) -> u64 {
        let end = pages.end.min(self.pages);
        let mut pinned = self
            .pins
            .remove(&reader)
            .map_or(pages.start..pages.start, |(pinned, _)| pinned);
        let mut missing = pinned
            .clone()
            .next_back()
            .filter(|last| self.access(*last) < Some(access));
        // A page that another node waits for leaves first. Otherwise overlapping readers could keep it for ever.
        while missing.is_none() && pinned.end < end && self.delayed.get(pinned.end).is_none() {
            missing = Some(pinned.end).filter(|page| self.access(*page) < Some(access));
            pinned.end += 1;
        }
        let next = missing.unwrap_or(pinned.end);
        self.pins.insert(reader, (pinned, access));
        self.fetch(now, (next..end.min(next.saturating_add(AHEAD))).into(), access);
        if next < end { next } else { pages.end }
    }

    /// Lets the pages of a reader go.
    pub fn unpin(&mut self, reader: u64) {
        self.pins.remove(&reader);
    }

    /// The longest beginning of a run whose pages have the same readers.
    pub(super) fn pinned_alike(&self, run: PageRun) -> PageRun {
        let borders = self.pins.values().flat_map(|(pages, _)| [pages.start, pages.end]);
        (run.start..borders.filter(|page| *page > run.start).fold(run.end, u64::min)).into()
    }

    /// When to look at a message again, if it would take a pinned page away.
    pub(super) fn pinned_until(&self, now: Now, PageMsg { page, body, .. }: PageMsg) -> Option<Now> {
        let is_copied = matches!(
            body,
            Body::Pass {
                access: Access::Read,
                ..
            }
        );
        let needs = self
            .pins
            .values()
            .filter(|(pages, _)| pages.contains(&page))
            .map(|(_, access)| *access);
        // A writer that waits to write a copy does not keep it. Another node's turn may come first.
        let kept = needs.filter(|access| Some(*access) <= self.access(page)).max()?;
        (kept == Access::Write || !is_copied).then_some(now + RETRY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::RunMap;
    use dunlin_proto::ids::Slot;

    #[test]
    fn only_the_pinned_pages_of_a_run_stay() {
        let (now, manager) = (Now::ZERO, Slot(1));
        let mut member = Member::restore(now, 4, manager, true, RunMap::default(), RunMap::default(), |_| true);
        member.pin(now, 1, 1..3, Access::Read);
        member.receive(now, manager, PageMsg::new((0..4).into(), 1, Body::Drop), &mut |_| None);
        assert_eq!(member.runs(9, |access| access.is_none()), [0..1, 3..4]);
    }

    #[test]
    fn a_page_stays_until_its_direct_read_has_ended() {
        let (now, manager) = (Now::ZERO, Slot(1));
        let mut member = Member::restore(now, 4, manager, true, RunMap::default(), RunMap::default(), |_| true);
        let pass = Body::Pass {
            to: Slot(2),
            access: Access::Write,
            has_copy: false,
        };
        let mut reading = |run: PageRun| [0, 2].into_iter().find(|it| run.pages().contains(it)).map(PageRun::one);
        member.receive(now, manager, PageMsg::new((0..4).into(), 1, pass), &mut reading);
        member.tick(RETRY, &mut reading);
        assert_eq!(member.runs(9, |access| access.is_some()), [0..1, 2..3]);
        member.tick(2 * RETRY, &mut |_| None);
        assert_eq!(member.runs(9, |access| access.is_some()), []);
    }

    #[test]
    fn no_copy_leaves_while_a_page_is_written() {
        let (now, manager) = (Now::ZERO, Slot(1));
        let mut member = Member::restore(now, 1, manager, true, RunMap::default(), RunMap::default(), |_| true);
        member.grow(2);
        assert_eq!(member.pin(now, 1, 1..2, Access::Write), 2);
        let copy = Body::Pass {
            to: Slot(2),
            access: Access::Read,
            has_copy: false,
        };
        member.receive(now, manager, PageMsg::new((0..2).into(), 1, copy), &mut |_| None);
        assert_eq!(
            [0, 1].map(|page| member.access(page)),
            [Some(Access::Read), Some(Access::Write)]
        );
        assert_eq!(member.pin(now, 2, 0..1, Access::Write), 0);
        member.receive(now, manager, PageMsg::new((0..1).into(), 2, Body::Drop), &mut |_| None);
        assert_eq!(member.access(0), None);
    }

    #[test]
    fn a_page_stays_for_its_reader_and_not_for_later_ones() {
        let (now, manager) = (Now::ZERO, Slot(1));
        let mut member = Member::restore(now, 3, manager, true, RunMap::default(), RunMap::default(), |_| true);
        assert_eq!(member.pin(now, 1, 0..3, Access::Read), 3);
        member.receive(
            now,
            manager,
            PageMsg {
                page: 1,
                more: 0,
                turn: 1,
                body: Body::Drop,
            },
            &mut |_| None,
        );
        member.tick(RETRY, &mut |_| None);
        assert!(member.access(1).is_some());
        assert_eq!(member.pin(RETRY, 2, 0..3, Access::Read), 1);
        member.unpin(1);
        member.tick(2 * RETRY, &mut |_| None);
        assert_eq!(
            (member.access(1), member.pin(2 * RETRY, 2, 0..3, Access::Read)),
            (None, 1)
        );
    }
}
