//! The pages of a segment on one node, and the threads that wait for them.
//!
//! A page stays for a short time after it came, so that the thread that needed it can go on. If it is wanted back again and again,
//! it stays longer. Otherwise two writers would be busy with nothing but passing the page.

mod demand;
mod pins;
mod stays;

pub use pins::CloseWrites;

use super::repeat::Repeat;
use super::{Access, Body, Now, PageMsg, PageRun, RunMap};
use demand::Demand;
use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use stays::Stays;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// For the caller to carry out, in order, for each page of the run. All but `Send` and `SendPage` apply to all processes of the node that use the segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberAction {
    /// Store the state of a page, so that it survives this daemon.
    Store(PageRun, Held),
    /// Put the page that was just received into the memory. With [`Access::Read`], writes to it are faults. Wake the threads that
    /// wait for it.
    Install(PageRun, Access),
    /// Allow writes to a page, and wake the threads that wait for that.
    AllowWrites(PageRun),
    /// Make writes to a page faults.
    ForbidWrites(PageRun),
    /// Remove a page from the memory, if it is there.
    Remove(PageRun),
    /// Take a page out of the memory, with the last write to it, and keep it so that it survives this daemon.
    Keep(PageRun, Sent),
    /// Discard a kept page.
    Forget(PageRun),
    /// Put a kept page back into the memory. Writes to it are faults.
    PutBack(PageRun),
    /// Send a page, kept or not.
    SendPage(Slot, PageMsg),
    /// Send a message without a page.
    Send(Slot, PageMsg),
    /// Wake the threads that wait for a page, because it is there.
    Wake(PageRun),
    /// Make every access to a page a SIGBUS.
    Poison(PageRun),
}

/// The state of a page on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The last turn that this node took part in.
    pub turn: u64,
    /// `None` if the page is not here.
    pub access: Option<Access>,
    /// The turn and access of a page that is just being installed.
    pub arriving: Option<(u64, Access)>,
    /// The last turn before the manager asked what is left. A page of a later turn has not come here.
    #[serde(default)]
    pub settled_from: Option<u64>,
}

/// A page that was sent away, and whose arrival is not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// The turn in which it was sent.
    pub turn: u64,
    /// The member that gets it.
    pub to: Slot,
    /// Whether the message has the content.
    pub has_content: bool,
}

/// The state machine of one member of a segment.
#[derive(Debug)]
pub struct Member {
    manager: Slot,
    /// Whether the segment was made here. Then all pages without a state are here.
    is_maker: bool,
    held: RunMap<Held>,
    sent: RunMap<(Sent, Repeat)>,
    /// What threads wait for, and when to ask again.
    wanted: RunMap<(Access, Repeat)>,
    stays: Stays,
    /// The pages that must stay, with the access that they must keep, by the number of their reader.
    pins: BTreeMap<u64, (Range<u64>, Access)>,
    /// The members that have died. The manager may hear of it later, and have a page sent to one of them.
    dead: BTreeSet<Slot>,
    /// Messages that must wait until their pages have stayed long enough: until when, the sender, the turn and the body.
    delayed: RunMap<(Now, Slot, u64, Body)>,
    actions: VecDeque<MemberAction>,
    /// The number of pages of the segment.
    pages: u64,
    demand: Demand,
}

