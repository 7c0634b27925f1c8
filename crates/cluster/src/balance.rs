//! Decides which process a node sends away, where to, and which it takes.
//!
//! Nodes decide as peers, each for itself, once a second:
//!
//! - A node acts only if somebody waits: if its programs want more CPU than it has ([`SHORT`]) in several samples
//!   running, or if its memory is nearly full ([`FULL`]). An uneven cluster in which nobody waits stays as it is.
//! - It offers the process that will profit most from a move. The longer a process has run, the longer it will go on
//!   (Harchol-Balter and Downey, 1997).
//! - It asks two of the least loaded nodes that it knows of, and takes the better answer (Mitzenmacher, 2001). What it
//!   knows may be old, so the answer counts and not the news.
//! - The node that is asked agrees only if it would be clearly less loaded *with* the process than the other is now
//!   ([`GAP`]). What it has agreed to counts as its load at once.
//!
//! So a move for CPU leaves both nodes less loaded than the source was. The list of all loads, sorted from the top,
//! becomes smaller with each move, and no arrangement comes twice: with unchanged programs, the moves end.
//!
//! `tests/balance` simulates clusters. docs/design/balancer.md compares the rule with others.

mod choice;
mod grants;

use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::load::NodeLoad;
use grants::Grants;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The CPU pressure, in thousandths, above which programs wait so much that a move is worth its price.
pub const SHORT: u32 = 1100;
/// In how many samples running a node must be short of CPU before it acts.
const SHORT_SAMPLES: u32 = 3;
/// By how much, in thousandths, the destination must be less loaded with the process than the source is now.
pub const GAP: u32 = 250;
/// The share of memory in use, in thousandths, above which a node sends a process away at once.
pub const FULL: u32 = 920;
/// The share of memory in use, in thousandths, that a destination keeps.
pub const FULL_AFTER: u32 = 850;
/// The CPU pressure, in thousandths, up to which a node takes a process from one that is short of memory.
const SHORT_FOR_MEMORY: u32 = 1500;
/// The most moves that a node begins in a second.
const MOVES_AT_ONCE: usize = 8;
/// How long news about a node count.
const NEWS_LAST: Duration = Duration::from_secs(15);
/// The most nodes that one message has news about.
const NEWS_AT_ONCE: usize = 32;
/// How long a question may remain without an answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// A program that may be sent away, as its node has measured it. What must move together, such as a tree that shares
/// pipes, is one program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    /// Its first process.
    pub pid: Pid,
    /// The CPU that it wants, in thousandths of one.
    pub wanted: u32,
    /// How many of its threads wait for a CPU on average, in thousandths.
    pub waiting: u32,
    /// The number of its threads that want CPU; at least 1.
    pub threads: u32,
    /// The CPU time that it has used since it began, on all nodes.
    pub used: Duration,
    /// The time since it began.
    pub age: Duration,
    /// The memory that would move.
    pub memory_bytes: u64,
    /// Its moves of late: how long ago, and the node that it left. The last one comes last.
    pub moves: Vec<(Duration, Slot)>,
}

/// What a node asks another before it sends a process there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadOffer {
    /// The process.
    pub pid: Pid,
    /// The CPU that it wants, in thousandths of one.
    pub wanted: u32,
    /// Its memory.
    pub memory_bytes: u64,
    /// Why it should move.
    pub reason: Reason,
}

/// Why a process should move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// Its node is short of CPU.
    Cpu {
        /// The pressure there, in thousandths.
        pressure: u32,
    },
    /// Its node is short of memory.
    Memory,
}

/// The answer to an [`LoadOffer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfferReply {
    /// The process may come.
    Granted {
        /// The pressure there with the process, in thousandths.
        pressure: u32,
    },
    /// The process would be no better off there.
    Worse {
        /// The pressure there with the process, in thousandths.
        pressure: u32,
    },
    /// There is not enough memory.
    Full {
        /// The share of memory that would be in use, in thousandths.
        fullness: u32,
    },
}

/// What the caller has to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Ask a node, and pass its answer to [`Balancer::answered`].
    Ask(Slot, LoadOffer),
    /// Tell a node that the process which it has agreed to take does not come. Do that before the next [`Action::Ask`].
    Decline(Slot, Pid),
    /// Move the process, and then call [`Balancer::moved`].
    Move(Slot, Pid),
}

/// A process that is offered to other nodes, or is on its way.
#[derive(Debug)]
struct Leaving {
    program: Program,
    offer: LoadOffer,
    since: Duration,
    asked: Vec<(Slot, Option<OfferReply>)>,
    /// Where it goes. `None` while nodes are asked.
    to: Option<Slot>,
    /// It has left. The load was measured before that.
    is_over: bool,
}

