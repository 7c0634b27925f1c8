//! Carries out the actions of a segment's state machines, in their order.
//!
//! The kernel refuses to write-protect a page while its process forks or unmaps memory. That process may in turn wait for
//! this daemon to read a message about another segment. So an action never waits: the segment *stalls*, and the action is
//! tried again later. A page that waits for a [release](super::twins) stalls its segment, too.

use super::Local;
use crate::segments::message::{SegmentMsg, invalid};
use crate::segments::space::{Outcome, Space};
use dunlin_cluster::segment::{Access, Body, Manager, ManagerAction, MemberAction, Now, PageMsg};
use dunlin_proto::ids::Slot;
use dunlin_sys::segment::Page;
use dunlin_sys::{PAGE, PAGE_BYTES};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long to try again if the node has no memory for a page.
const SHORTAGE_TRIES: u32 = 10_000;
const SHORTAGE_PAUSE: Duration = Duration::from_millis(1);
/// The pause before a stalled action is tried again.
const STALL_PAUSE: Duration = Duration::from_micros(200);

/// An action that could not be carried out yet. All later ones wait, so the state machines are ahead of the memory.
pub(super) struct Stall {
    action: MemberAction,
    /// The page that came with the last message.
    content: Option<Box<Page>>,
    pub(super) retry_at: Now,
}

impl Local {
    /// Carries out all actions. `content` belongs to the message that was just received.
    pub(super) fn act(&mut self, now: Now, content: Option<&Page>) -> io::Result<()> {
        while self.stall.is_none() {
            if let Some(action) = self.member.poll_action() {
                self.act_as_member(now, action, content)?;
            } else if let Some(action) = self.manager.as_mut().and_then(Manager::poll_action) {
                match action {
                    ManagerAction::Store(page, entry) => self.journal.entry(page, entry)?,
                    ManagerAction::Send(to, message) => self.send(to, message, None),
                }
            } else if let Some(message) = self.inbox.pop_front() {
                self.deliver(now, self.here, message);
            } else if let Some(action) = self.sleepers.poll_action() {
                self.act_for_sleepers(now, action)?;
            } else if let Some(watch) = self.passed_watches.pop() {
                self.watch(now, watch)?;
            } else if !self.fetch_more(now) {
                break;
            }
        }
        Ok(())
    }

    /// Tries the stalled action again, and those after it.
    pub(super) fn retry(&mut self, now: Now) -> io::Result<()> {
        let Some(Stall { action, content, .. }) = self.stall.take() else {
            return Ok(());
        };
        self.act_as_member(now, action, content.as_deref())?;
        self.act(now, content.as_deref())
    }

    fn act_as_member(&mut self, now: Now, action: MemberAction, content: Option<&Page>) -> io::Result<()> {
        let is_ready = match action {
            MemberAction::ForbidWrites(_) | MemberAction::Keep(..) if !self.may_publish() => false,
            MemberAction::Install(page, Access::Read)
            | MemberAction::ForbidWrites(page)
            | MemberAction::PutBack(page) => self.protect(page),
            // After this record, a later daemon removes the page before it can protect it.
            MemberAction::Store(page, held) if held.access.is_none() && self.journal.has_twin(page) => {
                self.protect(page)
            }
            MemberAction::Keep(page, _) if self.memory.may_be_huge() || self.journal.has_twin(page) => {
                self.protect(page)
            }
            _ => true,
        };
        if !is_ready {
            let (content, retry_at) = (content.copied().map(Box::new), now + STALL_PAUSE);
            self.stall = Some(Stall {
                action,
                content,
                retry_at,
            });
            return Ok(());
        }
        match action {
            MemberAction::Store(page, held) => {
                self.journal.held(page, held)?;
                if held.access == Some(Access::Write) {
                    self.drop_twin(now, page)?;
                }
            }
            MemberAction::Install(page, access) => {
                let content = content.ok_or_else(|| invalid("a page without content"))?;
                self.install(now, page, access, content)?;
                self.traffic.count(now, page);
                self.note_mutexes(page, content);
            }
            MemberAction::AllowWrites(page) => {
                self.allow_writes(page)?;
                self.wake_sleepers(now, page)?;
            }
            MemberAction::Wake(page) => {
                self.make(page)?;
                self.answer(page, false);
            }
            MemberAction::ForbidWrites(_) => {}
            MemberAction::Remove(page) => {
                self.page_leaves(now, page, self.managed_by)?;
                self.save_changes(page)?;
                self.memory.punch(page)?;
                self.common.have_left.store(true, Ordering::Relaxed);
            }
            MemberAction::Keep(page, sent) => {
                self.page_leaves(now, page, sent.to)?;
                // A later daemon would take an older version for the content of a hole.
                if !self.memory.has(page) {
                    self.memory.clear(self.journal.pages(), page)?;
                }
                self.journal.taking(page, sent)?;
                self.take(page)?;
                self.journal.keep(page)?;
                self.common.have_left.store(true, Ordering::Relaxed);
            }
            MemberAction::Forget(page) => self.journal.forget(page)?,
            MemberAction::PutBack(page) => {
                let content = self.journal.kept(page)?;
                let content = content.ok_or_else(|| invalid("a page that is not kept"))?;
                self.install(now, page, Access::Read, &content)?;
                self.journal.forget(page)?;
            }
            MemberAction::SendPage(to, message) => {
                let Body::Page { access, has_content } = message.body else {
                    return Err(invalid("a page that is none"));
                };
                // An older version may still be kept, until its receiver has confirmed it.
                let content = match (has_content, access) {
                    (false, _) => None,
                    (true, Access::Read) => match self.journal.twin(message.page)? {
                        None => Some(self.memory.read(message.page)?),
                        twin => twin,
                    },
                    (true, Access::Write) => {
                        let kept = self.journal.kept(message.page)?;
                        Some(kept.ok_or_else(|| invalid("a page that is not kept"))?)
                    }
                };
                self.send(to, message, content);
            }
            MemberAction::Send(to, message) if to != self.here && self.member.may_wait(now, &message) => {
                self.confirmations.push((to, SegmentMsg::page(self.id, message, None)));
            }
            MemberAction::Send(to, message) => self.send(to, message, None),
            MemberAction::Poison(page) => {
                for space in &mut self.spaces {
                    space.poison(page);
                }
                self.drop_twin(now, page)?;
                self.page_is_lost(page)?;
            }
        }
        Ok(())
    }

