//! Makes this node a member of a segment, and lets it go when its processes have left. The heir of a dead manager joins
//! its segments, and manages them.
//!
//! A node tells the manager each time that it is about to use a segment. So the manager never ends a segment because of
//! answers that a move has overtaken.

use super::nest_shm::{Name, describe};
use super::records::Stage;
use super::table::FOR_MOVE;
use super::union::{NameLock, Silence, Subject};
use super::upkeep::TidySegments;
use super::{ANSWER_WITHIN, SharedMemory, deaths};
use dunlin_cluster::segment::Access;
use dunlin_files::shm::store;
use dunlin_files::shm::wire::{EntryFacts, Label};
use dunlin_peers::failure::failure;
use dunlin_peers::{Request, RequestHandlers, request};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::PAGE;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// Tells the manager that the sender is about to use a segment.
#[derive(Debug, Serialize, Deserialize)]
struct JoinSegment {
    segment: SegmentId,
    /// Whether the sender has the shm service.
    #[serde(default)]
    is_served: bool,
}

impl Request for JoinSegment {
    const NAME: &'static str = "join segment";
    /// `None` if the segment has ended.
    type Reply = Option<Shape>;
}

/// Tells the heir of a dead manager about a segment, which it may not have.
#[derive(Debug, Serialize, Deserialize)]
struct ManageSegment {
    segment: SegmentId,
    shape: Shape,
}

request!(ManageSegment, "manage segment", ());

/// What a node must know to make a replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Shape {
    bytes: u64,
    name: Option<Name>,
    is_relaxed: bool,
    /// What a file of the shm service has, with all its paths.
    #[serde(default)]
    file: Option<(EntryFacts, Vec<Vec<u8>>)>,
}

impl Shape {
    fn paths(&self) -> Vec<&[u8]> {
        let paths = self.file.iter().flat_map(|(_, paths)| paths);
        paths.map(Vec::as_slice).collect()
    }

    /// `None` unless it is a file of the shm service.
    fn facts(&self) -> Option<EntryFacts> {
        self.file.as_ref().map(|(facts, _)| facts.clone())
    }

    /// Whether a node without the shm service would show another file, or let its programs write past the segment.
    fn needs_service(&self) -> bool {
        self.file.as_ref().is_some_and(|(facts, paths)| {
            let has_acl = facts.access.extended.keys().any(|name| name.starts_with(b"system."));
            has_acl || facts.extent.length != self.bytes || !paths.is_empty()
        })
    }
}

fn ended() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "it has just become ordinary memory")
}

