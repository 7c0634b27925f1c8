//! The runs of one move, and what becomes of a file that cannot follow them. It changes nothing.

use super::OwnFiles;
use super::disk::Node;
use super::findings::{Finding, Findings};
use super::messages::{EntryKind, FileEntry, MAX_BYTES, MAX_NAMES, MOST_NAMED, PathRefusal, Services, path_of};
use super::places::{Places, as_volume, volume_for};
use crate::Asker;
use dunlin_checkpoint::capture::Source;
use dunlin_nest::wire::record::{Author, Question, Written};
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::file::NamedKind;
use dunlin_process::files::{FileRef, content, reopen};
use dunlin_process::image::ProcessImage;
use dunlin_process::obstacle::obstacle;
use dunlin_process::space::MappingKind;
use dunlin_proto::ids::{Modulus, Pid};
use dunlin_sys::rights::Rights;
use rustix::fs::OFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const O_ACCMODE: u32 = 0o3;

/// The runs of a move's processes.
pub(crate) struct Parcel {
    pub(super) own: Arc<OwnFiles>,
    /// By their first processes.
    pub(super) runs: BTreeMap<Pid, Run>,
    /// The processes whose paths may mean other files, as those of a sandbox do.
    pub(super) outside: BTreeSet<Pid>,
    pub(super) is_tree: bool,
    /// Whether what cannot follow stays behind, and is no obstacle.
    pub(super) is_lenient: bool,
    /// Whether it is of a service between two starts, which no file follows.
    pub(super) is_idle: bool,
}

pub(super) struct Run {
    /// The process that its obstacles name.
    pid: Pid,
    author: Author,
    pub(super) rights: Rights,
    service: Option<u64>,
    pub(super) places: Places,
    /// A file that has not changed since this second was only opened for writing.
    pub(super) since: i64,
}

/// What init has recorded of each run.
pub(super) type Records = BTreeMap<Pid, Written>;

impl Parcel {
    /// `None` unless the processes leave the files of this node in a drain.
    pub(crate) fn of(own: &Arc<OwnFiles>, sources: &[&Source], asker: Asker, is_tree: bool) -> Option<Parcel> {
        let Asker::Drain { leaves_files } = asker else {
            return None;
        };
        (!own.roots.shares_all()).then_some(())?;
        let (inside, outside) = sources
            .iter()
            .partition::<Vec<&Source>, _>(|source| own.roots.has_own_files(source.pid));
        // A sandbox writes to the files of this node through its own mounts.
        let is_in_sandbox =
            |source: &&Source| own.is_user_here(source.pid) && !own.is_container(run_of(&source.plan.image));
        let mut members = BTreeMap::<Pid, Vec<&Source>>::new();
        for source in inside.into_iter().chain(outside.iter().copied().filter(is_in_sandbox)) {
            members.entry(run_of(&source.plan.image)).or_default().push(source);
        }
        (!members.is_empty()).then_some(())?;
        let elsewhere = own.elsewhere();
        let runs = members
            .into_iter()
            .map(|(run, all)| (run, Run::new(own, run, &all, elsewhere.clone())));
        Some(Parcel {
            own: own.clone(),
            runs: runs.collect(),
            outside: outside.iter().map(|source| source.pid).collect(),
            is_tree,
            is_lenient: leaves_files,
            is_idle: false,
        })
    }

    /// That of a service between two starts.
    pub(super) fn of_idle(own: &Arc<OwnFiles>, service: u64, rights: Rights) -> Parcel {
        let run = Run {
            pid: Pid(0),
            author: Author::Service(service),
            places: Places::new(own.elsewhere(), &[], Some(rights.user)),
            rights,
            service: Some(service),
            since: i64::MIN,
        };
        Parcel {
            own: own.clone(),
            runs: BTreeMap::from([(run.pid, run)]),
            outside: BTreeSet::new(),
            is_tree: false,
            is_lenient: false,
            is_idle: true,
        }
    }

    pub(super) fn rights(&self) -> BTreeMap<Pid, Rights> {
        self.runs.iter().map(|(run, it)| (*run, it.rights.clone())).collect()
    }

    pub(super) fn services(&self) -> Services {
        self.runs
            .iter()
            .filter_map(|(run, it)| Some((*run, it.service?)))
            .collect()
    }

    /// It `is_urgent` in the freeze.
    pub(super) fn records(&self, is_urgent: bool) -> io::Result<Records> {
        let record = |(first, run): (&Pid, &Run)| {
            let question = Question {
                author: run.author,
                users: run.places.users.clone(),
                is_urgent,
            };
            Ok((*first, self.own.tasks.nest.written(question)?))
        };
        self.runs.iter().map(record).collect()
    }

