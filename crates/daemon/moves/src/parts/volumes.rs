//! The volumes of a move: their last round is part of the freeze, and the commit gives them to the destination. See
//! docs/design/volumes.md.

mod numbers;

use super::{DestinationPart, Part, Rebuilt, Sent, SourcePart, Stopped};
use crate::error::{ArrivalError, during};
use crate::payload::FrozenProcess;
use crate::records::{Left, WaitingProcess};
use crate::{Asker, Needs};
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_cluster::relocation::Limits;
use dunlin_cluster::relocation::source::Plan;
use dunlin_peers::RequestHandlers;
use dunlin_process::descriptors::file::{Named, NamedKind, is_listed_in_part};
use dunlin_process::descriptors::{Common, DescriptionKind};
use dunlin_process::error::CaptureError;
use dunlin_process::files::{FileRef, FileRoot};
use dunlin_process::image::{Essence, Plan as ProcessPlan};
use dunlin_process::obstacle::{descriptor, obstacle, passing};
use dunlin_process::steps;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_proto::volumes::VolumeId;
use dunlin_storage::volumes::{Departure, VolumeError, Volumes};
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use numbers::{Expected, Offered};
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A longer last round would outlast the deadlines of the move.
const LONGEST_ROUND: Duration = Duration::from_secs(10);
/// How long `--verify` may take to compare both copies.
const VERIFIED_WITHIN: Duration = Duration::from_secs(280);

pub(super) struct VolumesPart {
    tasks: Arc<Tasks>,
    volumes: Arc<Volumes>,
    offered: Arc<Offered>,
}

impl VolumesPart {
    pub(super) fn new(tasks: &Arc<Tasks>, needs: &Needs) -> VolumesPart {
        VolumesPart {
            tasks: tasks.clone(),
            volumes: needs.volumes.clone(),
            offered: Arc::new(Offered::new(needs.volumes.clone())),
        }
    }
}

impl Part for VolumesPart {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(AtSource {
            tasks: self.tasks.clone(),
            volumes: self.volumes.clone(),
            offered: self.offered.clone(),
            plan: *plan,
            members: Vec::new(),
            is_tree: false,
            departures: Vec::new(),
            has_watches: false,
            stage: Stage::Copying,
        })
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        Box::new(AtDestination {
            volumes: self.volumes.clone(),
            id,
            expected: Expected::new(self.tasks.peers.clone(), self.volumes.clone(), id),
            arriving: None,
            first: Pid(0),
            patience: None,
        })
    }

    fn serve_peers(&self, handlers: &mut RequestHandlers) {
        self.offered.serve_peers(handlers);
    }
}

struct AtSource {
    tasks: Arc<Tasks>,
    volumes: Arc<Volumes>,
    offered: Arc<Offered>,
    plan: Plan,
    members: Vec<(Pid, i32)>,
    is_tree: bool,
    departures: Vec<Arc<Departure>>,
    /// Whether inotify(7) would tell the processes of the reads of the last round.
    has_watches: bool,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Copying,
    Offered,
    /// An earlier daemon may have made offers.
    Recovered,
    Decided,
}

impl AtSource {
    fn each(&self, step: impl Fn(&Departure) -> Result<(), VolumeError>) -> Result<(), CaptureError> {
        self.departures
            .iter()
            .try_for_each(|departure| step(departure))
            .map_err(|error| self.refused(&error))
    }

    fn refused(&self, error: &VolumeError) -> CaptureError {
        CaptureError::Obstacles(vec![error.obstacle(self.members[0].0)])
    }

    fn decide(&mut self, is_committed: bool) {
        let by = self.plan.move_id;
        // A move whose destination and home have died is only presumed to be committed.
        let is_in_doubt = is_committed && self.tasks.peers.is_dead(self.plan.destination);
        match std::mem::replace(&mut self.stage, Stage::Decided) {
            Stage::Offered | Stage::Recovered if is_in_doubt => {
                self.departures.iter().for_each(|departure| departure.leave_open())
            }
            Stage::Offered if is_committed => self.departures.iter().for_each(|departure| departure.commit(by)),
            Stage::Offered => self.departures.iter().for_each(|departure| departure.abort(by)),
            Stage::Recovered => self.volumes.end_offers(by, is_committed),
            Stage::Copying | Stage::Decided => {}
        }
    }

