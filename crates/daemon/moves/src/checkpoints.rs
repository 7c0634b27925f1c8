//! The checkpoints of the programs that sleep on this node's disk. See docs/design/sleep.md.
//!
//! Each is one [archive](dunlin_archive) in `disk_dir/checkpoints`. A program sleeps exactly while that file has its final name. So
//! a rename decides that it sleeps, and an unlink that it runs again.

pub(crate) mod activities;
pub(crate) mod content;
pub(crate) mod files;
pub(crate) mod objects;
pub(crate) mod packs;
pub(crate) mod pages;
pub(crate) mod serving;
pub(crate) mod storing;
pub(crate) mod trees;

use crate::memory::Arrivals;
use crate::payload::Proposal;
use activities::{Activities, Activity};
use dunlin_archive::{Block, Key, Packs, Reader, Scribe, Sheet, Writer};
use dunlin_nest::Record;
use dunlin_network::datapath::Datapath;
use dunlin_peers::failure::{failure, log};
use dunlin_process::parallel::map_small;
use dunlin_proto::control::{CheckpointRow, Failure, FailureKind, RunRow, Sequel, Sleep};
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::form;
use dunlin_proto::ids::{Modulus, MoveId, Pid};
use dunlin_proto::register::{Bearer, SleepingRun};
use dunlin_proto::relocation::Member;
use dunlin_proto::volumes::VolumeId;
use dunlin_runs::catalog::Catalog;
use dunlin_sys::cpu::Component;
use dunlin_sys::fuse;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use rustix::fs::{Advice, fadvise};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use storing::Storer;

const DIRECTORY: &str = "checkpoints";
const KEY: &str = "checkpoint.key";
/// The extensions of a file that is being written, and of a whole one.
pub(crate) const UNFINISHED: &str = "part";
const ASLEEP: &str = "asleep";

/// The root of an archive: what a node must know while the program sleeps.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) version: u16,
    pub(crate) id: MoveId,
    pub(crate) modulus: u16,
    pub(crate) rows: Vec<RunRow>,
    /// The processes, parents first.
    pub(crate) members: Vec<Member>,
    /// What they need of this machine.
    pub(crate) needs: Proposal,
    pub(crate) xsave: Vec<Component>,
    /// The ports and connections whose packets wait.
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) wakes_at_boot: bool,
    /// The mark of the nest in which the program ran.
    pub(crate) nest: u64,
    /// The daemon's CLOCK_MONOTONIC and CLOCK_BOOTTIME in the freeze, and the time since 1970.
    pub(crate) clocks_ns: [i64; 2],
    pub(crate) saved_ms: u64,
    /// The stream of the [`Contents`].
    pub(crate) contents: Vec<Block>,
    /// The stream of the [`objects::Belongings`], if there are any.
    pub(crate) belongings: Vec<Block>,
}

impl Record for Summary {
    const KIND: &'static str = "checkpoint";
    const VERSION: u16 = 1;
}

impl Summary {
    /// The process that stands for the program.
    pub(crate) fn first(&self) -> Pid {
        self.needs.pids.first().copied().unwrap_or(Pid(0))
    }

    /// The time of modification that the file gets when it is whole. Any later write gives it another.
    fn stamp(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.saved_ms)
    }

    /// The numbers of the processes, and of their threads, groups and sessions.
    pub(crate) fn ids(&self) -> Vec<Pid> {
        let others = self.members.iter().flat_map(|member| &member.ids);
        self.needs.pids.iter().chain(others).copied().collect()
    }
}

/// What commands call a run.
fn word_of(row: &RunRow) -> String {
    row.labels.name.clone().unwrap_or_else(|| row.pid.to_string())
}

/// The failure for a checkpoint that has gone since it was listed.
pub fn no_checkpoint(id: MoveId) -> Failure {
    failure(
        FailureKind::NoProcess,
        format!("there is no checkpoint {id} any more"),
        None,
    )
}

