//! Sends memory ahead of the freeze, in rounds, for the move modes `precopy` and `hybrid`.
//!
//! The source decides when another round is worth it. The destination keeps the address spaces that are being filled,
//! and answers the source's questions about them.
//!
//! Writes are tracked before the first page is served. If a page is written after it was served, it is fetched again in
//! a later round, or named as stale in the freeze. So the move is correct after any number of rounds. Their number is
//! limited, however fast the program writes.

use dunlin_checkpoint::capture::Source;
use dunlin_pager::spaces::SpaceHandle;
use dunlin_peers::{Peers, Reached, request};
use dunlin_process::error::CaptureError;
use dunlin_proto::ids::{ImageId, MoveId, Pid, Slot};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// With so few pages left, another round is not worth it. One request fetches so many.
const FEW_PAGES: u64 = 64;
/// If a round has more than this share of the pages of the round before, it is the last one.
const SHRINKING: f64 = 0.8;
const MAX_ROUNDS: u32 = 20;
/// After this time the freeze begins, however much is left.
const LONGEST: Duration = Duration::from_secs(600);
/// The time for the last rounds. What was looked up for the freeze gets old meanwhile.
const CATCH_UP_WITHIN: Duration = Duration::from_millis(500);
/// The first and the longest pause between two questions how many pages are left.
const POLL: (Duration, Duration) = (Duration::from_micros(200), Duration::from_millis(5));
/// So many ranges fit in one request.
const MAX_RANGES: usize = 100_000;

/// Asks the destination how many pages still have to come of a process whose memory is sent ahead of the freeze. The
/// reply is `None` if none is sent.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetPreCopy {
    /// The move that it belongs to.
    pub by: MoveId,
    /// The PID of the process.
    pub pid: Pid,
}

request!(GetPreCopy, "ahead", Option<u64>);

/// Tells the destination that pages of such a process were written after they were sent, and have to be fetched again.
/// The reply is `NotYet` if earlier ones are still to come.
#[derive(Debug, Serialize, Deserialize)]
pub struct Recall {
    /// The move that it belongs to.
    pub by: MoveId,
    /// The PID of the process.
    pub pid: Pid,
    /// The first address and the number of pages of each range.
    pub ranges: Vec<(u64, u64)>,
}

request!(Recall, "recall", Reached);

/// The address spaces that are being filled here before their programs arrive.
#[derive(Default)]
pub(crate) struct PreCopies(Mutex<BTreeMap<(MoveId, Pid), (SpaceHandle, ImageId)>>);

impl PreCopies {
    /// Enters an address space that is being filled.
    pub fn insert(&self, by: MoveId, pid: Pid, space: SpaceHandle, image: ImageId) {
        lock(&self.0).insert((by, pid), (space, image));
    }

    /// Removes an address space, because the move has ended or the program arrives.
    pub fn remove(&self, by: MoveId, pid: Pid) -> Option<SpaceHandle> {
        lock(&self.0).remove(&(by, pid)).map(|(space, _)| space)
    }

    fn get(&self, by: MoveId, pid: Pid) -> Option<(SpaceHandle, ImageId)> {
        lock(&self.0).get(&(by, pid)).cloned()
    }

    /// The number of pages that still have to come of an address space that is being filled here. `None` if there is
    /// none.
    pub(crate) fn pages_left(&self, by: MoveId, pid: Pid) -> Option<u64> {
        let (space, _) = self.get(by, pid)?;
        let progress = space.progress();
        progress.finished.is_none().then_some(progress.pages_left)
    }

    /// Fetches pages again that were written since they came.
    pub(crate) fn recall(&self, by: MoveId, pid: Pid, ranges: Vec<(u64, u64)>) -> Reached {
        let sound = |(start, pages): &(u64, u64)| {
            start % 4096 == 0 && pages.checked_mul(4096).is_some_and(|n| start.checked_add(n).is_some())
        };
        match self.get(by, pid) {
            Some((space, image)) if space.progress().finished.is_none() && ranges.iter().all(sound) => {
                if space.recall(image, ranges) {
                    Reached::Done
                } else {
                    Reached::NotYet
                }
            }
            _ => Reached::NotHere,
        }
    }
}

/// The rounds of one move.
pub(crate) struct Rounds<'a> {
    pub(crate) peers: &'a Peers,
    pub(crate) by: MoveId,
    pub(crate) to: Slot,
    /// Whether written pages are sent again only once.
    pub(crate) is_once: bool,
    /// Gets the number of pages that are left of a long round.
    pub(crate) tell: &'a dyn Fn(u64),
}

