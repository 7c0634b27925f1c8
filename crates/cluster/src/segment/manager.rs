//! Decides which member has which page. One page has one turn at a time.

use super::repeat::Repeat;
use super::{Access, Body, Now, PageMsg, PageRun, RunMap};
use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// For the caller to carry out, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManagerAction {
    /// Store the entry of pages, so that it survives this daemon.
    Store(PageRun, Entry),
    /// Send a message. It may be lost.
    Send(Slot, PageMsg),
}

/// What the manager knows about a page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The last turn.
    turn: u64,
    /// The member that sends the page to others. `None` if the page is lost.
    owner: Option<Slot>,
    /// The other members that can read it.
    readers: BTreeSet<Slot>,
    step: Step,
    /// The members that want the page, in the order in which they asked. Not stored: they ask again.
    #[serde(skip)]
    queue: VecDeque<(Slot, Access)>,
}

/// What the present turn waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Step {
    /// There is no turn.
    Idle,
    /// These readers have to remove the page, because `to` will write it. `None` if that member has died meanwhile.
    Dropping { to: Option<Slot>, left: BTreeSet<Slot> },
    /// The owner sends the page.
    Passing { to: Slot, access: Access },
    /// These members have to say what is left of the page.
    Settling {
        left: BTreeSet<Slot>,
        holders: BTreeMap<Slot, Access>,
    },
}

/// What a manager knows of pages without an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// The segment was made on this node, which has them.
    Maker(Slot),
    /// The manager before has died. These members may have them. The first turn must be greater than all turns of earlier
    /// managers.
    Heir {
        /// The first turn.
        turn: u64,
        /// The living members.
        members: BTreeSet<Slot>,
    },
}

/// The manager of one segment.
#[derive(Debug)]
pub struct Manager {
    origin: Origin,
    pages: RunMap<Entry>,
    /// When to repeat the messages of each page with a turn.
    repeats: RunMap<Repeat>,
    /// See [`Manager::pause`].
    is_paused: bool,
    /// The nodes that have dropped their replicas.
    dismissed: BTreeSet<Slot>,
    actions: VecDeque<ManagerAction>,
}

impl Manager {
    /// Continues from stored entries. A new segment has none.
    pub fn restore(now: Now, origin: Origin, pages: RunMap<Entry>) -> Manager {
        let busy = pages.iter().filter(|(_, entry)| entry.step != Step::Idle);
        Manager {
            origin,
            repeats: busy.map(|(run, _)| (run, Repeat::at_once(now))).collect(),
            pages,
            is_paused: false,
            dismissed: BTreeSet::new(),
            actions: VecDeque::new(),
        }
    }

    /// The member that has a page and may write it, or will get it next. `None` if the page is lost.
    pub fn owner(&self, page: u64) -> Option<Slot> {
        match self.pages.get(page) {
            Some(Entry {
                step:
                    Step::Passing {
                        to,
                        access: Access::Write,
                    },
                ..
            }) => Some(*to),
            Some(entry) => entry.owner,
            None => match &self.origin {
                Origin::Maker(maker) => Some(*maker),
                Origin::Heir { .. } => None,
            },
        }
    }

    /// The next action to carry out.
    pub fn poll_action(&mut self) -> Option<ManagerAction> {
        self.actions.pop_front()
    }

    /// When to call [`Manager::tick`].
    pub fn next_timeout(&self) -> Option<Now> {
        self.repeats.iter().map(|(_, repeat)| repeat.at).min()
    }

    /// Repeats what was not answered in time.
    pub fn tick(&mut self, now: Now) {
        for (run, repeat) in self.repeats.select(|repeat| repeat.at <= now) {
            self.change(now, run, |entry, out| {
                entry.ask(out);
                if let Step::Passing { to, .. } = entry.step {
                    out.push((to, entry.turn, Body::HasCome));
                }
            });
            self.repeats.set(run, repeat.next(now));
        }
    }

    /// Takes a message of a member.
    pub fn receive(&mut self, now: Now, from: Slot, message: PageMsg) {
        let (run, PageMsg { turn, body, .. }) = (message.run(), message);
        if matches!(body, Body::Want(_)) && (self.is_paused || self.dismissed.contains(&from)) {
            return;
        }
        // Pages that are wanted together get the same next turn. Otherwise a run that was once split would stay so.
        if matches!(body, Body::Want(_)) && self.pages.alike(run) != run {
            self.align_turns(run);
        }
        self.change(now, run, |entry, out| match body {
            Body::Want(access) => entry.want(from, access, out),
            Body::Dropped if turn == entry.turn => entry.dropped(from, out),
            Body::Arrived if turn == entry.turn => entry.arrived(from, out),
            Body::Settled(access) if turn == entry.turn => entry.settled(from, access, out),
            _ => {}
        });
    }

