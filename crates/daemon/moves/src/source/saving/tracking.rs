//! Stores the memory of a program while it runs, so that its freeze reads only the pages that it has written since.
//!
//! The plans of a checkpoint must be those of its freeze, and the rounds may take minutes. So the processes are examined twice, and
//! only the trackers of their writes outlast the first examination.

use crate::asker::Asker;
use crate::checkpoints::content::Earlier;
use crate::checkpoints::storing::{Known, Storer, read_runs};
use crate::preflight::Purpose;
use crate::source::Mover;
use crate::source::process_set::ProcessSet;
use dunlin_archive::{Sheet, Span};
use dunlin_checkpoint::capture::{Source, demanded};
use dunlin_process::memory::dirty::DirtyTracker;
use dunlin_process::memory::runs::Run;
use dunlin_process::suspects::Suspects;
use dunlin_proto::ids::Pid;
use dunlin_sys::ptrace::as_tracer;
use dunlin_sys::{PAGE, vmcopy};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::sync::Arc;

/// With so few pages left, another round is not worth it.
const FEW_PAGES: u64 = 256;
const MAX_ROUNDS: u32 = 5;

/// The processes whose writes are tracked. Dropping it ends that.
#[derive(Default)]
pub(crate) struct Tracking(BTreeMap<Pid, Tracked>);

struct Tracked {
    host: i32,
    memory: File,
    regions: Vec<Run>,
    tracker: DirtyTracker,
    /// How many pages had content in the last round.
    pages: u64,
}

fn spans_of(runs: impl IntoIterator<Item = Run>) -> Vec<Span> {
    Span::cover(runs.into_iter().map(|(start, pages)| (start, start + pages * PAGE)))
}

impl Mover {
    /// Begins to track the writes of these processes. Whatever prevents that only lengthens the freeze, or shows again in it.
    pub(crate) fn track(self: &Arc<Self>, members: &[(Pid, i32)]) -> Tracking {
        let id = self.new_id();
        let examine = || {
            for member in members {
                self.preflight.await_pages(*member, "", "").ok()?;
            }
            self.preflight.reserve_party(members, id).ok()?;
            let asker = Asker::Checkpoint;
            let mut set = ProcessSet::new(self.clone(), id, members.into(), true, asker, &BTreeSet::new());
            let looked = set.look(Purpose::PreCopyMove(asker), Suspects::default());
            looked
                .inspect_err(|outcome| tracing::debug!(?outcome, "no memory is stored ahead"))
                .ok()?;
            let tracked = |source: Source| {
                let (pid, host, regions, memory) = (source.pid, source.host, demanded(&source.plan), source.memory());
                let (tracker, memory, pages) = (source.into_tracker()?, memory.ok()?.memory, 0);
                Some((
                    pid,
                    Tracked {
                        host,
                        memory,
                        regions,
                        tracker,
                        pages,
                    },
                ))
            };
            Some(Tracking(set.running.drain(..).filter_map(tracked).collect()))
        };
        let tracking = self.preflight.as_checkpoint(id, || {
            let tracking = as_tracer("track", examine);
            self.end(id);
            tracking
        });
        tracking.ok().flatten().unwrap_or_default()
    }
}

impl Tracking {
    /// Stores memory for as long as each round halves what is left. It fails at once when the processes are `wanted` elsewhere.
    pub(crate) fn store_ahead(
        &mut self,
        storer: &Storer,
        earlier: &mut Earlier,
        wanted: &(dyn Fn() -> bool + Sync),
    ) -> io::Result<()> {
        for _ in 0..MAX_ROUNDS {
            let mut read = 0;
            for (pid, process) in &mut self.0 {
                read += process.store(storer, earlier.memory.entry(*pid).or_default(), wanted)?;
            }
            let left: u64 = self.0.values().map(Tracked::written_pages).sum();
            if left <= FEW_PAGES || left > read / 2 {
                break;
            }
        }
        Ok(())
    }

    /// The pages of a stopped process that are as they were stored.
    pub(super) fn unwritten(&self, source: &Source) -> Vec<Span> {
        let is_exact =
            |it: &&Tracked| it.host == source.host && !it.tracker.may_miss_writes() && !source.reads_directly();
        let tracked = self.0.get(&source.pid).filter(is_exact);
        let runs = tracked.and_then(|it| it.tracker.unwritten(&demanded(&source.plan)).ok());
        spans_of(runs.unwrap_or_default())
    }
}

impl Tracked {
    /// One round. Returns how many pages were written since the last.
    fn store(&mut self, storer: &Storer, sheet: &mut Sheet, wanted: &(dyn Fn() -> bool + Sync)) -> io::Result<u64> {
        let Ok(content) = self.tracker.collect_running(&self.regions) else {
            // Some writes may be forgotten, so nothing that is stored is known to be current.
            *sheet = Sheet::default();
            return Ok(0);
        };
        let spans = spans_of(content.iter().map(|it| (it.start, it.pages)));
        let clean = spans_of(content.iter().filter(|it| !it.written).map(|it| (it.start, it.pages)));
        let read = |span, into: &mut [u8]| match wanted() {
            true => Err(io::Error::new(
                io::ErrorKind::Interrupted,
                "a move or a drain needs the program",
            )),
            false => read_runs(span, into, |start, part| vmcopy::read(&self.memory, start, part))
                .map_err(|_| io::ErrorKind::AddrNotAvailable.into()),
        };
        let stored = storer.extents(&spans, Known(Some(sheet), &clean), read);
        let mut all = BTreeMap::from_iter(sheet.0.drain(..).map(|extent| (extent.span().start, extent)));
        for (span, extent) in spans.iter().zip(stored) {
            match extent {
                Ok(extent) => drop(all.insert(span.start, extent)),
                // It is protected or unmapped. The freeze reads what no extent has.
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => drop(all.remove(&span.start)),
                Err(error) => return Err(error),
            }
        }
        sheet.0.extend(all.into_values());
        self.pages = content.iter().map(|it| it.pages).sum();
        Ok(content.iter().filter(|it| it.written).map(|it| it.pages).sum())
    }

    fn written_pages(&self) -> u64 {
        let unwritten = self.tracker.unwritten(&self.regions).unwrap_or_default();
        self.pages
            .saturating_sub(unwritten.iter().map(|(_, pages)| pages).sum())
    }
}