impl Rounds<'_> {
    /// Sends memory ahead while the rounds become shorter. Returns the number of pages of the last one, which is still
    /// under way. After an error, the pages at the destination cannot be used, and the move has to be aborted.
    pub(crate) fn run(&self, sources: &mut [Source]) -> Result<Option<u64>, CaptureError> {
        self.shrink(sources, Instant::now() + LONGEST).map(|(last, _)| last)
    }

    /// Sends what was written since [`Rounds::run`], and leaves the link free for the freeze. Returns the number of pages
    /// of the last round, or `None` if there was no time for one.
    pub(crate) fn catch_up(&self, sources: &mut [Source]) -> Result<Option<u64>, CaptureError> {
        if self.is_once {
            return Ok(None);
        }
        let until = Instant::now() + CATCH_UP_WITHIN;
        let (last, pending) = self.shrink(sources, until)?;
        self.settled(sources, &pending, until);
        Ok(last)
    }

    /// Returns the size of the last round, and the processes that have pages in it.
    fn shrink(&self, sources: &mut [Source], until: Instant) -> Result<(Option<u64>, Vec<Pid>), CaptureError> {
        let (mut last, mut pending) = (None, Vec::from_iter(sources.iter().map(|source| source.pid)));
        for round in 1..=MAX_ROUNDS {
            if !self.settled(sources, &pending, until) || Instant::now() > until {
                break;
            }
            pending.clear();
            let mut pages = 0;
            for index in 0..sources.len() {
                let (pid, mut written) = (sources[index].pid, sources[index].unless_ended(Source::written)?);
                // A page gets a twin if it rests between two looks. A whole round of a tree is too long for that.
                if sources.len() > 1 && !self.is_once && sources[index].expects_twins() && Instant::now() < until {
                    sources[index].unless_ended(|_| self.recall(pid, std::mem::take(&mut written)))?;
                    match self.settled(sources, &[pid], until) {
                        true => written = sources[index].unless_ended(Source::written)?,
                        false => pending.push(pid),
                    }
                }
                pages += written.iter().map(|(_, pages)| pages).sum::<u64>();
                for (part, ranges) in written.chunks(MAX_RANGES).enumerate() {
                    if part > 0 {
                        self.settled(sources, &[pid], Instant::now() + LONGEST);
                    }
                    sources[index].unless_ended(|_| self.recall(pid, ranges.to_vec()))?;
                    pending.push(pid);
                }
            }
            tracing::debug!(round, pages, "sent ahead again");
            let before = last.replace(pages).unwrap_or(u64::MAX);
            if self.is_once || pages <= FEW_PAGES || pages as f64 > before as f64 * SHRINKING {
                break;
            }
        }
        Ok((last, pending))
    }

    /// Waits until the destination has all pages of these processes. Returns `false` if waiting is pointless.
    fn settled(&self, sources: &[Source], mut pending: &[Pid], until: Instant) -> bool {
        let left = |pid: &Pid| {
            self.peers
                .ask(self.to, &GetPreCopy { by: self.by, pid: *pid })
                .ok()
                .flatten()
        };
        let (began, mut told) = (Instant::now(), Instant::now());
        // The move goes on without a process that has ended, unless that is the first.
        let is_gone = |pid: &Pid| {
            let mut others = sources.iter().skip(1);
            others.any(|source| source.pid == *pid && !source.has_memory())
        };
        while let [first, others @ ..] = pending {
            match left(first) {
                Some(0) => pending = others,
                _ if is_gone(first) => pending = others,
                Some(_) if Instant::now() < until => std::thread::sleep((began.elapsed() / 16).clamp(POLL.0, POLL.1)),
                Some(_) | None => return false,
            }
            if told.elapsed() > Duration::from_millis(200) {
                if !sources.first().is_none_or(Source::has_memory) {
                    return false;
                }
                (self.tell)(pending.iter().map_while(left).sum());
                told = Instant::now();
            }
        }
        true
    }

    /// Makes the destination fetch pages again. The tracker has already forgotten that they were written, so the move
    /// fails if this fails.
    fn recall(&self, pid: Pid, ranges: Vec<(u64, u64)>) -> Result<(), CaptureError> {
        let request = Recall {
            by: self.by,
            pid,
            ranges,
        };
        let until = Instant::now() + Duration::from_secs(5);
        loop {
            match self.peers.ask(self.to, &request) {
                Ok(Reached::Done) => return Ok(()),
                Ok(Reached::NotYet) if Instant::now() < until => std::thread::sleep(POLL.0),
                _ => {
                    return Err(CaptureError::Kernel {
                        what: "sending memory ahead",
                        source: "the destination has lost what came before".into(),
                    });
                }
            }
        }
    }
}