    /// Ignores requests for pages until [`Manager::resume`]; members repeat them. Returns whether all pages are at rest.
    ///
    /// Replicas may only be dropped then. A node without processes can still ask for a page, for a sleeper that has left.
    pub fn pause(&mut self) -> bool {
        self.is_paused = true;
        self.repeats.count() == 0
    }

    /// Serves requests again, except those of the `dismissed` nodes, which have dropped their replicas.
    pub fn resume(&mut self, dismissed: impl IntoIterator<Item = Slot>) {
        self.dismissed.extend(dismissed);
        self.is_paused = false;
    }

    /// Serves a dismissed node again, because it makes a new replica.
    pub fn admit(&mut self, node: Slot) {
        self.dismissed.remove(&node);
    }

    /// A member has died. Its pages that nobody else has are lost. After [`Manager::restore`], call this for all dead members.
    /// No message of a dead member may be passed in any more.
    pub fn lose(&mut self, now: Now, node: Slot) {
        if let Origin::Heir { members, .. } = &mut self.origin {
            members.remove(&node);
        }
        for (run, _) in self.pages.select(|_| true) {
            self.change(now, run, |entry, out| entry.lose(node, out));
        }
    }

    /// Lets the idle pages of a run skip to the last turn among them. No message is about a skipped turn, so this is not stored.
    fn align_turns(&mut self, run: PageRun) {
        let turn = self.pages.within(run).map(|entry| entry.turn).max().unwrap_or(0);
        self.pages.update(run, |known| {
            let entry = known.cloned().unwrap_or_else(|| Entry::new(&self.origin));
            match entry.step == Step::Idle && entry.owner.is_some() {
                true => Some(Entry { turn, ..entry }),
                false => known.cloned(),
            }
        });
    }

    /// Changes the entries of pages, stores them, and only then sends what follows from the change.
    fn change(&mut self, now: Now, mut pages: PageRun, change: impl Fn(&mut Entry, &mut Outbox)) {
        while let Some(run) = pages.take(|rest| self.pages.alike(rest)) {
            let (mut out, known) = (Vec::new(), self.pages.get(run.start));
            let mut entry = known.cloned().unwrap_or_else(|| Entry::new(&self.origin));
            let (turn, step) = (entry.turn, entry.step.clone());
            if known.is_none() {
                entry.ask(&mut out);
                entry.finish_settling(&mut out);
            }
            change(&mut entry, &mut out);
            if (turn, &step) != (entry.turn, &entry.step) {
                self.actions.push_back(ManagerAction::Store(run, entry.clone()));
            }
            match entry.step {
                Step::Idle => self.repeats.clear(run),
                _ if !out.is_empty() => self.repeats.set(run, Repeat::first(now)),
                _ => {}
            }
            self.pages.set(run, entry);
            let send = |(to, turn, body)| ManagerAction::Send(to, PageMsg::new(run, turn, body));
            self.actions.extend(out.into_iter().map(send));
        }
    }
}

/// Messages with their receivers and turns.
type Outbox = Vec<(Slot, u64, Body)>;

impl Entry {
    fn new(origin: &Origin) -> Entry {
        let (turn, owner, step) = match origin {
            Origin::Maker(maker) => (0, Some(*maker), Step::Idle),
            Origin::Heir { turn, members } => {
                let (left, holders) = (members.clone(), BTreeMap::new());
                (*turn, None, Step::Settling { left, holders })
            }
        };
        Entry {
            turn,
            owner,
            readers: BTreeSet::new(),
            step,
            queue: VecDeque::new(),
        }
    }

    fn is_passing_to(&self, node: Slot) -> bool {
        matches!(self.step, Step::Passing { to, .. } if to == node)
    }

    fn want(&mut self, from: Slot, access: Access, out: &mut Outbox) {
        let is_served = match &self.step {
            Step::Dropping { to, .. } => *to == Some(from),
            Step::Passing { to, access: passed } => *to == from && *passed >= access,
            Step::Idle | Step::Settling { .. } => false,
        };
        if is_served {
            return;
        }
        match self.queue.iter_mut().find(|(node, _)| *node == from) {
            Some((_, wanted)) => *wanted = access.max(*wanted),
            None => self.queue.push_back((from, access)),
        }
        self.begin(out);
    }

