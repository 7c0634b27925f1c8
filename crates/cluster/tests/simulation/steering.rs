//! Programs open and close connections from a few ports, while their sockets and the listener move, as `daemon/network/src/datapath`
//! has it. News is late or dies with its daemon, and empty nodes reboot.
//!
//! - No segment reaches a nest that lacks its socket, whose kernel would reset the connection.
//! - A connection opens at once, unless a move is under way.
//! - Once all is calm, each segment takes the direct way, and no placed entry outlives its connection.
//!
//! Two cases are left to the labs. Here, a node reboots only after a survey, and ports are used again
//! only when the news of their last connection has arrived.

mod tables;

use crate::rng::Rng;
use dunlin_cluster::steering::Entry;
use dunlin_proto::ids::Slot;
use std::collections::{BTreeMap, BTreeSet};
use tables::{End, LISTENER, SLICE, Segment, Tables, entry, other};

const NODES: [Slot; 4] = [Slot(1), Slot(2), Slot(3), Slot(4)];
/// A port that clients bind themselves, on any node.
const FIXED_PORT: u16 = 20;
const STEPS: usize = 300;
const MAX_HOPS: usize = 16;

/// A rule that is left out, so that some seed must fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    NoHints,
    NoSurvey,
    NoRetelling,
    SynFollowsOldConnection,
    AnswerFollowsOldConnection,
    LearnsFromOwnSyn,
}

type Outcome<T = ()> = Result<T, String>;

enum Stage {
    /// With the hints.
    Captured(Vec<(End, Slot)>),
    Rebuilt,
    Committed,
}

struct Move {
    from: Slot,
    to: Slot,
    ends: Vec<End>,
    epoch: u64,
    stage: Stage,
}

struct News {
    from: Slot,
    to: Slot,
    end: End,
    entry: Entry,
}

struct Cluster {
    rng: Rng,
    flaw: Option<Flaw>,
    now: u64,
    tables: BTreeMap<Slot, Tables>,
    sockets: BTreeMap<End, Slot>,
    /// The clients that wait in connect(2), with their sequence numbers.
    opening: BTreeMap<End, u64>,
    parked: Vec<(Slot, End, Segment)>,
    moves: Vec<Move>,
    news: Vec<News>,
    reboots: u64,
    /// How many connections had the ports of one that had moved.
    reuses: u64,
}

impl Cluster {
    fn run(seed: u64, flaw: Option<Flaw>) -> Outcome<Cluster> {
        let mut this = Cluster {
            rng: Rng::new(seed),
            flaw,
            now: 1,
            tables: NODES.map(|node| (node, Tables::new(node, flaw))).into(),
            sockets: [(LISTENER, NODES[0])].into(),
            opening: BTreeMap::new(),
            parked: Vec::new(),
            moves: Vec::new(),
            news: Vec::new(),
            reboots: 0,
            reuses: 0,
        };
        for node in NODES {
            this.at(node).place(LISTENER, entry(NODES[0], 1));
        }
        (0..STEPS).try_for_each(|_| this.step())?;
        this.calm().map(|()| this)
    }

    fn step(&mut self) -> Outcome {
        self.now += 1;
        let node = self.rng.pick(&NODES).unwrap();
        match self.rng.below(40) {
            0..6 => self.connect(node)?,
            6..10 => self.close(),
            10..15 => self.begin_move(node),
            15..28 => self.advance_move()?,
            28..36 => self.hear(node),
            36 => self.survey(node),
            37 => self.news.retain(|news| news.from != node || news.end == LISTENER),
            _ => self.reboot(node)?,
        }
        for end in self.talking() {
            self.send(end, Segment::Data)?;
        }
        Ok(())
    }

    fn at(&mut self, node: Slot) -> &mut Tables {
        self.tables.get_mut(&node).unwrap()
    }

    fn is_moving(&self, end: End) -> bool {
        self.moves.iter().any(|it| it.ends.contains(&end))
    }

    fn is_opening(&self, end: End) -> bool {
        self.opening.contains_key(&end) || self.opening.contains_key(&other(end))
    }

    /// The ends of open connections whose programs run.
    fn talking(&self) -> Vec<End> {
        let frozen = || self.moves.iter().filter(|it| !matches!(it.stage, Stage::Committed));
        let talks = |end: &End| *end != LISTENER && !self.is_opening(*end) && !frozen().any(|it| it.ends.contains(end));
        self.sockets.keys().copied().filter(talks).collect()
    }

    fn send(&mut self, from: End, segment: Segment) -> Outcome<usize> {
        let node = self.sockets[&from];
        self.carry(node, Some(node), other(from), segment)
    }

