//! Finds the files that follow the processes of one move, and the obstacles among them. It changes nothing.

use super::OwnFiles;
use super::conflicts::has_writer;
use super::disk::Node;
use super::messages::{EntryKind, FileEntry, MAX_BYTES, MAX_NAMES, PathRefusal, Services, bytes_of, path_of};
use super::places::{Place, Places, is_transient, volume_for};
use crate::Asker;
use dunlin_checkpoint::capture::Source;
use dunlin_nest::tasks::descendants_of;
use dunlin_nest::wire::Written;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::file::NamedKind;
use dunlin_process::files::{FileId, FileRef, content, reopen};
use dunlin_process::image::ProcessImage;
use dunlin_process::obstacle::obstacle;
use dunlin_process::space::MappingKind;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{Modulus, Pid};
use dunlin_sys::rights::Rights;
use rustix::fs::{FileType, OFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How many files of a move get an obstacle each.
const MOST_NAMED: usize = 5;
const O_ACCMODE: u32 = 0o3;

/// The runs of a move's processes.
pub(crate) struct Parcel {
    pub(super) own: Arc<OwnFiles>,
    /// By their first processes.
    pub(super) runs: BTreeMap<Pid, Run>,
    /// The processes whose paths mean other files, as those of a sandbox do.
    outside: BTreeSet<Pid>,
    is_tree: bool,
    pub(super) is_lenient: bool,
}

pub(super) struct Run {
    /// The process that its obstacles name.
    pid: Pid,
    pub(super) rights: Rights,
    service: Option<u64>,
    places: Places,
    /// A file that has not changed since this second was only opened for writing.
    since: i64,
}

/// What init has recorded of each run.
pub(super) type Records = BTreeMap<Pid, Written>;

/// The files at one moment.
#[derive(Default)]
pub(super) struct Findings {
    /// What follows. Each path comes after its directory.
    pub(super) entries: BTreeMap<PathBuf, Finding>,
    /// The paths that the obstacles are about.
    pub(super) refused: BTreeSet<PathBuf>,
    pub(super) obstacles: Vec<Obstacle>,
    /// The closed files in caches. They follow if they can, and are no obstacle otherwise.
    optional: BTreeSet<PathBuf>,
}

pub(super) struct Finding {
    pub(super) entry: FileEntry,
    pub(super) id: FileId,
    pub(super) changed: (i64, u64),
    /// A store to a mapping changes no time of the file.
    pub(super) is_held: bool,
}

/// How a run is known to use a path.
#[derive(Default)]
struct Claim {
    is_recorded: bool,
    /// A process has it open, mapped or bound.
    is_held: bool,
    is_written: bool,
    /// A process that stays, and whose run has written there too.
    rival: Option<Pid>,
}

impl Parcel {
    /// `None` unless the processes leave the files of this node in a drain.
    pub(crate) fn of(own: &Arc<OwnFiles>, sources: &[&Source], asker: Asker, is_tree: bool) -> Option<Parcel> {
        let Asker::Drain { leaves_files } = asker else {
            return None;
        };
        (!own.roots.shares_all()).then_some(())?;
        let (inside, outside) = sources
            .iter()
            .partition::<Vec<&Source>, _>(|it| own.roots.has_own_files(it.pid));
        (!inside.is_empty()).then_some(())?;
        let mut members = BTreeMap::<Pid, Vec<&Source>>::new();
        for source in inside {
            members.entry(run_of(&source.plan.image)).or_default().push(source);
        }
        let elsewhere = own.elsewhere();
        let runs = members
            .into_iter()
            .map(|(run, all)| (run, Run::new(own, run, &all, elsewhere.clone())));
        Some(Parcel {
            own: own.clone(),
            runs: runs.collect(),
            outside: outside.iter().map(|it| it.pid).collect(),
            is_tree,
            is_lenient: leaves_files,
        })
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

    pub(super) fn records(&self) -> io::Result<Records> {
        let record = |run: &Pid| Ok((*run, self.own.tasks.nest.written(*run)?));
        self.runs.keys().map(record).collect()
    }

    /// The files of processes that run. A tree may have new children, which its freeze deals with.
    pub(super) fn examine(&self, sources: &[&Source]) -> io::Result<Findings> {
        let mut found = self.find(sources, &self.records()?, !self.is_tree);
        let mut hosts = Vec::from_iter(sources.iter().map(|it| it.host));
        let is_regular = |it: &&Finding| matches!(it.entry.kind, EntryKind::File { .. });
        let regular = Vec::from_iter(found.entries.values().filter(is_regular).map(|it| it.entry.clone()));
        if self.is_tree && !regular.is_empty() {
            let roots = sources
                .iter()
                .filter(|it| sources.iter().all(|above| above.pid != it.plan.image.lineage.ppid));
            hosts.extend(roots.flat_map(|it| descendants_of(it.host)).map(|(_, host)| host));
        }
        for entry in regular {
            if self.open(&entry).is_ok_and(|node| has_writer(&node, &hosts)) {
                let why = "a process that stays has it open for writing, too";
                self.leave_out(&mut found, entry.run, entry.path(), why);
            }
        }
        Ok(found)
    }

    /// With `is_all`, a process of their runs that is not among these stays here.
    pub(super) fn find(&self, sources: &[&Source], records: &Records, is_all: bool) -> Findings {
        let (mut found, moving) = (
            Findings::default(),
            BTreeSet::from_iter(sources.iter().map(|it| it.pid)),
        );
        let stays = |pid: &&Pid| !moving.contains(pid) && self.own.is_user_here(**pid);
        for (&run, record) in records {
            let mut claims = BTreeMap::<&Path, Claim>::new();
            for (path, others) in &record.paths {
                let claim = claims.entry(path_of(path)).or_default();
                (claim.is_recorded, claim.rival) = (true, others.iter().find(stays).copied());
            }
            let inside = sources.iter().filter(|it| !self.outside.contains(&it.pid));
            let images = inside.map(|it| &it.plan.image).filter(|it| run_of(it) == run);
            let held = Vec::from_iter(images.flat_map(held_paths));
            for (path, is_written) in &held {
                if *is_written || claims.contains_key(path.as_path()) {
                    let claim = claims.entry(path).or_default();
                    (claim.is_held, claim.is_written) = (true, claim.is_written || *is_written);
                }
            }
            let mate = record.members.iter().filter(|_| is_all).find(stays);
            self.add_run(&mut found, run, &claims, mate.copied());
            if record.has_overflowed {
                let why = "there were too many of them to be recorded";
                self.leave_out(&mut found, run, Path::new("changes"), why);
            }
        }
        self.keep_limits(&mut found);
        found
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

    /// `mate` is a process of the run that stays.
    fn add_run(&self, found: &mut Findings, run: Pid, claims: &BTreeMap<&Path, Claim>, mate: Option<Pid>) {
        let (places, mut first_names) = (&self.runs[&run].places, BTreeMap::new());
        // The name by which a socket is bound comes before its further names.
        let (held, closed) = claims.iter().partition::<Vec<_>, _>(|(_, claim)| claim.is_held);
        let mut tied = None;
        for (path, claim) in held.into_iter().chain(closed) {
            let place = places.of(path);
            if place == Place::Elsewhere {
                continue;
            }
            let added = self.as_user(run, || self.look(run, (path, claim), place, &mut first_names));
            let is_file = matches!(&added, Ok(Some(it)) if matches!(it.entry.kind, EntryKind::File { .. }));
            let is_optional = is_file && !claim.is_held && places.is_cache(path);
            found.optional.extend(is_optional.then(|| path.to_path_buf()));
            let why = match (added, claim.rival) {
                (Ok(None), _) => continue,
                _ if is_optional && mate.is_some() => continue,
                (Err(error), _) => error.to_string(),
                (Ok(Some(it)), Some(rival)) if matches!(it.entry.kind, EntryKind::File { .. }) => {
                    format!("the run of process {rival} has written it, too")
                }
                (Ok(Some(_)), _) if mate.is_some() && claim.is_recorded && place == Place::Follows => {
                    tied.get_or_insert(*path);
                    found.refused.extend((!self.is_lenient).then(|| path.to_path_buf()));
                    continue;
                }
                (Ok(Some(finding)), _) => match self.add(found, finding) {
                    Ok(()) => continue,
                    Err(error) => format!("a directory above it cannot be read: {error}"),
                },
            };
            self.leave_out(found, run, path, &why);
        }
        if let Some((path, mate)) = tied.zip(mate).filter(|_| found.obstacles.is_empty()) {
            let why = format!("it belongs to a run of which process {mate} stays here");
            self.leave_out(found, run, path, &why);
        }
    }

    /// `None` if the path is gone, or does not matter.
    fn look(
        &self,
        run: Pid,
        (path, claim): (&Path, &Claim),
        place: Place,
        first_names: &mut BTreeMap<FileId, Vec<u8>>,
    ) -> io::Result<Option<Finding>> {
        let Run { places, since, .. } = &self.runs[&run];
        let unread = |error| io::Error::other(format!("the run's user cannot read it: {error}"));
        let Some(node) = Node::find(self.own.tasks.nest.root(), path)
            .map_err(unread)?
            .filter(Node::is_local)
        else {
            return Ok(None);
        };
        let (kind, first_name) = (node.kind(), first_names.get(&node.id()).cloned());
        let is_regular = kind == FileType::RegularFile;
        // A further name would depend on a file that may stay.
        let is_linked_cache = !claim.is_held && places.is_cache(path) && node.stat.st_nlink > 1;
        if is_regular && !claim.is_written && (node.stat.st_ctime < *since || is_linked_cache) {
            return Ok(None);
        }
        // A socket or a named pipe that is in use has no content, and needs only its directories.
        let is_endpoint = kind == FileType::Socket || kind == FileType::Fifo && claim.is_written;
        if place == Place::Stays && !is_endpoint {
            let why = "it has written there, and only the files in /tmp, /run, /var and its home follow it";
            // The destination refuses a file that is open for writing.
            let matters = is_regular
                && !claim.is_written
                && node.state().size > 0
                && !is_transient(path)
                && !places.is_cache(path);
            return if matters { Err(io::Error::other(why)) } else { Ok(None) };
        }
        let entry_kind = match (kind, first_name) {
            (FileType::RegularFile, Some(first)) => Some(EntryKind::Link(first)),
            (FileType::Socket, Some(first)) => Some(EntryKind::SocketLink(first)),
            // The file of a closed socket is of no use.
            (FileType::Socket, None) => claim.is_held.then_some(EntryKind::Socket),
            (FileType::Directory, _) => Some(EntryKind::Directory { is_own: true }),
            (FileType::Fifo, _) => Some(EntryKind::Fifo {
                is_open: claim.is_written,
            }),
            _ => node.plain_kind()?,
        };
        let Some(entry_kind) = entry_kind else { return Ok(None) };
        first_names.entry(node.id()).or_insert_with(|| bytes_of(path));
        let entry = node.entry(path, run, entry_kind).map_err(unread)?;
        Ok(Some(Finding::new(entry, &node, claim.is_held)))
    }

    /// Also adds the directories above it.
    fn add(&self, found: &mut Findings, finding: Finding) -> io::Result<()> {
        let (run, path) = (finding.entry.run, finding.entry.path().to_owned());
        for above in path.ancestors().skip(1).filter(|it| it.parent().is_some()) {
            if !found.entries.contains_key(above) {
                let node = self.as_user(run, || Node::at(self.own.tasks.nest.root(), above))?;
                let entry = node.entry(above, run, EntryKind::Directory { is_own: false })?;
                found.entries.insert(above.into(), Finding::new(entry, &node, false));
            }
        }
        found.entries.insert(path, finding);
        Ok(())
    }

    /// Leaves out the caches, and then the largest files that no process has open, until the others fit.
    fn keep_limits(&self, found: &mut Findings) {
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
        let order = |it: &Finding| {
            (
                !it.is_held && self.is_lenient,
                it.entry.bytes(),
                it.entry.path().to_owned(),
                it.entry.run,
            )
        };
        let mut all = Vec::from_iter(found.entries.values().map(order));
        all.sort();
        while (bytes > MAX_BYTES || found.entries.len() > MAX_NAMES)
            && let Some((_, size, path, run)) = all.pop()
        {
            bytes = bytes.saturating_sub(size);
            self.leave_out(found, run, &path, &why);
        }
    }

    /// Takes a path away, with all that is below it or is a further name of it.
    pub(super) fn leave_out(&self, found: &mut Findings, run: Pid, path: &Path, why: &str) {
        let mut gone = found.remove(path);
        gone.push(path.to_owned());
        if self.is_lenient || found.optional.contains(path) {
            return;
        }
        found.refused.extend(gone);
        let (pid, here) = (self.runs[&run].pid, &self.own.tasks.config.name);
        let hint = format!(
            "keep it in a volume, by `dunlin volumes add {pid} {}`; `dunlin drain {here} --leave-files` leaves it here",
            volume_for(path)
        );
        if found.obstacles.len() < MOST_NAMED {
            found.obstacles.push(obstacle(pid, "file", path.display(), why, hint));
        }
    }
}

impl Findings {
    fn bytes(&self) -> u64 {
        let each = self.entries.values().map(|it| it.entry.bytes());
        each.fold(0, u64::saturating_add)
    }

    fn fit(&self) -> bool {
        self.bytes() <= MAX_BYTES && self.entries.len() <= MAX_NAMES
    }

    fn drop_optional(&mut self) {
        self.entries.retain(|path, _| !self.optional.contains(path));
    }

    /// Returns the paths of what is removed.
    pub(super) fn remove(&mut self, path: &Path) -> Vec<PathBuf> {
        let is_gone = |entry: &FileEntry| match &entry.kind {
            EntryKind::Link(first) | EntryKind::SocketLink(first) if path_of(first).starts_with(path) => true,
            _ => entry.path().starts_with(path),
        };
        let gone = self.entries.iter().filter(|(_, it)| is_gone(&it.entry));
        let gone = Vec::from_iter(gone.map(|(path, _)| path.clone()));
        gone.iter().for_each(|path| drop(self.entries.remove(path)));
        gone
    }

    /// The entries in an order in which they can be made.
    pub(super) fn in_order(&self) -> impl Iterator<Item = &Finding> {
        let is_link = |it: &&Finding| matches!(it.entry.kind, EntryKind::Link(_));
        let all = || self.entries.values();
        all().filter(move |it| !is_link(it)).chain(all().filter(is_link))
    }
}

impl Finding {
    fn new(entry: FileEntry, node: &Node, is_held: bool) -> Finding {
        Finding {
            entry,
            id: node.id(),
            changed: (node.stat.st_ctime, node.stat.st_ctime_nsec),
            is_held,
        }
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
            places: Places::new(elsewhere, &hosts, Some(rights.user)),
            rights,
            service: row.as_ref().and_then(|it| Some(it.instance?.service)),
            // The clock of files lags. A service also has the files of its earlier starts.
            since: row
                .filter(|it| is_home && it.instance.is_none_or(|it| it.number == 0))
                .map_or(i64::MIN, |it| (it.started_ms / 1000) as i64 - 1),
        }
    }
}

fn run_of(image: &ProcessImage) -> Pid {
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