/// The decisions of one node. Times are since any fixed moment.
#[derive(Debug)]
pub struct Balancer {
    own: Slot,
    random: u64,
    load: Option<NodeLoad>,
    /// The CPUs that were wanted in the last [`SHORT_SAMPLES`] samples, the latest last.
    wanted: VecDeque<u32>,
    short_samples: u32,
    /// The programs of the last sample that were not offered yet, when it was taken, and how many of them may be.
    programs: Vec<Program>,
    sampled_at: Duration,
    offers_left: usize,
    news: BTreeMap<Slot, (Duration, NodeLoad)>,
    leaving: BTreeMap<Pid, Leaving>,
    grants: Grants,
}

impl Balancer {
    /// The decisions of the node `own`. `seed` makes nodes choose differently.
    pub fn new(own: Slot, seed: u64) -> Balancer {
        Balancer {
            own,
            random: seed,
            load: None,
            wanted: VecDeque::new(),
            short_samples: 0,
            programs: Vec::new(),
            sampled_at: Duration::ZERO,
            offers_left: 0,
            news: BTreeMap::new(),
            leaving: BTreeMap::new(),
            grants: Grants::default(),
        }
    }

    /// Takes what another node has told about itself, or about a third one, at the time `at`.
    pub fn learn(&mut self, about: Slot, at: Duration, load: NodeLoad) {
        let known = self.news.get(&about).is_some_and(|(before, _)| *before >= at);
        if about != self.own && !known {
            self.news.insert(about, (at, load));
        }
    }

    /// What to tell another node: the load of this node, and the latest news about others.
    pub fn news(&self, now: Duration, own: NodeLoad) -> Vec<(Slot, Duration, NodeLoad)> {
        let mut news: Vec<_> = self
            .news
            .iter()
            .map(|(about, (at, load))| (*about, *at, *load))
            .collect();
        if news.len() >= NEWS_AT_ONCE {
            news.select_nth_unstable_by_key(NEWS_AT_ONCE - 1, |(_, at, _)| std::cmp::Reverse(*at));
            news.truncate(NEWS_AT_ONCE - 1);
        }
        news.push((self.own, now, own));
        news
    }

    /// Takes this second's measurements. Returns whom to ask.
    pub fn sample(&mut self, now: Duration, load: NodeLoad, programs: &[Program]) -> Vec<Action> {
        self.load = Some(load);
        self.wanted.push_back(load.wanted);
        if self.wanted.len() > SHORT_SAMPLES as usize {
            self.wanted.pop_front();
        }
        self.grants.measured(now);
        self.leaving.retain(|_, leaving| !leaving.is_over);
        self.news.retain(|_, (at, _)| now.saturating_sub(*at) <= NEWS_LAST);
        let late = |l: &Leaving| l.to.is_none() && now.saturating_sub(l.since) > ANSWER_WITHIN;
        let late: Vec<Pid> = self
            .leaving
            .iter()
            .filter(|(_, l)| late(l))
            .map(|(pid, _)| *pid)
            .collect();
        let mut actions: Vec<Action> = late.into_iter().flat_map(|pid| self.decide(pid)).collect();
        self.short_samples = if load.pressure() > SHORT {
            self.short_samples + 1
        } else {
            0
        };
        (self.programs, self.sampled_at) = (programs.to_vec(), now);
        self.offers_left = MOVES_AT_ONCE;
        actions.extend(self.offer_next());
        actions
    }

    /// Offers the next process, unless the answers for the last one are still awaited. If several were offered at the same
    /// time, each node would count those that then go to another one, and they would end up unevenly.
    fn offer_next(&mut self) -> Vec<Action> {
        if self.offers_left == 0 || self.leaving.values().any(|leaving| leaving.to.is_none()) {
            return Vec::new();
        }
        let Some((program, reason)) = self.choose(&self.programs) else {
            return Vec::new();
        };
        let program = program.clone();
        let asked = self.candidates(&program, reason);
        if asked.is_empty() {
            return Vec::new();
        }
        self.offers_left -= 1;
        self.programs.retain(|other| other.pid != program.pid);
        let offer = LoadOffer {
            pid: program.pid,
            wanted: program.wanted,
            memory_bytes: program.memory_bytes,
            reason,
        };
        let actions = asked.iter().map(|to| Action::Ask(*to, offer)).collect();
        let leaving = Leaving {
            program,
            offer,
            since: self.sampled_at,
            asked: asked.into_iter().map(|to| (to, None)).collect(),
            to: None,
            is_over: false,
        };
        self.leaving.insert(offer.pid, leaving);
        actions
    }

