//! The pipes, the programs and their moves, and the promises. Each byte of a stream has its position as its value.

use crate::rng::Rng;
use dunlin_cluster::relay::{Directions, Exchange, News, Next, Origin, Pump, Sizes, Update};
use std::collections::VecDeque;
use std::time::Duration;

/// The length of each stream.
const BYTES: u8 = 200;
/// For how many events there are faults and moves, and after how many more all must have ended.
const TROUBLED_EVENTS: u64 = 4000;
const CALM_EVENTS: u64 = 100_000;

#[derive(Clone, Copy)]
pub struct Setup {
    /// How many processes share the description. One that writes is alone.
    pub processes: usize,
    pub directions: Directions,
    /// Whether it is a run's input. The other processes are then forked by the first one, wherever that is.
    pub is_stream: bool,
    pub flaw: Option<Flaw>,
}

/// A fault that is planted in the daemons, and that must break a promise.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Flaw {
    VoidIsNotStored,
    LateRequestsSeemNew,
    ReadersAreOverlooked,
    NewsIsDropped,
    CopiesAreKept,
    LateUpdatesSeemNew,
    UpdatesAreDropped,
}

#[derive(Debug, Default)]
pub struct Tally {
    pub moves: u64,
    pub refused_moves: u64,
    pub killed_in_a_step: u64,
    pub late_requests: u64,
    pub copies: u64,
    pub demands: u64,
    pub enlarged: u64,
    pub withdrawn: u64,
    pub updates: u64,
    pub widened: u64,
}

pub struct Pipe {
    pub bytes: VecDeque<u8>,
    pub capacity: usize,
    /// Whether its writer has closed it or shut it down.
    pub is_shut: bool,
}

impl Pipe {
    fn new(rng: &mut Rng) -> Pipe {
        Pipe {
            bytes: VecDeque::new(),
            capacity: 2 + rng.below(14) as usize,
            is_shut: false,
        }
    }

    pub fn room(&self) -> usize {
        self.capacity.saturating_sub(self.bytes.len())
    }

    pub fn read(&mut self, most: usize) -> Vec<u8> {
        self.bytes.drain(..most.min(self.bytes.len())).collect()
    }

    /// Continues a stream whose next byte is `next`. Returns the number of bytes.
    fn write(&mut self, next: &mut u8, most: usize) -> u64 {
        let count = most.min(self.room()).min(usize::from(BYTES - *next)) as u8;
        self.bytes.extend(*next..*next + count);
        *next += count;
        count.into()
    }
}

/// The original, or a proxy.
pub struct Object {
    pub input: Pipe,
    pub output: Pipe,
}

pub struct Relay {
    pub proxy: Object,
    /// The stored word and the content of the send and the receive buffer: at the proxy, and at the origin.
    pub buffers: [[(u64, Pipe); 2]; 2],
    pub is_open: bool,
    pub is_exclusive: bool,
    pub has_ended: bool,
    /// How much output went into the proxy, and how much of it into the original.
    pub written: u64,
    pub delivered: u64,
    /// How often the proxy's daemon was killed.
    pub deaths: u64,
    pub memory: Memory,
    /// `None` during an exchange.
    pub origin: Option<Origin>,
    /// Whether the kernel has announced a change of the original, and what is on its way to the proxy.
    pub has_changed: bool,
    pub news: Option<News>,
}

/// What the daemon of a proxy loses when it is killed.
pub struct Memory {
    /// `None` during a step.
    pub pump: Option<Pump>,
    pub next: Next,
    pub is_woken: bool,
    pub has_news: bool,
    pub update: Option<Update>,
    pub asked_ns: u64,
    pub is_sending: bool,
    pub asked: u64,
    pub flushed: u64,
    pub owns_input: bool,
}