impl Member {
    /// Continues from what was stored and kept. On the node where the segment was made, `is_maker` is set. `is_there` tells whether the memory has a page. All threads that waited for pages
    /// must raise their faults again.
    pub fn restore(
        now: Now,
        pages: u64,
        manager: Slot,
        is_maker: bool,
        held: RunMap<Held>,
        sent: RunMap<Sent>,
        is_there: impl Fn(u64) -> bool,
    ) -> Member {
        let mut this = Member {
            manager,
            is_maker,
            held: RunMap::default(),
            sent: sent
                .iter()
                .map(|(run, sent)| (run, (*sent, Repeat::at_once(now))))
                .collect(),
            wanted: RunMap::default(),
            stays: Stays::default(),
            pins: BTreeMap::new(),
            dead: BTreeSet::new(),
            delayed: RunMap::default(),
            actions: VecDeque::new(),
            pages,
            demand: Demand::default(),
        };
        for (run, &(mut held)) in held.iter() {
            let arriving = held.arriving.take();
            this.held.set(run, held);
            if let Some((turn, access)) = arriving {
                (held.turn, held.access) = (turn, Some(access));
                let arrived = run.pages().filter(|page| is_there(*page));
                arrived.for_each(|page| this.held.set(PageRun::one(page), held));
            }
        }
        // The daemon before may have died between keeping a page and storing that, or before it put the page back.
        let mut put_back = Vec::new();
        for (mut kept, Sent { turn, .. }) in sent.select(|_| true) {
            while let Some(run) = kept.take(|rest| this.held.alike(rest)) {
                let held = this.held(run.start);
                if turn > held.turn {
                    this.store(run, turn, None);
                } else if turn == held.turn && held.access.is_some() {
                    this.sent.clear(run);
                    put_back.push(MemberAction::PutBack(run));
                }
            }
        }
        this.actions.extend(put_back);
        for (run, held) in this.held.select(|_| true) {
            this.actions.push_back(MemberAction::Store(run, held));
            this.actions.extend(match held.access {
                None => Some(MemberAction::Remove(run)),
                Some(Access::Read) => Some(MemberAction::ForbidWrites(run)),
                Some(Access::Write) => None,
            });
        }
        this
    }

    /// The segment has this many pages from now on. The new ones are where it was made.
    pub fn grow(&mut self, pages: u64) {
        self.pages = self.pages.max(pages);
    }

    /// The next action to carry out.
    pub fn poll_action(&mut self) -> Option<MemberAction> {
        self.actions.pop_front()
    }

    /// When to call [`Member::tick`].
    pub fn next_timeout(&self) -> Option<Now> {
        let wanted = self.wanted.iter().map(|(_, (_, repeat))| repeat.at);
        let sent = self.sent.iter().map(|(_, (_, repeat))| repeat.at);
        wanted
            .chain(sent)
            .chain(self.delayed.iter().map(|(_, (at, ..))| *at))
            .min()
    }

    /// What this node may do with a page. `None` if the page is not here.
    pub fn access(&self, page: u64) -> Option<Access> {
        self.held(page).access
    }

    /// A thread elsewhere was waiting for a word of this page, and is about to go on. So the page does not stay longer than
    /// the thread here needs that has changed the word.
    pub fn hand_over(&mut self, now: Now, page: u64) {
        self.stays.hand_over(now, page);
        if let Some(&(_, from, turn, body)) = self.delayed.get(page) {
            let at = self.stays.until(now, page).unwrap_or(now);
            self.delayed.set(PageRun::one(page), (at, from, turn, body));
        }
    }

    /// The first `most` runs of pages whose access on this node passes `test`.
    pub fn runs(&self, most: usize, test: impl Fn(Option<Access>) -> bool) -> Vec<Range<u64>> {
        self.runs_within((0..self.pages).into(), most, |page| test(self.access(page)))
    }

    /// The first `most` runs among these pages that pass a test of what is held or wanted.
    fn runs_within(&self, mut pages: PageRun, most: usize, test: impl Fn(u64) -> bool) -> Vec<Range<u64>> {
        let mut runs: Vec<Range<u64>> = Vec::new();
        while let Some(run) = pages.take(|rest| self.wanted.alike(self.held.alike(rest))) {
            let is_full = runs.len() == most;
            match runs.last_mut() {
                _ if !test(run.start) => {}
                Some(last) if last.end == run.start => last.end = run.end,
                _ if is_full => break,
                _ => runs.push(run.pages()),
            }
        }
        runs
    }

    /// The last turn of a page in which this node took part.
    pub fn turn(&self, page: u64) -> u64 {
        self.held(page).turn
    }

    /// How many pages this node has asked for or sent, without an answer so far.
    pub fn unanswered(&self) -> u64 {
        self.wanted.count() + self.sent.count()
    }

