//! The nodes with their kernels and daemons, the calls of their programs, and the oracle.

use super::rng::Rng;
use dunlin_cluster::search::{Answer, Creation, Now, Reservations, Rules, Search, Step, Verdict};
use dunlin_proto::ids::Slot;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const NAMES: u64 = 3;
const CALLS: usize = 16;
/// After this time, a node that has not answered is silent.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time that a kernel takes to create a name, in microseconds. A daemon takes longer to restart.
const CREATE_US: u64 = 20_000;
/// All calls must have ended by then.
const END: Now = Duration::from_secs(60);

#[derive(Clone, Copy, Default)]
pub struct Faults {
    /// How many of a thousand messages are lost.
    pub loss: u64,
    /// How often a daemon is killed.
    pub kills: u64,
    pub has_death: bool,
}

/// What has happened in all runs.
#[derive(Debug, Default)]
pub struct Tally {
    pub created: u64,
    /// Rounds that met a reservation.
    pub contested: u64,
    /// Verdicts that passed over a living node.
    pub excused: u64,
    pub timed_out: u64,
}

#[derive(Default)]
struct Node {
    /// The names that the kernel has.
    objects: BTreeSet<u64>,
    /// `None` while there is no daemon.
    daemon: Option<Reservations<u64>>,
    is_dead: bool,
    /// The voters have called it dead, so nobody asks it.
    is_away: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Intent {
    Open,
    Create,
    Exclusive,
}

struct Call {
    node: usize,
    name: u64,
    intent: Intent,
    search: Option<Search<u64>>,
    began: Now,
    /// The nodes that had the name when the search began.
    owners: Vec<usize>,
    /// Counts up when a round or its daemon ends. Events with an older number are dropped.
    round: u32,
    /// The nodes that were asked in this round, and their answers.
    answers: BTreeMap<usize, Option<Answer>>,
    /// The daemon has answered the call.
    is_answered: bool,
}

enum Event {
    /// A step of the call with this index, in this round.
    Call(usize, u32, Phase),
    /// The kernel carries out the call with this index.
    Create(usize, u32),
    Kill(usize),
    Restart(usize),
    Die(usize),
    CallDead(usize),
}

enum Phase {
    Begin,
    LookHere,
    ReadReservations(usize),
    ReadKernel(usize, bool),
    /// `None` if the node has the object.
    Reply(usize, Option<Answer>),
    Timeout,
}

pub struct World<'a> {
    rng: Rng,
    faults: Faults,
    tally: &'a mut Tally,
    /// Whether the names are those of shared memory.
    is_memory: bool,
    now: Now,
    events: BTreeMap<(Now, u64), Event>,
    nodes: Vec<Node>,
    calls: Vec<Call>,
    /// The names and nodes of the calls with O_EXCL that have succeeded.
    winners: Vec<(u64, usize)>,
    /// The names that were created although a living node was silent.
    excused: BTreeSet<u64>,
}

