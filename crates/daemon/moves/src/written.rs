//! Guesses which files a program has written where init records nothing: on a file system that
//! fanotify cannot watch. A drain would separate it from them.
//!
//! This searches the places that the process names, for files of its user that have changed since its start. See
//! docs/design/own-files.md.

use crate::own_files::volume_for;
use crate::{Needs, OwnFiles, SharedFiles};
use dunlin_nest::Nest;
use dunlin_process::files::proc_fd;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_runs::catalog::Catalog;
use dunlin_storage::roots::FileRoots;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Ids;
use dunlin_sys::stall::{Subject, Task};
use dunlin_tasks::Tasks;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SEARCH: Task = Task::within("written files", Duration::from_secs(20));
/// How many names are looked at for one process.
const MOST_NAMES: usize = 5000;
/// How many files an obstacle names.
const MOST_NAMED: usize = 3;
/// How far the first process of a run is searched.
const MOST_ANCESTORS: usize = 100;
/// The size limit of a script or configuration that is searched for paths, and the number of those.
const TEXT_BYTES: u64 = 256 << 10;
const MOST_TEXTS: usize = 8;
/// The kernel rounds the start of a process down to this. The times of files lag by less than two of it.
const TICK: Duration = Duration::from_millis(10);
/// What a program does not expect to find after a reboot, or makes again.
const TRANSIENT: [&str; 2] = ["/run", "/var/cache"];
const TRANSIENT_ENDINGS: [&str; 3] = ["pid", "lock", "pyc"];
/// The types of ext4, XFS and Btrfs. A write to those counts in `write_bytes` of `/proc/PID/io`.
const COUNTED: [i64; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

/// Tells a drain which programs would miss files that they have written.
pub struct WrittenFiles {
    tasks: Arc<Tasks>,
    roots: Arc<FileRoots>,
    catalog: Arc<Catalog>,
    files: Arc<SharedFiles>,
    own_files: Arc<OwnFiles>,
}

impl WrittenFiles {
    pub(crate) fn new(tasks: &Arc<Tasks>, needs: &Needs, files: Arc<SharedFiles>) -> WrittenFiles {
        WrittenFiles {
            tasks: tasks.clone(),
            roots: needs.roots.clone(),
            catalog: needs.catalog.clone(),
            files,
            own_files: needs.own_files.clone(),
        }
    }

    /// The device numbers of the mounts that need no search.
    pub fn recorded(&self) -> Vec<u64> {
        self.own_files.record()
    }

    /// Whether the nodes have files of their own, and those of the root directory are not recorded.
    pub fn is_guessing(&self, recorded: &[u64]) -> bool {
        let root = rustix::fs::fstat(self.tasks.nest.root());
        !self.roots.shares_all() && root.is_ok_and(|it| !recorded.contains(&it.st_dev))
    }

    /// The obstacle that a process would leave such files.
    pub fn files_left(&self, pid: Pid, recorded: &[u64]) -> Option<Obstacle> {
        (!self.roots.shares_all() && self.roots.has_own_files(pid)).then_some(())?;
        let host = self.tasks.nest.host_pid(pid).ok()??;
        let dir = ProcDir::process(host);
        // The counters include the children that have ended. They begin anew in a move.
        let counters = dir.text("io").unwrap_or_default();
        let has =
            |counter: &str| self.tasks.residents.get(pid).is_some() || !counters.contains(&format!("\n{counter}: 0\n"));
        (has("wchar") || has("write_bytes")).then_some(())?;
        let status = dir.status().ok()?;
        // Any user has all capabilities in a user namespace of its own.
        let is_in_namespace = dir.link("ns/user").ok()? == ProcDir::own().link("ns/user").ok()?;
        let rights = status.rights(Ids::FileSystem, is_in_namespace);
        let born = SystemTime::now() - self.tasks.proc.life(pid).ok()??.age;
        let parent = |it: &Pid| Some(self.tasks.proc.life(*it).ok()??.parent);
        let mut lineage = std::iter::successors(Some(pid), parent).take(MOST_ANCESTORS);
        let bound = lineage.find_map(|it| Some((it, Duration::from_millis(self.catalog.bound(it)?.started_ms))));
        // The start of a run is exact, so a script that was written just before does not count.
        let (first, since) = match bound {
            Some((first, at)) if first == pid => (pid, (UNIX_EPOCH + at).min(born + TICK)),
            Some((first, at)) => (first, (UNIX_EPOCH + at).clamp(born - 2 * TICK, born + TICK)),
            None => (pid, born - 2 * TICK),
        };
        let search = Search {
            nest: self.tasks.nest.clone(),
            exempt: [self.own_files.elsewhere(), TRANSIENT.map(PathBuf::from).into()].concat(),
            recorded: recorded.to_vec(),
            user: rights.user,
            since,
            has_used_disk: has("write_bytes"),
        };
        let run = move || {
            let (cwd, arguments) = (dir.link("cwd").ok()?, dir.bytes("cmdline").ok()?);
            rights.lend(|| search.run(&cwd, &arguments)).ok()
        };
        let name = &self.tasks.config.name;
        let found = match SEARCH.run(Subject::Process(host), run) {
            Ok(found) => found?,
            Err(error) => {
                let why = format!("they cannot be searched: {error}");
                let hint = format!("check its file servers; `dunlin drain {name} --leave-files` does not search");
                return Some(obstacle(pid, "file", "changes", why, hint));
            }
        };
        let directory = volume_for(found.first()?);
        let names = Vec::from_iter(found.iter().map(|path| path.to_string_lossy())).join(", ");
        Some(obstacle(
            pid,
            "file",
            names,
            format!("it seems to have written there, and would find other files away from {name}"),
            format!(
                "`dunlin volumes add {first} {directory}` takes them along; \
                 `dunlin drain {name} --leave-files` leaves them here"
            ),
        ))
    }

    /// The obstacle that a program has written to a disk, and would find other files elsewhere. It is for a
    /// shutdown, in which nobody reads the warning of `dunlin drain`.
    pub fn loses_files(&self, pid: Pid) -> Option<Obstacle> {
        let dir = ProcDir::process(self.tasks.nest.host_pid(pid).ok()??);
        let cwd = dir.link("cwd").ok()?;
        let is_safe = self.roots.node_of(pid).is_some()
            || self.files.shared_paths().contains(&cwd)
            || self
                .tasks
                .peers
                .members
                .table()
                .register
                .volumes
                .keys()
                .any(|path| cwd.starts_with(path))
            || self.catalog.bound(pid).is_some_and(|row| !row.volumes.is_empty())
            || dir
                .text("io")
                .is_ok_and(|text| text.lines().any(|line| line == "write_bytes: 0"));
        let why = "it has written to a disk, and does not work in a shared directory";
        let hint = "keep its data in a volume or a shared directory";
        (!is_safe).then(|| obstacle(pid, "file", "root of this node", why, hint))
    }
}

struct Search {
    nest: Nest,
    exempt: Vec<PathBuf>,
    recorded: Vec<u64>,
    user: u32,
    since: SystemTime,
    has_used_disk: bool,
}

impl Search {
    /// Goes by breadth, so that a large directory does not hide the named files.
    fn run(&self, cwd: &Path, arguments: &[u8]) -> Vec<PathBuf> {
        // The first argument is the program.
        let arguments = arguments.splitn(2, |byte| *byte == 0).nth(1).unwrap_or_default();
        let whole = arguments
            .split(|byte| *byte == 0)
            .map(|it| Path::new(OsStr::from_bytes(it)));
        let named = BTreeSet::from_iter(whole.chain(words(arguments)).take(MOST_NAMES).map(|it| cwd.join(it)));
        let texts = Vec::from_iter(named.iter().filter_map(|path| self.text(path)).take(MOST_TEXTS));
        let quoted = BTreeSet::from_iter(texts.iter().flat_map(|text| words(text)).filter(|it| it.is_absolute()));
        let places = named.iter().map(PathBuf::as_path).chain([cwd]).chain(quoted);
        let mut queue = VecDeque::from_iter(places.take(MOST_NAMES).map(PathBuf::from));
        let (mut room, mut seen, mut found) = (MOST_NAMES - queue.len(), BTreeSet::new(), Vec::new());
        while let Some(next) = queue.pop_front().filter(|_| found.len() < MOST_NAMED) {
            let Some((file, path, meta)) = self.open(&next).filter(|it| seen.insert(it.1.clone())) else {
                continue;
            };
            let is_counted = || rustix::fs::fstatfs(&file).is_ok_and(|it| COUNTED.contains(&it.f_type));
            if self.recorded.contains(&meta.dev()) || !self.has_used_disk && is_counted() {
                continue;
            }
            // The root directory and those like /tmp have the files of everybody.
            if meta.is_dir() && path.parent().is_some() && meta.mode() & Mode::SVTX.bits() == 0 {
                for entry in fs::read_dir(proc_fd(&file)).into_iter().flatten().take(room).flatten() {
                    room -= 1;
                    let is_plain = entry.file_type().is_ok_and(|it| it.is_file() || it.is_dir());
                    if is_plain && !entry.file_name().as_bytes().starts_with(b".") {
                        queue.push_back(path.join(entry.file_name()));
                    }
                }
            } else if self.is_written(&path, &meta) {
                found.push(path);
            }
        }
        found
    }

    fn is_written(&self, path: &Path, meta: &Metadata) -> bool {
        let is_transient = path
            .extension()
            .is_some_and(|it| TRANSIENT_ENDINGS.iter().any(|ending| it == *ending));
        let is_new = meta
            .modified()
            .is_ok_and(|at| (self.since..=SystemTime::now()).contains(&at));
        meta.is_file() && meta.len() > 0 && meta.uid() == self.user && is_new && !is_transient
    }

    /// Also returns the path without links.
    fn open(&self, path: &Path) -> Option<(File, PathBuf, Metadata)> {
        let counts = |path: &Path| !self.exempt.iter().any(|top| path.starts_with(top));
        counts(path).then_some(())?;
        let (how, within) = (
            OFlags::PATH | OFlags::CLOEXEC,
            ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
        );
        let file = File::from(rustix::fs::openat2(self.nest.root(), path, how, Mode::empty(), within).ok()?);
        let path = fs::read_link(proc_fd(&file)).ok().filter(|path| counts(path))?;
        let meta = file.metadata().ok()?;
        Some((file, path, meta))
    }

    fn text(&self, path: &Path) -> Option<Vec<u8>> {
        let (file, ..) = self
            .open(path)
            .filter(|(.., meta)| meta.is_file() && meta.len() <= TEXT_BYTES)?;
        let opened = File::options()
            .read(true)
            .custom_flags(OFlags::NONBLOCK.bits() as i32)
            .open(proc_fd(&file));
        let mut text = Vec::new();
        opened.ok()?.take(TEXT_BYTES).read_to_end(&mut text).ok()?;
        (!text.contains(&0)).then_some(text)
    }
}

/// What may be paths in a command line, a script or a configuration. Comments are left out.
fn words(text: &[u8]) -> impl Iterator<Item = &Path> {
    let lines = text
        .split(|byte| b"\0\n".contains(byte))
        .filter(|line| !line.trim_ascii().starts_with(b"#"));
    let all = lines.flat_map(|line| line.split(|byte| b" \t\r\"'`=:;,<>|&()[]{}$%*".contains(byte)));
    all.filter(|word| !word.is_empty())
        .map(|word| Path::new(OsStr::from_bytes(word)))
}
