//! What all nodes share in the simulation: the clock, the network, the random numbers and the rates of faults.

use crate::node::{Node, Stop, Task};
use crate::oracle::{CopyState, Life, Mutation, Oracle};
use crate::ports::Claim;
use crate::rng::Rng;
use crate::voter::Message;
use dunlin_cluster::ports::Verdict;
use dunlin_cluster::relocation::destination::DestinationEvent;
use dunlin_cluster::relocation::source::{SourceEvent, WhyNot};
use dunlin_cluster::relocation::{Limits, Now};
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_proto::members::Members;
use dunlin_proto::relocation::{Member, MoveMsg};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The engine of a node has finished an action.
#[derive(Debug)]
pub enum Local {
    Source(MoveId, SourceEvent),
    Destination(MoveId, DestinationEvent),
}

#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box for each message would only slow the simulation"
)]
pub enum Event {
    Message {
        from: Slot,
        to: Slot,
        msg: MoveMsg,
    },
    Local {
        at: Slot,
        boot: u64,
        done: Local,
    },
    Restart(Slot),
    PeerLost {
        at: Slot,
        peer: Slot,
    },
    /// A program of the first node wants a port, and asks the second one.
    Claim(Slot, Slot, Claim),
    /// The answer, or `None` when the program has waited too long for it.
    Verdict(Slot, Claim, Option<Verdict>),
    /// The first node tells the second one which ports it had bound.
    Bound(Slot, Slot, BTreeSet<Endpoint>, Now),
    /// A message about members or leases.
    Vote {
        from: Slot,
        to: Slot,
        message: Message,
    },
}

impl Event {
    /// The node that it happens to.
    pub fn at(&self) -> Slot {
        match self {
            Event::Message { to, .. } | Event::Vote { to, .. } => *to,
            Event::Local { at, .. } | Event::PeerLost { at, .. } | Event::Restart(at) => *at,
            Event::Claim(_, at, _) | Event::Verdict(at, ..) | Event::Bound(_, at, ..) => *at,
        }
    }
}

/// The rates of faults in thousandths, and the longest delay of a message.
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    pub loss: u64,
    pub doubled: u64,
    pub late_ms: u64,
    pub engine: u64,
    pub kill_per_action: u64,
    pub kill_per_beat: u64,
    /// How often somebody kills the blanks of a move while their daemon is down.
    pub kill_blanks: u64,
}

/// The number of times that each thing happened in a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Census {
    pub moves: u64,
    pub failed_moves: u64,
    pub committed: u64,
    pub aborted: u64,
    pub drained: u64,
    pub kills: u64,
    pub lost: u64,
    /// Copies that a restarted daemon found waiting for the decision, and trees of which a part had been resumed.
    pub waited: u64,
    pub waited_in_part: u64,
    pub exits: u64,
    pub forks: u64,
    pub exhausted: u64,
    pub trees: u64,
    pub messages: u64,
    /// Nodes that died, entries that heirs took over, moves of processes whose home was dead, and moves that were open when
    /// their home died.
    pub deaths: u64,
    pub inherited: u64,
    pub orphans_moved: u64,
    pub undecided: u64,
    /// Nodes that were called dead because they were cut off or paused.
    pub cut_off: u64,
    pub pauses: u64,
    pub ports_bound: u64,
    pub ports_refused: u64,
}

impl Census {
    pub fn add(&mut self, other: &Census) {
        self.moves += other.moves;
        self.failed_moves += other.failed_moves;
        self.committed += other.committed;
        self.aborted += other.aborted;
        self.drained += other.drained;
        self.kills += other.kills;
        self.lost += other.lost;
        self.waited += other.waited;
        self.waited_in_part += other.waited_in_part;
        self.exits += other.exits;
        self.forks += other.forks;
        self.exhausted += other.exhausted;
        self.trees += other.trees;
        self.messages += other.messages;
        self.deaths += other.deaths;
        self.inherited += other.inherited;
        self.orphans_moved += other.orphans_moved;
        self.undecided += other.undecided;
        self.cut_off += other.cut_off;
        self.pauses += other.pauses;
        self.ports_bound += other.ports_bound;
        self.ports_refused += other.ports_refused;
    }

    pub fn is_rich(&self) -> bool {
        let enough = [
            self.committed,
            self.aborted,
            self.drained,
            self.kills,
            self.exits,
            self.forks,
            self.trees,
        ];
        enough.iter().all(|n| *n > 1000)
            && self.lost > 10
            && self.waited > 300
            && self.waited_in_part > 10
            && self.exhausted > 0
    }
}