    /// A process that is offered to other nodes, or is on its way, as it was measured.
    pub fn leaving(&self, pid: Pid) -> Option<&Program> {
        self.leaving.get(&pid).map(|leaving| &leaving.program)
    }

    /// Why a process is offered to other nodes, or is on its way.
    pub fn reason(&self, pid: Pid) -> Option<Reason> {
        self.leaving.get(&pid).map(|leaving| leaving.offer.reason)
    }

    /// Answers another node. A process that may come counts as load from now on.
    pub fn asked(&mut self, now: Duration, offer: &LoadOffer) -> Option<OfferReply> {
        let load = self.grants.with(self.expected(u32::max)?);
        let after = load.with(offer.wanted, offer.memory_bytes);
        let (pressure, fullness) = (after.pressure(), after.fullness());
        // On a small node, a single program makes so much of the pressure that a little noise would have two nodes swap.
        let gap = GAP.max((pressure - load.pressure()) / 2);
        let highest = match offer.reason {
            Reason::Cpu { pressure } => pressure.saturating_sub(gap),
            Reason::Memory => SHORT_FOR_MEMORY,
        };
        Some(if fullness > FULL_AFTER {
            OfferReply::Full { fullness }
        } else if pressure > highest {
            OfferReply::Worse { pressure }
        } else {
            self.grants.add(now, offer);
            OfferReply::Granted { pressure }
        })
    }

    /// Takes a node's answer; `None` if it cannot be reached. Returns what follows when all have answered.
    pub fn answered(&mut self, from: Slot, pid: Pid, answer: Option<OfferReply>) -> Vec<Action> {
        let Some(leaving) = self.leaving.get_mut(&pid).filter(|leaving| leaving.to.is_none()) else {
            let granted = matches!(answer, Some(OfferReply::Granted { .. }));
            return granted.then_some(Action::Decline(from, pid)).into_iter().collect();
        };
        match answer {
            Some(_) => leaving
                .asked
                .iter_mut()
                .filter(|(node, _)| *node == from)
                .for_each(|a| a.1 = answer),
            None => leaving.asked.retain(|(node, _)| *node != from),
        }
        match leaving.asked.iter().all(|(_, answer)| answer.is_some()) {
            true => {
                let mut actions = self.decide(pid);
                actions.extend(self.offer_next());
                actions
            }
            false => Vec::new(),
        }
    }

    /// The process has moved, or it could not.
    pub fn moved(&mut self, pid: Pid) {
        if let Some(leaving) = self.leaving.get_mut(&pid) {
            leaving.is_over = true;
        }
    }

    /// A process that this node had agreed to take has arrived.
    pub fn settled(&mut self, pid: Pid) {
        self.grants.settle(pid);
    }

    /// A process that this node had agreed to take does not come.
    pub fn declined(&mut self, pid: Pid) {
        self.grants.remove(pid);
    }

    /// Sends an offered process to the least loaded node that has agreed.
    fn decide(&mut self, pid: Pid) -> Vec<Action> {
        let Some(leaving) = self.leaving.get_mut(&pid) else {
            return Vec::new();
        };
        let mut granted: Vec<(u32, Slot)> = leaving.asked.iter().filter_map(granted).collect();
        granted.sort_unstable();
        let mut granted = granted.into_iter().map(|(_, node)| node);
        let best = granted.next();
        leaving.to = best;
        let declined = granted.map(|node| Action::Decline(node, pid));
        let actions = best
            .map(|to| Action::Move(to, pid))
            .into_iter()
            .chain(declined)
            .collect();
        if best.is_none() {
            self.leaving.remove(&pid);
        }
        actions
    }

    /// This node's load without the processes that another node has agreed to take. One that is only offered may stay. Of the last samples, `choose` picks the one that counts: one
    /// second differs from the next, and that alone should have no program move.
    fn expected(&self, choose: fn(u32, u32) -> u32) -> Option<NodeLoad> {
        let left = |load: NodeLoad, leaving: &Leaving| load.without(leaving.offer.wanted, leaving.offer.memory_bytes);
        let latest = self.load?;
        let wanted = self.wanted.iter().copied().reduce(choose).unwrap_or(latest.wanted);
        let steady = NodeLoad { wanted, ..latest };
        let leaving = self.leaving.values().filter(|leaving| leaving.to.is_some());
        Some(leaving.fold(steady, left))
    }
}

fn granted((node, answer): &(Slot, Option<OfferReply>)) -> Option<(u32, Slot)> {
    match answer {
        Some(OfferReply::Granted { pressure }) => Some((*pressure, *node)),
        _ => None,
    }
}
