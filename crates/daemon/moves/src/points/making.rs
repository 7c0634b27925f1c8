//! Makes a restore point. The program runs meanwhile, but for the moment in which its last changes are copied.

use super::exposure::{Exposure, door_of};
use super::{Manifest, Pack, Point, RestorePoints, Series};
use crate::checkpoints::content::{Earlier, FileStorer, StoredFile, Writers};
use crate::checkpoints::files::Occasion;
use crate::checkpoints::storing::Storer;
use crate::checkpoints::trees::StoredTree;
use crate::checkpoints::{Numbering, Unfinished};
use crate::outcome::MoveOutcome;
use crate::source::{Still, Stored, unstored};
use crate::turns::KeyTurn;
use dunlin_archive::{Key, PackNumber, Scribe, Writer};
use dunlin_checkpoint::identities::renumbering_at;
use dunlin_nest::Record;
use dunlin_pager::digests::Digester;
use dunlin_peers::events::unix_ms;
use dunlin_peers::failure::{failure, no_process, passing};
use dunlin_process::error::CaptureError;
use dunlin_proto::control::{CheckpointRow, Failure, FailureKind, Leeway, RunRow};
use dunlin_proto::form;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_proto::register::Instance;
use dunlin_proto::volumes::{Volume, VolumeId};
use dunlin_runs::NestMark;
use dunlin_runs::catalog::AddRuns;
use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

/// A restore keeps each pack of a point open.
const MAX_PACKS: usize = 32;
/// How long a point waits for the one before.
const TURN_WITHIN: Duration = Duration::from_secs(3600);

/// A new point.
pub struct Saved {
    /// It names the nodes that have it.
    pub row: CheckpointRow,
    /// Why no second node has it, although there is one.
    pub lone: Option<String>,
}

/// A point that is being written.
struct Draft {
    /// It lacks its own pack, and still has those that it may not need.
    point: Point,
    file: Unfinished,
    key: Key,
    storer: Storer,
    earlier: Earlier,
    /// The paths in /tmp and /run that the last point had. No record of the run has them after a restore.
    volatile: Vec<Vec<u8>>,
}

fn unsaved(error: io::Error) -> Failure {
    let message = format!("its checkpoint cannot be written: {error}");
    match error.kind() {
        io::ErrorKind::Interrupted => passing(FailureKind::Other, message, "try again after that"),
        _ => failure(FailureKind::Other, message, None),
    }
}

