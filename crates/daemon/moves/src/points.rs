//! The checkpoints after which a program runs on, its *restore points*. See docs/design/checkpoints.md.
//!
//! Each is a state of one run and of its volumes at one instant, and needs no other. So no vote says which one counts, and any node
//! may have a copy of any.

mod copying;
mod exposure;
mod making;
mod parcels;
mod restoring;
mod shelf;

pub use making::Saved;
pub use restoring::Restoration;

use crate::Needs;
use crate::checkpoints::packs::Pack;
use crate::checkpoints::trees::StoredTree;
use crate::checkpoints::{Checkpoints, Contents, Summary, check_sheets, decode_stream, no_checkpoint};
use crate::destination::Destination;
use crate::source::Mover;
use crate::turns::Turns;
use dunlin_archive::{Block, Packs, Sheet};
use dunlin_nest::Record;
use dunlin_network::{NetworkSubsystem, SavedNetwork};
use dunlin_peers::events::unix_ms;
use dunlin_peers::failure::{failure, log};
use dunlin_peers::timers::{Next, Timer};
use dunlin_proto::control::{CheckpointRow, ExitStatus, Failure, FailureKind, RunRow, Sequel};
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_proto::pages::DigestKey;
use dunlin_proto::peer::Caller;
use dunlin_proto::volumes::Volume;
use dunlin_runs::Runs;
use dunlin_storage::volumes::Volumes;
use dunlin_tasks::Tasks;
use exposure::Exposure;
use serde::{Deserialize, Serialize};
use shelf::Shelf;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How soon the checkpoints of a job go after it is done.
const TIDY_WITHIN: Duration = Duration::from_secs(1);
/// A node may get the first checkpoint of a job so much sooner than the news of the job.
const NEWS_WITHIN: Duration = Duration::from_secs(60);

/// The checkpoints that replace each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Series {
    /// Those of the service with this number.
    Job(u64),
    /// Those of the run with this nonce.
    Run(u64),
}

impl Series {
    fn of(row: &RunRow) -> Series {
        let job = row.instance.filter(|_| row.labels.is_job);
        job.map_or(Series::Run(row.run.nonce), |instance| Series::Job(instance.service))
    }
}

/// Orders a series: the number of the job's start, and then a time that never falls.
type Rank = (u64, u64);

/// The root of a restore point. It has the keys of all else.
#[derive(Serialize, Deserialize)]
struct Point {
    version: u16,
    id: MoveId,
    modulus: u16,
    series: Series,
    rank: Rank,
    name: Option<String>,
    uid: u32,
    saved_ms: u64,
    pause: Duration,
    /// The mark of the nest in which it was made.
    nest: u64,
    digest_key: DigestKey,
    /// In the order of their numbers, so its own is the last.
    packs: Vec<Pack>,
    /// By their paths.
    volumes: Vec<(String, Volume)>,
    /// The stream of a [`StoredTree`] for each.
    trees: Vec<Block>,
    /// `None` if it was made before the start of a job.
    program: Option<Summary>,
    exposure: Exposure,
    /// The private network, if the program is a container with one.
    network: Option<SavedNetwork>,
}

impl Record for Point {
    const KIND: &'static str = "restore-point";
    const VERSION: u16 = 1;
}

impl Point {
    fn first(&self) -> Pid {
        self.program.as_ref().map_or(Pid(0), Summary::first)
    }

    fn age(&self) -> Duration {
        Duration::from_millis(unix_ms().saturating_sub(self.saved_ms))
    }

    fn row(&self, node: &str) -> CheckpointRow {
        CheckpointRow {
            id: self.id,
            nodes: vec![node.into()],
            runs: vec![(self.first(), self.name.clone())],
            bytes: self.packs.iter().map(|pack| pack.bytes).sum(),
            new_bytes: self.packs.last().map_or(0, |own| own.bytes),
            age: self.age(),
            sequel: Sequel::Restore,
            pause: self.program.as_ref().map(|_| self.pause),
        }
    }
}

/// What the packs of a point tell.
struct Manifest {
    trees: Vec<StoredTree>,
    contents: Option<Contents>,
}

impl Manifest {
    fn read(point: &Point, packs: &Packs) -> io::Result<Manifest> {
        let contents = point.program.as_ref().map(|it| decode_stream(packs, &it.contents));
        Ok(Manifest {
            trees: decode_stream(packs, &point.trees)?,
            contents: contents.transpose()?,
        })
    }

    fn sheets_of_volumes(&self) -> impl Iterator<Item = &Sheet> {
        self.trees
            .iter()
            .flat_map(StoredTree::files)
            .map(|(_, file)| &file.sheet)
    }

    fn sheets(&self) -> impl Iterator<Item = &Sheet> {
        self.sheets_of_volumes()
            .chain(self.contents.iter().flat_map(Contents::sheets))
    }
}