    /// Whether a message of this member is a confirmation that probably holds nobody up.
    pub fn may_wait(&self, now: Now, &PageMsg { page, body, .. }: &PageMsg) -> bool {
        let is_in_demand = || self.wanted.get(page).is_some() || self.stays.has_left_lately(now, page);
        body == Body::Received || body == Body::Arrived && !is_in_demand()
    }

    /// A thread waits for a page, or to write it.
    pub fn fault(&mut self, now: Now, page: u64, access: Access) {
        match self.held(page).access {
            Some(Access::Write) => self.actions.push_back(MemberAction::AllowWrites(PageRun::one(page))),
            Some(has) if has >= access => self.actions.push_back(MemberAction::Wake(PageRun::one(page))),
            _ => {
                let (access, pages) = if self.is_wanted(page, access) {
                    (access, self.demand.wait(now, page, access))
                } else {
                    let (access, pages) = self.demand.fault(now, page, access);
                    (access, page..page + pages)
                };
                self.fetch(now, pages.into(), access);
            }
        }
    }

    /// Asks for those of these pages that exist, and are neither here nor on their way.
    pub fn fetch(&mut self, now: Now, mut pages: PageRun, access: Access) {
        pages.end = pages.end.min(self.pages);
        let lacks = |page| self.access(page) < Some(access) && !self.is_wanted(page, access);
        for run in self.runs_within(pages, usize::MAX, lacks) {
            PageRun::from(run).chunks().for_each(|run| self.want(now, run, access));
        }
    }

    fn is_wanted(&self, page: u64, access: Access) -> bool {
        self.wanted.get(page).is_some_and(|(wanted, _)| *wanted >= access)
    }

    /// Does what was delayed, and repeats what was not answered in time.
    pub fn tick(&mut self, now: Now, close: CloseWrites<'_>) {
        for (run, (_, from, turn, body)) in self.delayed.select(|(at, ..)| *at <= now) {
            self.delayed.clear(run);
            self.receive(now, from, PageMsg::new(run, turn, body), close);
        }
        for (run, (access, _)) in self.wanted.select(|(_, repeat)| repeat.at <= now) {
            self.want(now, run, access);
        }
        for (run, _) in self.sent.select(|(_, repeat)| repeat.at <= now) {
            self.send_kept(now, run);
        }
    }

    /// The manager has died, and another node has taken over.
    pub fn follow(&mut self, now: Now, manager: Slot) {
        self.manager = manager;
        for (run, (access, _)) in self.wanted.select(|_| true) {
            // The heir may not have taken over yet, so the request is repeated soon.
            self.wanted.clear(run);
            self.want(now, run, access);
        }
    }

    /// A node that has died is back. It has lost everything.
    pub fn forgive(&mut self, node: Slot) {
        self.dead.remove(&node);
    }

    /// A member has died. `has_reached` tells whether a page that was sent to it may have reached it. If so, a dead program may have
    /// changed the page, and what it wrote is lost. If not, the page stays here. After [`Member::restore`], call this for all dead members.
    pub fn lose(&mut self, node: Slot, has_reached: impl Fn(u64, &Sent) -> bool) {
        self.dead.insert(node);
        for (lost, (sent, _)) in self.sent.select(|(sent, _)| sent.to == node) {
            self.sent.clear(lost);
            for page in lost.pages().map(PageRun::one) {
                if has_reached(page.start, &sent) {
                    self.actions.push_back(MemberAction::Forget(page));
                } else {
                    self.store(page, sent.turn, Some(Access::Read));
                    self.actions.push_back(MemberAction::PutBack(page));
                }
            }
        }
    }

    /// Takes a message. If it is [`Body::Page`], its content must be at hand until all actions are carried out.
    pub fn receive(&mut self, now: Now, from: Slot, message: PageMsg, close: CloseWrites<'_>) {
        let mut pages = message.run();
        while let Some(run) = pages.take(|rest| self.alike(now, rest)) {
            self.receive_alike(now, from, message.about(run), close);
        }
    }

    /// A beginning of a run on whose pages any message has the same effect.
    fn alike(&self, now: Now, run: PageRun) -> PageRun {
        self.pinned_alike(self.stays.alike(now, self.sent.alike(self.held.alike(run))))
    }

