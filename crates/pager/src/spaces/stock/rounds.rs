//! Fills stocks from the shared memory of running programs. Each round fetches the pages that differ.

use super::Stock;
use crate::reader::read_one;
use crate::spaces::Connect;
use crate::spaces::dial::{WINDOW, connect_both};
use dunlin_proto::ids::{ImageId, Slot};
use dunlin_proto::pages::{ClientId, MAX_PAYLOAD_BYTES, Malformed, ReplyHeader, Request};
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_sys::procfs::memory_available;
use dunlin_sys::{PAGE, random};
use dunlin_transport::Channel;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::{Duration, Instant};

/// How long a stock waits for another attempt of its move.
const LINGER: Duration = Duration::from_secs(10);
/// How often an idle thread looks whether its offer still stands.
const LOOK: Duration = Duration::from_millis(250);
/// How long the source may take for a reply.
const PATIENCE: Duration = Duration::from_secs(10);
/// The tag of all requests. Replies come in order.
const TAG: u32 = 0;
/// The most requests and pages for what is hot in one memory.
const MOST_HOT: (usize, u32) = (64, 768);

/// Shared memory that an image serves while its programs run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offered {
    /// Its inode at the source.
    pub memory: u64,
    /// The shared address of its first page in that image.
    pub at: u64,
    /// Its length in pages.
    pub pages: u64,
}

impl Offered {
    /// The most memories of one offer. Each takes a descriptor on both nodes.
    pub const MOST: usize = 64;

    fn scan(&self, pages: u64) -> Request {
        let (tag, start) = (TAG, self.at);
        Request::Scan { tag, start, pages }
    }
}

/// How far a round has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StockRound {
    /// The pages with content, as far as it has listed them.
    pub pages: u64,
    /// Those that it has compared or fetched.
    pub pages_done: u64,
    /// The pages that have crossed the link.
    pub pages_fetched: u64,
    /// Whether it has ended.
    pub is_over: bool,
}

/// Holds a stock until a pager takes it.
type Shelf = Mutex<Option<Stock>>;
/// A set of pages: 64 bits for each first page.
type Pages = BTreeMap<u64, u64>;

/// The stocks of this node.
#[derive(Default)]
pub struct Stocks {
    /// By source and inode. They belong to the threads that fill them.
    shelves: Mutex<BTreeMap<(Slot, u64), Weak<Shelf>>>,
    jobs: Mutex<BTreeMap<ImageId, Weak<Job>>>,
}

/// What the thread for one offer shares with those who ask for rounds.
struct Job {
    /// The latest round with its number. `None` after an error.
    round: Mutex<Option<(u32, StockRound)>>,
    asked: Condvar,
}

impl Stocks {
    /// Tells how far the round with this number is. It begins now if the one before is over; the first has the number 0.
    pub fn round(
        &self,
        image: ImageId,
        offered: &[Offered],
        number: u32,
        connect: Arc<Connect>,
    ) -> io::Result<StockRound> {
        let mut jobs = lock(&self.jobs);
        jobs.retain(|_, job| job.strong_count() > 0);
        let ended = || io::Error::other("shared memory is no longer fetched ahead");
        let job = match jobs.get(&image).and_then(Weak::upgrade) {
            Some(job) => job,
            None if number == 0 => self.start(image, offered, connect)?,
            None => return Err(ended()),
        };
        jobs.insert(image, Arc::downgrade(&job));
        let mut round = lock(&job.round);
        let (latest, round) = round.as_mut().ok_or_else(ended)?;
        if round.is_over && number > *latest {
            (*latest, *round) = (number, StockRound::default());
            job.asked.notify_one();
        }
        Ok(*round)
    }

    /// The pages of that memory which its programs write all the time, as a first page and 64 bits.
    pub fn hot(&self, source: Slot, memory: u64) -> Vec<(u64, u64)> {
        let shelf = lock(&self.shelves).get(&(source, memory)).and_then(Weak::upgrade);
        shelf
            .and_then(|shelf| lock(&shelf).as_ref().map(|stock| stock.hot.clone()))
            .unwrap_or_default()
    }

