//! One segment on this node. Carries out what its state machines decide.
//!
//! A page that this node may not write is either missing in the memory, or write-protected in all address spaces. So
//! every access that needs another node is a page fault. Address spaces that come later copy the protection, or get it
//! when they are [attached](Local::attach).

mod actions;
mod managers;
mod protection;
mod robust;
mod twins;
mod words;

pub(super) use twins::Twins;

use super::Common;
use super::journal::Journal;
use super::message::{Payload, SegmentBody, SegmentMsg, invalid};
use super::space::{Space, Window};
use super::traffic::TrafficMeter;
use actions::Stall;
use dunlin_cluster::segment::{
    Access, Body, Manager, Member, Now, Origin, PageMsg, RunMap, Sleepers, Watches, WordWatch,
};
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::segment::SegmentMemory;
use dunlin_sys::uffd::{Event, FaultKind, Uffd};
use protection::close_writes;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// Messages about so many pages may wait for the end of a [`Stall`]. Their senders repeat those that are dropped.
const MAX_POSTPONED: u64 = 2048;
/// How many pages one fault of a private mapping maps, if they are here.
const MAPPED_AHEAD: u64 = 256;

pub(super) struct Local {
    id: SegmentId,
    here: Slot,
    pub(super) memory: SegmentMemory,
    pub(super) journal: Journal,
    pub(super) member: Member,
    pub(super) manager: Option<Manager>,
    /// The node of the manager.
    managed_by: Slot,
    /// Nodes that have died. Late messages from them are ignored.
    dead: BTreeSet<Slot>,
    pub(super) spaces: Vec<Space>,
    /// Pages that are certainly write-protected in all address spaces.
    protected: RunMap<()>,
    /// The key of the address space with the last page fault.
    last_faulted: Option<u64>,
    /// The pages that are still to be [fetched](Local::fetch) in the background.
    to_fetch: VecDeque<Range<u64>>,
    watches: Watches,
    /// Watches that follow their page to another node.
    passed_watches: Vec<WordWatch>,
    sleepers: Sleepers,
    /// The offsets of what may be held robust mutexes.
    mutexes: BTreeSet<u64>,
    pub(super) traffic: TrafficMeter,
    stall: Option<Stall>,
    /// Whether all twinned pages were asked for.
    is_releasing: bool,
    /// Messages that came during the stall.
    postponed: VecDeque<(Slot, SegmentMsg)>,
    /// Messages to send to other nodes.
    pub(super) outbox: Vec<(Slot, SegmentMsg)>,
    /// Messages that probably nobody waits for. They are sent with the next ones.
    pub(super) confirmations: Vec<(Slot, SegmentMsg)>,
    /// Messages from this node to itself.
    inbox: VecDeque<PageMsg>,
    common: Arc<Common>,
}

impl Local {
    /// Begins to serve a segment, or continues from the journal of an earlier daemon.
    pub(super) fn new(
        now: Now,
        id: SegmentId,
        memory: SegmentMemory,
        mut journal: Journal,
        common: Arc<Common>,
    ) -> io::Result<Local> {
        let here = common.here;
        journal.finish_keeping(&memory)?;
        let known = journal.known().clone();
        common.twins.restore(known.twins.len());
        let managed_by = known.manager.unwrap_or(id.manager);
        let is_maker = matches!(known.origin, Some(Origin::Maker(_)));
        let is_there = |page| memory.has(page);
        let pages = memory.pages();
        let member = Member::restore(now, pages, managed_by, is_maker, known.held, known.kept, is_there);
        let manager = known.origin.map(|origin| Manager::restore(now, origin, known.entries));
        let mut this = Local {
            id,
            here,
            memory,
            journal,
            member,
            manager,
            managed_by,
            dead: BTreeSet::new(),
            spaces: Vec::new(),
            protected: RunMap::default(),
            last_faulted: None,
            to_fetch: VecDeque::new(),
            watches: Watches::default(),
            passed_watches: Vec::new(),
            sleepers: Sleepers::default(),
            mutexes: BTreeSet::new(),
            traffic: TrafficMeter::default(),
            stall: None,
            is_releasing: false,
            postponed: VecDeque::new(),
            outbox: Vec::new(),
            confirmations: Vec::new(),
            inbox: VecDeque::new(),
            common,
        };
        this.act(now, None)?;
        Ok(this)
    }

    /// Serves the page faults of a process from now on. It must not have run since its pages could leave.
    pub(super) fn attach(&mut self, now: Now, uffd: Uffd, windows: Vec<Window>, label: String) -> io::Result<()> {
        // The kernel reports a fault again that an earlier daemon has read.
        uffd.wake_all().map_err(io::Error::other)?;
        let key = self.common.watch(&uffd)?;
        self.spaces.push(Space::new(key, uffd, windows, label));
        if self.spaces.last().is_some_and(Space::is_private) && self.stall.is_none() {
            // It may have filled holes with zeros before it was found.
            for pages in self.member.runs(usize::MAX, |access| access.is_none()) {
                self.memory.punch(pages)?;
            }
        }
        protection::protect_new(&mut self.spaces, &self.protected);
        self.act(now, None)
    }

