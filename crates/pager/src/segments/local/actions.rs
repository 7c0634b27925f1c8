//! Carries out the actions of a segment's state machines, in their order.
//!
//! The kernel refuses to write-protect a page while its process forks or unmaps memory. That process may in turn wait for
//! this daemon to read a message about another segment. So an action never waits: the segment *stalls*, and the action is
//! tried again later. A page that waits for a [release](super::twins) stalls its segment, too.

use super::{Local, protection};
use crate::segments::message::{Payload, SegmentMsg, invalid, is_zero, place};
use crate::segments::space::Space;
use dunlin_cluster::segment::{Access, Body, LONGEST_RUN, Manager, ManagerAction, MemberAction, Now, PageMsg, PageRun};
use dunlin_proto::ids::Slot;
use dunlin_sys::PAGE;
use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;
use std::time::Duration;

const _: () = assert!(LONGEST_RUN <= dunlin_sys::segment::MOST_GRIPPED);
/// How long to try again if the node has no memory for a page.
const SHORTAGE_TRIES: u32 = 10_000;
const SHORTAGE_PAUSE: Duration = Duration::from_millis(1);
/// The pause before a stalled action is tried again.
const STALL_PAUSE: Duration = Duration::from_micros(200);

/// An action that could not be carried out yet. All later ones wait, so the state machines are ahead of the memory.
pub(super) struct Stall {
    action: MemberAction,
    /// The pages that came with the last message.
    content: Option<Payload<'static>>,
    pub(super) retry_at: Now,
}