    /// Takes what has come of the memory with this inode on that node.
    pub fn take(&self, source: Slot, memory: u64) -> Option<Stock> {
        let shelf = lock(&self.shelves).remove(&(source, memory))?.upgrade()?;
        lock(&shelf).take()
    }

    fn start(&self, image: ImageId, offered: &[Offered], connect: Arc<Connect>) -> io::Result<Arc<Job>> {
        if !(1..=Offered::MOST).contains(&offered.len()) {
            return Err(Malformed("an offer of no or too many memories").into());
        }
        let (mut shelves, mut memories) = (lock(&self.shelves), Vec::new());
        shelves.retain(|_, shelf| shelf.strong_count() > 0);
        for &offered in offered {
            // This checks the range.
            Request::decode(&offered.scan(offered.pages).encode())?;
            let known = shelves.entry((image.holder, offered.memory)).or_default();
            let shelf = match known.upgrade() {
                Some(shelf) => shelf,
                None => Arc::new(Mutex::new(Some(Stock::new()?))),
            };
            *known = Arc::downgrade(&shelf);
            let changed = Pages::new();
            memories.push(Memory {
                offered,
                shelf,
                changed,
            });
        }
        let job = Arc::new(Job {
            round: Mutex::new(Some((0, StockRound::default()))),
            asked: Condvar::new(),
        });
        let own = job.clone();
        dunlin_sys::threads::spawn("dunlin-stock", move || {
            if let Err(error) = own.run(image, &*connect, &mut memories) {
                tracing::debug!(%error, "an offer of shared memory has ended");
            }
            *lock(&own.round) = None;
            let until = Instant::now() + LINGER;
            while Instant::now() < until && !memories.iter().all(Memory::is_taken) {
                std::thread::sleep(LOOK);
            }
        })?;
        Ok(job)
    }
}

impl Job {
    /// Makes the rounds that are asked for, until the stocks are taken or the source ends its offer.
    fn run(&self, image: ImageId, connect: &Connect, memories: &mut [Memory]) -> io::Result<()> {
        let (_, stream) = connect_both(image, ClientId(random()), connect)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut source = Source {
            stream,
            data: vec![0; MAX_PAYLOAD_BYTES],
            block: Vec::new(),
        };
        while !memories.iter().all(Memory::is_taken) {
            let is_over = |round: &mut Option<(u32, StockRound)>| round.is_some_and(|(_, round)| round.is_over);
            let waited = self.asked.wait_timeout_while(lock(&self.round), LOOK, is_over);
            if waited.ignore_poison().1.timed_out() {
                source.content(&memories[0].offered, 0, 0)?;
                continue;
            }
            // Stocks take at most half of the memory that would be available without them.
            let kept: u64 = memories.iter().map(Memory::kept).sum();
            let mut room = (memory_available().unwrap_or(0) / PAGE + kept) / 2;
            for memory in memories.iter_mut() {
                let content = source.content(&memory.offered, memory.offered.pages, room)?;
                let pages: u64 = content.values().map(|bits| u64::from(bits.count_ones())).sum();
                room = room.saturating_sub(pages);
                self.update(|round| round.pages += pages);
                memory.refresh(&mut source, &content, self)?;
            }
            self.update(|round| round.is_over = true);
        }
        Ok(())
    }

    fn update(&self, change: impl FnOnce(&mut StockRound)) {
        if let Some((_, round)) = &mut *lock(&self.round) {
            change(round);
        }
    }
}

/// One memory of an offer.
struct Memory {
    offered: Offered,
    shelf: Arc<Shelf>,
    /// What the last round has fetched.
    changed: Pages,
}

impl Memory {
    fn with<T>(&self, work: impl FnOnce(&mut Stock) -> T) -> io::Result<T> {
        let done = lock(&self.shelf).as_mut().map(work);
        done.ok_or_else(|| io::Error::other("its programs have arrived"))
    }

    fn is_taken(&self) -> bool {
        lock(&self.shelf).is_none()
    }

