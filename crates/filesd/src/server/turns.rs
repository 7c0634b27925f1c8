//! Decides who may use the content of one file. This is a pure state machine.
//!
//! An *oplock* lets a client keep pages in its kernel. A file has one oplock for writing, or any number for reading. A call
//! that reads or writes needs a turn too, but calls do not exclude each other. Turns are given in the order of asking.

use std::time::{Duration, Instant};

/// How long a place in the queue lasts if nobody asks again.
const PLACE_LASTS: Duration = Duration::from_millis(500);

/// One copy of the file's pages: a holder, and its node of the file.
pub(super) type ClientInode = (u64, u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Turn {
    pub party: ClientInode,
    pub writes: bool,
    pub is_oplock: bool,
}

impl Turn {
    fn excludes(self, other: Turn) -> bool {
        self.party != other.party && (self.writes || other.writes) && (self.is_oplock || other.is_oplock)
    }
}

#[derive(Default)]
pub(super) struct Turns {
    given: Vec<Turn>,
    /// Each has the time at which it was last asked for.
    queue: Vec<(Turn, Instant)>,
    /// The oplocks that are in the way, and whether their clients have been told.
    recalled: Vec<(ClientInode, bool)>,
}

impl Turns {
    /// Returns whether the turn is given. Otherwise it has a place in the queue.
    pub fn ask(&mut self, turn: Turn, now: Instant) -> bool {
        self.queue.retain(|(_, asked)| now < *asked + PLACE_LASTS);
        let place = self.queue.iter().position(|(it, _)| *it == turn).unwrap_or_else(|| {
            self.queue.push((turn, now));
            self.queue.len() - 1
        });
        self.queue[place].1 = now;
        // A recalled client writes its pages back, so it must pass the queue.
        let is_covered = self
            .oplocks()
            .any(|it| it.party == turn.party && it.writes >= turn.writes);
        let mut ahead = self.given.iter().chain(self.queue[..place].iter().map(|(it, _)| it));
        let is_given = is_covered || !ahead.any(|it| it.excludes(turn));
        if is_given {
            self.queue.remove(place);
            self.given.extend((!turn.is_oplock || !is_covered).then_some(turn));
        }
        for oplock in self.given.iter().filter(|it| it.is_oplock) {
            let is_new = self.recalled.iter().all(|(party, _)| *party != oplock.party);
            if is_new && self.queue.iter().any(|(it, _)| it.excludes(*oplock)) {
                self.recalled.push((oplock.party, false));
            }
        }
        is_given
    }

    pub fn end_call(&mut self, turn: Turn) {
        if let Some(at) = self.given.iter().position(|it| *it == turn) {
            self.given.swap_remove(at);
        }
    }

    /// Ends the oplocks of these parties. With `leaves`, they also lose their places.
    pub fn give_back(&mut self, is_one: impl Fn(ClientInode) -> bool, leaves: bool) {
        self.given.retain(|it| !(it.is_oplock && is_one(it.party)));
        self.recalled.retain(|(party, _)| !is_one(*party));
        self.queue.retain(|(it, _)| !(leaves && is_one(it.party)));
    }

    pub fn oplocks(&self) -> impl Iterator<Item = Turn> {
        self.given.iter().copied().filter(|it| it.is_oplock)
    }

    /// The recalled oplocks whose clients have not been told.
    pub fn untold(&self) -> impl Iterator<Item = ClientInode> {
        self.recalled.iter().filter(|(_, is_told)| !is_told).map(|it| it.0)
    }

    /// Returns the nodes that a holder is to give back. Each recall is told once.
    pub fn tell(&mut self, holder: u64) -> Vec<u64> {
        let own = self.recalled.iter_mut().filter(|(party, _)| party.0 == holder);
        own.filter_map(|((_, node), is_told)| (!std::mem::replace(is_told, true)).then_some(*node))
            .collect()
    }

    pub fn is_awaited(&self) -> bool {
        !self.queue.is_empty()
    }

    pub fn is_unused(&self) -> bool {
        self.given.is_empty() && self.queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::hash::{DefaultHasher, Hasher};

    fn turn(holder: u64, writes: bool, is_oplock: bool) -> Turn {
        let party = (holder, 7);
        Turn {
            party,
            writes,
            is_oplock,
        }
    }

    #[derive(Default)]
    struct Client {
        /// Its copy of the page, and whether it may write to that.
        page: Option<(u64, bool)>,
        wanted: Option<(Turn, u32)>,
        call: Option<Turn>,
        is_recalled: bool,
    }

    /// The page is a counter. Clients increment it through mappings and by calls, and die at any step.
    #[test]
    fn each_read_sees_the_last_write_and_nobody_starves() {
        for seed in 0..200 {
            let mut hasher = DefaultHasher::new();
            let mut random = |below: u64| {
                hasher.write_u64(seed);
                hasher.finish() % below
            };
            let (mut turns, mut clients, now) = (Turns::default(), <[Client; 4]>::default(), Instant::now());
            let (mut disk, mut last, mut writes) = (0, 0, 0);
            for step in 0..5000 {
                let holder = random(4);
                let it = &mut clients[holder as usize];
                match random(5) {
                    _ if random(500) == 0 => {
                        last = if it.page.is_some_and(|page| page.1) { disk } else { last };
                        turns.give_back(|party| party.0 == holder, true);
                        std::mem::take(it).call.inspect(|call| turns.end_call(*call));
                    }
                    0 if it.call.is_none() => {
                        let new = turn(holder, random(2) == 0, random(2) == 0);
                        let (wanted, since) = *it.wanted.get_or_insert((new, step));
                        assert!(step - since < 1500, "seed {seed}: {wanted:?} starves");
                        match (turns.ask(wanted, now), &mut it.page) {
                            (false, _) => continue,
                            (true, _) if !wanted.is_oplock => it.call = Some(wanted),
                            (true, page) => page.get_or_insert((disk, false)).1 |= wanted.writes,
                        }
                        it.wanted = None;
                    }
                    1 => {
                        let Some(call) = it.call.take() else { continue };
                        // The client's kernel keeps its own page in step with its calls.
                        assert_eq!(it.page.map_or(disk, |page| page.0), last, "seed {seed}");
                        last += u64::from(call.writes);
                        (disk, it.page) = (last, it.page.map(|page| (last, page.1)));
                        turns.end_call(call);
                    }
                    2 => {
                        let Some((count, may_write)) = &mut it.page else {
                            continue;
                        };
                        assert_eq!(*count, last, "seed {seed}");
                        *count += u64::from(*may_write);
                        (last, writes) = (*count, writes + u32::from(*may_write));
                    }
                    3 => it.is_recalled |= turns.tell(holder) == [7],
                    4 if std::mem::take(&mut it.is_recalled) => {
                        if let Some((count, true)) = it.page.take() {
                            assert!(turns.ask(turn(holder, true, false), now), "seed {seed}");
                            disk = count;
                            turns.end_call(turn(holder, true, false));
                        }
                        turns.give_back(|party| party.0 == holder, false);
                    }
                    _ => {}
                }
            }
            assert!(writes > 10, "seed {seed}");
        }
    }

    #[test]
    fn a_place_ends_if_nobody_asks_again() {
        let (mut turns, now) = (Turns::default(), Instant::now());
        assert!(turns.ask(turn(1, false, true), now));
        assert!(!turns.ask(turn(2, true, true), now));
        assert!(!turns.ask(turn(3, false, true), now));
        assert!(turns.ask(turn(3, false, true), now + PLACE_LASTS));
    }
}