    fn receive_alike(&mut self, now: Now, from: Slot, message: PageMsg, close: CloseWrites<'_>) {
        let (run, PageMsg { turn, body, .. }) = (message.run(), message);
        if !matches!(body, Body::Page { .. } | Body::Received | Body::Refused) && from != self.manager {
            // It has managed the segment before.
            return;
        }
        let held = self.held(run.start);
        let order = turn.cmp(&held.turn);
        if let Body::Drop | Body::Pass { .. } = body
            && order == Ordering::Greater
            && let Some(until) = self
                .stays
                .until(now, run.start)
                .or_else(|| self.pinned_until(now, message))
        {
            self.delayed.set(run, (until, from, turn, body));
            return;
        }
        if let (Body::Pass { .. }, Ordering::Greater, Some(Access::Write)) = (body, order, held.access)
            && let Some(written) = close(run)
        {
            self.delayed.set(written, (now + pins::RETRY, from, turn, body));
            let others = [run.start..written.start, written.end..run.end].map(PageRun::from);
            for run in others.into_iter().filter(|it| it.count() > 0) {
                self.receive_alike(now, from, message.about(run), close);
            }
            return;
        }
        match (body, order) {
            (Body::Pass { to, .. }, _) if self.dead.contains(&to) => {}
            (Body::Pass { to, access, has_copy }, Ordering::Greater) if held.access.is_some() => {
                self.pass(now, run, turn, to, access, !has_copy);
            }
            // The page may have been lost on its way. One that was sent to a writer is repeated by itself.
            (Body::Pass { to, access, .. }, Ordering::Equal) if held.access == Some(Access::Read) => {
                self.send_page(to, run, turn, access, true);
            }
            (Body::Page { access, has_content }, Ordering::Greater) => {
                self.install(now, from, run, turn, access, has_content);
            }
            (Body::Page { .. }, Ordering::Less) if held.settled_from.is_some_and(|last| turn > last) => {
                self.send(from, run, turn, Body::Refused);
            }
            (Body::Page { .. }, _) => self.send(from, run, turn, Body::Received),
            (Body::Refused, _) if self.sent.get(run.start).is_some_and(|(sent, _)| sent.turn == turn) => {
                self.sent.clear(run);
                self.store(run, held.turn, Some(Access::Read));
                self.actions.push_back(MemberAction::PutBack(run));
            }
            (Body::HasCome, Ordering::Equal) if held.access.is_some() => {
                self.send(self.manager, run, turn, Body::Arrived);
            }
            (Body::Received, _) if self.sent.get(run.start).is_some_and(|(sent, _)| sent.turn == turn) => {
                if let Some((_, repeat)) = self.sent.get(run.start).filter(|_| run.count() == 1) {
                    self.stays.note_round_trip(now.saturating_sub(repeat.sent_at()));
                }
                self.forget(run)
            }
            (Body::Alone, Ordering::Greater) if held.access.is_some() => self.upgrade(now, run, turn),
            (Body::Drop, Ordering::Greater) => {
                self.leave(now, run);
                self.store(run, turn, None);
                self.actions.push_back(MemberAction::Remove(run));
                self.send(self.manager, run, turn, Body::Dropped);
            }
            (Body::Drop, Ordering::Equal) if held.access.is_none() => {
                self.send(self.manager, run, turn, Body::Dropped);
            }
            // Whether a page that was sent has arrived is known when the receiver confirms it, or when this node hears of the
            // receiver's death. The manager asks again.
            (Body::Settle, Ordering::Greater | Ordering::Equal) if self.sent.get(run.start).is_none() => {
                let settled = Held {
                    turn,
                    settled_from: held.settled_from.or(Some(held.turn)),
                    ..held
                };
                self.held.set(run, settled);
                self.actions.push_back(MemberAction::Store(run, settled));
                self.send(self.manager, run, turn, Body::Settled(held.access));
            }
            (Body::Lost, Ordering::Greater | Ordering::Equal) => {
                self.wanted.clear(run);
                self.actions.push_back(MemberAction::Poison(run));
            }
            _ => {}
        }
    }