impl SharedMemory {
    pub(super) fn serve_joins(self: &std::sync::Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |sharing, from, JoinSegment { segment, is_served }| {
            // It must not get pages that would then be written off with its old nest.
            if deaths::rebooted(sharing, segment).contains(&from) {
                return Ok(None);
            }
            sharing.table.with(segment, |row| row.joined_at = Instant::now());
            let is_shared = matches!(
                sharing.table.pin(segment, Duration::ZERO),
                Some(Stage::Adopting | Stage::Shared)
            );
            if is_shared {
                sharing.engine.with_manager(segment, |manager| manager.admit(from));
            }
            match sharing.shape_of(segment).filter(|_| is_shared) {
                Some(shape) if !is_served && shape.needs_service() => {
                    let why = format!("{} needs a node with the shm service", describe(shape.name.as_ref()));
                    Err(failure(FailureKind::Other, why, Some("see `dunlin doctor`")))
                }
                shape => Ok(shape),
            }
        });
        handlers.add(self, |sharing, _, ManageSegment { segment, shape }| {
            if sharing.table.get(segment).is_none()
                && (sharing.shm.is_served() || !shape.needs_service())
                && let Err(error) = sharing.become_member(segment, sharing.here, || Ok(shape.clone()), None)
            {
                tracing::error!(%segment, %error, "shared memory cannot be managed here");
            }
            Ok(())
        });
    }

    fn shape_of(&self, segment: SegmentId) -> Option<Shape> {
        let record = self.table.get(segment)?;
        // System V memory that was removed has lost its id with the last daemon. Its processes still call shmdt(2).
        let removed = || match record.name {
            Some(Name::SystemV(segment)) => Some(Name::SystemV(segment.removed())),
            Some(Name::File { .. }) | None => None,
        };
        let file = self.file_of(segment).ok()?;
        Some(Shape {
            file: match self.shm.serves(record.memory) {
                true => Some((EntryFacts::of(&file).ok()?, self.shm.paths_of(&file).ok()?)),
                false => None,
            },
            bytes: record.bytes,
            is_relaxed: self.engine.with_memory(segment, |memory| memory.is_relaxed())?,
            name: self.shm.name_of(record.memory).or_else(removed),
        })
    }

    /// The memory of a segment, for a process that arrives. Fails with `NotFound` if the segment has just ended.
    pub fn open(&self, segment: SegmentId, manager: Slot) -> io::Result<File> {
        self.join(segment, manager, FOR_MOVE, None)?;
        let record = self.table.get(segment).ok_or_else(ended)?;
        self.shm.open_for_program(record.memory, self.file_of(segment)?)
    }

    /// Fetches a copy of a small segment for a new descriptor. A private mapping that is not notified shows only the pages
    /// that are here.
    pub fn fetch_for_descriptor(&self, segment: SegmentId) {
        const MOST_BYTES: u64 = dunlin_sys::shared::mark::MAX_UNSEEN_BYTES as u64;
        const PAGES_AT_ONCE: u64 = 256;
        const WITHIN: Duration = Duration::from_secs(2);
        let extent = self.file_of(segment).ok().and_then(|file| store::extent_of(&file));
        let pages = extent
            .filter(|it| it.length <= MOST_BYTES)
            .map_or(0, |it| it.length.div_ceil(PAGE));
        let began = Instant::now();
        let fetch = |first: u64| {
            let (part, left) = (
                first..pages.min(first + PAGES_AT_ONCE),
                WITHIN.checked_sub(began.elapsed())?,
            );
            self.engine.with_pages(segment, part, Access::Read, left, || ())
        };
        if (0..pages).step_by(PAGES_AT_ONCE as usize).try_for_each(fetch).is_none() {
            tracing::info!(%segment, "a file in /dev/shm arrives without a whole copy");
        }
    }

    /// Makes this node a member of a segment, at least for `time`. A stub with the same rights becomes the replica.
    pub(super) fn join(
        &self,
        segment: SegmentId,
        manager: Slot,
        time: Duration,
        stub: Option<&OwnedFd>,
    ) -> io::Result<()> {
        let request = JoinSegment {
            segment,
            is_served: self.shm.is_served(),
        };
        let announce = || {
            self.peers
                .ask(manager, &request)
                .map_err(io::Error::other)?
                .ok_or_else(ended)
        };
        let stage = self.table.pin(segment, time);
        if self.table.with(segment, |row| row.is_isolated) == Some(true) {
            return Err(io::Error::other(
                "this node was called dead while processes here used it; hint: end them first",
            ));
        }
        match stage {
            Some(Stage::Shared) => announce().map(drop),
            Some(Stage::Joining) | None => self.become_member(segment, manager, announce, stub),
            Some(Stage::Adopting | Stage::Ending) => Err(ended()),
        }?;
        (self.table.pin(segment, time) == Some(Stage::Shared))
            .then_some(())
            .ok_or_else(ended)
    }

    fn become_member(
        &self,
        segment: SegmentId,
        manager: Slot,
        announce: impl Fn() -> io::Result<Shape>,
        stub: Option<&OwnedFd>,
    ) -> io::Result<()> {
        let (first, mut _claim) = (announce()?, NameLock::new());
        let shape = match self.union.as_ref().filter(|_| first.file.is_some()) {
            None => first,
            // The file must not change until this node hears of changes.
            Some(union) => {
                let paths = first.paths().into_iter().map(|path| Subject::Path(path.to_vec()));
                _claim = union.claim_all(paths.chain([Subject::Segment(segment)]), Silence::Ignored)?;
                first
                    .paths()
                    .iter()
                    .try_for_each(|path| union.copy(store::split(path).0))?;
                Some(announce()?)
                    .filter(|now| now.paths() == first.paths())
                    .ok_or_else(ended)?
            }
        };
        self.make_replica(segment, manager, &shape, stub)?;
        // The manager must hear this after the replica exists.
        announce()?;
        self.publish(segment, &shape)
    }

    fn make_replica(&self, segment: SegmentId, manager: Slot, shape: &Shape, stub: Option<&OwnedFd>) -> io::Result<()> {
        let _changing = self.names.changing();
        if self.table.get(segment).is_some() {
            return Ok(());
        }
        let (name, facts) = (shape.name.clone(), shape.facts().filter(|_| self.shm.is_served()));
        if name.is_some() || facts.is_some() {
            self.begin_forwarding()?;
        }
        let is_unused = |stub: &&OwnedFd| self.shm.memory_of(stub).is_ok_and(|memory| !self.has(memory));
        let made = match facts {
            Some(facts) => self.shm.make_served(&facts, shape.bytes, stub.filter(is_unused)),
            None => self.shm.make(name.as_ref(), shape.bytes),
        };
        let made = made.map_err(|error| not_made(name.as_ref(), &error));
        let begun = made.and_then(|opened| {
            if shape.is_relaxed && name.is_none() {
                dunlin_sys::shared::relax(&opened.file)?;
            }
            let memory = opened.memory;
            self.begin(segment, manager, opened, name, Stage::Joining)
                .or_else(|error| self.shm.remove(memory).and(Err(error)))
        });
        self.end_forwarding().and(begun)
    }

    /// Lets the programs of this node find a replica.
    fn publish(&self, segment: SegmentId, shape: &Shape) -> io::Result<()> {
        let (_changing, file) = (self.names.changing(), self.file_of(segment)?);
        if self
            .table
            .get(segment)
            .is_none_or(|record| record.stage != Stage::Joining)
        {
            return Ok(());
        }
        if let Some(facts) = shape.facts().filter(|_| self.shm.is_served()) {
            store::set_label(&file, &Label::Segment(facts.extent))?;
        }
        for path in shape.paths() {
            self.shm
                .publish(path, &file)
                .map_err(|error| not_made(shape.name.as_ref(), &error))?;
        }
        self.enter(segment, Stage::Shared)
    }

    /// Notes that a process has moved to another node. Must be called while it still has its mappings here.
    pub fn departs(&self, host: i32) {
        for (segment, _) in self.programs.segments_in(host) {
            self.table.with(segment, |row| row.departed_at = Instant::now());
            self.table.unpin(segment);
        }
    }

    /// Waits until this node has no page of a segment any more, unless processes here still use it. Returns `false` if the
    /// pages have stopped leaving.
    pub fn await_evacuation(&self, segment: SegmentId) -> bool {
        const PATIENCE: Duration = Duration::from_secs(15);
        let (mut before, mut changed_at) = (Vec::new(), Instant::now());
        while let Some(state) = self.state_of(segment).filter(|state| !self.is_used(state)) {
            let held = self.engine.held(segment);
            if held.is_empty() && !state.is_waiting {
                break;
            }
            if held != before {
                (before, changed_at) = (held, Instant::now());
            } else if changed_at.elapsed() > PATIENCE {
                return false;
            } else {
                let _ = self.peers.ask_within(state.manager, &TidySegments {}, ANSWER_WITHIN);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        true
    }

    /// Has a node join a segment as its manager, unless it has the segment.
    pub(super) fn appoint(&self, manager: Slot, segment: SegmentId) {
        if let Some(shape) = self.shape_of(segment) {
            let _ = self
                .peers
                .ask_within(manager, &ManageSegment { segment, shape }, ANSWER_WITHIN);
        }
    }
}

fn not_made(name: Option<&Name>, error: &io::Error) -> io::Error {
    let hint = "if the node has other memory of this name, remove that";
    let message = format!("{} cannot be made: {error}; hint: {hint}", describe(name));
    io::Error::new(error.kind(), message)
}
