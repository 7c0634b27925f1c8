//! Nodes, their memory and daemons, and the messages between them.

mod futexes;

use crate::rng::Rng;
use dunlin_cluster::segment::{
    Access, Body, Entry, Held, Manager, ManagerAction, Member, MemberAction, Now, Origin, PageMsg, PageRun, RunMap,
    Sent,
};
use dunlin_proto::ids::Slot;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const PAGES: u64 = 3;
const THREADS: usize = 2;
/// The node where the segment was made. It is the first manager.
const MAKER: Slot = Slot(0);
/// The first turn of the second manager.
const SECOND: u64 = 1 << 40;
/// How long there are faults.
const TROUBLE: Duration = Duration::from_millis(300);
/// How long every thread may wait after that.
const PATIENCE: Duration = Duration::from_millis(500);

/// How often things go wrong.
#[derive(Clone, Copy)]
pub struct Faults {
    /// How many of 1,000 messages are lost. As many are doubled, and as many are late.
    pub loss: u64,
    /// After how many of 10,000 actions the daemon is killed.
    pub kills: u64,
    /// In how many of 1,000 runs a node dies.
    pub deaths: u64,
}

/// A page in the memory of a node.
#[derive(Debug, Clone, Copy)]
struct Page {
    value: u64,
    is_writable: bool,
}

struct Node {
    memory: BTreeMap<u64, Page>,
    /// What survives the daemon.
    held: RunMap<Held>,
    kept: BTreeMap<u64, (Sent, u64)>,
    entries: RunMap<Entry>,
    poisoned: BTreeSet<u64>,
    /// The manager, as far as this node knows, and how this node has become that.
    follows: Slot,
    origin: Option<Origin>,
    /// Whether it has heard of the death of another node, and takes no more messages from there.
    knows_dead: bool,
    /// `None` while the daemon is dead.
    member: Option<Member>,
    manager: Option<Manager>,
    /// What each thread does next, and since when.
    threads: Vec<(u64, Access, Now)>,
    futexes: futexes::Futexes,
}

impl Node {
    fn new() -> Node {
        Node {
            memory: BTreeMap::new(),
            held: RunMap::default(),
            kept: BTreeMap::new(),
            entries: RunMap::default(),
            poisoned: BTreeSet::new(),
            follows: MAKER,
            origin: None,
            knows_dead: false,
            member: None,
            manager: None,
            threads: Vec::new(),
            futexes: Default::default(),
        }
    }
}

/// The values of the pages in a message.
type Content = Option<BTreeMap<u64, u64>>;

enum Event {
    Message(Slot, Slot, PageMsg, Content),
    Thread(Slot, usize),
    Tick(Slot),
    Futexes(Slot),
    Restart(Slot),
    Die(Slot),
    /// A node hears of the death of another.
    Dead(Slot, Slot),
}

pub struct World {
    rng: Rng,
    faults: Faults,
    /// How many of 1,000 faults ask for all pages.
    sweeping: u64,
    now: Now,
    queue: BTreeMap<(Now, u64), Event>,
    count: u64,
    nodes: BTreeMap<Slot, Node>,
    /// The last value that was written to each page.
    latest: BTreeMap<u64, u64>,
    dead: Option<Slot>,
    /// Pages that a dead node may have taken with it.
    may_be_lost: BTreeSet<u64>,
    /// Pages of which a daemon that was killed did not leave word whether they had reached another node.
    doubtful: BTreeSet<u64>,
    /// The page, the turn and the receiver of each page that has reached a node, or may have.
    reached: BTreeSet<(u64, u64, Slot)>,
    pub pages_passed: u64,
    pub runs_passed: u64,
    pub pages_lost: u64,
    pub remote_wakes: u64,
    is_logged: bool,
    pub log: Vec<String>,
}

