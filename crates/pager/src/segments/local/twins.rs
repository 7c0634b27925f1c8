//! Release consistency: several nodes write the same page at once, and their writes are merged when programs synchronize.
//!
//! This is for *relaxed* segments, whose programs have declared that they hold no locks and have no data races. A node may
//! write a page of which it has only a copy. It first saves the *twin*, which is what the other nodes have. See Carter,
//! Bennett and Zwaenepoel, *Implementation and Performance of Munin* (1991).
//!
//! - Other nodes get the twin in place of the page.
//! - If the page must leave, the node keeps its *changes*: the XOR of page and twin. It adds them when the page returns.
//! - A *release* fetches each twinned page for writing. That removes all other copies, so the changes count everywhere.
//!
//! A thread learns of an unlock on another node only through a page of a segment that is not relaxed. So no such page leaves
//! a node before that node has released.

use super::Local;
use crate::segments::message::place;
use dunlin_cluster::segment::{Access, Now, PageRun};
use dunlin_sys::mutex::lock;
use std::borrow::Cow;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

/// A node releases after this time, also if nobody synchronizes.
const RELEASE_AFTER: Duration = Duration::from_millis(50);
/// The most twins of a node. Further pages have one writer at a time.
const MAX_TWINS: usize = 256;
/// For how long after a release no twins are made, so that whoever waited for it can go on.
const QUIET_FOR: Duration = Duration::from_micros(500);

/// The twins of all segments of a node.
#[derive(Debug, Default)]
pub(in crate::segments) struct Twins(Mutex<Count>);

#[derive(Debug, Default)]
struct Count {
    pages: usize,
    /// When the twins that exist are released.
    due_at: Now,
    /// No twin is made before this time.
    quiet_until: Now,
    /// How often the number of twins has fallen to zero.
    releases: u64,
}

impl Twins {
    /// Begins a release. Returns `None` if there is nothing to release, and otherwise a number that changes when it is done.
    pub(in crate::segments) fn release(&self) -> Option<u64> {
        let mut count = lock(&self.0);
        count.due_at = Now::ZERO;
        (count.pages > 0).then_some(count.releases)
    }

    /// Counts the twins that an earlier daemon has made.
    pub(super) fn restore(&self, pages: usize) {
        lock(&self.0).pages += pages;
    }

    fn try_add(&self, now: Now) -> bool {
        let mut count = lock(&self.0);
        if count.pages == 0 {
            count.due_at = now + RELEASE_AFTER;
        }
        let may = count.pages < MAX_TWINS && (count.quiet_until..count.due_at).contains(&now);
        count.pages += usize::from(may);
        may
    }

    fn remove(&self, now: Now) {
        let mut count = lock(&self.0);
        count.pages -= 1;
        if count.pages == 0 {
            count.releases += 1;
            count.quiet_until = now + QUIET_FOR;
        }
    }
}

impl Local {
    /// Answers a write fault.
    pub(super) fn write_fault(&mut self, now: Now, page: u64) -> io::Result<()> {
        let access = self.member.access(page);
        if !self.memory.is_relaxed() || self.stall.is_some() || access == Some(Access::Write) {
            self.member.fault(now, page, Access::Write);
        } else if access.is_none() {
            // A page that was here before is probably in use elsewhere, too. The thread faults again when it has a copy.
            let is_shared = self.member.turn(page) > 0;
            self.member
                .fault(now, page, if is_shared { Access::Read } else { Access::Write });
        } else if self.journal.has_twins(PageRun::one(page)) || self.make_twin(now, page)? {
            self.allow_writes(PageRun::one(page))?;
        } else {
            self.member.fetch(now, PageRun::one(page), Access::Write);
        }
        Ok(())
    }

    fn make_twin(&mut self, now: Now, page: u64) -> io::Result<bool> {
        let content = self.memory.read(page..page + 1)?;
        if !self.common.twins.try_add(now) {
            return Ok(false);
        }
        self.is_releasing = false;
        self.journal
            .set_twin(page, &content)
            .inspect_err(|_| self.common.twins.remove(now))?;
        Ok(true)
    }

    /// Whether another node may learn now what threads here have written to this segment. If not, a release begins.
    pub(super) fn may_publish(&self) -> bool {
        self.memory.is_relaxed() || self.common.twins.release().is_none()
    }

    /// When to call [`Local::release`].
    pub(super) fn release_at(&self) -> Option<Now> {
        (!self.is_releasing && !self.journal.known().twins.is_empty()).then(|| lock(&self.common.twins.0).due_at)
    }

    pub(super) fn release(&mut self, now: Now) {
        self.is_releasing = true;
        for page in self.journal.known().twins.clone() {
            self.member.fetch(now, PageRun::one(page), Access::Write);
        }
    }

    /// What other nodes get of pages that are here.
    pub(super) fn published(&self, run: PageRun) -> io::Result<Vec<u8>> {
        let mut content = self.memory.read(run.pages())?;
        for page in self.journal.twinned(run) {
            content[place(run, PageRun::one(page))].copy_from_slice(&self.journal.twin(page)?);
        }
        Ok(content)
    }

    /// Saves the changes of twinned pages that are about to leave. No process may be able to write them.
    pub(super) fn save_changes(&mut self, run: PageRun) -> io::Result<()> {
        // A page is gone already if an earlier daemon has done this.
        for page in self
            .journal
            .twinned(run)
            .into_iter()
            .filter(|page| self.memory.has(*page))
        {
            let mut changes = self.memory.read(page..page + 1)?;
            xor(&mut changes, &self.journal.twin(page)?);
            self.journal.set_changes(page, &changes)?;
        }
        Ok(())
    }

    /// Pages that have come, with the saved changes.
    pub(super) fn merge<'a>(&mut self, run: PageRun, content: &'a [u8]) -> io::Result<Cow<'a, [u8]>> {
        let mut merged = Cow::Borrowed(content);
        for page in self.journal.twinned(run) {
            let content = &mut merged.to_mut()[place(run, PageRun::one(page))];
            self.journal.set_twin(page, content)?;
            xor(content, &self.journal.changes(page)?);
        }
        Ok(merged)
    }

    /// Forgets the twins of pages that no other node has, or that are lost.
    pub(super) fn drop_twins(&mut self, now: Now, run: PageRun) -> io::Result<()> {
        for page in self.journal.twinned(run) {
            self.journal.drop_twin(page)?;
            self.common.twins.remove(now);
        }
        Ok(())
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        self.journal
            .known()
            .twins
            .iter()
            .for_each(|_| self.common.twins.remove(Now::ZERO));
    }
}

fn xor(one: &mut [u8], other: &[u8]) {
    one.iter_mut().zip(other).for_each(|(one, other)| *one ^= other);
}