    fn install(&mut self, now: Now, page: u64, access: Access, content: &Page) -> io::Result<()> {
        if access == Access::Write {
            self.protected.remove(&page);
        }
        let merged = self.merge(page, content)?;
        let content = merged.as_deref().unwrap_or(content);
        // Memory that was never touched takes no room on the next node either.
        if access == Access::Write
            && *content == [0; PAGE_BYTES]
            && !self.spaces.iter().any(|space| space.waits_for(page))
            && self.sleepers.words(super::words::offsets(page)).is_empty()
        {
            return self.memory.punch(page);
        }
        while !insist(|| self.memory.install(page, content))? {
            // A killed daemon has left it, or somebody has filled the hole through the file.
            self.memory.punch(page)?;
        }
        self.answer(page, access == Access::Write);
        self.wake_sleepers(now, page)
    }

    /// Takes a page out of the memory, and puts what the next node gets among the kept pages.
    fn take(&mut self, page: u64) -> io::Result<()> {
        let Some(twin) = self.journal.twin(page)? else {
            return insist(|| self.memory.take(page, self.journal.pages()));
        };
        self.save_changes(page)?;
        self.journal.pages().write_all_at(&*twin, page * PAGE)?;
        self.memory.punch(page)
    }

    pub(super) fn allow_writes(&mut self, page: u64) -> io::Result<()> {
        self.make(page)?;
        // A page that nobody waits for was asked for together with the page of the last fault.
        if self.protected.remove(&page) {
            let is_next = |space: &&Space| Some(space.key) == self.last_faulted && !space.waits_for(page);
            self.spaces
                .iter()
                .filter(is_next)
                .for_each(|space| space.unprotect(page));
        }
        self.answer(page, true);
        Ok(())
    }

    fn answer(&mut self, page: u64, may_write: bool) {
        let spaces = self.spaces.iter_mut();
        spaces.for_each(|space| space.answer(page, may_write));
    }

    /// Makes a page of zeros if the page is here and was never touched.
    fn make(&self, page: u64) -> io::Result<()> {
        insist(|| self.memory.zero(page)).map(drop)
    }

    /// Makes writes to a page faults in all address spaces. Returns `false` if one of them is changing.
    fn protect(&mut self, page: u64) -> bool {
        if !self.protect_new_spaces() {
            return false;
        }
        let is_done =
            self.protected.contains(&page) || self.spaces.iter().all(|space| space.protect(page) != Outcome::Changing);
        if is_done {
            self.protected.insert(page);
        }
        is_done
    }

    /// Gives new address spaces the write protection that the others have. Returns `false` if one of them is changing.
    pub(super) fn protect_new_spaces(&mut self) -> bool {
        for space in self.spaces.iter_mut().filter(|space| !space.is_protected) {
            space.is_protected = self
                .protected
                .iter()
                .all(|page| space.protect(*page) != Outcome::Changing);
        }
        self.spaces.iter().all(|space| space.is_protected)
    }

    fn send(&mut self, to: Slot, message: PageMsg, content: Option<Box<Page>>) {
        match to == self.here {
            true => self.inbox.push_back(message),
            false => self.outbox.push((to, SegmentMsg::page(self.id, message, content))),
        }
    }
}

/// Tries again while the node is short of memory.
fn insist<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..SHORTAGE_TRIES {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => std::thread::sleep(SHORTAGE_PAUSE),
            done => return done,
        }
    }
    attempt()
}