impl Memory {
    fn new(id: usize, setup: Setup) -> Memory {
        let gives_back = setup.is_stream && setup.flaw != Some(Flaw::CopiesAreKept);
        Memory {
            pump: Some(Pump::new(id as u64, setup.directions, gives_back)),
            next: Next::Now,
            is_woken: false,
            has_news: false,
            update: None,
            asked_ns: 0,
            is_sending: true,
            asked: 0,
            flushed: 0,
            owns_input: false,
        }
    }
}

/// The relay that a process uses. `None` at the origin.
type Place = Option<usize>;

#[derive(Clone, Copy, Default, PartialEq)]
pub enum Stage {
    #[default]
    Running,
    /// It still runs, and has its descriptor at the destination already.
    Leaving(Place),
    Frozen {
        to: Place,
        ticket: u64,
        deaths: u64,
    },
    Ended,
}

#[derive(Clone, Default)]
pub struct Process {
    pub place: Place,
    pub stage: Stage,
    /// The size of its blocked read.
    pub wanted: u64,
    last_read: Option<u8>,
    has_read_all: bool,
    written: u8,
    has_shut_down: bool,
}

pub struct World<'a> {
    pub rng: Rng,
    pub setup: Setup,
    pub tally: &'a mut Tally,
    pub now: Duration,
    pub is_troubled: bool,
    pub original: Object,
    pub relays: Vec<Relay>,
    pub processes: Vec<Process>,
    /// How often the origin's daemon was killed.
    pub deaths: u64,
    /// Requests that are still on their way, though nobody waits for their answers.
    pub late: Vec<Exchange>,
    pub late_updates: Vec<(usize, Update)>,
    pub sizes: Sizes,
    /// How many steps and exchanges are under way.
    pub depth: u32,
    /// The next bytes that the programs at the origin write and read.
    produced: u8,
    consumed: u8,
    is_read: [bool; BYTES as usize],
    violation: Option<String>,
}