/// Decodes the root of an archive.
pub(crate) fn decode_root<T: Record + DeserializeOwned>(root: &[u8]) -> io::Result<T> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u16,
    }
    let Versioned { version } = form::decode(root)?;
    if version > T::VERSION {
        return Err(dunlin_archive::ReadError::Newer(version.into()).into());
    }
    form::decode(root)
}

/// What only a wake needs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Contents {
    /// The [payloads](crate::payload) that announce the plans and the essences.
    pub(crate) prepare: Vec<u8>,
    pub(crate) frozen: Vec<u8>,
    /// The stream of what the source of a move would send after them.
    pub(crate) state: Vec<Block>,
    pub(crate) images: Vec<pages::StoredImage>,
    pub(crate) files: Vec<files::FileNote>,
    /// For a restore: what the processes make of the numbers of their volumes' files.
    pub(crate) numberings: Vec<Numbering>,
}

/// A volume, the tag of a renumbering that processes have for it, and the bytes of that.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Numbering(
    pub(crate) VolumeId,
    pub(crate) u64,
    #[serde(with = "dunlin_proto::bytes")] pub(crate) Vec<u8>,
);

/// Decodes a stream of a checkpoint.
pub(crate) fn decode_stream<T: DeserializeOwned>(packs: &Packs, blocks: &[Block]) -> io::Result<T> {
    let mut bytes = Vec::new();
    packs.stream(blocks)?.read_to_end(&mut bytes)?;
    form::decode(&bytes)
}

/// Fails if a block of these sheets is damaged.
pub(crate) fn check_sheets<'a>(
    sheets: impl Iterator<Item = &'a Sheet>,
    packs: &Packs,
    activity: &Activity,
) -> io::Result<()> {
    let checked = map_small(&Vec::from_iter(sheets.flat_map(|sheet| &sheet.0)), |extent| {
        activity.add(extent.span().bytes() as u64);
        extent.check(packs)
    });
    Ok(checked.into_iter().collect::<Result<(), _>>()?)
}

impl Contents {
    pub(crate) fn sheets(&self) -> impl Iterator<Item = &Sheet> {
        let of_files = self.files.iter().filter_map(|note| Some(&note.stored()?.1.sheet));
        self.images.iter().map(|image| &image.sheet).chain(of_files)
    }

    /// Fails if a block is damaged.
    pub(crate) fn check(&self, packs: &Packs, activity: &Activity) -> io::Result<()> {
        io::copy(&mut packs.stream(&self.state)?, &mut io::sink())?;
        check_sheets(self.sheets(), packs, activity)
    }
}

/// The packs of a checkpoint that is one file.
fn only(reader: Reader) -> Packs {
    Packs([(0, Arc::new(reader))].into())
}

/// Removes all checkpoints of a node that is removed, and their key.
pub fn remove_checkpoints(disk_dir: &Path) -> io::Result<()> {
    let removed = [
        fs::remove_dir_all(disk_dir.join(DIRECTORY)),
        fs::remove_file(disk_dir.join(KEY)),
    ];
    let is_fault = |error: &io::Error| error.kind() != io::ErrorKind::NotFound;
    removed
        .into_iter()
        .filter_map(Result::err)
        .find(is_fault)
        .map_or(Ok(()), Err)
}

/// A program that sleeps.
#[derive(Debug)]
pub(crate) struct Sleeper {
    pub(crate) summary: Summary,
    /// The size of its file.
    bytes: u64,
}

impl Sleeper {
    pub(crate) fn report(&self) -> Sleep {
        Sleep {
            runs: self.summary.rows.iter().map(|row| row.pid).collect(),
            processes: self.summary.members.len() as u32,
            bytes: self.bytes,
        }
    }

    pub(crate) fn row(&self, node: &str) -> CheckpointRow {
        let summary = &self.summary;
        CheckpointRow {
            id: summary.id,
            nodes: vec![node.into()],
            runs: summary
                .rows
                .iter()
                .map(|row| (row.pid, row.labels.name.clone()))
                .collect(),
            bytes: self.bytes,
            age: summary.stamp().elapsed().unwrap_or_default(),
            new_bytes: self.bytes,
            sequel: if summary.wakes_at_boot {
                Sequel::Boot
            } else {
                Sequel::Wake
            },
            pause: None,
        }
    }
}