    /// Begins turns until one has to wait for an answer.
    fn begin(&mut self, out: &mut Outbox) {
        while self.step == Step::Idle
            && let Some((node, access)) = self.queue.pop_front()
        {
            let can_read = self.owner == Some(node) || self.readers.contains(&node);
            if self.owner.is_none() {
                out.push((node, self.turn, Body::Lost));
            } else if access == Access::Write && !can_read && !self.readers.is_empty() {
                // The writer gets a copy before the others remove theirs. One of those may be on a node that is dead, and the
                // manager does not know that yet.
                self.queue.push_front((node, access));
                let access = Access::Read;
                self.enter(Step::Passing { to: node, access }, out);
            } else if access == Access::Write {
                // For the same reason, another member keeps the page until the writer has confirmed the turn.
                if self.owner == Some(node)
                    && let Some(other) = self.readers.pop_first()
                {
                    self.owner = Some(other);
                    self.readers.insert(node);
                }
                let mut left = self.readers.clone();
                left.remove(&node);
                self.enter(Step::Dropping { to: Some(node), left }, out);
                self.finish_dropping(out);
            } else if !can_read {
                self.enter(Step::Passing { to: node, access }, out);
            }
        }
    }

    fn enter(&mut self, step: Step, out: &mut Outbox) {
        self.turn += 1;
        self.step = step;
        self.ask(out);
    }

    /// Sends the messages that the present step waits for.
    fn ask(&mut self, out: &mut Outbox) {
        let turn = self.turn;
        match &self.step {
            Step::Idle => {}
            Step::Dropping { left, .. } => out.extend(left.iter().map(|node| (*node, turn, Body::Drop))),
            Step::Settling { left, .. } => out.extend(left.iter().map(|node| (*node, turn, Body::Settle))),
            Step::Passing { to, access } => {
                let (to, access, has_copy) = (*to, *access, self.readers.contains(to));
                let pass = Body::Pass { to, access, has_copy };
                out.extend(self.owner.map(|owner| (owner, turn, pass)));
            }
        }
    }

    fn dropped(&mut self, from: Slot, out: &mut Outbox) {
        if let Step::Dropping { left, .. } = &mut self.step
            && left.remove(&from)
        {
            self.readers.remove(&from);
            self.finish_dropping(out);
        }
    }

    /// If no reader is left, gives the page to the member that will write it.
    fn finish_dropping(&mut self, out: &mut Outbox) {
        match &self.step {
            Step::Dropping { to, left } if left.is_empty() => match *to {
                Some(to) if self.owner != Some(to) => {
                    let access = Access::Write;
                    self.step = Step::Passing { to, access };
                    self.ask(out);
                }
                to => {
                    self.step = Step::Idle;
                    out.extend(to.map(|owner| (owner, self.turn, Body::Alone)));
                    self.begin(out);
                }
            },
            _ => {}
        }
    }

    fn arrived(&mut self, from: Slot, out: &mut Outbox) {
        match self.step {
            Step::Passing { to, access } if to == from => match access {
                Access::Read => drop(self.readers.insert(to)),
                Access::Write => {
                    self.owner = Some(to);
                    self.readers.clear();
                }
            },
            _ => return,
        }
        self.step = Step::Idle;
        self.begin(out);
    }

    fn lose(&mut self, node: Slot, out: &mut Outbox) {
        self.queue.retain(|(waiting, _)| *waiting != node);
        self.readers.remove(&node);
        let target = match &mut self.step {
            Step::Settling { left, holders } => {
                left.remove(&node);
                holders.remove(&node);
                return self.finish_settling(out);
            }
            Step::Dropping { to, left } => {
                left.remove(&node);
                to.take_if(|to| *to == node);
                *to
            }
            Step::Passing { to, .. } => Some(*to),
            Step::Idle => None,
        };
        if self.owner == Some(node) || self.is_passing_to(node) {
            let mut left = self.readers.clone();
            left.extend(self.owner.into_iter().chain(target).filter(|one| *one != node));
            let holders = BTreeMap::new();
            self.enter(Step::Settling { left, holders }, out);
            self.finish_settling(out);
        } else {
            self.finish_dropping(out);
        }
    }

    fn settled(&mut self, from: Slot, access: Option<Access>, out: &mut Outbox) {
        if let Step::Settling { left, holders } = &mut self.step
            && left.remove(&from)
        {
            holders.extend(access.map(|access| (from, access)));
            self.finish_settling(out);
        }
    }

    /// If all have answered, one of those that have the page becomes its owner.
    fn finish_settling(&mut self, out: &mut Outbox) {
        match &self.step {
            Step::Settling { left, holders } if left.is_empty() => {
                self.readers = holders.keys().copied().collect();
                self.owner = self.readers.pop_first();
                self.step = Step::Idle;
                self.begin(out);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