    /// The offsets of one file system mean nothing to another, and the view has an order of its own.
    fn refuse_listings(&self, source: &Source) -> Result<(), CaptureError> {
        let files = &source.plan.image.files;
        for (description, number) in files.descriptions.iter().zip(files.numbers()) {
            let file = match &description.kind {
                DescriptionKind::Named(Named { file, .. }) if file.is_copied() => file,
                DescriptionKind::Served(served)
                    if served.file.volume.and_then(|id| self.volumes.owner(id)) == Some(self.plan.destination) =>
                {
                    &served.file
                }
                _ => continue,
            };
            let link = |number| ProcDir::process(source.host).path(&format!("fd/{number}"));
            let is_begun = description.position != 0 && file.is_directory();
            if let Some(number) =
                number.filter(|number| is_begun && is_listed_in_part(&link(*number), description.position))
            {
                let why = "the process is listing this directory of a volume";
                let found = descriptor(
                    source.pid,
                    number,
                    file.as_path().to_string_lossy(),
                    why,
                    "try again when it has finished",
                );
                return Err(CaptureError::Obstacles(vec![passing(found)]));
            }
        }
        Ok(())
    }
}

impl SourcePart for AtSource {
    fn accepted(&mut self, sources: &[&Source], _: Asker, is_tree: bool) -> Result<(), CaptureError> {
        self.is_tree = is_tree;
        self.members = sources.iter().map(|source| (source.pid, source.host)).collect();
        self.offered.add(self.plan.move_id, sources);
        for id in sources.first().map_or(&[][..], |first| &first.plan.copied) {
            let departure = self.volumes.depart(*id, self.plan.destination);
            self.departures.push(departure.map_err(|error| self.refused(&error))?);
        }
        self.has_watches = sources.iter().any(|source| has_watches(&source.plan));
        self.each(Departure::catch_up)
    }

    fn last_round(&mut self) -> Result<Duration, CaptureError> {
        self.stage = Stage::Offered;
        let mut sum = Duration::ZERO;
        for departure in &self.departures {
            sum += departure
                .prepare(self.plan.move_id, &self.members, self.is_tree)
                .map_err(|error| self.refused(&error))?;
        }
        if sum > LONGEST_ROUND {
            let why = format!("what it keeps writing or has mapped takes {} s to copy", sum.as_secs());
            let found = obstacle(
                self.members[0].0,
                "volume",
                "of its run",
                why,
                "move it when it is less busy",
            );
            return Err(CaptureError::Obstacles(vec![found]));
        }
        Ok(sum)
    }

    fn join(&mut self, running: &[Source]) -> Result<(), CaptureError> {
        self.offered.add(self.plan.move_id, &Vec::from_iter(running));
        self.has_watches |= running.iter().any(|source| has_watches(&source.plan));
        Ok(())
    }

    fn freeze(&mut self, stopped: &[Frozen]) -> Result<(), CaptureError> {
        self.members = stopped
            .iter()
            .map(|frozen| (frozen.source.pid, frozen.source.host))
            .collect();
        self.each(Departure::freeze)?;
        if !self.has_watches {
            self.each(Departure::begin_last_round)?;
        }
        steps::mark("holding volumes");
        Ok(())
    }

    fn captured(&mut self, stopped: &Stopped<'_, '_>, _: &mut [FrozenProcess]) -> Result<(), CaptureError> {
        stopped
            .processes
            .iter()
            .try_for_each(|frozen| self.refuse_listings(&frozen.source))?;
        if self.has_watches {
            self.each(Departure::begin_last_round)?;
        }
        self.each(Departure::settle)?;
        steps::mark("the last round of volumes");
        Ok(())
    }

    fn recorded(&mut self, verifies: bool) -> Result<(), CaptureError> {
        let hosts = Vec::from_iter(self.members.iter().map(|(_, host)| *host));
        self.each(|departure| departure.seal(self.plan.move_id, &hosts, verifies))
    }

    fn recover(&mut self, _: &[Left]) {
        self.stage = Stage::Recovered;
    }

    fn abort(&mut self) {
        self.decide(false);
    }

    fn commit(&mut self, _: &[Frozen]) {
        self.decide(true);
    }
}

impl Drop for AtSource {
    fn drop(&mut self) {
        self.offered.remove(self.plan.move_id);
    }
}

fn has_watches(plan: &ProcessPlan) -> bool {
    plan.image.files.file_watches().any(|watch| watch.file.is_copied())
}

struct AtDestination {
    volumes: Arc<Volumes>,
    id: MoveId,
    expected: Expected,
    /// `None` if an earlier daemon has prepared the move.
    arriving: Option<Vec<VolumeId>>,
    first: Pid,
    /// How long the copies may take to become whole. `None` once they are.
    patience: Option<Duration>,
}

impl AtDestination {
    fn await_whole(&mut self) -> Result<(), ArrivalError> {
        let Some(deadline) = self.patience.take().map(|patience| Instant::now() + patience) else {
            return Ok(());
        };
        for id in self.arriving.iter().flatten() {
            let whole = self.volumes.await_whole(*id, self.id, &|| Instant::now() < deadline);
            whole.map_err(|error| Box::new(error.obstacle(self.first)))?;
        }
        steps::mark("syncing volumes");
        Ok(())
    }
}