/// A file that is being written. It is removed unless it gets its final name.
pub(crate) struct Unfinished(pub(crate) PathBuf);

impl Drop for Unfinished {
    fn drop(&mut self) {
        // After a commit, there is no such file. Otherwise the next daemon tries again.
        let _ = fs::remove_file(&self.0);
    }
}

/// A checkpoint that is being written, until it is [committed](Checkpoints::commit).
pub(crate) struct Draft {
    pub(crate) storer: Storer,
    file: Unfinished,
}

impl Draft {
    /// Returns when the file is whole, and on the disk.
    pub(crate) fn finish(&self, summary: Summary) -> io::Result<Sleeper> {
        let bytes = self.storer.scribe.writer.finish(&form::encode(&summary)?)?;
        File::open(&self.file.0)?.set_modified(summary.stamp())?;
        Ok(Sleeper { summary, bytes })
    }
}

/// Keeps the files, and what the sleeping programs still occupy: their names, PIDs and ports.
pub(crate) struct Checkpoints {
    tasks: Arc<Tasks>,
    catalog: Arc<Catalog>,
    arrivals: Arc<Arrivals>,
    datapath: Datapath,
    pub(crate) directory: PathBuf,
    pub(crate) activities: Activities,
    sleepers: Mutex<BTreeMap<MoveId, Arc<Sleeper>>>,
    unreadable: Mutex<Vec<(PathBuf, io::Error)>>,
    making_key: Mutex<()>,
}

impl Checkpoints {
    pub(crate) fn new(
        tasks: &Arc<Tasks>,
        catalog: Arc<Catalog>,
        arrivals: Arc<Arrivals>,
        datapath: Datapath,
    ) -> Checkpoints {
        Checkpoints {
            tasks: tasks.clone(),
            catalog,
            arrivals,
            datapath,
            directory: tasks.config.disk_dir.join(DIRECTORY),
            activities: Activities::default(),
            sleepers: Mutex::default(),
            unreadable: Mutex::default(),
            making_key: Mutex::default(),
        }
    }

