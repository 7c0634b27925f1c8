//! Which originals the runs have left on this node: one file for each run or service in `disk_dir/left-files`.
//!
//! The list outlasts a reboot, because that is what a node is drained for.

use super::messages::{EntryKind, FileEntry, FileState, Services};
use dunlin_nest::Record;
use dunlin_proto::form;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const DIRECTORY: &str = "left-files";
/// The oldest lists go when there are more.
const MAX_LISTS: usize = 10_000;

/// What one run has left.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct LeftList {
    version: u16,
    /// By their paths.
    pub(super) files: BTreeMap<Vec<u8>, LeftFile>,
}

impl Record for LeftList {
    const KIND: &'static str = "left-files";
    const VERSION: u16 = 1;
}

/// A name as it was in the freeze.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LeftFile {
    Regular(FileState),
    Symlink(Vec<u8>),
    Fifo,
    Directory,
}

pub(super) struct LeftFiles {
    directory: PathBuf,
    unstored: Mutex<BTreeMap<String, LeftList>>,
}

impl LeftFiles {
    pub(super) fn new(disk_dir: &Path) -> LeftFiles {
        LeftFiles {
            directory: disk_dir.join(DIRECTORY),
            unstored: Mutex::default(),
        }
    }

    /// Notes what the runs of a move have left, in place of what they had left before.
    pub(super) fn note(&self, entries: &BTreeMap<&[u8], &FileEntry>, services: &Services) {
        let mut lists = BTreeMap::<String, LeftList>::new();
        for entry in entries.values() {
            let first_name = if let EntryKind::Link(path) = &entry.kind {
                entries.get(&path[..])
            } else {
                None
            };
            let left = match &first_name.unwrap_or(entry).kind {
                EntryKind::File { state, .. } => LeftFile::Regular(*state),
                EntryKind::Symlink(target) => LeftFile::Symlink(target.clone()),
                EntryKind::Fifo { .. } => LeftFile::Fifo,
                EntryKind::Directory { is_own: true } => LeftFile::Directory,
                EntryKind::Directory { is_own: false }
                | EntryKind::Socket
                | EntryKind::Link(_)
                | EntryKind::SocketLink(_) => continue,
            };
            let list = lists.entry(name_of(entry.run, services)).or_default();
            list.version = LeftList::VERSION;
            list.files.insert(entry.path.clone(), left);
        }
        lock(&self.unstored).extend(lists);
    }

    /// A list that cannot be read counts as empty, so that nothing is replaced.
    pub(super) fn of(&self, run: Pid, services: &Services) -> LeftList {
        self.named(&name_of(run, services))
    }

    fn named(&self, name: &str) -> LeftList {
        let stored = || form::decode(&fs::read(self.directory.join(name)).ok()?).ok();
        let list = lock(&self.unstored).get(name).cloned().or_else(stored);
        list.filter(|list| list.version == LeftList::VERSION)
            .unwrap_or_default()
    }

    /// What any of these runs has left. Runs that leave together may have one directory.
    pub(super) fn of_all(&self, runs: impl IntoIterator<Item = Pid>, services: &Services) -> LeftList {
        let files = runs.into_iter().flat_map(|run| self.of(run, services).files);
        LeftList {
            version: LeftList::VERSION,
            files: files.collect(),
        }
    }

    /// Those of these paths that any other run has left.
    pub(super) fn left_by_others<'p>(
        &self,
        paths: &[&'p Path],
        (run, services): (Pid, &Services),
    ) -> BTreeSet<&'p Path> {
        let stored = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let mut names = BTreeSet::from_iter(stored.filter_map(|file| file.file_name().into_string().ok()));
        names.extend(lock(&self.unstored).keys().cloned());
        names.remove(&name_of(run, services));
        let mut left = BTreeSet::new();
        for list in names.iter().map(|name| self.named(name)) {
            left.extend(
                paths
                    .iter()
                    .filter(|path| list.files.contains_key(path.as_os_str().as_bytes())),
            );
        }
        left
    }

    /// Writes the new lists to the disk.
    pub(super) fn store(&self) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;
        let lists = lock(&self.unstored).clone();
        for (run, list) in &lists {
            File::create(self.directory.join(run))?.write_all(&form::encode(list)?)?;
        }
        let dated = |entry: io::Result<fs::DirEntry>| {
            let entry = entry.ok()?;
            Some((entry.metadata().ok()?.modified().ok()?, entry.path()))
        };
        let mut all = Vec::from_iter(fs::read_dir(&self.directory)?.filter_map(dated));
        all.sort();
        all.iter()
            .rev()
            .skip(MAX_LISTS)
            .try_for_each(|(_, path)| fs::remove_file(path))?;
        rustix::fs::syncfs(File::open(&self.directory)?)?;
        lock(&self.unstored).retain(|run, _| !lists.contains_key(run));
        Ok(())
    }
}

/// All starts of a service have one list.
fn name_of(run: Pid, services: &Services) -> String {
    services
        .get(&run)
        .map_or_else(|| run.to_string(), |it| format!("service-{it:x}"))
}