    /// Returns the number of hops. A segment that runs in a circle is lost.
    fn carry(&mut self, mut at: Slot, mut origin: Option<Slot>, to: End, segment: Segment) -> Outcome<usize> {
        for hops in 0..MAX_HOPS {
            match self.at(at).steer(to, segment, origin) {
                Some(next) if next == at => return self.receive(at, to, segment).map(|()| hops),
                Some(next) => (origin, at) = (Some(at), next),
                None => {
                    self.parked.push((at, to, segment));
                    return Ok(hops);
                }
            }
        }
        Ok(MAX_HOPS)
    }

    fn receive(&mut self, at: Slot, to: End, segment: Segment) -> Outcome {
        let socket = if matches!(segment, Segment::Syn(_)) {
            LISTENER
        } else {
            to
        };
        if self.sockets.get(&socket) != Some(&at) {
            return Err(format!("{at} resets {segment:?} for {to:?} at step {}", self.now));
        }
        match segment {
            Segment::Syn(_) => {
                self.sockets.insert(to, at);
                if self.send(to, Segment::SynAck)? == MAX_HOPS && self.sockets[&other(to)] == at {
                    return Err(format!("{at} does not find its own client of {to:?}"));
                }
            }
            Segment::SynAck => drop(self.opening.remove(&to)),
            Segment::Data => {}
        }
        Ok(())
    }

    fn connect(&mut self, node: Slot) -> Outcome {
        let client = (self.rng.pick(&[FIXED_PORT, node.0 * SLICE]).unwrap(), LISTENER.0);
        let ends = [client, other(client)];
        if self.sockets.contains_key(&client) || self.news.iter().any(|news| ends.contains(&news.end)) {
            return Ok(());
        }
        self.reuses += u64::from(ends.iter().any(|end| self.tables[&node].placed.contains_key(end)));
        self.sockets.insert(client, node);
        self.opening.insert(client, self.now);
        self.send(client, Segment::Syn(self.now))?;
        match self.is_opening(client) && !self.is_moving(LISTENER) {
            true => Err(format!("connect(2) from {client:?} hangs")),
            false => Ok(()),
        }
    }

    fn close(&mut self) {
        let talking = self.talking();
        if let Some(end) = self.rng.pick(&talking)
            && !self.is_moving(end)
            && !self.is_moving(other(end))
        {
            self.sockets.retain(|it, _| ![end, other(end)].contains(it));
        }
    }

    fn begin_move(&mut self, from: Slot) {
        let to = self.rng.pick(&NODES).unwrap();
        let mut ends: Vec<End> = self.sockets.keys().copied().collect();
        ends.retain(|end| self.sockets[end] == from && !self.is_moving(*end) && !self.is_opening(*end));
        // A handshake that is under way keeps the listener in place.
        ends.retain(|end| self.rng.chance(600) && (*end != LISTENER || self.opening.is_empty()));
        if to == from || ends.is_empty() {
            return;
        }
        let tables = self.at(from);
        for end in &ends {
            let epoch = tables.placed.get(end).map_or(0, |old| old.epoch);
            tables.place(
                *end,
                Entry {
                    is_held: true,
                    ..entry(from, epoch)
                },
            );
        }
        let peers = ends.iter().filter(|end| **end != LISTENER).map(|end| other(*end));
        let stage = Stage::Captured(peers.map(|peer| (peer, tables.belief(peer).node())).collect());
        let epoch = self.now;
        self.moves.push(Move {
            from,
            to,
            ends,
            epoch,
            stage,
        });
    }

    fn advance_move(&mut self) -> Outcome {
        if self.moves.is_empty() {
            return Ok(());
        }
        self.now += 1;
        let mut it = self.moves.swap_remove(self.rng.below(self.moves.len() as u64) as usize);
        let is_aborted = self.rng.chance(150);
        it.stage = match it.stage {
            Stage::Captured(hints) => {
                for (peer, hint) in hints {
                    let is_here = || self.sockets.get(&peer) == Some(&it.to);
                    if self.flaw != Some(Flaw::NoHints) && self.tables[&it.to].belief(peer).takes_hint(hint, is_here) {
                        self.at(it.to).learn(peer, hint);
                    }
                }
                Stage::Rebuilt
            }
            Stage::Rebuilt if is_aborted => {
                for end in &it.ends {
                    self.at(it.from).placed.get_mut(end).unwrap().is_held = false;
                }
                return self.unpark();
            }
            Stage::Rebuilt => {
                let arrived = entry(it.to, self.now);
                for end in &it.ends {
                    self.sockets.insert(*end, it.to);
                    self.at(it.to).place(*end, arrived);
                }
                Stage::Committed
            }
            Stage::Committed => {
                for end in it.ends {
                    self.at(it.from).place(end, entry(it.to, it.epoch));
                    self.tell(it.from, end, entry(it.to, it.epoch));
                }
                return self.unpark();
            }
        };
        self.moves.push(it);
        Ok(())
    }

    fn unpark(&mut self) -> Outcome {
        let mut parked = std::mem::take(&mut self.parked).into_iter();
        parked.try_for_each(|(at, to, segment)| self.carry(at, None, to, segment).map(drop))
    }