/// What a node needs from the rest of the world while it carries out actions.
pub struct Shared {
    pub rng: Rng,
    pub now: Now,
    pub limits: Limits,
    pub oracle: Oracle,
    pub mutation: Mutation,
    pub census: Census,
    /// The oracle must check the cluster after this step.
    pub check: bool,
    /// The requests for a commit so far, by daemon and move, to recognize repetitions.
    pub asked: BTreeSet<(u64, MoveId)>,
    /// Where the essence of each move has arrived.
    pub arrived: BTreeMap<MoveId, Slot>,
    pub faults: Faults,
    /// The node that no other one reaches.
    pub cut: Option<Slot>,
    /// When machines that are suspended go on.
    pub paused: BTreeMap<Slot, Now>,
    /// Whether nodes may be called dead.
    pub may_die: bool,
    /// Beats that arrive at once, and views that nodes have adopted, for the world to deliver.
    pub arriving: Vec<(Slot, Slot, Message)>,
    pub adopted: Vec<(Slot, Members)>,
    pub queue: BTreeMap<(Now, u64), Event>,
    pub sequence: u64,
    pub verbose: bool,
}

impl Shared {
    pub fn log(&self, what: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:9.3} {}", self.now.as_secs_f64(), what());
        }
    }

    pub fn is_cut(&self, from: Slot, to: Slot) -> bool {
        from != to && [Some(from), Some(to)].contains(&self.cut)
    }

    pub fn is_paused(&self, slot: Slot) -> bool {
        self.paused.get(&slot).is_some_and(|until| self.now < *until)
    }

    pub fn send(&mut self, from: Slot, to: Slot, msg: MoveMsg) {
        self.census.messages += 1;
        if from != to && (self.is_cut(from, to) || self.rng.chance(self.faults.loss)) {
            return self.log(|| format!("{from} to {to}: lost: {msg:?}"));
        }
        if self.rng.chance(self.faults.doubled) {
            let delay = self.delay(true);
            let msg = msg.clone();
            self.push(delay, Event::Message { from, to, msg });
        }
        let delay = self.delay(from != to);
        self.push(delay, Event::Message { from, to, msg });
    }

    /// Lets the engine finish an action after a random time, unless the daemon dies before.
    pub fn schedule(&mut self, node: &Node, done: Local) {
        let delay = Duration::from_millis(1 + self.rng.below(200));
        let (at, boot) = (node.slot, node.boot);
        self.push(delay, Event::Local { at, boot, done });
    }

    /// Chooses whether the engine succeeds or fails.
    pub fn outcome<T>(&mut self, good: T, bad: T) -> T {
        if self.rng.chance(self.faults.engine) { bad } else { good }
    }

    /// Counts a failed move. A process that ended before the freeze does not count.
    pub fn count_failure(&mut self, why: &WhyNot) {
        if !matches!(why, WhyNot::SourceFailed(_)) {
            self.census.failed_moves += 1;
        }
    }

    /// Kills the daemon at random. Called before each action.
    pub fn may_be_killed(&mut self, _at: Slot) -> Result<(), Stop> {
        match self.rng.chance(self.faults.kill_per_action) {
            true => Err(Stop::Killed),
            false => Ok(()),
        }
    }

    pub fn blank(&self, move_id: MoveId, member: &Member) -> Task {
        let life = self
            .oracle
            .alive()
            .iter()
            .find(|(_, pid)| **pid == member.pid)
            .map(|(life, _)| *life);
        Task {
            life: life.unwrap_or(Life(u64::MAX)),
            state: CopyState::Blank(move_id),
            threads: member.ids.iter().copied().collect(),
            images: member.images.iter().copied().chain([move_id]).collect(),
            arrived: Some(member.incarnation.after_commit()),
        }
    }

    pub fn delay(&mut self, far: bool) -> Duration {
        let late = if far && self.rng.chance(100) {
            self.faults.late_ms
        } else {
            0
        };
        Duration::from_micros(50 + self.rng.below(1000) + 1000 * self.rng.below(late + 1))
    }

    pub fn push(&mut self, delay: Duration, event: Event) {
        self.sequence += 1;
        self.queue.insert((self.now + delay, self.sequence), event);
    }
}