    /// Reads the summaries. No program may have been started yet, because it could get a PID of theirs.
    pub(crate) fn restore(&self) -> io::Result<()> {
        if !fs::exists(&self.directory)? {
            return Ok(());
        }
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            if path.extension() == Some(UNFINISHED.as_ref()) {
                log("removing half a checkpoint", fs::remove_file(&path));
            } else if path.extension() == Some(ASLEEP.as_ref()) {
                match self.read(&path) {
                    Ok((_, sleeper)) => drop(self.enter(sleeper)),
                    Err(error) => self.note_unreadable(path, error),
                }
            }
        }
        Ok(())
    }

    pub(crate) fn note_unreadable(&self, path: PathBuf, error: io::Error) {
        tracing::error!(path = %path.display(), %error, "a checkpoint cannot be read");
        lock(&self.unreadable).push((path, error));
    }

    pub(crate) fn unreadable(&self) -> Vec<String> {
        let mut all = lock(&self.unreadable);
        all.retain(|(path, _)| path.exists());
        all.iter()
            .map(|(path, error)| format!("{}: {error}", path.display()))
            .collect()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Sleeper>> {
        lock(&self.sleepers).values().cloned().collect()
    }

    /// The program of which this is a process.
    pub(crate) fn of(&self, pid: Pid) -> Option<Arc<Sleeper>> {
        let all = lock(&self.sleepers);
        all.values().find(|it| it.summary.needs.pids.contains(&pid)).cloned()
    }

    pub(crate) fn get(&self, id: MoveId) -> Option<Arc<Sleeper>> {
        lock(&self.sleepers).get(&id).cloned()
    }

    pub(crate) fn path(&self, id: MoveId) -> PathBuf {
        self.directory.join(format!("{id}.{ASLEEP}"))
    }

    /// Whether the program sleeps, also if its file cannot be read.
    pub(crate) fn exists(&self, id: MoveId) -> io::Result<bool> {
        fs::exists(self.path(id))
    }

    /// Makes a new file in the directory. Also returns the key of this node.
    pub(crate) fn create(&self) -> io::Result<(Unfinished, File, Key)> {
        let key = {
            let _alone = lock(&self.making_key);
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            // That syncs the parent of the directory, too.
            Key::read_or_make(&self.tasks.config.disk_dir.join(KEY))?
        };
        let path = self
            .directory
            .join(format!("{:016x}.{UNFINISHED}", dunlin_sys::random()));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok((Unfinished(path), file, key))
    }

    /// Begins the checkpoint of the program with this first process.
    pub(crate) fn begin(&self, first: Pid, user: Option<u32>) -> io::Result<Draft> {
        let (file, opened, key) = self.create()?;
        let quota = user.map_or(Ok(u64::MAX), |uid| self.room_for(uid))?;
        let scribe = Scribe {
            writer: Writer::new(opened, &key)?.with_quota(quota),
            pack: 0,
            digester: None,
            retired: Default::default(),
        };
        let activity = self.activities.begin(first, "saving");
        let storer = Storer { scribe, activity };
        Ok(Draft { storer, file })
    }

    /// The checkpoints of a user may take a share of the space that would be free without them. So no user fills the disk.
    fn room_for(&self, uid: u32) -> io::Result<u64> {
        const SHARES: u64 = 4;
        let (disk, mut own) = (rustix::fs::statvfs(&self.directory)?, self.all());
        own.retain(|sleeper| sleeper.summary.rows.iter().any(|row| row.uid == uid));
        let taken: u64 = own.iter().map(|sleeper| sleeper.bytes).sum();
        Ok(((disk.f_bavail * disk.f_frsize + taken) / SHARES).saturating_sub(taken))
    }

    /// Decides that the program sleeps. After an error, it must run on.
    pub(crate) fn commit(&self, draft: Draft, sleeper: Sleeper) -> io::Result<Arc<Sleeper>> {
        let path = self.path(sleeper.summary.id);
        fuse::step();
        fs::rename(&draft.file.0, &path)?;
        if let Err(error) = self.sync_directory()
            && fs::remove_file(&path).is_ok()
        {
            return Err(error);
        }
        Ok(self.enter(sleeper))
    }

    /// Opens a checkpoint for a wake. Its pages are checked now only if somebody has written to the file, because that takes long.
    pub(crate) fn open(&self, summary: &Summary) -> io::Result<(Packs, Contents)> {
        let is_touched = fs::metadata(self.path(summary.id))?.modified()? != summary.stamp();
        self.open_and_check(summary, is_touched)
    }

    fn open_and_check(&self, summary: &Summary, checks: bool) -> io::Result<(Packs, Contents)> {
        let packs = only(self.read(&self.path(summary.id))?.0);
        let contents: Contents = decode_stream(&packs, &summary.contents)?;
        if checks {
            objects::Belongings::read(summary, &packs)?;
            contents.check(&packs, &self.activities.begin(summary.first(), "checking"))?;
        }
        Ok((packs, contents))
    }

    /// Reads all of a checkpoint. If it is damaged, each wake does so too, and is refused in place of a SIGBUS.
    pub(crate) fn verify(&self, summary: &Summary) -> io::Result<()> {
        let path = self.path(summary.id);
        // The cache would hide what the disk has spoilt.
        fadvise(File::open(&path)?, 0, None, Advice::DontNeed)?;
        let checked = self.open_and_check(summary, true).map(drop);
        if checked.is_err() {
            let marked = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
            log("marking a damaged checkpoint", marked);
        }
        checked
    }

    /// Decides that the program sleeps no more. After an error, it sleeps on.
    pub(crate) fn spend(&self, summary: &Summary) -> io::Result<()> {
        match fs::remove_file(self.path(summary.id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // The program is not in the file any more, so it has to go on.
            Ok(()) | Err(_) => log("syncing the end of a checkpoint", self.sync_directory()),
        }
        Ok(())
    }

    /// Lets go of what a program has occupied, and delivers its packets.
    pub(crate) fn leave(&self, id: MoveId, ids: &[Pid]) {
        self.mark_awake(id, || ());
        log(
            "delivering held packets",
            self.datapath.release_all(id).map_err(io::Error::other),
        );
        log(
            "releasing the PIDs of a program that has slept",
            self.tasks.nest.release(ids),
        );
    }

    /// Notes that the processes of a program take the place of its checkpoint. Their ends count from now on.
    ///
    /// Listings show it asleep until `enter_processes` has returned, so that it is never missing from them.
    pub(crate) fn mark_awake(&self, id: MoveId, enter_processes: impl FnOnce()) {
        let sleeper = lock(&self.sleepers).remove(&id);
        enter_processes();
        for row in sleeper.iter().flat_map(|sleeper| &sleeper.summary.rows) {
            self.catalog.set_asleep(row, false);
        }
    }

    /// The endpoints whose packets wait for a program that is falling asleep.
    pub(crate) fn held_for(&self, id: MoveId) -> io::Result<Vec<Endpoint>> {
        self.datapath.held_by(id).map_err(io::Error::other)
    }

    /// The entries for the register. Of the runs in one checkpoint, the first has all endpoints and PIDs.
    pub(crate) fn sleeping_runs(&self) -> Vec<SleepingRun> {
        let mut all = Vec::new();
        for sleeper in self.all() {
            let mut endpoints = self.datapath.entries_for(&sleeper.summary.endpoints);
            let mut foreign_ids = self.foreign_ids(&sleeper.summary);
            all.extend(sleeper.summary.rows.iter().map(|row| SleepingRun {
                bearer: Bearer::new(row.run, row.uid),
                word: word_of(row),
                instance: row.instance,
                volumes: row.volumes.iter().copied().collect(),
                endpoints: std::mem::take(&mut endpoints),
                foreign_ids: std::mem::take(&mut foreign_ids),
            }));
        }
        all
    }

    /// The numbers of a program that other nodes have given out.
    pub(crate) fn foreign_ids(&self, summary: &Summary) -> BTreeSet<Pid> {
        let (modulus, own) = (Modulus(self.tasks.config.modulus), self.tasks.peers.own());
        let is_foreign = |id: &Pid| modulus.home(*id).is_some_and(|home| home != own);
        summary.ids().into_iter().filter(is_foreign).collect()
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    fn enter(&self, sleeper: Sleeper) -> Arc<Sleeper> {
        let sleeper = Arc::new(sleeper);
        let summary = &sleeper.summary;
        lock(&self.sleepers).insert(summary.id, sleeper.clone());
        summary.rows.iter().for_each(|row| self.catalog.set_asleep(row, true));
        log(
            "reserving the PIDs of a sleeping program",
            self.tasks.nest.reserve(&summary.ids()),
        );
        let held = self.datapath.hold_lastingly(summary.id, &summary.endpoints);
        log(
            "holding the packets of a sleeping program",
            held.map_err(io::Error::other),
        );
        sleeper
    }

    fn read(&self, path: &Path) -> io::Result<(Reader, Sleeper)> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let (reader, root) = Reader::open(file, &self.key()?)?;
        let summary: Summary = decode_root(&root)?;
        if path != self.path(summary.id) {
            return Err(io::Error::other(
                "it is a copy of a checkpoint, and could wake a program twice",
            ));
        }
        Ok((reader, Sleeper { summary, bytes }))
    }

    pub(crate) fn key(&self) -> io::Result<Key> {
        Key::read(&self.tasks.config.disk_dir.join(KEY))
    }

    pub(crate) fn sync_directory(&self) -> io::Result<()> {
        fuse::step();
        File::open(&self.directory)?.sync_all()?;
        fuse::step();
        Ok(())
    }
}