impl RestorePoints {
    /// Saves the run with this first process, which is here. A job is refused for what its user has not accepted as `leeway`.
    pub fn save(&self, first: Pid, leeway: Option<Leeway>) -> Result<Saved, MoveOutcome> {
        let row = self
            .checkpoints
            .catalog()
            .bound(first)
            .ok_or_else(|| no_process(first))?;
        let series = Series::of(&row);
        let _turn = self.take_turn(series)?;
        let members = self.mover.lone_set(first)?;
        MoveOutcome::refuse(self.mover.sleepless_runs(&members, std::slice::from_ref(&row), true))?;
        let owner = (row.labels.name.clone(), row.uid);
        let begun = self.begin((series, row.instance, first), owner, &row.volumes);
        let mut draft = begun.map_err(unsaved)?;
        self.prepare_run(&row, &members).map_err(unsaved)?;

        let ahead = self.store_volumes(&draft, members.iter().map(|(_, host)| *host));
        for tree in ahead.iter().flatten() {
            draft
                .earlier
                .files
                .extend(tree.files().map(|(path, file)| (path, file.clone())));
        }
        let mut tracking = self.mover.track(&members);
        let is_wanted = || lock(&self.tasks.busy).contains_key(&first);
        let stored_ahead = tracking.store_ahead(&draft.storer, &mut draft.earlier, &is_wanted);
        stored_ahead.map_err(unsaved)?;

        let tops = Vec::from_iter(draft.point.volumes.iter().map(|(path, _)| Path::new(path)));
        let work = |still: &Still<'_>| {
            let exposure = Exposure::of(still)?;
            MoveOutcome::refuse(leeway.map_or(Vec::new(), |leeway| exposure.beyond(leeway, first)))?;
            let (earlier, occasion) = ((&draft.earlier, &tracking), Occasion::Point(&tops));
            let mut stored = still.store(&draft.storer, earlier, occasion, draft.volatile.clone())?;
            stored.contents.numberings = numberings(still)?;
            let trees = self.store_volumes(&draft, still.sources().map(|source| source.host));
            Ok((stored, trees.map_err(unstored)?, exposure, still.since()))
        };
        let (stored, trees, exposure, since) = self.mover.hold_still(self.checkpoints.catalog(), first, &work)?;
        (draft.point.pause, draft.point.exposure) = (since.elapsed(), exposure);
        drop(tracking);
        let mut paths = draft.point.volumes.iter().map(|(path, _)| path);
        draft.point.network = paths.find_map(|path| self.network.save(path));
        Ok(self.finish(draft, trees, Some(stored)).map_err(unsaved)?)
    }

    /// Saves the volumes of a job before its start, so that it can start again as if for the first time.
    pub fn save_start(&self, instance: Instance, owner: (String, u32), paths: &[String]) -> Result<Saved, Failure> {
        let series = Series::Job(instance.service);
        let _turn = self.take_turn(series)?;
        self.volumes.check_unused(paths)?;
        let starting = self.volumes.for_start(paths, 0, None)?;
        let save = || {
            let draft = self.begin(
                (series, Some(instance), Pid(0)),
                (Some(owner.0), owner.1),
                &starting.ids,
            )?;
            let trees = self.store_volumes(&draft, std::iter::empty())?;
            self.finish(draft, trees, None)
        };
        save().map_err(unsaved)
    }

    /// Tells how clients reach the run with this first process, if they can.
    pub fn clients_of(&self, first: Pid) -> Option<String> {
        let members = self
            .mover
            .preflight
            .partners
            .runs()
            .into_iter()
            .filter(|(_, run)| *run == first);
        // A copy of a socket would count as a user that stays.
        let free = members.filter(|(pid, _)| !lock(&self.tasks.busy).contains_key(pid));
        door_of(free.filter_map(|(pid, _)| self.tasks.nest.host_pid(pid).ok()?))
    }

    fn take_turn(&self, series: Series) -> Result<KeyTurn<'_, Series>, Failure> {
        let turn = self.saving.take(series, TURN_WITHIN);
        turn.ok_or_else(|| passing(FailureKind::Other, "its last checkpoint is not finished", "try again"))
    }

    /// Readies a run for the restore of a copy of it.
    fn prepare_run(&self, row: &RunRow, members: &[(Pid, i32)]) -> io::Result<()> {
        if row.has_checkpoint {
            return Ok(());
        }
        // It must be frozen before its node is called dead. A process may have ended meanwhile.
        for (pid, host) in self.mover.lone_set(row.pid).unwrap_or(members.into()) {
            let fenced = self.tasks.nest.entangle(host);
            fenced.or_else(|error| {
                if self.tasks.proc.may_have(pid) {
                    Err(error)
                } else {
                    Ok(())
                }
            })?;
        }
        let has_checkpoint = true;
        let row = RunRow {
            has_checkpoint,
            ..row.clone()
        };
        self.checkpoints.catalog().add(&row, false);
        // Its origin has its first log. Only `dunlin logs PID` needs this.
        let _ = self
            .tasks
            .peers
            .ask(row.run.origin, &AddRuns(vec![(row.clone(), false)]));
        Ok(())
    }

    /// Builds on the newest point of the series, if that can be read.
    fn begin(
        &self,
        (series, instance, first): (Series, Option<Instance>, Pid),
        (name, uid): (Option<String>, u32),
        volumes: &BTreeSet<VolumeId>,
    ) -> io::Result<Draft> {
        let (nest, newest) = (
            NestMark::of(self.tasks.nest.init_pid())?.number(),
            self.shelf.newest(series),
        );
        let time = newest.as_ref().map_or(0, |it| it.rank.1 + 1).max(unix_ms());
        let whole = newest.filter(|it| it.packs.iter().all(|pack| self.shelf.has_pack(pack.id)));
        let base = whole.and_then(|point| Some((Manifest::read(&point, &self.shelf.open(&point).ok()?).ok()?, point)));
        let (key, (file, opened, _)) = (Key::random()?, self.checkpoints.create()?);
        let random_key = || std::array::from_fn(|_| dunlin_sys::random() as u8);
        let point = Point {
            version: Point::VERSION,
            id: self.mover.new_id(),
            modulus: self.tasks.config.modulus,
            series,
            rank: (instance.map_or(0, |it| it.number), time),
            name,
            uid,
            saved_ms: unix_ms(),
            pause: Duration::ZERO,
            nest,
            digest_key: base.as_ref().map_or_else(random_key, |(_, base)| base.digest_key),
            packs: base.as_ref().map_or(Vec::new(), |(_, base)| base.packs.clone()),
            volumes: volumes
                .iter()
                .map(|id| self.plain_volume(*id))
                .collect::<io::Result<_>>()?,
            trees: Vec::new(),
            program: None,
            exposure: Exposure::default(),
            network: None,
        };
        let digester = Digester::new(&point.digest_key);
        let scribe = Scribe {
            writer: Writer::new(opened, &key)?,
            pack: point.packs.last().map_or(0, |last| last.number + 1),
            digester: Some(Box::new(move |page| digester.of(page))),
            retired: base
                .as_ref()
                .map_or(BTreeSet::new(), |(manifest, _)| retiring(&point.packs, manifest)),
        };
        let activity = self.checkpoints.activities.begin(first, "saving");
        let (earlier, volatile) = base.map_or(Default::default(), |(manifest, base)| {
            known_by(manifest, base.nest == nest)
        });
        let storer = Storer { scribe, activity };
        Ok(Draft {
            point,
            file,
            key,
            storer,
            earlier,
            volatile,
        })
    }

    fn plain_volume(&self, id: VolumeId) -> io::Result<(String, Volume)> {
        let (path, volume) = self.volumes.find(id)?;
        match self.volumes.is_plain(id) {
            true => Ok((path, volume)),
            false => Err(io::Error::other(format!("the volume {path} is on another node"))),
        }
    }

    /// `hosts` are the PIDs on the machine of the processes that may write to them.
    fn store_volumes(&self, draft: &Draft, hosts: impl Iterator<Item = i32>) -> io::Result<Vec<StoredTree>> {
        let files = FileStorer {
            storer: &draft.storer,
            earlier: &draft.earlier,
            writers: Writers::of(hosts),
        };
        let store = |(path, volume): &(String, Volume)| {
            // It may have left since the point was begun.
            self.plain_volume(volume.id)?;
            StoredTree::store(self.volumes.top_of(volume.id)?.as_fd(), path, &files)
        };
        draft.point.volumes.iter().map(store).collect()
    }

    /// Commits the point, and has a second node fetch it.
    fn finish(&self, draft: Draft, trees: Vec<StoredTree>, stored: Option<Stored>) -> io::Result<Saved> {
        let Draft {
            mut point,
            file,
            key,
            storer,
            earlier,
            ..
        } = draft;
        let (program, contents) = stored.map(|it| it.write(&storer, &earlier)).transpose()?.unzip();
        point.trees = storer.stream(&form::encode(&trees)?)?;
        point.saved_ms = program.as_ref().map_or(point.saved_ms, |it| it.saved_ms);
        point.program = program;
        let needed = shares(&Manifest { trees, contents });
        point.packs.retain(|pack| needed.contains_key(&pack.number));
        let (id, number, bytes): (MoveId, _, _) = (point.id, storer.scribe.pack, storer.scribe.writer.finish(b"")?);
        point.packs.push(Pack {
            number,
            id,
            key: key.0,
            bytes,
        });
        let before = self.shelf.newest(point.series).map(|it| it.rank);
        let point = self.shelf.commit(point, vec![(id, file)])?;
        Ok(self.spread(&point, before))
    }
}