    /// Leaves out what the destination does not take.
    pub(super) fn refuse(&self, found: &mut Findings, refusals: Vec<PathRefusal>) {
        for (path, why) in refusals {
            if let Some(run) = found.entries.get(path_of(&path)).map(|it| it.entry.run) {
                let why = format!("it cannot follow to the destination: {why}");
                self.leave_out(found, run, path_of(&path), &why);
            }
        }
    }

    /// Names what the runs would find at the destination, and do not find here.
    pub(super) fn refuse_surplus(&self, found: &mut Findings, surplus: Vec<(Pid, Vec<u8>)>) {
        for (run, path) in surplus.iter().filter(|(run, _)| self.runs.contains_key(run)) {
            let path = path_of(path);
            let tree = path.ancestors().filter(|above| found.trees.contains_key(*above)).last();
            let why = match tree.filter(|_| !found.removed.contains_key(path)) {
                Some(top) => format!(
                    "the run has changed something in {}, and only the destination has this there",
                    top.display()
                ),
                None => "the run has removed it, and the destination has a file of its own with that name".into(),
            };
            if !found.refused.contains(path) {
                self.refuse_in(found, *run, (path, tree.map_or(volume_for(path), as_volume)), &why);
            }
        }
    }

    /// The file of an entry, found with the rights of its run.
    pub(super) fn open(&self, entry: &FileEntry) -> io::Result<Node> {
        self.as_user(entry.run, || Node::at(self.own.tasks.nest.root(), entry.path()))
    }

    pub(super) fn as_user<T>(&self, run: Pid, act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.runs[&run].rights.lend(act)?
    }

    /// An entry by which the destination can recognize an equal file.
    pub(super) fn with_hash(&self, mut entry: FileEntry) -> FileEntry {
        let hash_of = |entry: &FileEntry| {
            let node = self.open(entry)?;
            content::hash(
                &self.as_user(entry.run, || Ok(reopen(&node.fd, OFlags::RDONLY)?))?,
                Duration::MAX,
            )
        };
        if let EntryKind::File { state, inode, .. } = entry.kind {
            let hash = hash_of(&entry).ok().flatten();
            entry.kind = EntryKind::File { state, inode, hash };
        }
        entry
    }

    /// Also adds the directories above it. The thread has the rights of its run.
    pub(super) fn add(&self, found: &mut Findings, finding: Finding) -> io::Result<()> {
        let above = finding
            .entry
            .path()
            .ancestors()
            .skip(1)
            .filter(|path| path.parent().is_some());
        for path in above {
            if !found.entries.contains_key(path) {
                let node = Node::at(self.own.tasks.nest.root(), path)?;
                let entry = node.entry(path, finding.entry.run, EntryKind::Directory { is_own: false })?;
                found.insert(Finding::new(entry, &node));
            }
        }
        found.insert(finding);
        Ok(())
    }

    /// Leaves out the caches, and then the largest files that no process has open, until the others fit.
    pub(super) fn keep_limits(&self, found: &mut Findings) {
        if !found.fit() {
            found.drop_optional();
        }
        if found.fit() {
            return;
        }
        let mut bytes = found.bytes();
        let why = format!(
            "at most {} MiB in {MAX_NAMES} files follow a program, and it has {} MiB in {}",
            MAX_BYTES >> 20,
            bytes.div_ceil(1 << 20),
            found.entries.len()
        );
        let order = |finding: &Finding| {
            let is_dispensable = self.is_lenient && !finding.is_held;
            let entry = &finding.entry;
            (
                is_dispensable,
                is_dispensable && finding.is_lacked,
                entry.bytes(),
                entry.path().to_owned(),
                entry.run,
            )
        };
        let mut all = Vec::from_iter(found.entries.values().map(order));
        all.sort();
        while (bytes > MAX_BYTES || found.entries.len() > MAX_NAMES)
            && let Some((.., size, path, run)) = all.pop()
        {
            bytes = bytes.saturating_sub(size);
            let tree = path.ancestors().filter(|above| found.trees.contains_key(*above)).last();
            let volume = tree.map_or(volume_for(&path), as_volume);
            let gone = found.remove(&path);
            self.refuse_in(found, run, (&path, volume), &why);
            gone.into_iter().for_each(|path| self.drop_unnamed(found, path));
        }
    }

    /// Takes a path away, with all that is below it or is a further name of it.
    pub(super) fn leave_out(&self, found: &mut Findings, run: Pid, path: &Path, why: &str) {
        let gone = found.remove(path);
        if !found.optional.contains(path) {
            self.refuse_in(found, run, (path, volume_for(path)), why);
            gone.into_iter().for_each(|path| self.drop_unnamed(found, path));
        }
    }