/// The files that a blank cannot open again in the freeze, unless the process has changed them.
fn settled_files<'a>(plan: &'a ProcessPlan, now: &'a Essence) -> impl Iterator<Item = &'a FileRef> {
    let space = now.space.as_ref().unwrap_or(&plan.image.space);
    let files = now.files.as_ref().unwrap_or(&plan.image.files);
    let paths = files
        .descriptions
        .iter()
        .filter_map(|description| match &description.kind {
            DescriptionKind::Named(Named {
                file,
                kind: NamedKind::Path,
                ..
            }) => Some(file),
            _ => None,
        });
    let watched = files.file_watches().map(|watch| &watch.file);
    [&space.exe, &now.traits.cwd, &now.traits.root]
        .into_iter()
        .chain(&space.files)
        .chain(paths)
        .chain(watched)
}

impl DestinationPart for AtDestination {
    fn expect(&mut self, plan: &ProcessPlan, common: &mut Common) -> Result<(), ArrivalError> {
        if self.arriving.is_none() {
            self.arriving = Some(plan.copied.clone());
            self.first = plan.image.lineage.pid;
        }
        self.expected
            .prepare(plan, common)
            .map_err(during("getting the numbers of a volume's files"))
    }

    fn freeze(&mut self, sent: &mut Sent<'_>, common: &mut Common) -> Result<(), ArrivalError> {
        let Some(copies) = sent.file_root.and_then(FileRoot::arriving) else {
            return Ok(());
        };
        let is_verified = sent.first.is_some_and(|first| first.digest.is_some());
        self.patience = Some(if is_verified {
            VERIFIED_WITHIN
        } else {
            Limits::of(sent.processes.len()).parked
        });
        // The new queues are emptied next, and must get no event of the copy afterwards.
        if sent.processes.iter().any(|(plan, _)| has_watches(plan)) {
            self.await_whole()?;
        }

        let mut unnamed = Some(HashSet::new());
        for id in self.arriving.iter().flatten() {
            let news = self
                .volumes
                .news(*id)
                .map_err(during("asking for the last round of a volume"))?;
            self.expected.complete(*id, &news.numbers);
            unnamed = unnamed.zip(news.unnamed).map(|(all, more)| &all | &more);
        }
        let stale = copies.finish(unnamed.as_ref());
        if !stale.is_empty() {
            renew(&stale, sent, common)?;
        }
        steps::mark("the last round of volumes");
        Ok(())
    }

    fn complete(&mut self, _: &Rebuilt<'_>, _: &mut WaitingProcess) -> Result<(), ArrivalError> {
        self.await_whole()
    }

    fn decided(&mut self) {
        let arriving = self.arriving.get_or_insert_with(|| self.volumes.awaited_by(self.id));
        arriving.iter().for_each(|id| self.volumes.take(*id, self.id));
        steps::mark("taking volumes over");
    }

    fn settled(&mut self) {
        self.arriving
            .iter()
            .flatten()
            .for_each(|id| self.volumes.note_arrival(*id));
    }
}

/// Has the descriptions with these paths made anew. Any other use of one fails the attempt.
fn renew(stale: &BTreeSet<Vec<u8>>, sent: &Sent<'_>, common: &mut Common) -> Result<(), ArrivalError> {
    let is_stale = |file: &FileRef| file.is_copied() && stale.contains(&file.path);
    let replaced = |pid, path: &[u8]| {
        let why = "it has been renamed or replaced during the move";
        Err(Box::new(passing(obstacle(
            pid,
            "file",
            String::from_utf8_lossy(path),
            why,
            "try again",
        )))
        .into())
    };
    for (plan, now) in &sent.processes {
        let pid = plan.image.lineage.pid;
        let planned = Vec::from_iter(plan.image.held_files().filter(|file| is_stale(file)));
        let files = now.files.as_ref().unwrap_or(&plan.image.files);
        let points = plan.mounts.iter().flat_map(|table| table.volume_points());
        let of_pipes = files.fifos().filter_map(|fifo| fifo.path());
        if let Some(path) = points.chain(of_pipes).find(|path| stale.contains(*path)) {
            return replaced(pid, path);
        }
        if let Some(file) = settled_files(plan, now).find(|file| planned.contains(file)) {
            return replaced(pid, &file.path);
        }
        for description in &plan.image.files.descriptions {
            if matches!(&description.kind, DescriptionKind::Named(named) if is_stale(&named.file)) {
                common.renew(description.key);
            }
        }
    }
    Ok(())
}
