//! Stops a run for a moment, and sends pages of its largest process to other nodes.

use super::lenders::NoLender;
use super::{Borrowing, Notes, Run};
use crate::memory::loans::{AddToLoan, FIRST_SOURCE, LOAN_SPAN};
use crate::memory::userfaultfds::SecondHand;
use dunlin_cluster::page_map::{Lending, Lot, PageMap};
use dunlin_pager::journal::Journal;
use dunlin_pager::spaces::{LendError, NewSpace, SpaceHandle};
use dunlin_process::error::CaptureError;
use dunlin_process::memory::lendable::{CHUNK_BYTES, Chunk, Lendable};
use dunlin_process::tracee::injection::Injection;
use dunlin_process::tracee::pause::Pause;
use dunlin_proto::ids::{ImageId, MoveId, Pid};
use dunlin_proto::pages::ClientId;
use dunlin_sys::inspect::{self, Sharing};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::uffd::Features;
use dunlin_tasks::EXAMINATION;
use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How much is dropped at once.
const BATCH_BYTES: u64 = 4 << 20;
/// The most pages in one request. Both nodes copy it several times.
const REQUEST_BYTES: usize = 256 << 10;
/// Examining a process walks all its pages. An eviction keeps sending for this multiple of that time, so that the walk stays a
/// small share of the work at any size.
const AMORTIZED_OVER: u32 = 6;
/// A process keeps so much. With less it would hardly get on.
const KEPT_BYTES: u64 = 8 << 20;
/// A loan is closed at this size, or at the 64th part of `--borrow`. Each has connections of its own.
const LOAN_BYTES: u64 = 64 << 20;
/// How long a run that is about to be killed waits for a lender that does not answer.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long the pager may search for the address space of a child.
pub(super) const SEARCH_WITHIN: Duration = Duration::from_millis(200);

/// Why an eviction has ended without enough room.
pub(super) enum Unlent {
    /// The next one may succeed.
    Passing(String),
    /// The user of this process is told.
    Lasting(Pid, String),
}

impl From<io::Error> for Unlent {
    fn from(error: io::Error) -> Unlent {
        Unlent::Passing(error.to_string())
    }
}

/// Goes through the memory of a process again and again, like the hand of a clock.
#[derive(Default)]
pub(super) struct Hand {
    address: u64,
    loan: Option<OpenLoan>,
}

/// The loan that takes the next pages of a process.
#[derive(Clone, Copy)]
struct OpenLoan {
    id: ImageId,
    /// Where its next lot begins.
    source: u64,
    bytes: u64,
}

pub(super) struct Eviction<'a> {
    pub(super) of: &'a Borrowing,
    pub(super) run: &'a Run,
}

/// A process whose threads are all parked.
struct Victim<'a> {
    pid: Pid,
    thread: &'a Injection<'a>,
    memory: &'a Lendable,
    space: Option<SpaceHandle>,
    hand: &'a mut Hand,
    stopped_at: Instant,
}