impl World<'_> {
    pub fn new(seed: u64, faults: Faults, tally: &mut Tally) -> World<'_> {
        let mut rng = Rng::new(seed);
        let (count, spread_us) = (2 + rng.below(4), 10u64.pow(2 + rng.below(5) as u32));
        let node = |_| Node {
            daemon: Some(Reservations::default()),
            ..Node::default()
        };
        let mut world = World {
            nodes: (0..count).map(node).collect(),
            is_memory: rng.chance(500),
            rng,
            faults,
            tally,
            now: Now::ZERO,
            events: BTreeMap::new(),
            calls: Vec::new(),
            winners: Vec::new(),
            excused: BTreeSet::new(),
        };
        for index in 0..CALLS {
            let intents = [Intent::Open, Intent::Create, Intent::Exclusive];
            world.calls.push(Call {
                node: world.rng.below(count) as usize,
                name: world.rng.below(NAMES),
                intent: world.rng.pick(&intents).expect("an intent"),
                search: None,
                began: Now::ZERO,
                owners: Vec::new(),
                round: 0,
                answers: BTreeMap::new(),
                is_answered: false,
            });
            world.within(spread_us, Event::Call(index, 0, Phase::Begin));
        }
        for _ in 0..faults.kills {
            let node = world.rng.below(count) as usize;
            world.within(2 * spread_us, Event::Kill(node));
        }
        if faults.has_death {
            let node = world.rng.below(count) as usize;
            world.within(spread_us, Event::Die(node));
        }
        world
    }

    fn after(&mut self, time: Duration, event: Event) {
        self.events.insert((self.now + time, self.rng.next()), event);
    }

    fn within(&mut self, micros: u64, event: Event) {
        let time = Duration::from_micros(self.rng.below(micros));
        self.after(time, event);
    }

    fn send(&mut self, event: Event) {
        if !self.rng.chance(self.faults.loss) {
            let micros = if self.rng.chance(50) { 50_000 } else { 300 };
            self.within(micros, event);
        }
    }

    pub fn run(mut self) -> Result<(), String> {
        while let Some(((now, _), event)) = self.events.pop_first().filter(|((at, _), _)| *at < END) {
            self.now = now;
            match event {
                Event::Call(index, round, phase) if round == self.calls[index].round => self.step(index, phase)?,
                Event::Call(..) => {}
                Event::Create(index, round) => self.create(index, round)?,
                Event::Kill(node) => {
                    if self.end_daemon(node) {
                        let down = Duration::from_micros(CREATE_US << self.rng.below(11));
                        self.after(down, Event::Restart(node));
                    }
                }
                Event::Restart(node) => self.restart(node),
                Event::Die(node) => {
                    self.end_daemon(node);
                    self.nodes[node].is_dead = true;
                    self.nodes[node].objects.clear();
                    self.winners.retain(|(_, winner)| *winner != node);
                    self.after(Duration::from_secs(5), Event::CallDead(node));
                }
                Event::CallDead(node) => self.nodes[node].is_away = true,
            }
        }
        let waits = |call: &Call| !call.is_answered && !self.nodes[call.node].is_dead;
        match self.calls.iter().position(waits) {
            Some(index) => Err(format!("call {index} does not end")),
            None => Ok(()),
        }
    }

    /// Returns whether the node had a daemon.
    fn end_daemon(&mut self, node: usize) -> bool {
        for call in self.calls.iter_mut().filter(|call| call.node == node) {
            (call.search, call.round) = (None, call.round + 1);
        }
        self.nodes[node].daemon.take().is_some()
    }

    /// The next daemon gets the calls that were not answered.
    fn restart(&mut self, node: usize) {
        if self.nodes[node].is_dead {
            return;
        }
        self.nodes[node].daemon = Some(Reservations::default());
        for index in 0..CALLS {
            let call = &self.calls[index];
            if call.node == node && !call.is_answered {
                self.within(300, Event::Call(index, call.round, Phase::Begin));
            }
        }
    }

    fn rules(&self, index: usize) -> Rules {
        match (self.is_memory, self.calls[index].intent) {
            (false, _) => Rules::IPC,
            (true, Intent::Exclusive) => Rules::NEW_MEMORY,
            (true, Intent::Open | Intent::Create) => Rules::MEMORY,
        }
    }

    fn owners(&self, name: u64) -> Vec<usize> {
        let has_it = |node: &usize| self.nodes[*node].objects.contains(&name);
        (0..self.nodes.len()).filter(has_it).collect()
    }

    fn step(&mut self, index: usize, phase: Phase) -> Result<(), String> {
        let Call { node, name, round, .. } = self.calls[index];
        let event = |phase| Event::Call(index, round, phase);
        match phase {
            Phase::Begin => {
                self.begin_round(index);
                self.within(100, event(Phase::LookHere));
            }
            Phase::LookHere if self.nodes[node].objects.contains(&name) => self.answer(index),
            Phase::LookHere => {
                let is_asked = |other: &usize| *other != node && !self.nodes[*other].is_away;
                let others: Vec<usize> = (0..self.nodes.len()).filter(is_asked).collect();
                self.calls[index].answers = others.iter().map(|other| (*other, None)).collect();
                let timeout = if others.is_empty() {
                    Duration::ZERO
                } else {
                    ROUND_TIMEOUT
                };
                self.after(timeout, event(Phase::Timeout));
                for other in others {
                    self.send(event(Phase::ReadReservations(other)));
                }
            }
            Phase::ReadReservations(other) => match &self.nodes[other].daemon {
                Some(reservations) => {
                    let is_reserved = reservations.contains(self.now, &name);
                    self.within(1000, event(Phase::ReadKernel(other, is_reserved)));
                }
                None if self.nodes[other].is_dead => {}
                // The kernel refuses the connection.
                None => self.send(event(Phase::Reply(other, Some(Answer::Silent)))),
            },
            Phase::ReadKernel(other, is_reserved) => {
                let answer = match (is_reserved, self.is_memory) {
                    (false, _) => Answer::Free,
                    (true, false) => Answer::Reserved,
                    (true, true) => Answer::Busy,
                };
                let answer = (!self.nodes[other].objects.contains(&name)).then_some(answer);
                self.send(event(Phase::Reply(other, answer)));
            }
            Phase::Reply(_, None) => self.answer(index),
            Phase::Reply(other, answer) => {
                self.calls[index].answers.insert(other, answer);
                if self.calls[index].answers.values().all(Option::is_some) {
                    return self.end_round(index);
                }
            }
            Phase::Timeout => return self.end_round(index),
        }
        Ok(())
    }

    fn begin_round(&mut self, index: usize) {
        let (rules, owners) = (self.rules(index), self.owners(self.calls[index].name));
        let call = &mut self.calls[index];
        let node = &mut self.nodes[call.node];
        if call.search.is_none() {
            (call.began, call.owners) = (self.now, owners);
            let new = (call.intent != Intent::Open).then_some(call.name);
            call.search = Some(Search::new(call.began, Slot(call.node as u16), rules, new));
        }
        let (search, reservations) = (call.search.as_mut(), node.daemon.as_mut());
        search.unwrap().begin_round(self.now, reservations.unwrap());
    }

    fn end_round(&mut self, index: usize) -> Result<(), String> {
        let (rules, call) = (self.rules(index), &mut self.calls[index]);
        let answers = call.answers.iter();
        let answers = answers.map(|(node, answer)| (Slot(*node as u16), answer.unwrap_or(Answer::Silent)));
        let answers: Vec<(Slot, Answer)> = answers.collect();
        let is_contested = |(_, answer): &(Slot, Answer)| matches!(answer, Answer::Reserved | Answer::Busy);
        self.tally.contested += u64::from(answers.iter().any(is_contested));
        let (search, reservations) = (call.search.as_mut(), self.nodes[call.node].daemon.as_mut());
        let step = search.unwrap().end_round(self.now, reservations.unwrap(), &answers);
        call.round += 1;
        let (name, round) = (call.name, call.round);
        let is_living = |node: usize| !self.nodes[node].is_dead;
        let is_excused = self.now - call.began >= rules.silence
            && (answers.iter()).any(|(node, answer)| *answer == Answer::Silent && is_living(node.0.into()));
        self.tally.excused += u64::from(is_excused && matches!(step, Step::End(_)));
        match step {
            Step::Pause(pause) => self.after(pause, Event::Call(index, round, Phase::Begin)),
            Step::End(Verdict::Absent) if !is_excused && call.owners.iter().any(|owner| is_living(*owner)) => {
                return Err(format!("call {index} has missed name {name} on {:?}", call.owners));
            }
            Step::End(Verdict::Absent) => self.answer(index),
            Step::End(Verdict::TimedOut) => {
                self.tally.timed_out += 1;
                self.answer(index);
            }
            Step::End(Verdict::Create) => {
                call.is_answered = true;
                self.excused.extend(is_excused.then_some(name));
                if rules.creation != Creation::Watched {
                    self.release(index);
                }
                self.within(CREATE_US, Event::Create(index, round));
            }
        }
        Ok(())
    }

    fn release(&mut self, index: usize) {
        let call = &mut self.calls[index];
        let (search, reservations) = (call.search.as_mut(), self.nodes[call.node].daemon.as_mut());
        search.unwrap().release(self.now, reservations.unwrap());
    }

    /// Ends a call that creates nothing.
    fn answer(&mut self, index: usize) {
        self.release(index);
        let call = &mut self.calls[index];
        (call.is_answered, call.round) = (true, call.round + 1);
    }

    /// The kernel goes on even if the daemon has been killed since its answer.
    fn create(&mut self, index: usize, round: u32) -> Result<(), String> {
        let Call { node, name, intent, .. } = self.calls[index];
        if self.calls[index].round == round {
            self.release(index);
        }
        if self.nodes[node].is_dead || !self.nodes[node].objects.insert(name) {
            return Ok(());
        }
        self.tally.created += 1;
        self.winners
            .extend((intent == Intent::Exclusive).then_some((name, node)));
        let (owners, winners) = (self.owners(name), self.winners.iter().filter(|(won, _)| *won == name));
        match (owners.len(), winners.count()) {
            (..=1, ..=1) => Ok(()),
            _ if self.excused.contains(&name) => Ok(()),
            (_, winners) => Err(format!(
                "name {name} is on {owners:?}, and O_EXCL has {winners} winners"
            )),
        }
    }
}