    /// When to call [`Local::tick`].
    pub(super) fn next_timeout(&self) -> Option<Now> {
        if let Some(stall) = &self.stall {
            return Some(stall.retry_at);
        }
        let manager = self.manager.as_ref().and_then(Manager::next_timeout);
        let others = manager.into_iter().chain(self.watches.next_timeout());
        others
            .chain(self.member.next_timeout())
            .chain(self.sleepers.next_timeout())
            .chain(self.release_at())
            .min()
    }

    pub(super) fn tick(&mut self, now: Now) -> io::Result<()> {
        self.retry(now)?;
        while self.stall.is_none()
            && let Some((from, message)) = self.postponed.pop_front()
        {
            self.receive(now, from, message)?;
        }
        if self.stall.is_some() {
            return Ok(());
        }
        for watch in self.watches.due(now) {
            self.look_at(now, &watch)?;
        }
        if self.release_at().is_some_and(|at| at <= now) {
            self.release(now);
        }
        self.sleepers.tick(now);
        self.member.tick(
            now,
            &mut close_writes(&self.memory, &mut self.spaces, &mut self.protected),
        );
        if let Some(manager) = &mut self.manager {
            manager.tick(now);
        }
        self.act(now, None)
    }

    /// Takes a message of another node.
    pub(super) fn receive(&mut self, now: Now, from: Slot, message: SegmentMsg) -> io::Result<()> {
        if self.dead.contains(&from) {
            return Ok(());
        }
        if self.stall.is_some() {
            if self.postponed.iter().map(|(_, message)| message.pages()).sum::<u64>() < MAX_POSTPONED {
                self.postponed.push_back((from, message));
            }
            return Ok(());
        }
        match &message.body {
            SegmentBody::Page { message, content } => {
                let content = Payload::check(message, content.as_ref(), self.memory.pages())?;
                self.deliver(now, from, *message);
                self.act(now, content.as_ref())
            }
            SegmentBody::Watch(watch) => {
                if !self.has_word(watch.word) {
                    return Err(invalid("a word outside of its segment"));
                }
                self.watch(now, *watch)?;
                self.act(now, None)
            }
            SegmentBody::Changed(word) => {
                if !self.has_word(*word) {
                    return Err(invalid("a word outside of its segment"));
                }
                self.sleepers.changed(*word);
                self.act(now, None)
            }
        }
    }

    fn deliver(&mut self, now: Now, from: Slot, message: PageMsg) {
        match (message.body, &mut self.manager) {
            (Body::Want(_) | Body::Dropped | Body::Arrived | Body::Settled(_), Some(manager)) => {
                manager.receive(now, from, message);
            }
            (Body::Want(_) | Body::Dropped | Body::Arrived | Body::Settled(_), None) => {}
            _ => {
                let mut close = close_writes(&self.memory, &mut self.spaces, &mut self.protected);
                self.member.receive(now, from, message, &mut close);
            }
        }
    }

    /// Reads and answers the messages of an address space, if it is one of this segment.
    pub(super) fn read_events(&mut self, now: Now, key: u64) -> io::Result<()> {
        let Some(index) = self.spaces.iter().position(|space| space.key == key) else {
            return Ok(());
        };
        self.last_faulted = Some(key);
        let before = self.spaces[index].windows.clone();
        for event in self.spaces[index].read().map_err(io::Error::other)? {
            let space = &mut self.spaces[index];
            match event {
                Event::Fault { address, write, kind } => match space.faulted(address) {
                    // The file has grown on this node only.
                    Some(page) if page >= self.memory.pages() => drop(space.poison(page)),
                    Some(page) if space.is_private() => self.private_fault(now, index, page),
                    Some(page) if write || kind == FaultKind::WriteProtect => self.write_fault(now, page)?,
                    Some(page) => self.member.fault(now, page, Access::Read),
                    None => {}
                },
                Event::Fork { child } => self.add_child(index, child)?,
                Event::Remap { from, to, len } => space.moved(from, to, len),
                Event::Unmap { start, end } => space.unmapped(start, end),
                Event::Remove { .. } => {}
            }
        }
        let space = &self.spaces[index];
        if space.windows.is_empty() {
            self.common.forget(&self.spaces.remove(index));
        } else if space.windows != before {
            self.common
                .outside
                .keep(&space.label, self.id, &space.windows, &space.uffd);
        }
        self.act(now, None)
    }

    fn private_fault(&mut self, now: Now, index: usize, page: u64) {
        let ahead = page + 1..self.memory.pages().min(page + MAPPED_AHEAD);
        let here = ahead.take_while(|next| self.member.access(*next).is_some());
        if let Some(last) = here.last().filter(|_| self.stall.is_none()) {
            self.spaces[index].map((page + 1..last + 1).into(), false);
        }
        self.member.fault(now, page, Access::Read);
    }

    fn add_child(&mut self, parent: usize, uffd: Uffd) -> io::Result<()> {
        let (parent, label) = (&self.spaces[parent], super::new_label());
        self.common.outside.keep(&label, self.id, &parent.windows, &uffd);
        let mut child = Space::new(self.common.watch(&uffd)?, uffd, parent.windows.clone(), label);
        child.is_protected = parent.is_protected;
        self.spaces.push(child);
        Ok(())
    }

    /// Forgets the address spaces that have ended.
    pub(super) fn check_life(&mut self) {
        self.spaces.retain(|space| {
            let is_alive = space.uffd.is_alive();
            if !is_alive {
                self.common.forget(space);
            }
            is_alive
        });
    }
}