    fn held(&self, page: u64) -> Held {
        self.held.get(page).copied().unwrap_or(Held {
            turn: 0,
            access: self.is_maker.then_some(Access::Write),
            arriving: None,
            settled_from: None,
        })
    }

    fn store(&mut self, run: PageRun, turn: u64, access: Option<Access>) {
        let held = Held {
            turn,
            access,
            arriving: None,
            settled_from: None,
        };
        self.held.set(run, held);
        self.actions.push_back(MemberAction::Store(run, held));
    }

    fn want(&mut self, now: Now, run: PageRun, access: Access) {
        let before = self.wanted.get(run.start);
        let repeat = before.map_or(Repeat::first(now), |(_, repeat)| repeat.next(now));
        self.wanted.set(run, (access, repeat));
        let turn = self.held(run.start).turn;
        self.send(self.manager, run, turn, Body::Want(access));
    }

    /// Sends a page to another member.
    fn pass(&mut self, now: Now, run: PageRun, turn: u64, to: Slot, access: Access, has_content: bool) {
        match access {
            Access::Read => {
                self.actions.push_back(MemberAction::ForbidWrites(run));
                self.store(run, turn, Some(Access::Read));
                self.send_page(to, run, turn, access, has_content);
            }
            Access::Write => {
                let sent = Sent { turn, to, has_content };
                self.actions.push_back(MemberAction::Keep(run, sent));
                self.leave(now, run);
                self.store(run, turn, None);
                self.sent.set(run, (sent, Repeat::first(now)));
                self.send_page(to, run, turn, access, has_content);
            }
        }
    }

    fn send_kept(&mut self, now: Now, run: PageRun) {
        if let Some(&(sent, repeat)) = self.sent.get(run.start) {
            self.sent.set(run, (sent, repeat.next(now)));
            let Sent { turn, to, has_content } = sent;
            self.send_page(to, run, turn, Access::Write, has_content);
        }
    }

    /// Takes a page, and confirms it. A page without content is of use only if this node can read it already.
    fn install(&mut self, now: Now, from: Slot, run: PageRun, turn: u64, access: Access, has_content: bool) {
        let held = self.held(run.start);
        if has_content {
            let arriving = Held {
                arriving: Some((turn, access)),
                ..held
            };
            self.actions.push_back(MemberAction::Store(run, arriving));
            self.actions.push_back(MemberAction::Install(run, access));
            self.store(run, turn, Some(access));
            self.came(now, run, access);
        } else if held.access.is_some() {
            self.upgrade(now, run, turn);
        } else {
            return;
        }
        // The sender keeps only a page that it has given up.
        if access == Access::Write {
            self.send(from, run, turn, Body::Received);
        }
        self.send(self.manager, run, turn, Body::Arrived);
    }

    fn upgrade(&mut self, now: Now, run: PageRun, turn: u64) {
        self.store(run, turn, Some(Access::Write));
        self.actions.push_back(MemberAction::AllowWrites(run));
        self.came(now, run, Access::Write);
    }

    fn forget(&mut self, run: PageRun) {
        self.sent.clear(run);
        self.actions.push_back(MemberAction::Forget(run));
    }

    fn came(&mut self, now: Now, run: PageRun, access: Access) {
        self.wanted
            .update(run, |wanted| wanted.copied().filter(|(wanted, _)| *wanted > access));
        self.stays.came(now, run);
    }

    fn leave(&mut self, now: Now, run: PageRun) {
        self.stays.left(now, run);
    }

    fn send(&mut self, to: Slot, run: PageRun, turn: u64, body: Body) {
        self.actions
            .push_back(MemberAction::Send(to, PageMsg::new(run, turn, body)));
    }

    fn send_page(&mut self, to: Slot, run: PageRun, turn: u64, access: Access, has_content: bool) {
        let body = Body::Page { access, has_content };
        self.actions
            .push_back(MemberAction::SendPage(to, PageMsg::new(run, turn, body)));
    }
}