impl World {
    pub fn new(seed: u64, faults: Faults, is_logged: bool) -> World {
        let mut this = World {
            rng: Rng::new(seed),
            faults,
            sweeping: [0, 500, 950, 1000][seed as usize % 4],
            now: Now::ZERO,
            queue: BTreeMap::new(),
            count: 0,
            nodes: BTreeMap::new(),
            latest: (0..PAGES).map(|page| (page, 0)).collect(),
            dead: None,
            may_be_lost: BTreeSet::new(),
            doubtful: BTreeSet::new(),
            reached: BTreeSet::new(),
            pages_passed: 0,
            runs_passed: 0,
            pages_lost: 0,
            remote_wakes: 0,
            is_logged,
            log: Vec::new(),
        };
        let nodes: Vec<Slot> = (0..2 + this.rng.below(3) as u16).map(Slot).collect();
        for slot in &nodes {
            let mut node = Node::new();
            if *slot == MAKER {
                let page = Page {
                    value: 0,
                    is_writable: true,
                };
                node.memory = (0..PAGES).map(|number| (number, page)).collect();
            }
            this.nodes.insert(*slot, node);
            this.push(Duration::ZERO, Event::Restart(*slot));
            this.push(Duration::ZERO, Event::Tick(*slot));
            this.push(Duration::ZERO, Event::Futexes(*slot));
            for thread in 0..THREADS {
                let next = this.next_access();
                this.nodes.get_mut(slot).unwrap().threads.push(next);
                this.push(Duration::from_micros(10), Event::Thread(*slot, thread));
            }
        }
        if this.rng.chance(faults.deaths)
            && let Some(victim) = this.rng.pick(&nodes)
        {
            let at = Duration::from_micros(this.rng.below(TROUBLE.as_micros() as u64));
            this.push(at, Event::Die(victim));
        }
        this
    }

    pub fn run(&mut self) -> Result<(), String> {
        while let Some(((at, _), event)) = self.queue.pop_first() {
            self.now = at;
            if at > TROUBLE + PATIENCE {
                return self.check_wakes();
            }
            if at > TROUBLE {
                self.faults = Faults {
                    loss: 0,
                    kills: 0,
                    deaths: 0,
                };
            }
            self.happen(event)?;
        }
        Ok(())
    }

    fn push(&mut self, delay: Duration, event: Event) {
        self.count += 1;
        self.queue.insert((self.now + delay, self.count), event);
    }

    fn log(&mut self, what: impl FnOnce() -> String) {
        if self.is_logged {
            self.log.push(format!("{:?} {}", self.now, what()));
        }
    }

    fn next_access(&mut self) -> (u64, Access, Now) {
        let access = if self.rng.chance(400) {
            Access::Write
        } else {
            Access::Read
        };
        (self.rng.below(PAGES), access, self.now)
    }

