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
use dunlin_proto::control::{MoveMode, MovePhase, MoveProgress};
use dunlin_proto::ids::{ImageId, MoveId, Pid, Slot};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// With so few pages left (4 MiB), another round is not worth it: meanwhile the program would write as many again.
const FEW_PAGES: u64 = 1024;
/// The same for `--mode auto`, which sends ahead because the link is slow for this program. One request fetches so many.
const FEW_PAGES_FOR_AUTO: u64 = 64;
/// If a round leaves more than this share of the pages that the round before has left, it is the last one.
const SHRINKING: f64 = 0.7;
const MAX_ROUNDS: u32 = 12;
/// After this time the freeze begins, however much is left.
const LONGEST: Duration = Duration::from_secs(600);
/// How often to ask the destination how many pages are left.
const POLL: Duration = Duration::from_millis(2);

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
    pub(crate) mode: MoveMode,
    /// Whether the source has chosen the mode.
    pub(crate) is_auto: bool,
}

impl Rounds<'_> {
    /// Sends memory ahead, and returns when the processes should be frozen. After an error, the pages at the
    /// destination cannot be used, and the move has to be aborted.
    pub(crate) fn run(&self, sources: &mut [Source], mut tell: impl FnMut(MoveProgress)) -> Result<(), CaptureError> {
        let (rounds, few) = match self.mode {
            MoveMode::Demand => return Ok(()),
            MoveMode::Hybrid if self.is_auto => (MAX_ROUNDS, FEW_PAGES_FOR_AUTO),
            // One more round, for the pages that were written during the long first one.
            MoveMode::Hybrid => (1, FEW_PAGES),
            MoveMode::Precopy => (MAX_ROUNDS, FEW_PAGES),
        };
        let until = Instant::now() + LONGEST;
        let mut before = u64::MAX;
        for round in 0..=rounds {
            if !self.settled(sources, until, &mut tell) || round == rounds {
                return Ok(());
            }
            let mut sent = 0;
            for source in sources.iter_mut() {
                let written = source.written()?;
                sent += written.iter().map(|(_, pages)| pages).sum::<u64>();
                self.recall(source.pid, written)?;
            }
            tracing::debug!(round, sent, "sent ahead again");
            if sent <= few || sent as f64 > before as f64 * SHRINKING {
                return Ok(());
            }
            before = sent;
        }
        Ok(())
    }

    /// Waits until the destination has all pages that it has asked for. Returns `false` if waiting is pointless.
    fn settled(&self, sources: &[Source], until: Instant, tell: &mut impl FnMut(MoveProgress)) -> bool {
        let mut told = Instant::now();
        loop {
            let mut left = 0;
            for source in sources {
                let question = GetPreCopy {
                    by: self.by,
                    pid: source.pid,
                };
                match self.peers.ask(self.to, &question) {
                    Ok(Some(pages_left)) => left += pages_left,
                    Ok(None) | Err(_) => return false,
                }
            }
            if left == 0 {
                return true;
            }
            if Instant::now() > until || !sources.iter().all(Source::has_memory) {
                return false;
            }
            if told.elapsed() > Duration::from_millis(100) {
                told = Instant::now();
                tell(MoveProgress {
                    pid: sources[0].pid,
                    phase: MovePhase::Prepare,
                    pages_left: left,
                    pages_total: left,
                    bytes_per_second: 0,
                });
            }
            std::thread::sleep(POLL);
        }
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
                Ok(Reached::NotYet) if Instant::now() < until => std::thread::sleep(POLL),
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
