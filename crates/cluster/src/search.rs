//! Searches the cluster for a name, so that at most one node has an object with it.
//!
//! Only the kernels know which names exist. A [`Search`] goes in rounds. In each, its caller looks on its own node and then
//! asks all living nodes. The caller ends the search when a node has the object.
//!
//! A search that may create the name *reserves* it before the round. A node that is asked reads its [`Reservations`] first
//! and its kernel second, and a reservation ends only after its object exists. So of two nodes that create a name, at least
//! one sees the other's reservation or object. The node with the higher slot yields.
//!
//! Nothing outlives the daemon: its searches begin again, and the kernel still has the objects. A name can exist twice only
//! if a living node stays silent for longer than [`Rules::silence`].

use dunlin_proto::ids::Slot;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time since a moment that the caller has chosen.
pub type Now = Duration;

/// The times of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// After this time, a silent node counts as not having the name. Otherwise no database could start while a daemon is down.
    pub silence: Duration,
    /// How long the search waits for nodes that are busy with the name.
    pub timeout: Duration,
    /// The pause after the first round. It doubles each time.
    pub first_pause: Duration,
    /// The limit of that pause.
    pub longest_pause: Duration,
    /// How the reservation of a new name ends.
    pub creation: Creation,
}

/// How a node knows that its kernel has created a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Creation {
    /// The caller watches the kernel, and ends the search afterwards. One search of a node has the reservation at a time.
    Watched,
    /// The reservation outlasts the search by this time. The searches of a node share it, and the kernel orders their calls.
    Within(Duration),
}

impl Rules {
    /// For System V keys and the names of POSIX message queues.
    pub const IPC: Rules = Rules {
        silence: Duration::from_secs(10),
        timeout: Duration::from_secs(30),
        first_pause: Duration::from_micros(50),
        longest_pause: Duration::from_millis(50),
        creation: Creation::Watched,
    };
    /// For shared memory. The pauses are longer, because a busy node examines all its processes in each round.
    pub const MEMORY: Rules = Rules {
        silence: Duration::from_secs(10),
        timeout: Duration::from_secs(10),
        first_pause: Duration::from_millis(1),
        longest_pause: Duration::from_millis(200),
        creation: Creation::Within(Duration::from_millis(500)),
    };
    /// For a claim in /dev/shm. It is held for a few round trips, and may be taken again at once.
    pub const CLAIM: Rules = Rules {
        longest_pause: Duration::from_millis(2),
        ..Rules::IPC
    };
    /// For shared memory with O_EXCL. Programs must be able to make new memory while another node's daemon is down.
    pub const NEW_MEMORY: Rules = Rules {
        silence: Duration::ZERO,
        ..Rules::MEMORY
    };
}

/// The answer of a node that gives the caller no object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// It has neither the object nor a reservation.
    Free,
    /// It has a reservation, and no object yet.
    Reserved,
    /// It has a reservation, or an object that cannot be used at the moment.
    Busy,
    /// It has not answered.
    Silent,
}

/// How a search ends that has found no object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// No node has the name, and the caller does not create it.
    Absent,
    /// No node has the name. The caller has the reservation, and may create it.
    Create,
    /// The name is still reserved or busy after [`Rules::timeout`].
    TimedOut,
}

/// What follows a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The next round, after this time.
    Pause(Duration),
    /// No more rounds.
    End(Verdict),
}

/// The names that one node may be about to create. An entry needs a search that is under way, or has just ended.
#[derive(Debug)]
pub struct Reservations<N>(BTreeMap<N, Reserved>);

#[derive(Debug, Default)]
struct Reserved {
    searches: usize,
    /// Until when the kernel may be creating the name for a search that has ended.
    until: Now,
}

impl Reserved {
    fn lasts(&self, now: Now) -> bool {
        self.searches > 0 || now < self.until
    }
}