impl Eviction<'_> {
    /// The calling thread becomes a tracer.
    pub(super) fn run(&self, notes: &mut Notes) -> Result<(), Unlent> {
        inspect::be_prompt();
        let members = self.of.members(self.run);
        notes.hands.retain(|host, _| members.iter().any(|it| it.1 == *host));
        let mut largest = members.clone();
        largest.sort_by_cached_key(|it| Reverse(anonymous_bytes(it.1)));
        let mut unlent = None;
        for &(pid, host) in largest.iter().take_while(|it| anonymous_bytes(it.1) > KEPT_BYTES) {
            match self.reserving(pid, || self.take_from((pid, host), &members, notes)) {
                Err(lasting @ Unlent::Lasting(..)) => drop(unlent.get_or_insert(lasting)),
                done => return done,
            }
        }
        Err(unlent.unwrap_or_else(|| match largest.first() {
            Some(&(pid, _)) => Unlent::Lasting(pid, "it has too little private memory to lend".into()),
            None => Unlent::Passing("the run has no process".into()),
        }))
    }

    /// Keeps moves away from a process, as an examination does.
    fn reserving(&self, pid: Pid, work: impl FnOnce() -> Result<(), Unlent>) -> Result<(), Unlent> {
        let (busy, source) = (&self.of.tasks.busy, self.of.tasks.peers.own());
        let id = MoveId {
            source,
            nonce: EXAMINATION,
        };
        match lock(busy).entry(pid) {
            Entry::Vacant(place) => drop(place.insert(id)),
            Entry::Occupied(_) => return Err(Unlent::Passing("it is being moved".into())),
        }
        let done = work();
        lock(busy).retain(|other, by| (*other, *by) != (pid, id));
        done
    }

    fn take_from(&self, (pid, host): (Pid, i32), members: &[(Pid, i32)], notes: &mut Notes) -> Result<(), Unlent> {
        let refused = |error: CaptureError| match error {
            CaptureError::Gone | CaptureError::Changed(_) => Unlent::Passing(error.to_string()),
            _ if ProcDir::process(host).is_ending() => Unlent::Passing(error.to_string()),
            _ => Unlent::Lasting(pid, error.to_string()),
        };
        if self.allowance(members) == 0 {
            return Err(self.exhausted(pid));
        }
        let stopped_at = Instant::now();
        let first = Pause::begin(host).map_err(refused)?;
        let mut threads = Pause::of_other_threads(host, Some(host)).map_err(refused)?;
        let bystanders = self.stop_active(host, members, notes);
        let memory = Lendable::of(host, threads.iter().chain([&first]).map(|it| &it.own().registers))?;
        let memory = memory.map_err(|why| Unlent::Lasting(pid, why.into()));
        let done = match memory.and_then(|it| Ok((self.space_of(host, &it)?, it))) {
            Ok((space, memory)) => Injection::run(first, pid, &self.of.tasks.installer, |thread| {
                let (thread, memory, hand) = (&*thread, &memory, notes.hands.entry(host).or_default());
                thread.parking(&mut threads, || {
                    self.make_room(
                        Victim {
                            pid,
                            thread,
                            memory,
                            space,
                            hand,
                            stopped_at,
                        },
                        members,
                    )
                })
            }),
            Err(unlent) => first.end().map_err(CaptureError::from).and(Ok(Err(unlent))),
        };
        // Only a thread that has been killed cannot run on.
        threads.into_iter().chain(bystanders).for_each(|it| drop(it.end()));
        done.map_err(refused)?
    }

    /// Stops the other processes that have run since the last eviction. They might use up the reserve meanwhile.
    fn stop_active(&self, victim: i32, members: &[(Pid, i32)], notes: &mut Notes) -> Vec<Pause> {
        let time = |it: &(Pid, i32)| Some((it.1, inspect::process_time(it.1).ok()?));
        let before = std::mem::replace(&mut notes.times, members.iter().filter_map(time).collect());
        let is_moving = |pid| lock(&self.of.tasks.busy).contains_key(pid);
        let has_run = |host| before.get(host) != notes.times.get(host);
        let active = members
            .iter()
            .filter(|(pid, host)| *host != victim && has_run(host) && !is_moving(pid));
        let mut active = Vec::from_iter(active.map(|it| it.1));
        // A parent in vfork(2) stops only if its child runs.
        active.sort_by_cached_key(|it| ProcDir::process(*it).stat().map_or(0, |it| it.start_time));
        active
            .into_iter()
            .flat_map(|host| Pause::of_other_threads(host, None).unwrap_or_default())
            .collect()
    }

    /// The address space of a stopped process, unless the pager does not serve it yet.
    fn space_of(&self, host: i32, memory: &Lendable) -> Result<Option<SpaceHandle>, Unlent> {
        let shares = |other: &i32| *other != host && inspect::shares((host, *other), Sharing::Memory).unwrap_or(false);
        if self.run.group.processes()?.iter().any(shares) {
            return Err(Unlent::Passing("another process has its address space".into()));
        }
        match memory
            .is_watched
            .then(|| self.of.tasks.pager.space_of(host, SEARCH_WITHIN))
        {
            Some(None) => Err(Unlent::Passing("its address space is not known".into())),
            found => Ok(found.flatten()),
        }
    }

    /// How many more bytes the run may borrow.
    fn allowance(&self, members: &[(Pid, i32)]) -> u64 {
        let most = self.run.quota.limits.borrow_bytes.unwrap_or(0);
        most.saturating_sub(self.of.borrowed(members))
    }

    fn exhausted(&self, pid: Pid) -> Unlent {
        let mib = self.run.quota.limits.borrow_bytes.unwrap_or(0) >> 20;
        Unlent::Lasting(pid, format!("it has borrowed all {mib} MiB of its --borrow"))
    }

    /// Sends batches until the run has its reserve and at least one more batch. So a program that grows faster than the link waits.
    fn make_room(&self, mut victim: Victim<'_>, members: &[(Pid, i32)]) -> Result<(), Unlent> {
        let (pid, began, mut has_sent) = (victim.pid, Instant::now(), false);
        let worthwhile = AMORTIZED_OVER * victim.stopped_at.elapsed();
        // The pager has released the loans of an address space that it no longer serves.
        victim.hand.loan.take_if(|_| victim.space.is_none());
        loop {
            let (room, allowance) = (self.of.room(self.run), self.allowance(members));
            let is_late = began.elapsed() > if room.is_urgent() { PATIENCE } else { PATIENCE / 30 };
            let needs_more = room.spare() < BATCH_BYTES as i64;
            let may_send_more = allowance > 0 && room.spare() < room.plenty();
            let wants_more = has_sent && may_send_more && began.elapsed() < worthwhile;
            if !needs_more && !wants_more || has_sent && is_late || anonymous_bytes(victim.thread.host) <= KEPT_BYTES {
                return Ok(());
            }
            if allowance == 0 {
                return Err(self.exhausted(pid));
            }
            let bytes = allowance.min(BATCH_BYTES);
            let mut chunks = victim.memory.chunks(victim.hand.address, bytes)?;
            if chunks.is_empty() {
                *victim.hand = Hand::default();
                chunks = victim.memory.chunks(0, bytes)?;
            }
            let Some(end) = chunks.last().map(|it| it.end) else {
                return Err(Unlent::Lasting(
                    pid,
                    "its memory is locked, or of a kind that cannot be lent".into(),
                ));
            };
            // Recalled pages must not go back into the loan that they have just left.
            let open = victim.hand.loan.take().filter(|loan| !self.of.is_unwanted(loan.id));
            let awaits_second = self.run.quota.limits.needs_two_holders && !is_late;
            let loan = match open.map_or_else(|| self.open(awaits_second), Ok) {
                Ok(loan) => loan,
                Err(NoLender::Silent) if !is_late && room.is_urgent() => {
                    std::thread::sleep(Duration::from_millis(50));
                    continue;
                }
                Err(NoLender::Silent) if !is_late => return Err(Unlent::Passing("no lender answers".into())),
                Err(_) => return Err(Unlent::Lasting(pid, "no other node has memory to lend".into())),
            };
            if self.send(&mut victim, loan, &chunks)? {
                (victim.hand.address, has_sent) = (end, true);
            } else if is_late {
                return Err(Unlent::Passing("the lenders take no pages".into()));
            }
        }
    }

    fn open(&self, awaits_second: bool) -> Result<OpenLoan, NoLender> {
        Ok(OpenLoan {
            id: self.of.lenders.open(awaits_second)?,
            source: FIRST_SOURCE,
            bytes: 0,
        })
    }

    /// Returns whether the pages have left. Otherwise they need another loan.
    fn send(&self, victim: &mut Victim<'_>, mut loan: OpenLoan, chunks: &[Chunk]) -> Result<bool, Unlent> {
        let sources = (loan.source..).step_by(CHUNK_BYTES as usize);
        let lot = |(&Chunk { start, end, .. }, source)| Lot { start, end, source };
        let mut lending = Lending {
            pid: victim.thread.host,
            loan: loan.id,
            mappings: chunks.iter().map(|it| it.mapping).collect(),
            lots: chunks.iter().zip(sources).map(lot).collect(),
        };
        lending.mappings.dedup();
        let space = match victim.space.clone() {
            Some(space) => space,
            None => victim.space.insert(self.attach(victim, loan.id)?).clone(),
        };
        let lots = space.begin_lending(lending, loan.bytes == 0);
        let sent =
            lots.map(|lots| (lots.len() == chunks.len()).then(|| self.send_lots(victim, loan.id, &lots, chunks)));
        space.end_lending();
        match sent {
            Ok(Some(sent)) => {
                let Some(bytes) = sent? else { return Ok(false) };
                loan.source += chunks.len() as u64 * CHUNK_BYTES;
                loan.bytes += bytes;
                let most = LOAN_BYTES.max(self.run.quota.limits.borrow_bytes.unwrap_or(0) / 64);
                victim.hand.loan = Some(loan).filter(|it| it.bytes < most && it.source - FIRST_SOURCE < LOAN_SPAN / 2);
                Ok(true)
            }
            Ok(None) | Err(LendError::Released) => Ok(false),
            Err(finished @ LendError::Finished) => Err(Unlent::Passing(finished.to_string())),
            Err(LendError::Refused(why)) => Err(Unlent::Lasting(victim.pid, why)),
        }
    }

    /// The process drops the pages only when all holders have them. Returns their bytes then.
    fn send_lots(&self, victim: &Victim<'_>, loan: ImageId, lots: &[Lot], chunks: &[Chunk]) -> io::Result<Option<u64>> {
        let requests = requests(loan, lots.iter().zip(chunks), victim.memory)?;
        if !self.of.lenders.tell(loan, &requests) {
            return Ok(None);
        }
        let runs = Vec::from_iter(chunks.iter().flat_map(|it| &it.runs).copied());
        victim.thread.drop_pages(&runs).map_err(io::Error::other)?;
        Ok(Some(runs.iter().map(|it| it.1 - it.0).sum()))
    }

    /// Gives the pager the address space of a process. It stays there although no page is elsewhere yet.
    fn attach(&self, victim: &Victim<'_>, loan: ImageId) -> Result<SpaceHandle, Unlent> {
        let (tasks, host) = (&self.of.tasks, victim.thread.host);
        let attach = || -> io::Result<SpaceHandle> {
            let uffd = victim.thread.userfaultfd().map_err(io::Error::other)?;
            uffd.negotiate(Features::CHANGES).map_err(io::Error::other)?;
            let (mut map, mappings, lots) = (PageMap::new(), Vec::new(), Vec::new());
            map.begin_lending(Lending {
                pid: host,
                loan,
                mappings,
                lots,
            })
            .map_err(io::Error::other)?;
            let (id, journal) = (
                tasks.pager.next_id(),
                Journal::begin(ClientId(dunlin_sys::random()), &map)?,
            );
            let observer = Arc::new(SecondHand::new(tasks.nest.clone()));
            observer.keep(id, (victim.pid, host), uffd.as_fd(), &journal)?;
            let new = NewSpace {
                id: Some(id),
                pid: Some(host),
                uffd,
                map,
                connect: self.of.arrivals.connect(),
                observer,
                claims: None,
                journal: Some(journal),
                ahead: None,
            };
            tasks.pager.adopt(new).map_err(|(error, new)| {
                new.observer.let_go(id);
                error
            })
        };
        attach().map_err(|error| Unlent::Lasting(victim.pid, error.to_string()))
    }
}

/// Reads the pages of these lots.
fn requests<'a>(
    loan: ImageId,
    lots: impl Iterator<Item = (&'a Lot, &'a Chunk)>,
    memory: &Lendable,
) -> io::Result<Vec<AddToLoan>> {
    let mut all: Vec<AddToLoan> = Vec::new();
    for (lot, chunk) in lots {
        for &(mut start, end) in &chunk.runs {
            while start < end {
                if all.last().is_none_or(|it| it.content.len() == REQUEST_BYTES) {
                    let (runs, content) = (Vec::new(), Vec::with_capacity(REQUEST_BYTES));
                    all.push(AddToLoan { loan, runs, content });
                }
                let AddToLoan { runs, content, .. } = all.last_mut().expect("it was added");
                let filled = content.len();
                let bytes = (end - start).min((REQUEST_BYTES - filled) as u64);
                content.resize(filled + bytes as usize, 0);
                memory.read(start, &mut content[filled..])?;
                runs.push((lot.source + (start - lot.start), bytes));
                start += bytes;
            }
        }
    }
    Ok(all)
}

fn anonymous_bytes(host: i32) -> u64 {
    ProcDir::process(host).status().map_or(0, |it| it.anonymous_kib << 10)
}