    fn happen(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Message(from, to, message, content) => {
                self.log(|| format!("{to} hears {from}: {message:?}"));
                let Some(node) = self.nodes.get_mut(&to) else {
                    return Ok(());
                };
                if node.knows_dead && Some(from) == self.dead {
                    return Ok(());
                }
                if let Body::Page { .. } = message.body {
                    self.reached
                        .extend(message.run().pages().map(|page| (page, message.turn, to)));
                    self.runs_passed += u64::from(message.more > 0);
                }
                match message.body {
                    Body::Want(_) | Body::Dropped | Body::Arrived | Body::Settled(_) => {
                        if let Some(manager) = &mut node.manager {
                            manager.receive(self.now, from, message);
                        }
                    }
                    _ => {
                        if let Some(member) = &mut node.member {
                            member.receive(self.now, from, message, &mut |run| direct_read(&mut self.rng, run));
                        }
                    }
                }
                self.act(to, content)
            }
            Event::Thread(slot, thread) => self.step(slot, thread),
            Event::Tick(slot) => {
                let Some(node) = self.nodes.get_mut(&slot) else {
                    return Ok(());
                };
                if let Some(member) = &mut node.member {
                    member.tick(self.now, &mut |run| direct_read(&mut self.rng, run));
                }
                if let Some(manager) = &mut node.manager {
                    manager.tick(self.now);
                }
                self.push(Duration::from_micros(200), Event::Tick(slot));
                self.act(slot, None)
            }
            Event::Futexes(slot) => {
                self.use_futexes(slot);
                self.act(slot, None)
            }
            Event::Restart(slot) => self.restart(slot),
            Event::Die(victim) => {
                self.die(victim);
                Ok(())
            }
            Event::Dead(at, victim) => {
                let living: BTreeSet<Slot> = self.nodes.keys().copied().collect();
                let Some(node) = self.nodes.get_mut(&at) else {
                    return Ok(());
                };
                match &mut node.member {
                    Some(member) => {
                        node.knows_dead = true;
                        if victim == MAKER
                            && node.follows == MAKER
                            && let Some(heir) = living.first()
                        {
                            node.follows = *heir;
                            member.follow(self.now, *heir);
                            if at == *heir {
                                let (turn, members) = (SECOND, living);
                                let origin = Origin::Heir { turn, members };
                                node.origin = Some(origin.clone());
                                node.manager = Some(Manager::restore(self.now, origin, RunMap::default()));
                            }
                        }
                        member.lose(victim, |page, sent| self.reached.contains(&(page, sent.turn, victim)));
                        if let Some(manager) = &mut node.manager {
                            manager.lose(self.now, victim);
                        }
                    }
                    None => self.push(Duration::from_millis(1), Event::Dead(at, victim)),
                }
                self.act(at, None)
            }
        }
    }

    fn die(&mut self, victim: Slot) {
        self.log(|| format!("{victim} dies"));
        self.dead = Some(victim);
        self.nodes.remove(&victim);
        for page in 0..PAGES {
            let has_it = |node: &Node| {
                let kept = node.kept.get(&page);
                let is_kept = |(sent, value): &(Sent, u64)| {
                    // The page may have gone on to the victim since. Nobody knows then whether it was written there.
                    let mut since = self.reached.range((page, sent.turn, Slot(0))..(page + 1, 0, Slot(0)));
                    *value == self.latest[&page] && since.all(|(.., to)| *to != victim)
                };
                node.memory.contains_key(&page) || kept.is_some_and(is_kept)
            };
            if !self.nodes.values().any(has_it) {
                self.may_be_lost.insert(page);
            }
        }
        for slot in self.nodes.keys().copied().collect::<Vec<_>>() {
            let delay = Duration::from_micros(self.rng.below(10_000));
            self.push(delay, Event::Dead(slot, victim));
        }
    }

    fn restart(&mut self, slot: Slot) -> Result<(), String> {
        self.log(|| format!("{slot}: the daemon starts"));
        if let Some(dead) = self.dead {
            self.push(Duration::from_micros(10), Event::Dead(slot, dead));
        }
        let Some(node) = self.nodes.get_mut(&slot) else {
            return Ok(());
        };
        let sent = node
            .kept
            .iter()
            .map(|(page, (sent, _))| (PageRun::one(*page), *sent))
            .collect();
        let is_there = |page| node.memory.contains_key(&page);
        let is_maker = slot == MAKER;
        node.member = Some(Member::restore(
            self.now,
            PAGES,
            node.follows,
            is_maker,
            node.held.clone(),
            sent,
            is_there,
        ));
        if node.follows == slot {
            let origin = node.origin.clone().unwrap_or(Origin::Maker(MAKER));
            node.manager = Some(Manager::restore(self.now, origin, node.entries.clone()));
        }
        self.act(slot, None)
    }

    /// A thread reads or writes a page, or waits for it.
    fn step(&mut self, slot: Slot, thread: usize) -> Result<(), String> {
        let Some(node) = self.nodes.get_mut(&slot) else {
            return Ok(());
        };
        let (page, access, since) = node.threads[thread];
        if node.poisoned.contains(&page) {
            return Ok(());
        }
        let latest = self.latest.get_mut(&page).unwrap();
        match node.memory.get_mut(&page) {
            Some(found) if access == Access::Read || found.is_writable => {
                if found.value != *latest {
                    let (value, latest) = (found.value, *latest);
                    return Err(format!(
                        "{:?} {slot} reads {value} in page {page}, not {latest}",
                        self.now
                    ));
                }
                if access == Access::Write {
                    *latest += 1;
                    found.value = *latest;
                }
                let next = self.next_access();
                self.nodes.get_mut(&slot).unwrap().threads[thread] = next;
            }
            _ => {
                if self.now > TROUBLE + PATIENCE / 2 && self.now > since + PATIENCE / 2 {
                    return Err(format!("{:?} {slot} waits for page {page} for ever", self.now));
                }
                if let Some(member) = &mut node.member {
                    if self.rng.chance(self.sweeping) {
                        member.fetch(self.now, (0..PAGES).into(), access);
                    }
                    member.fault(self.now, page, access);
                }
            }
        }
        let pause = Duration::from_micros(5 + self.rng.below(300));
        self.push(pause, Event::Thread(slot, thread));
        self.act(slot, None)
    }

    /// Carries out the actions of a node's daemon. `content` belongs to the message that it has just received.
    fn act(&mut self, slot: Slot, content: Content) -> Result<(), String> {
        while let Some(node) = self.nodes.get_mut(&slot) {
            let is_killed = self.rng.below(10_000) < self.faults.kills;
            let member = node.member.as_mut().and_then(Member::poll_action);
            let manager = || node.manager.as_mut().and_then(Manager::poll_action);
            match (member, member.is_none().then(manager).flatten()) {
                (Some(action), _) => {
                    // A kill can also come in the middle of a run.
                    let most = if is_killed { 1 + self.rng.below(PAGES) } else { PAGES };
                    self.act_as_member(slot, action, &content, most as usize)?;
                }
                (None, Some(ManagerAction::Store(run, entry))) => node.entries.set(run, entry),
                (None, Some(ManagerAction::Send(to, message))) => self.send(slot, to, message, None),
                (None, None) => return Ok(()),
            }
            if is_killed {
                self.log(|| format!("{slot}: the daemon is killed"));
                let node = self.nodes.get_mut(&slot).unwrap();
                (node.member, node.manager) = (None, None);
                node.futexes.lose_daemon();
                // The next daemon does not know what was acknowledged.
                let kept = node.kept.iter().map(|(page, (sent, _))| (*page, sent.turn, sent.to));
                self.doubtful.extend(kept.clone().map(|(page, ..)| page));
                self.reached.extend(kept);
                let delay = Duration::from_micros(self.rng.below(5000));
                self.push(delay, Event::Restart(slot));
            }
        }
        Ok(())
    }

    fn act_as_member(
        &mut self,
        slot: Slot,
        action: MemberAction,
        content: &Content,
        most: usize,
    ) -> Result<(), String> {
        self.log(|| format!("{slot}: {action:?}"));
        match action {
            MemberAction::SendPage(to, message) => {
                let Body::Page { access, has_content } = message.body else {
                    return Err("a page that is none".into());
                };
                let node = &self.nodes[&slot];
                let value = |page| match access {
                    Access::Write => Some((page, node.kept.get(&page)?.1)),
                    Access::Read => Some((page, node.memory.get(&page)?.value)),
                };
                let values: Content = message.run().pages().map(value).collect();
                let values = values.ok_or("a page is sent that is not there")?;
                self.send(slot, to, message, has_content.then_some(values));
            }
            MemberAction::Send(to, message) => self.send(slot, to, message, None),
            MemberAction::Store(run, _)
            | MemberAction::Install(run, _)
            | MemberAction::AllowWrites(run)
            | MemberAction::ForbidWrites(run)
            | MemberAction::Remove(run)
            | MemberAction::Keep(run, _)
            | MemberAction::Forget(run)
            | MemberAction::PutBack(run)
            | MemberAction::Wake(run)
            | MemberAction::Poison(run) => {
                for page in run.pages().take(most) {
                    self.act_on_page(slot, action, page, content)?;
                }
            }
        }
        Ok(())
    }

    fn act_on_page(&mut self, slot: Slot, action: MemberAction, page: u64, content: &Content) -> Result<(), String> {
        let node = self.nodes.get_mut(&slot).unwrap();
        match action {
            MemberAction::Store(_, held) => node.held.set(PageRun::one(page), held),
            MemberAction::Install(_, access) => {
                let value = content.as_ref().ok_or("a page without content")?[&page];
                let is_writable = access == Access::Write;
                node.memory.insert(page, Page { value, is_writable });
                self.pages_passed += 1;
            }
            MemberAction::AllowWrites(_) | MemberAction::ForbidWrites(_) => {
                if let Some(found) = node.memory.get_mut(&page) {
                    found.is_writable = matches!(action, MemberAction::AllowWrites(_));
                }
            }
            MemberAction::Remove(_) => drop(node.memory.remove(&page)),
            MemberAction::Keep(_, sent) => {
                let found = node.memory.remove(&page).ok_or("a page is kept that is not there")?;
                node.kept.insert(page, (sent, found.value));
            }
            MemberAction::Forget(_) => drop(node.kept.remove(&page)),
            MemberAction::PutBack(_) => {
                let (_, value) = node.kept.remove(&page).ok_or("a page is put back that is not kept")?;
                let is_writable = false;
                node.memory.insert(page, Page { value, is_writable });
            }
            // Threads look again by themselves.
            MemberAction::Wake(_) | MemberAction::Send(..) | MemberAction::SendPage(..) => {}
            MemberAction::Poison(_) => {
                if !self.may_be_lost.contains(&page) && !self.doubtful.contains(&page) {
                    return Err(format!("page {page} is lost, but a living node had it"));
                }
                self.pages_lost += u64::from(node.poisoned.insert(page));
            }
        }
        if let MemberAction::Install(_, _)
        | MemberAction::AllowWrites(_)
        | MemberAction::PutBack(_)
        | MemberAction::Poison(_) = action
        {
            self.nodes.get_mut(&slot).unwrap().wake_sleepers(page);
        }
        self.check()
    }

    fn send(&mut self, from: Slot, to: Slot, message: PageMsg, content: Content) {
        // Pages of zeros have messages of their own.
        if message.more > 0 && self.rng.chance(self.faults.loss) {
            for page in message.run().pages() {
                self.send(from, to, message.about(PageRun::one(page)), content.clone());
            }
            return;
        }
        let is_local = from == to;
        let copies = match () {
            () if is_local => 1,
            () if self.rng.chance(self.faults.loss) => 0,
            () if self.rng.chance(self.faults.loss) => 2,
            () => 1,
        };
        for _ in 0..copies {
            let late = !is_local && self.rng.chance(self.faults.loss);
            let micros = 5 + self.rng.below(if late { 30_000 } else { 100 });
            self.push(
                Duration::from_micros(micros),
                Event::Message(from, to, message, content.clone()),
            );
        }
    }

    /// While a node can write a page, no other node has it.
    fn check(&self) -> Result<(), String> {
        for page in 0..PAGES {
            let there = self
                .nodes
                .iter()
                .filter_map(|(slot, node)| Some((slot, node.memory.get(&page)?)));
            let there: Vec<_> = there.collect();
            if there.len() > 1 && there.iter().any(|(_, page)| page.is_writable) {
                return Err(format!(
                    "{:?} page {page} can be written, and others have it: {there:?}",
                    self.now
                ));
            }
        }
        Ok(())
    }
}

/// Now and then, the kernel still writes a page that is to leave.
fn direct_read(rng: &mut Rng, run: PageRun) -> Option<PageRun> {
    rng.chance(30).then(|| PageRun::one(run.start + rng.below(run.count())))
}