impl<N> Default for Reservations<N> {
    fn default() -> Self {
        Reservations(BTreeMap::new())
    }
}

impl<N: Ord> Reservations<N> {
    /// Whether a name is reserved. To answer another node, call this before the kernel is asked.
    pub fn contains(&self, now: Now, name: &N) -> bool {
        self.0.get(name).is_some_and(|reserved| reserved.lasts(now))
    }
}

/// The search of one call.
#[derive(Debug)]
pub struct Search<N> {
    here: Slot,
    rules: Rules,
    /// The name, if the call may create it.
    new: Option<N>,
    began: Now,
    pause: Duration,
    stand: Stand,
}

/// How a search stands to the reservation of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stand {
    Without,
    /// It leaves the name to a lower node for the next round. A pause alone would be too short if rounds are slow.
    Yields,
    Reserves,
    Creates,
}

impl<N: Ord + Clone> Search<N> {
    /// A search on the node `here`. `new` is the name, if the call may create it.
    pub fn new(now: Now, here: Slot, rules: Rules, new: Option<N>) -> Search<N> {
        Search {
            here,
            rules,
            new,
            began: now,
            pause: rules.first_pause,
            stand: Stand::Without,
        }
    }

    /// Must be called before the caller looks at any node.
    pub fn begin_round(&mut self, now: Now, reservations: &mut Reservations<N>) {
        let (Some(name), Stand::Without) = (&self.new, self.stand) else {
            return;
        };
        reservations.0.retain(|_, reserved| reserved.lasts(now));
        let reserved = reservations.0.entry(name.clone()).or_default();
        if reserved.searches == 0 || self.rules.creation != Creation::Watched {
            reserved.searches += 1;
            self.stand = Stand::Reserves;
        }
    }

    /// Takes the answers of all other living nodes. If this node is [busy](Answer::Busy) itself, that answer is enough.
    pub fn end_round(&mut self, now: Now, reservations: &mut Reservations<N>, answers: &[(Slot, Answer)]) -> Step {
        let waited = now.saturating_sub(self.began);
        let is_rival = |answer| answer == Answer::Busy || answer == Answer::Reserved && self.new.is_some();
        let rivals = answers.iter().filter(|(_, answer)| is_rival(*answer));
        let rival = rivals.map(|(node, _)| *node).min();
        let awaits = waited < self.rules.silence && answers.iter().any(|(_, answer)| *answer == Answer::Silent);
        let is_free = rival.is_none() && !awaits;
        if is_free && self.new.is_none() {
            return Step::End(Verdict::Absent);
        }
        if is_free && self.stand == Stand::Reserves {
            self.stand = Stand::Creates;
            return Step::End(Verdict::Create);
        }
        // A search that has yielded a free name gets one more round, in which it reserves it.
        if waited > self.rules.timeout && !(is_free && self.stand == Stand::Yields) {
            return Step::End(Verdict::TimedOut);
        }
        // The reservation stays over the pause only to make higher nodes yield.
        if rival.is_some_and(|node| node <= self.here) {
            self.release(now, reservations);
            self.stand = Stand::Yields;
        } else if rival.is_none() || awaits || self.stand == Stand::Yields {
            self.release(now, reservations);
        }
        let pause = self.pause;
        self.pause = self.rules.longest_pause.min(pause * 2);
        Step::Pause(pause)
    }

    /// Gives up the reservation, if the search has it. Must be called when the search ends, for whatever reason.
    pub fn release(&mut self, now: Now, reservations: &mut Reservations<N>) {
        let stand = std::mem::replace(&mut self.stand, Stand::Without);
        if let (Some(name), Stand::Reserves | Stand::Creates) = (&self.new, stand)
            && let Some(reserved) = reservations.0.get_mut(name)
        {
            reserved.searches -= 1;
            if let (Stand::Creates, Creation::Within(time)) = (stand, self.rules.creation) {
                reserved.until = now + time;
            }
        }
    }
}