    fn tell(&mut self, from: Slot, end: End, entry: Entry) {
        let others = NODES.into_iter().filter(|to| *to != from);
        self.news.extend(others.map(|to| News { from, to, end, entry }));
    }

    /// A node gets the news of all others but one.
    fn hear(&mut self, node: Slot) {
        let late = self.rng.pick(&NODES).unwrap();
        let tables = self.tables.get_mut(&node).unwrap();
        for news in self.news.extract_if(.., |news| news.to == node && news.from != late) {
            if tables
                .placed
                .get(&news.end)
                .is_none_or(|old| old.yields_to(news.entry.epoch))
            {
                tables.place(news.end, news.entry);
            }
        }
    }

    /// What a node answers when it is asked for a socket.
    fn has(&self, node: Slot, end: End) -> Option<bool> {
        let is_held = |end| self.tables[&node].belief(end).is_held();
        let has_it = self.sockets.get(&end) == Some(&node) || is_held(end);
        (has_it || !is_held((end.0, 0))).then_some(has_it)
    }

    fn survey(&mut self, node: Slot) {
        let tables = &self.tables[&node];
        let ends: BTreeSet<End> = tables.placed.keys().chain(tables.learned.keys()).copied().collect();
        for end in ends.into_iter().filter(|end| *end != LISTENER) {
            let belief = self.tables[&node].belief(end);
            if !belief.is_surveyed() || self.flaw == Some(Flaw::NoSurvey) {
                continue;
            }
            if let Some(finding) = belief.judge(NODES.into_iter().map(|it| (it, self.has(it, end)))) {
                let (new, tables) = (belief.corrected(finding), self.at(node));
                tables.forget(end);
                tables.placed.extend(new.placed.map(|entry| (end, entry)));
                tables.learned.extend(new.learned.map(|entry| (end, entry)));
            } else if let Some(epoch) = belief.arrival()
                && self.has(node, end) == Some(true)
                && self.flaw != Some(Flaw::NoRetelling)
            {
                self.tell(node, end, entry(node, epoch));
            }
        }
    }

    /// The node learns again only where the listener is. The others have not noticed that it was away.
    fn reboot(&mut self, node: Slot) -> Outcome {
        if !self.moves.is_empty() || self.sockets.values().any(|it| *it == node) {
            return Ok(());
        }
        self.calm()?;
        let listener = self.at(node).placed[&LISTENER];
        self.tables.insert(node, Tables::new(node, self.flaw));
        self.at(node).place(LISTENER, listener);
        self.reboots += 1;
        Ok(())
    }

    fn hear_all(&mut self) {
        while let Some(news) = self.news.first() {
            self.hear(news.to);
        }
    }

    fn calm(&mut self) -> Outcome {
        while !self.moves.is_empty() {
            self.advance_move()?;
        }
        self.hear_all();
        for (client, sequence) in self.opening.clone() {
            self.send(client, Segment::Syn(sequence))?;
        }
        NODES.into_iter().for_each(|node| self.survey(node));
        self.hear_all();
        if !self.opening.is_empty() {
            return Err(format!("{:?} never open", self.opening));
        }
        for end in self.talking() {
            // A detour through the listener's node lasts until the listener leaves.
            let most =
                1 + usize::from(self.tables[&self.sockets[&end]].belief(other(end)).node() == self.sockets[&LISTENER]);
            if self.send(end, Segment::Data)? > most {
                return Err(format!(
                    "the segments of {end:?} depend on a node that has no part in it"
                ));
            }
        }
        let mut placed = self.tables.values().flat_map(|tables| tables.placed.keys());
        match placed.find(|end| !self.sockets.contains_key(end)) {
            Some(end) => Err(format!("an entry outlives {end:?}")),
            None => Ok(()),
        }
    }
}

#[test]
fn connections_outlast_moves_reboots_and_reused_ports() {
    let (mut reboots, mut reuses) = (0, 0);
    for seed in crate::seeds() {
        let cluster = Cluster::run(seed, None).unwrap_or_else(|why| panic!("DUNLIN_FIRST={seed}: {why}"));
        reboots += cluster.reboots;
        reuses += cluster.reuses;
    }
    assert!(
        reboots.min(reuses) >= crate::seeds().count() as u64 / 2,
        "too little happened: {reboots}, {reuses}"
    );
}

#[test]
fn each_rule_of_steering_is_needed() {
    use Flaw::*;
    for flaw in [
        NoHints,
        NoSurvey,
        NoRetelling,
        SynFollowsOldConnection,
        AnswerFollowsOldConnection,
        LearnsFromOwnSyn,
    ] {
        let is_caught = (0..crate::MUTATION_SEEDS).any(|seed| Cluster::run(seed, Some(flaw)).is_err());
        assert!(is_caught, "no seed notices {flaw:?}");
    }
}