    pub(super) fn leave_with_mate(&self, found: &mut Findings, run: Pid, path: &Path, mate: Pid) {
        let why = format!("it belongs to a run of which process {mate} stays here");
        self.leave_out(found, run, path, &why);
    }

    /// Makes an obstacle of a path, whose hint names that directory as a volume.
    pub(super) fn refuse_in(&self, found: &mut Findings, run: Pid, (path, volume): (&Path, &str), why: &str) {
        self.drop_unnamed(found, path.to_owned());
        if self.is_lenient || found.obstacles.len() >= MOST_NAMED {
            return;
        }
        let (pid, here) = (self.runs[&run].pid, &self.own.tasks.config.name);
        let how = match self.is_idle {
            true => format!("starting the service with `--volume {volume}`"),
            false => format!("`dunlin volumes add {pid} {volume}`"),
        };
        let hint = format!("keep it in a volume, by {how}; `dunlin drain {here} --leave-files` leaves it here");
        found.obstacles.push(obstacle(pid, "file", path.display(), why, hint));
    }

    /// Notes a path that stays for the reason of another.
    pub(super) fn drop_unnamed(&self, found: &mut Findings, path: PathBuf) {
        match self.is_lenient {
            true => found.abandoned.insert(path),
            false => found.refused.insert(path),
        };
    }
}

impl Run {
    /// `members` are its processes in the move, parents first.
    fn new(own: &OwnFiles, run: Pid, members: &[&Source], elsewhere: Vec<PathBuf>) -> Run {
        let (bound, is_home) = (
            own.catalog.bound(run),
            Modulus(own.tasks.config.modulus).home(run) == Some(own.tasks.peers.own()),
        );
        let pid = if bound.is_some() { run } else { members[0].pid };
        // The home has started each run with that PID, so its latest row is the right one.
        let ended = || {
            own.catalog
                .rows()
                .into_iter()
                .filter(|it| it.pid == run)
                .max_by_key(|it| it.started_ms)
        };
        let row = bound.or_else(|| is_home.then(ended)?);
        // A server that root has started may have made its directories before it gave up its rights.
        let rights = match &row {
            Some(row) if row.uid == 0 => Rights {
                user: 0,
                group: 0,
                groups: Vec::new(),
                capabilities: u64::MAX,
            },
            _ => members[0].plan.image.traits.rights(),
        };
        let hosts = Vec::from_iter(members.iter().map(|it| it.host));
        Run {
            pid,
            author: Author::Run(run),
            places: Places::new(elsewhere, &hosts, Some(rights.user)),
            rights,
            service: row.as_ref().and_then(|it| Some(it.instance?.service)),
            // The clock of files lags. A service also has the files of its earlier starts, and of one that it has replaced.
            since: row
                .filter(|it| is_home && it.instance.is_none())
                .map_or(i64::MIN, |it| (it.started_ms / 1000) as i64 - 1),
        }
    }
}

pub(super) fn run_of(image: &ProcessImage) -> Pid {
    image.lineage.founder.unwrap_or(image.lineage.sid)
}

/// The paths of this node's own files that a process has, each with whether it can change the file.
pub(super) fn held_paths(image: &ProcessImage) -> Vec<(PathBuf, bool)> {
    let open = image.files.descriptions.iter().filter_map(|it| match &it.kind {
        DescriptionKind::Named(named) if named.kind == NamedKind::Regular => {
            Some((&named.file, it.flags & O_ACCMODE != 0))
        }
        _ => None,
    });
    let mapped = image.space.mappings.iter().filter_map(|it| match it.kind {
        MappingKind::SharedFile {
            file, writable: true, ..
        } => Some((image.space.files.get(file as usize)?, true)),
        _ => None,
    });
    let read = image
        .space
        .files
        .iter()
        .chain([&image.space.exe])
        .map(|file| (file, false));
    let is_own =
        |(file, _): &(&FileRef, bool)| file.served.is_none() && file.handle.is_none() && file.carried.is_none();
    let regular = open.chain(mapped).chain(read).filter(is_own);
    let sockets = image
        .files
        .names()
        .into_iter()
        .map(|(path, _)| path_of(&path).to_owned());
    let pipes = image
        .files
        .fifos()
        .filter_map(|it| Some(path_of(it.path()?).to_owned()));
    let special = sockets.chain(pipes).map(|path| (path, true));
    regular
        .map(|(file, writes)| (file.as_path().to_owned(), writes))
        .chain(special)
        .collect()
}