/// What the processes make of the numbers of their volumes' files.
fn numberings(still: &Still<'_>) -> Result<Vec<Numbering>, CaptureError> {
    let mut all = BTreeMap::new();
    for source in still.sources() {
        for used in &source.plan.numbering.volumes {
            all.entry((used.volume, used.tag))
                .or_insert((source.host, used.memory.start));
        }
    }
    let read =
        |((volume, tag), (host, address))| Ok(Numbering(volume, tag, renumbering_at(host, address)?.bytes().into()));
    all.into_iter().map(read).collect()
}

/// About how many bytes a point needs of each pack.
fn shares(manifest: &Manifest) -> BTreeMap<PackNumber, u64> {
    let mut all = BTreeMap::new();
    for (pack, bytes) in manifest.sheets().flat_map(|sheet| sheet.shares()) {
        *all.entry(pack).or_default() += bytes;
    }
    all
}

/// The packs that are half dead, and the smallest ones beyond the limit.
fn retiring(packs: &[Pack], manifest: &Manifest) -> BTreeSet<PackNumber> {
    let shares = shares(manifest);
    let needed = |pack: &Pack| shares.get(&pack.number).copied().unwrap_or(0);
    let (mut kept, dead): (Vec<_>, Vec<_>) = packs.iter().partition(|pack| needed(pack) * 2 > pack.bytes);
    kept.sort_by_key(|pack| std::cmp::Reverse(needed(pack)));
    let surplus = kept.into_iter().skip(MAX_PACKS - 1);
    surplus.chain(dead).map(|pack| pack.number).collect()
}

/// What a point has, and its paths in /tmp and /run. The times of its files prove nothing after a boot, or on another node.
fn known_by(Manifest { trees, contents }: Manifest, trusts_times: bool) -> (Earlier, Vec<Vec<u8>>) {
    let (images, notes) = contents.map_or(Default::default(), |it| (it.images, it.files));
    let noted = notes.iter().filter_map(|note| note.stored());
    let all = trees
        .iter()
        .flat_map(StoredTree::files)
        .chain(noted.map(|(path, file)| (path.into(), file)));
    let known = |file: &StoredFile| {
        let mut file = file.clone();
        file.proof.take_if(|_| !trusts_times);
        file
    };
    let earlier = Earlier {
        memory: images.into_iter().map(|image| (image.pid, image.sheet)).collect(),
        files: all.map(|(path, file)| (path, known(file))).collect(),
    };
    let volatile = notes.iter().filter_map(|note| note.volatile_path());
    (earlier, volatile.map(Vec::from).collect())
}