    fn kept(&self) -> u64 {
        self.with(|stock| stock.digests.len() as u64).unwrap_or(0)
    }

    /// Fetches those of the pages that the stock lacks, or has in another version.
    fn refresh(&mut self, source: &mut Source, content: &Pages, job: &Job) -> io::Result<()> {
        let (mut unasked, mut changed, tag) = (content.iter(), Pages::new(), TAG);
        for (index, (&first, &want)) in content.iter().enumerate() {
            let more = match index {
                0 => WINDOW,
                _ if index.is_multiple_of(WINDOW / 2) => WINDOW / 2,
                _ => 0,
            };
            let mut requests = Vec::new();
            for (&first, &want) in unasked.by_ref().take(more) {
                let start = self.offered.at + first * PAGE;
                if let (have @ 1.., digests) = self.with(|stock| stock.describe(first, want))? {
                    requests.extend(Request::Compare { tag, start, have }.encode());
                    requests.extend(digests);
                }
                requests.extend(Request::Pages { tag, start, want }.encode());
            }
            source.stream.write_all(&requests)?;
            let present = source.pages(self.offered.at + first * PAGE, want)?;
            if present != 0 {
                self.with(|stock| stock.put(first, present, &source.data))??;
                changed.insert(first, present);
            }
            job.update(|round| {
                round.pages_done += u64::from(want.count_ones());
                round.pages_fetched += u64::from(present.count_ones());
            });
        }
        let before = std::mem::replace(&mut self.changed, changed);
        self.with(|stock| stock.hot = hot(&before, &self.changed))
    }
}

/// The pages that two rounds have both fetched. Dense ones come first, because a single one may be chance.
fn hot(before: &Pages, last: &Pages) -> Vec<(u64, u64)> {
    let mut all = Vec::from_iter(last.iter().filter_map(|(first, bits)| {
        let twice = bits & before.get(first)?;
        (twice != 0).then_some((twice.count_ones(), *first, twice))
    }));
    all.sort_unstable();
    let fitting = all.into_iter().rev().scan(MOST_HOT.1, |room, (_, first, bits)| {
        *room = room.checked_sub(bits.count_ones())?;
        Some((first, bits))
    });
    fitting.take(MOST_HOT.0).collect()
}

const UNASKED: Malformed = Malformed("an answer to what was not asked");

/// The connection to the image of an offer.
struct Source {
    stream: Channel,
    /// Begins with the data of the last reply.
    data: Vec<u8>,
    block: Vec<u8>,
}

impl Source {
    fn reply(&mut self) -> io::Result<ReplyHeader> {
        let (header, data) = read_one(&self.stream, std::mem::take(&mut self.data), &mut self.block)?;
        self.data = data;
        Ok(ReplyHeader::decode(&header)?)
    }

    /// Reads the answer to a request for pages. Returns those that were sent.
    fn pages(&mut self, from: u64, want: u64) -> io::Result<u64> {
        let mut reply = self.reply()?;
        if matches!(reply, ReplyHeader::Same { .. }) {
            reply = self.reply()?;
        }
        match reply {
            ReplyHeader::Pages { start, present, .. } if start == from && present & !want == 0 => Ok(present),
            _ => Err(UNASKED.into()),
        }
    }

    /// Up to `most` pages with content, among the first `pages` of a memory.
    fn content(&mut self, offered: &Offered, pages: u64, mut most: u64) -> io::Result<Pages> {
        self.stream.write_all(&offered.scan(pages).encode())?;
        let mut content = Pages::new();
        loop {
            let ReplyHeader::Scan { ranges, last, .. } = self.reply()? else {
                return Err(UNASKED.into());
            };
            let page = |address: [u8; 8]| (u64::from_le_bytes(address).saturating_sub(offered.at) / PAGE).min(pages);
            for range in self.data.as_chunks::<8>().0.chunks(2).take(ranges as usize) {
                for page in (page(range[0])..page(range[1])).take(most as usize) {
                    *content.entry(page / 64 * 64).or_default() |= 1 << (page % 64);
                    most -= 1;
                }
            }
            if last {
                return Ok(content);
            }
        }
    }
}