impl Local {
    /// Carries out all actions. `content` belongs to the message that was just received.
    pub(super) fn act(&mut self, now: Now, content: Option<&Payload<'_>>) -> io::Result<()> {
        while self.stall.is_none() {
            if let Some(action) = self.member.poll_action() {
                self.act_as_member(now, action, content)?;
            } else if let Some(action) = self.manager.as_mut().and_then(Manager::poll_action) {
                match action {
                    ManagerAction::Store(run, entry) => self.journal.entry(run, entry)?,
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
        self.act_as_member(now, action, content.as_ref())?;
        self.act(now, content.as_ref())
    }

    fn act_as_member(&mut self, now: Now, action: MemberAction, content: Option<&Payload<'_>>) -> io::Result<()> {
        let is_ready = match action {
            MemberAction::ForbidWrites(_) | MemberAction::Keep(..) if !self.may_publish() => false,
            MemberAction::Install(run, Access::Read) | MemberAction::ForbidWrites(run) | MemberAction::PutBack(run) => {
                self.protect(run)
            }
            // After this record, a later daemon removes the pages before it can protect them.
            MemberAction::Store(run, held) if held.access.is_none() && self.journal.has_twins(run) => self.protect(run),
            MemberAction::Keep(run, _) if self.memory.may_be_huge() || self.journal.has_twins(run) => self.protect(run),
            _ => true,
        };
        if !is_ready {
            let (content, retry_at) = (content.map(Payload::copy), now + STALL_PAUSE);
            self.stall = Some(Stall {
                action,
                content,
                retry_at,
            });
            return Ok(());
        }
        match action {
            MemberAction::Store(run, held) => {
                self.journal.held(run, held)?;
                if held.access == Some(Access::Write) {
                    self.drop_twins(now, run)?;
                }
            }
            MemberAction::Install(run, access) => {
                let content = content.filter(|content| content.has(run));
                let content = content.ok_or_else(|| invalid("a page without content"))?.part(run);
                self.install(now, run, access, content)?;
                self.traffic.count(now, run);
                self.note_mutexes(run.start, content);
            }
            MemberAction::AllowWrites(run) => {
                self.allow_writes(run)?;
                self.wake_sleepers(now, run)?;
            }
            MemberAction::Wake(run) => {
                self.make_awaited(run)?;
                self.answer(run, false);
            }
            MemberAction::ForbidWrites(_) => {}
            MemberAction::Remove(run) => {
                self.pages_leave(now, run, self.managed_by)?;
                self.save_changes(run)?;
                self.memory.punch(run.pages())?;
                self.common.have_left.store(true, Ordering::Relaxed);
            }
            MemberAction::Keep(run, sent) => {
                self.pages_leave(now, run, sent.to)?;
                let bytes = insist(|| self.grip(run))?;
                insist(|| self.journal.keep(&self.memory, run, sent, bytes))?;
                self.common.have_left.store(true, Ordering::Relaxed);
            }
            MemberAction::Forget(run) => self.journal.forget(run)?,
            MemberAction::PutBack(run) => {
                self.install(now, run, Access::Read, &self.journal.kept(run)?)?;
                self.journal.forget(run)?;
            }
            MemberAction::SendPage(to, message) => {
                let Body::Page { access, has_content } = message.body else {
                    return Err(invalid("a page that is none"));
                };
                // An older version may still be kept, until its receiver has confirmed it.
                let content = match (has_content, access) {
                    (false, _) => None,
                    (true, Access::Read) => Some(self.published(message.run())?),
                    (true, Access::Write) => Some(self.journal.kept(message.run())?),
                };
                self.send(to, message, content);
            }
            MemberAction::Send(to, message) if to != self.here && self.member.may_wait(now, &message) => {
                self.confirmations.push((to, SegmentMsg::page(self.id, message, None)));
            }
            MemberAction::Send(to, message) => self.send(to, message, None),
            MemberAction::Poison(run) => {
                for page in run.pages() {
                    for space in &mut self.spaces {
                        space.poison(page);
                    }
                    self.drop_twins(now, PageRun::one(page))?;
                    self.page_is_lost(page)?;
                }
            }
        }
        Ok(())
    }

    fn install(&mut self, now: Now, run: PageRun, access: Access, content: &[u8]) -> io::Result<()> {
        let (may_write, content) = (access == Access::Write, self.merge(run, content)?);
        if may_write {
            self.protected.clear(run);
        }
        if may_write && is_zero(&content) {
            // Memory that was never touched takes no room on the next node either.
            self.memory.punch(run.pages())?;
            self.make_awaited(run)?;
        } else {
            let mut rest = run;
            while rest.count() > 0 {
                match insist(|| self.memory.install(rest.start, &content[place(run, rest)]))? {
                    // A killed daemon has left the page, or somebody has filled the hole through the file.
                    0 => self.memory.punch(rest.pages())?,
                    pages => rest.start += pages,
                }
            }
            if let Some(space) = self.next_user(run) {
                space.map(run, may_write);
            }
        }
        self.answer(run, may_write);
        self.wake_sleepers(now, run)
    }

    /// Prepares pages for [`Journal::keep`](crate::segments::Journal::keep).
    fn grip(&mut self, run: PageRun) -> io::Result<u64> {
        if !self.journal.has_twins(run) {
            return self.memory.grip(run.pages(), self.journal.pages());
        }
        self.save_changes(run)?;
        self.journal
            .pages()
            .write_all_at(&self.published(run)?, run.start * PAGE)?;
        Ok(0)
    }

    pub(super) fn allow_writes(&mut self, run: PageRun) -> io::Result<()> {
        self.make_awaited(run)?;
        if let Some(space) = self.next_user(run).filter(|_| self.protected.covers(run)) {
            space.unprotect(run);
        }
        self.protected.clear(run);
        self.answer(run, true);
        Ok(())
    }

    /// The address space of the last fault, unless it waits for the whole run. The other pages were probably fetched for it.
    fn next_user(&self, run: PageRun) -> Option<&Space> {
        let last = self.spaces.iter().find(|space| Some(space.key) == self.last_faulted)?;
        ((last.awaited(run).count() as u64) < run.count()).then_some(last)
    }

    fn answer(&mut self, run: PageRun, may_write: bool) {
        self.spaces.iter_mut().for_each(|space| space.answer(run, may_write));
    }

    /// Makes pages of zeros where a thread needs a page that is here and was never touched.
    fn make_awaited(&self, run: PageRun) -> io::Result<()> {
        let words = self.sleepers.words(super::words::offsets(run));
        let faults = self.spaces.iter().flat_map(|space| space.awaited(run));
        let pages: BTreeSet<u64> = faults.chain(words.into_iter().map(|word| word / PAGE)).collect();
        pages
            .into_iter()
            .try_for_each(|page| insist(|| self.memory.zero(page)).map(drop))
    }

    fn protect(&mut self, run: PageRun) -> bool {
        protection::protect(&mut self.spaces, &mut self.protected, run)
    }

    fn send(&mut self, to: Slot, message: PageMsg, content: Option<Vec<u8>>) {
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