impl<'a> World<'a> {
    pub fn new(seed: u64, setup: Setup, tally: &'a mut Tally) -> World<'a> {
        let mut rng = Rng::new(seed);
        let (input, output) = (Pipe::new(&mut rng), Pipe::new(&mut rng));
        let mut processes = vec![Process::default(); setup.processes];
        for child in processes.iter_mut().skip(1).filter(|_| setup.is_stream) {
            child.stage = Stage::Ended;
        }
        World {
            sizes: Sizes {
                short_bytes: 1 + rng.below(20),
                fast_bytes: rng.below(100),
            },
            late_updates: Vec::new(),
            rng,
            setup,
            tally,
            now: Duration::from_secs(1),
            is_troubled: true,
            original: Object { input, output },
            relays: Vec::new(),
            processes,
            deaths: 0,
            late: Vec::new(),
            depth: 0,
            produced: 0,
            consumed: 0,
            is_read: [false; BYTES as usize],
            violation: None,
        }
    }

    pub fn run(mut self) -> Result<(), String> {
        let calm_from = self.rng.below(TROUBLED_EVENTS);
        for count in 0..calm_from + CALM_EVENTS {
            self.is_troubled = count < calm_from;
            self.event();
            if let Some(violation) = self.violation {
                return Err(violation);
            }
            let have_ended = self.processes.iter().all(|process| process.stage == Stage::Ended);
            if have_ended && self.relays.iter().all(|relay| relay.has_ended) {
                return self.verdict();
            }
        }
        Err("the bytes have stopped, or a relay does not end".into())
    }

    fn verdict(&self) -> Result<(), String> {
        let Directions { reads, writes } = self.setup.directions;
        if let Some(byte) = self.is_read.iter().position(|is_read| reads && !is_read) {
            return Err(format!("byte {byte} of the input is lost"));
        }
        match !writes || self.original.output.bytes.iter().copied().eq(self.consumed..BYTES) {
            true => Ok(()),
            false => Err("the end of the output is wrong".into()),
        }
    }

    pub fn check(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds && self.violation.is_none() {
            self.violation = Some(violation());
        }
    }

    pub fn has_fault(&mut self, permille: u64) -> bool {
        self.is_troubled && self.rng.chance(permille)
    }

    /// Lets one thing happen.
    pub fn event(&mut self) {
        let micros = if self.has_fault(5) { 30_000 } else { self.rng.below(100) };
        self.now += Duration::from_micros(micros);
        let process = self.rng.below(self.processes.len() as u64) as usize;
        match self.rng.below(24) {
            0..2 => self.run_origin(),
            2..7 => self.run_process(process),
            7..10 => self.advance_move(process),
            10 if self.has_fault(150) => self.kill(),
            11 if self.depth < 3 && self.rng.chance(300) => self.deliver_late(),
            12 => self.close_unused(),
            13..17 if self.depth < 3 => {
                if let Some(id) = self.any_relay() {
                    self.watch(id);
                }
            }
            17.. if self.depth < 2 => {
                if let Some(id) = self.any_relay() {
                    self.step(id);
                }
            }
            _ => {}
        }
    }

    fn any_relay(&mut self) -> Option<usize> {
        let living: Vec<usize> = (0..self.relays.len())
            .filter(|id| !self.relays[*id].has_ended)
            .collect();
        self.rng.pick(&living)
    }

    fn kill(&mut self) {
        let directions = self.setup.directions;
        if let Some(id) = self.any_relay().filter(|_| self.rng.chance(500)) {
            self.relays[id].deaths += 1;
            self.relays[id].memory = Memory::new(id, self.setup);
            return;
        }
        self.deaths += 1;
        // Its connections end with it.
        self.late.clear();
        for relay in &mut self.relays {
            relay.origin = Some(Origin::new(directions));
            relay.news = Some(News::Wake);
        }
    }

    /// Tells the proxies that another relay has stopped reading.
    pub fn announce(&mut self) {
        (0..self.relays.len()).for_each(|id| self.hear(id, News::Wake));
    }

    /// The programs that stay write the input and read the output.
    fn run_origin(&mut self) {
        let (most, input) = (1 + self.rng.below(6) as usize, &mut self.original.input);
        let mut has_changed = false;
        if self.setup.directions.reads && !input.is_shut {
            has_changed = input.write(&mut self.produced, most) > 0;
            input.is_shut = self.produced == BYTES;
        }
        for byte in self.original.output.read(most) {
            let due = self.consumed;
            self.check(byte == due, || format!("the output has byte {byte} in place of {due}"));
            (self.consumed, has_changed) = (due.saturating_add(1), true);
        }
        let (output, consumed) = (&self.original.output, self.consumed);
        let is_cut = output.is_shut && output.bytes.is_empty() && consumed < BYTES;
        self.check(!is_cut, || format!("the output ends after {consumed} bytes"));
        for relay in &mut self.relays {
            relay.has_changed |= has_changed;
        }
    }

    fn run_process(&mut self, index: usize) {
        let Directions { reads, writes } = self.setup.directions;
        let (most, process) = (1 + self.rng.below(6), &mut self.processes[index]);
        if !matches!(process.stage, Stage::Running | Stage::Leaving(_)) {
            return;
        }
        let object = match process.place {
            Some(id) => &mut self.relays[id].proxy,
            None => &mut self.original,
        };
        let got = object.input.read(process.wanted as usize);
        process.has_read_all = !reads || object.input.is_shut && object.input.bytes.is_empty();
        process.wanted = match (got.is_empty(), process.wanted) {
            (true, 0) if reads => most,
            (true, wanted) => wanted,
            (false, _) => 0,
        };
        let has_settled = process.stage == Stage::Running;
        let mut has_changed = false;
        if writes && !process.has_shut_down {
            let count = object.output.write(&mut process.written, most as usize);
            process.has_shut_down = process.written == BYTES && has_settled;
            object.output.is_shut |= process.has_shut_down && reads;
            has_changed = count > 0 || process.has_shut_down;
            if let Some(id) = process.place {
                self.relays[id].written += count;
            }
        }
        // The others go on without it, and the last one becomes the only reader.
        let gives_up = index > 0 && process.place.is_none() && self.rng.chance(20);
        if has_settled && (gives_up || process.has_read_all && process.has_shut_down == writes) {
            process.stage = Stage::Ended;
        }
        if let Some(id) = process.place {
            self.relays[id].memory.is_woken |= has_changed;
        }
        for byte in got {
            let is_in_order = self.processes[index].last_read.replace(byte) < Some(byte);
            let is_new = !std::mem::replace(&mut self.is_read[usize::from(byte)], true);
            self.check(is_new, || format!("byte {byte} of the input is read twice"));
            self.check(is_in_order, || format!("byte {byte} of the input comes too late"));
        }
    }

    fn advance_move(&mut self, index: usize) {
        let Process { place, stage, .. } = self.processes[index];
        self.processes[index].stage = match stage {
            Stage::Running if !self.processes[index].has_shut_down && self.has_fault(150) => {
                let returns = place.is_some() && self.rng.chance(200);
                Stage::Leaving((!returns).then(|| self.open_relay()))
            }
            Stage::Ended if self.setup.is_stream && self.processes[0].stage == Stage::Running && self.has_fault(30) => {
                self.processes[index] = self.processes[0].clone();
                Stage::Running
            }
            Stage::Running | Stage::Ended => stage,
            Stage::Leaving(to) => match place.map(|id| &mut self.relays[id]) {
                Some(relay) => {
                    relay.memory.asked += 1;
                    relay.memory.is_woken = true;
                    let (ticket, deaths) = (relay.memory.asked, relay.deaths);
                    Stage::Frozen { to, ticket, deaths }
                }
                None => self.arrive(index, to),
            },
            Stage::Frozen { to, ticket, deaths } => {
                let is_late = self.has_fault(20);
                let relay = &self.relays[place.expect("only a proxy is flushed")];
                let is_flushed = relay.memory.flushed >= ticket;
                if is_late || relay.has_ended || relay.deaths != deaths || is_flushed && relay.memory.owns_input {
                    self.tally.refused_moves += 1;
                    Stage::Running
                } else if is_flushed {
                    self.arrive(index, to)
                } else {
                    stage
                }
            }
        };
    }

    fn arrive(&mut self, index: usize, to: Place) -> Stage {
        self.tally.moves += 1;
        self.processes[index].place = to;
        Stage::Running
    }

    fn open_relay(&mut self) -> usize {
        let (id, directions, rng) = (self.relays.len(), self.setup.directions, &mut self.rng);
        let (input, output) = (Pipe::new(rng), Pipe::new(rng));
        self.relays.push(Relay {
            proxy: Object { input, output },
            buffers: [(); 2].map(|()| [(); 2].map(|()| (0, Pipe::new(rng)))),
            is_open: true,
            is_exclusive: false,
            has_ended: false,
            written: 0,
            delivered: 0,
            deaths: 0,
            memory: Memory::new(id, self.setup),
            origin: Some(Origin::new(directions)),
            has_changed: false,
            news: None,
        });
        id
    }

    /// Whether a process has a descriptor at a place, or is about to get one.
    pub fn is_used(&self, place: Place) -> bool {
        self.processes.iter().any(|process| match process.stage {
            Stage::Running => process.place == place,
            Stage::Leaving(to) | Stage::Frozen { to, .. } => process.place == place || to == place,
            Stage::Ended => false,
        })
    }

    /// The copy of a process that does not run closes its descriptors some time after the move.
    fn close_unused(&mut self) {
        if let Some(id) = self.any_relay().filter(|id| !self.is_used(Some(*id))) {
            let relay = &mut self.relays[id];
            relay.memory.is_woken |= std::mem::take(&mut relay.is_open);
        }
    }
}
