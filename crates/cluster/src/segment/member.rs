//! The pages of a segment on one node, and the threads that wait for them.
//!
//! A page stays for a short time after it came, so that the thread that needed it can go on. If it is wanted back again and again,
//! it stays longer. Otherwise two writers would be busy with nothing but passing the page.

mod demand;
mod pins;
mod stays;

use super::repeat::Repeat;
use super::{Access, Body, Now, PageMsg};
use demand::Demand;
use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use stays::Stays;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// For the caller to carry out, in order. All but `Send` and `SendPage` apply to all processes of the node that use the segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberAction {
    /// Store the state of a page, so that it survives this daemon.
    Store(u64, Held),
    /// Put the page that was just received into the memory. With [`Access::Read`], writes to it are faults. Wake the threads that
    /// wait for it.
    Install(u64, Access),
    /// Allow writes to a page, and wake the threads that wait for that.
    AllowWrites(u64),
    /// Make writes to a page faults.
    ForbidWrites(u64),
    /// Remove a page from the memory, if it is there.
    Remove(u64),
    /// Take a page out of the memory, with the last write to it, and keep it so that it survives this daemon.
    Keep(u64, Sent),
    /// Discard a kept page.
    Forget(u64),
    /// Put a kept page back into the memory. Writes to it are faults.
    PutBack(u64),
    /// Send a page, kept or not.
    SendPage(Slot, PageMsg),
    /// Send a message without a page.
    Send(Slot, PageMsg),
    /// Wake the threads that wait for a page, because it is there.
    Wake(u64),
    /// Make every access to a page a SIGBUS.
    Poison(u64),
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
    held: BTreeMap<u64, Held>,
    sent: BTreeMap<u64, (Sent, Repeat)>,
    /// What threads wait for, and when to ask again.
    wanted: BTreeMap<u64, (Access, Repeat)>,
    stays: Stays,
    /// The pages that must stay, by the number of their reader.
    pins: BTreeMap<u64, Range<u64>>,
    /// The members that have died. The manager may hear of it later, and have a page sent to one of them.
    dead: BTreeSet<Slot>,
    /// Messages that must wait until their page has stayed long enough.
    delayed: BTreeMap<u64, (Now, Slot, PageMsg)>,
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
        held: BTreeMap<u64, Held>,
        sent: BTreeMap<u64, Sent>,
        is_there: impl Fn(u64) -> bool,
    ) -> Member {
        let mut this = Member {
            manager,
            is_maker,
            held: BTreeMap::new(),
            sent: sent
                .into_iter()
                .map(|(page, sent)| (page, (sent, Repeat::at_once(now))))
                .collect(),
            wanted: BTreeMap::new(),
            stays: Stays::default(),
            pins: BTreeMap::new(),
            dead: BTreeSet::new(),
            delayed: BTreeMap::new(),
            actions: VecDeque::new(),
            pages,
            demand: Demand::default(),
        };
        for (page, mut held) in held {
            if let Some((turn, access)) = held.arriving.take()
                && is_there(page)
            {
                (held.turn, held.access) = (turn, Some(access));
            }
            this.held.insert(page, held);
        }
        // The daemon before may have died between keeping a page and storing that, or before it put the page back.
        let kept: Vec<(u64, u64)> = this.sent.iter().map(|(page, (sent, _))| (*page, sent.turn)).collect();
        let mut put_back = Vec::new();
        for (page, turn) in kept {
            let held = this.held(page);
            if turn > held.turn {
                this.store(page, turn, None);
            } else if turn == held.turn && held.access.is_some() {
                this.sent.remove(&page);
                put_back.push(MemberAction::PutBack(page));
            }
        }
        this.actions.extend(put_back);
        for (page, held) in this.held.clone() {
            this.actions.push_back(MemberAction::Store(page, held));
            this.actions.extend(match held.access {
                None => Some(MemberAction::Remove(page)),
                Some(Access::Read) => Some(MemberAction::ForbidWrites(page)),
                Some(Access::Write) => None,
            });
        }
        this
    }

    /// The next action to carry out.
    pub fn poll_action(&mut self) -> Option<MemberAction> {
        self.actions.pop_front()
    }

    /// When to call [`Member::tick`].
    pub fn next_timeout(&self) -> Option<Now> {
        let wanted = self.wanted.values().map(|(_, repeat)| repeat.at);
        let sent = self.sent.values().map(|(_, repeat)| repeat.at);
        wanted
            .chain(sent)
            .chain(self.delayed.values().map(|(at, ..)| *at))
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
        if let Some((at, ..)) = self.delayed.get_mut(&page) {
            *at = self.stays.until(now, page).unwrap_or(now);
        }
    }

    /// The first `most` runs of pages whose access on this node passes `test`.
    pub fn runs(&self, most: usize, test: impl Fn(Option<Access>) -> bool) -> Vec<Range<u64>> {
        let mut runs: Vec<Range<u64>> = Vec::new();
        let (mut next, untouched) = (0, test(self.is_maker.then_some(Access::Write)));
        let known = self.held.iter().map(|(page, held)| (*page, test(held.access)));
        for (page, passes) in known.chain([(self.pages, false)]) {
            let run = if untouched { next } else { page }..page + u64::from(passes);
            next = page + 1;
            let is_full = runs.len() == most;
            match runs.last_mut() {
                _ if run.is_empty() => {}
                Some(last) if last.end == run.start => last.end = run.end,
                _ if is_full => break,
                _ => runs.push(run),
            }
        }
        runs
    }

    /// The last turn of a page in which this node took part.
    pub fn turn(&self, page: u64) -> u64 {
        self.held(page).turn
    }

    /// How many pages this node has asked for or sent, without an answer so far.
    pub fn unanswered(&self) -> usize {
        self.wanted.len() + self.sent.len()
    }

    /// Whether a message of this member is a confirmation that probably holds nobody up.
    pub fn may_wait(&self, now: Now, &PageMsg { page, body, .. }: &PageMsg) -> bool {
        let is_in_demand = || self.wanted.contains_key(&page) || self.stays.has_left_lately(now, page);
        body == Body::Received || body == Body::Arrived && !is_in_demand()
    }

    /// A thread waits for a page, or to write it.
    pub fn fault(&mut self, now: Now, page: u64, access: Access) {
        match self.held(page).access {
            Some(Access::Write) => self.actions.push_back(MemberAction::AllowWrites(page)),
            Some(has) if has >= access => self.actions.push_back(MemberAction::Wake(page)),
            _ => {
                let (access, pages) = if self.is_wanted(page, access) {
                    (access, self.demand.wait(now, page, access))
                } else {
                    let (access, pages) = self.demand.fault(now, page, access);
                    (access, page..page + pages)
                };
                for page in pages.start..self.pages.min(pages.end) {
                    self.fetch(now, page, access);
                }
            }
        }
    }

    /// Asks for a page, unless it is here or on its way.
    pub fn fetch(&mut self, now: Now, page: u64, access: Access) {
        if self.held(page).access < Some(access) && !self.is_wanted(page, access) {
            self.want(now, page, access);
        }
    }

    fn is_wanted(&self, page: u64, access: Access) -> bool {
        self.wanted.get(&page).is_some_and(|(wanted, _)| *wanted >= access)
    }

    /// Does what was delayed, and repeats what was not answered in time.
    pub fn tick(&mut self, now: Now) {
        let (due, later) = std::mem::take(&mut self.delayed)
            .into_iter()
            .partition(|(_, (at, ..))| *at <= now);
        self.delayed = later;
        for (_, from, message) in BTreeMap::into_values(due) {
            self.receive(now, from, message);
        }
        let due = self.wanted.iter().filter(|(_, (_, repeat))| repeat.at <= now);
        for (page, access) in due.map(|(page, (access, _))| (*page, *access)).collect::<Vec<_>>() {
            self.want(now, page, access);
        }
        let due = self.sent.iter().filter(|(_, (_, repeat))| repeat.at <= now);
        for page in due.map(|(page, _)| *page).collect::<Vec<_>>() {
            self.send_kept(now, page);
        }
    }

    /// The manager has died, and another node has taken over.
    pub fn follow(&mut self, now: Now, manager: Slot) {
        self.manager = manager;
        for (page, access) in self
            .wanted
            .iter()
            .map(|(page, (access, _))| (*page, *access))
            .collect::<Vec<_>>()
        {
            self.want(now, page, access);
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
        let (lost, sent) = std::mem::take(&mut self.sent)
            .into_iter()
            .partition(|(_, (sent, _))| sent.to == node);
        self.sent = sent;
        for (page, (sent, _)) in BTreeMap::into_iter(lost) {
            if has_reached(page, &sent) {
                self.actions.push_back(MemberAction::Forget(page));
            } else {
                self.store(page, sent.turn, Some(Access::Read));
                self.actions.push_back(MemberAction::PutBack(page));
            }
        }
    }

    /// Takes a message. If it is [`Body::Page`], its content must be at hand until all actions are carried out.
    pub fn receive(&mut self, now: Now, from: Slot, message: PageMsg) {
        let PageMsg { page, turn, body } = message;
        if !matches!(body, Body::Page { .. } | Body::Received | Body::Refused) && from != self.manager {
            // It has managed the segment before.
            return;
        }
        let held = self.held(page);
        let order = turn.cmp(&held.turn);
        if let Body::Drop | Body::Pass { .. } = body
            && order == Ordering::Greater
            && let Some(until) = self.stays.until(now, page).or_else(|| self.pinned_until(now, message))
        {
            self.delayed.insert(page, (until, from, message));
            return;
        }
        match (body, order) {
            (Body::Pass { to, .. }, _) if self.dead.contains(&to) => {}
            (Body::Pass { to, access, has_copy }, Ordering::Greater) if held.access.is_some() => {
                self.pass(now, page, turn, to, access, !has_copy);
            }
            // The page may have been lost on its way. One that was sent to a writer is repeated by itself.
            (Body::Pass { to, access, .. }, Ordering::Equal) if held.access == Some(Access::Read) => {
                self.send_page(to, page, turn, access, true);
            }
            (Body::Page { access, has_content }, Ordering::Greater) => {
                self.install(now, from, page, turn, access, has_content);
            }
            (Body::Page { .. }, Ordering::Less) if held.settled_from.is_some_and(|last| turn > last) => {
                self.send(from, page, turn, Body::Refused);
            }
            (Body::Page { .. }, _) => self.send(from, page, turn, Body::Received),
            (Body::Refused, _) if self.sent.get(&page).is_some_and(|(sent, _)| sent.turn == turn) => {
                self.sent.remove(&page);
                self.store(page, held.turn, Some(Access::Read));
                self.actions.push_back(MemberAction::PutBack(page));
            }
            (Body::HasCome, Ordering::Equal) if held.access.is_some() => {
                self.send(self.manager, page, turn, Body::Arrived);
            }
            (Body::Received, _) if self.sent.get(&page).is_some_and(|(sent, _)| sent.turn == turn) => self.forget(page),
            (Body::Alone, Ordering::Greater) if held.access.is_some() => self.upgrade(now, page, turn),
            (Body::Drop, Ordering::Greater) => {
                self.leave(now, page);
                self.store(page, turn, None);
                self.actions.push_back(MemberAction::Remove(page));
                self.send(self.manager, page, turn, Body::Dropped);
            }
            (Body::Drop, Ordering::Equal) if held.access.is_none() => {
                self.send(self.manager, page, turn, Body::Dropped);
            }
            // Whether a page that was sent has arrived is known when the receiver confirms it, or when this node hears of the
            // receiver's death. The manager asks again.
            (Body::Settle, Ordering::Greater | Ordering::Equal) if !self.sent.contains_key(&page) => {
                let settled = Held {
                    turn,
                    settled_from: held.settled_from.or(Some(held.turn)),
                    ..held
                };
                self.held.insert(page, settled);
                self.actions.push_back(MemberAction::Store(page, settled));
                self.send(self.manager, page, turn, Body::Settled(held.access));
            }
            (Body::Lost, Ordering::Greater | Ordering::Equal) => {
                self.wanted.remove(&page);
                self.actions.push_back(MemberAction::Poison(page));
            }
            _ => {}
        }
    }

    fn held(&self, page: u64) -> Held {
        self.held.get(&page).copied().unwrap_or(Held {
            turn: 0,
            access: self.is_maker.then_some(Access::Write),
            arriving: None,
            settled_from: None,
        })
    }

    fn store(&mut self, page: u64, turn: u64, access: Option<Access>) {
        let held = Held {
            turn,
            access,
            arriving: None,
            settled_from: None,
        };
        self.held.insert(page, held);
        self.actions.push_back(MemberAction::Store(page, held));
    }

    fn want(&mut self, now: Now, page: u64, access: Access) {
        let before = self.wanted.get(&page);
        let repeat = before.map_or(Repeat::first(now), |(_, repeat)| repeat.next(now));
        self.wanted.insert(page, (access, repeat));
        let turn = self.held(page).turn;
        self.send(self.manager, page, turn, Body::Want(access));
    }

    /// Sends a page to another member.
    fn pass(&mut self, now: Now, page: u64, turn: u64, to: Slot, access: Access, has_content: bool) {
        match access {
            Access::Read => {
                self.actions.push_back(MemberAction::ForbidWrites(page));
                self.store(page, turn, Some(Access::Read));
                self.send_page(to, page, turn, access, has_content);
            }
            Access::Write => {
                let sent = Sent { turn, to, has_content };
                self.actions.push_back(MemberAction::Keep(page, sent));
                self.leave(now, page);
                self.store(page, turn, None);
                self.sent.insert(page, (sent, Repeat::first(now)));
                self.send_page(to, page, turn, access, has_content);
            }
        }
    }

    fn send_kept(&mut self, now: Now, page: u64) {
        if let Some((sent, repeat)) = self.sent.get_mut(&page) {
            *repeat = repeat.next(now);
            let Sent { turn, to, has_content } = *sent;
            self.send_page(to, page, turn, Access::Write, has_content);
        }
    }

    /// Takes a page, and confirms it. A page without content is of use only if this node can read it already.
    fn install(&mut self, now: Now, from: Slot, page: u64, turn: u64, access: Access, has_content: bool) {
        let held = self.held(page);
        if has_content {
            let arriving = Held {
                arriving: Some((turn, access)),
                ..held
            };
            self.actions.push_back(MemberAction::Store(page, arriving));
            self.actions.push_back(MemberAction::Install(page, access));
            self.store(page, turn, Some(access));
            self.came(now, page, access);
        } else if held.access.is_some() {
            self.upgrade(now, page, turn);
        } else {
            return;
        }
        // The sender keeps only a page that it has given up.
        if access == Access::Write {
            self.send(from, page, turn, Body::Received);
        }
        self.send(self.manager, page, turn, Body::Arrived);
    }

    fn upgrade(&mut self, now: Now, page: u64, turn: u64) {
        self.store(page, turn, Some(Access::Write));
        self.actions.push_back(MemberAction::AllowWrites(page));
        self.came(now, page, Access::Write);
    }

    fn forget(&mut self, page: u64) {
        self.sent.remove(&page);
        self.actions.push_back(MemberAction::Forget(page));
    }

    fn came(&mut self, now: Now, page: u64, access: Access) {
        if self.wanted.get(&page).is_some_and(|(wanted, _)| *wanted <= access) {
            self.wanted.remove(&page);
        }
        self.stays.came(now, page);
    }

    fn leave(&mut self, now: Now, page: u64) {
        self.stays.left(now, page);
    }

    fn send(&mut self, to: Slot, page: u64, turn: u64, body: Body) {
        self.actions
            .push_back(MemberAction::Send(to, PageMsg { page, turn, body }));
    }

    fn send_page(&mut self, to: Slot, page: u64, turn: u64, access: Access, has_content: bool) {
        let body = Body::Page { access, has_content };
        self.actions
            .push_back(MemberAction::SendPage(to, PageMsg { page, turn, body }));
    }
}