/// Makes, copies and restores the points of this node.
pub struct RestorePoints {
    tasks: Arc<Tasks>,
    runs: Arc<Runs>,
    volumes: Arc<Volumes>,
    network: Arc<NetworkSubsystem>,
    checkpoints: Arc<Checkpoints>,
    mover: Arc<Mover>,
    destination: Arc<Destination>,
    shelf: Shelf,
    /// The series that are getting a point here.
    saving: Turns<Series>,
}

fn unreadable(id: MoveId, error: &io::Error) -> Failure {
    let hint = format!("another node may have a whole copy; `dunlin checkpoints rm {id}` deletes all");
    failure(
        FailureKind::Other,
        format!("checkpoint {id} cannot be read: {error}"),
        Some(&hint),
    )
}

impl RestorePoints {
    pub(crate) fn new(
        tasks: &Arc<Tasks>,
        needs: &Needs,
        runs: Arc<Runs>,
        mover: Arc<Mover>,
        destination: Arc<Destination>,
    ) -> Arc<RestorePoints> {
        Arc::new(RestorePoints {
            tasks: tasks.clone(),
            runs,
            volumes: needs.volumes.clone(),
            network: needs.network.clone(),
            checkpoints: needs.checkpoints.clone(),
            mover,
            destination,
            shelf: Shelf::new(needs.checkpoints.clone()),
            saving: Turns::new(),
        })
    }

    pub(crate) fn read_shelf(&self) -> io::Result<()> {
        self.shelf.read()
    }

    /// Begins to delete the points of jobs that are done.
    pub(crate) fn start(self: &Arc<Self>) -> io::Result<()> {
        let changed = self.tasks.peers.members.when_changed_or(|_| false);
        Timer::new("restore points")
            .polls(TIDY_WITHIN, changed)
            .start(self, |this| {
                log("deleting the checkpoints of a job that is done", this.tidy());
                Next::Idle
            })
    }

    /// A job that has failed or was stopped keeps its points, because they may be all that is left of its work.
    fn tidy(&self) -> io::Result<()> {
        let table = self.tasks.peers.members.table();
        let present = BTreeSet::from_iter(
            table
                .register
                .services
                .values()
                .map(|it| Series::Job(it.instance.service)),
        );
        let mut orphans = self.shelf.all();
        orphans.retain(|point| matches!(point.series, Series::Job(_)) && !present.contains(&point.series));
        if orphans.is_empty() {
            return Ok(());
        }
        let is_done =
            |row: &RunRow| !row.is_interrupted && row.end.as_ref().is_some_and(|end| end.status == ExitStatus::Code(0));
        let rows = self.checkpoints.catalog().gather(Caller::SYSTEM).0;
        let done = BTreeSet::from_iter(
            rows.iter()
                .filter(|(row, _)| is_done(row))
                .map(|(row, _)| Series::of(row)),
        );
        orphans.retain(|point| done.contains(&point.series) || point.program.is_none() && point.age() > NEWS_WITHIN);
        self.shelf.remove(|point| orphans.iter().any(|it| it.id == point.id))
    }

    /// Those of this node that a caller may see.
    pub fn list(&self, caller: Caller) -> Vec<CheckpointRow> {
        let all = self.shelf.all().into_iter();
        let seen = all.filter(|point| caller.privileged || point.uid == caller.uid);
        seen.map(|point| point.row(&self.tasks.config.name)).collect()
    }

    /// The age of the newest point here that this run has made. That from before the start of a job counts for its first run.
    pub fn age_of_last(&self, row: &RunRow) -> Option<Duration> {
        let (newest, start) = (
            self.shelf.newest(Series::of(row))?,
            row.instance.map_or(0, |it| it.number),
        );
        (newest.rank.0 == start).then(|| newest.age())
    }

    /// Whether this node has a point.
    pub fn has(&self, id: MoveId) -> bool {
        self.shelf.get(id).is_some()
    }

    /// Reads all of a point from this node's disk, and fails if it is damaged.
    pub fn verify(&self, id: MoveId) -> Result<(), Failure> {
        let point = self.point(id)?;
        self.shelf.drop_cache(&point);
        self.open_checked(&point).map(drop)
    }

    /// Deletes this node's copy of a point.
    pub fn remove(&self, id: MoveId) -> io::Result<()> {
        self.shelf.remove(|point| point.id == id)
    }

    fn point(&self, id: MoveId) -> Result<Arc<Point>, Failure> {
        self.shelf.get(id).ok_or_else(|| no_checkpoint(id))
    }

    fn open_checked(&self, point: &Point) -> Result<Packs, Failure> {
        let activity = self.checkpoints.activities.begin(point.first(), "checking");
        let check = || {
            let packs = self.shelf.open(point)?;
            let manifest = Manifest::read(point, &packs)?;
            check_sheets(manifest.sheets_of_volumes(), &packs, &activity)?;
            manifest
                .contents
                .iter()
                .try_for_each(|it| it.check(&packs, &activity))?;
            Ok(packs)
        };
        check().map_err(|error| {
            self.shelf.distrust(point);
            unreadable(point.id, &error)
        })
    }
}
