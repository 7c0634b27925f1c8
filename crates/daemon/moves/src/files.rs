//! What two nodes settle about files before a move: whether their shared directories are one, whether files with
//! different times have the same content, and which files travel as copies.

use crate::asker::Asker;
use crate::shared_paths::SharedPaths;
use dunlin_peers::failure::unreachable;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::files::content::{self, Hash};
use dunlin_process::files::{
    FileError, FileRef, FileRoot, NestFiles, Replaced, SharedDirectory, Use, is_of_package, nfs_mounts,
};
use dunlin_process::image::Plan;
use dunlin_process::space::MappingKind;
use dunlin_proto::control::{Failure, Obstacle};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_storage::roots::{FileRoots, Root};
use dunlin_storage::volumes::Volumes;
use dunlin_sys::rights::Rights;
use dunlin_tasks::Tasks;
use rustix::fs::OFlags;
use rustix::mm::ProtFlags;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a node hashes for one request.
const HASH_SLICE: Duration = Duration::from_secs(1);
/// How long the files of one move may be hashed. The next move goes on from there.
const HASH_PATIENCE: Duration = Duration::from_secs(60);

/// Asks a node which of these directories it does not share with the caller. The reply has a sentence for each.
#[derive(Debug, Serialize, Deserialize)]
pub struct CompareShared {
    /// The directories that the caller's `shared` names.
    pub directories: Vec<SharedDirectory>,
}

request!(CompareShared, "compare-shared", Vec<String>);

/// Asks a node to compare its file with one of the caller, and to keep the verdict for a move.
#[derive(Debug, Serialize, Deserialize)]
pub struct CompareContent {
    /// The caller's file.
    pub file: FileRef,
    /// The rights of the process's user.
    pub rights: Rights,
    /// The hash of the caller's file, after [`Comparison::NeedsHash`].
    pub hash: Option<Hash>,
}

request!(CompareContent, "compare-content", Comparison);

/// Asks a node which of these files it has in another version.
#[derive(Debug, Serialize, Deserialize)]
struct FindOtherVersions(Vec<(FileRef, Rights)>);

request!(FindOtherVersions, "other-versions", Vec<FileRef>);

/// How far a comparison of two files is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// The content would decide nothing. For instance, the file is missing or has another size.
    Pointless,
    /// The files differ only in their times, as far as can be seen without the content.
    NeedsHash,
    /// The called node has not finished its hash. Ask again.
    NotYet,
    /// The called node has the verdict.
    Done,
}

/// Knows which files this node shares with the others.
pub struct SharedFiles {
    tasks: Arc<Tasks>,
    roots: Arc<FileRoots>,
    volumes: Arc<Volumes>,
}

impl SharedFiles {
    pub(super) fn new(tasks: &Arc<Tasks>, roots: Arc<FileRoots>, volumes: Arc<Volumes>) -> Arc<SharedFiles> {
        Arc::new(SharedFiles {
            tasks: tasks.clone(),
            roots,
            volumes,
        })
    }

    /// The files as the nest's programs see them.
    pub(super) fn in_nest(&self) -> NestFiles<'_> {
        NestFiles::new(self.tasks.nest.root(), &self.tasks.config.shared)
    }

    /// The files as processes with this file root see them.
    pub(super) fn in_root<'a>(&'a self, root: Option<&'a Root>) -> NestFiles<'a> {
        self.in_nest().with_root(root.map(|root| root as &dyn FileRoot))
    }

    /// The file root with which these processes move. Those with another one than the first are refused later.
    pub(super) fn root_of(&self, process_set: &[(Pid, i32)], asker: Asker, replaced: &Replaced) -> Option<Root> {
        let lasts = |node| node != self.tasks.peers.own() && !self.tasks.peers.is_dead(node);
        let (hosts, is_kept) = (Vec::from_iter(process_set.iter().map(|it| it.1)), |node| {
            asker.keeps_files(lasts(node))
        });
        let sandbox = match asker {
            Asker::Sleep { .. } => self.roots.staying_sandbox_of(&hosts),
            _ => self.roots.sandbox_of(&hosts, is_kept),
        };
        let mut root = sandbox.or_else(|| Some(self.roots.of_process(*hosts.first()?, is_kept)))?;
        root.take_along(match asker {
            Asker::Sleep { .. } => self.volumes.found_by_path(process_set),
            _ => self.volumes.leaving_with(process_set),
        });
        root.carry(replaced);
        Some(root)
    }

    /// Whether a process sees the files of this node, and has no mounts of its own.
    pub(super) fn are_own(&self, pid: Pid) -> bool {
        self.roots.has_own_files(pid)
    }

    /// The name of the other node whose files a process sees.
    pub(super) fn lender(&self, pid: Pid) -> Option<String> {
        let node = self.roots.node_of(pid).filter(|node| *node != self.tasks.peers.own());
        node.map(|node| self.tasks.peers.name(node))
    }

    /// What a user should know of the files of a process here that is to move.
    pub fn note(&self, pid: Pid, leaves_files: bool) -> Option<String> {
        // A container has no file root.
        if !self.roots.has_own_files(pid) && self.roots.node_of(pid).is_none() {
            return None;
        }
        let paths = self.shared_paths();
        if leaves_files {
            return paths.note();
        }
        let node = self
            .roots
            .node_of(pid)
            .or((!self.roots.shares_all()).then(|| self.tasks.peers.own()))?;
        Some(paths.note_of_root(&self.tasks.peers.name(node)))
    }

    /// Registers these requests.
    pub(super) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |files, _, asked: CompareShared| Ok(files.compare_shared(&asked)));
        handlers.add(self, |files, _, FindOtherVersions(mut asked)| {
            let nest = files.in_nest();
            asked.retain(|(file, rights)| {
                matches!(
                    nest.open(file, OFlags::RDONLY, Use::Content, rights),
                    Err(FileError::Differs(_))
                )
            });
            Ok(asked.into_iter().map(|(file, _)| file).collect())
        });
        handlers.add(self, |files, _, asked: CompareContent| {
            Ok(files.compare_content(&asked).unwrap_or(Comparison::Pointless))
        });
    }

    /// The directories that the nodes share, as this node sees them.
    pub fn shared_paths(&self) -> SharedPaths {
        let mounts = nfs_mounts(self.tasks.nest.root()).unwrap_or_default();
        let points = mounts.into_iter().flat_map(|mount| mount.points);
        SharedPaths::new(self.tasks.config.shared.clone(), points.collect())
    }

    /// The obstacles that a destination has for these plans. `examine` asks it for those that the plans alone show.
    pub(super) fn examine_with_files(
        &self,
        plans: &[&Plan],
        to: Slot,
        examine: impl Fn() -> Result<Vec<Obstacle>, Failure>,
    ) -> Result<Vec<Obstacle>, Failure> {
        let mut obstacles = examine()?;
        if self.compare_files(plans, &obstacles, to)? {
            obstacles = examine()?;
        }
        Ok(obstacles)
    }

    /// The files that these obstacles name, and that the next plans can carry: code and files of packages that the destination
    /// has in another version, and files that a process has opened with rights that it has given up since.
    pub(super) fn find_replaced(
        &self,
        plans: &[&Plan],
        obstacles: &[Obstacle],
        to: Slot,
    ) -> Result<Vec<FileRef>, Failure> {
        let named = BTreeSet::from_iter(obstacles.iter().map(|found| (found.pid, found.object.as_bytes())));
        let (mut asked, mut found) = (BTreeMap::new(), Vec::new());
        for plan in plans.iter().filter(|_| !named.is_empty()) {
            let is_named = |file: &&FileRef| named.contains(&(plan.image.lineage.pid, &file.path[..]));
            let rights = plan.image.traits.rights();
            let of_packages = files_of(plan).filter(|file| is_of_package(file.as_path()));
            for file in of_packages.chain(code_of(plan)).filter(is_named) {
                asked.entry(file.clone()).or_insert_with(|| rights.clone());
            }
            let data = files_of(plan).filter(|file| !code_of(plan).any(|code| code == *file));
            let closed = data.filter(is_named).filter(|file| self.is_closed_to(file, &rights));
            found.extend(closed.cloned());
        }
        if !asked.is_empty() {
            let answer = self
                .tasks
                .peers
                .ask(to, &FindOtherVersions(asked.into_iter().collect()));
            found.extend(answer.map_err(|error| unreachable(&error))?);
        }
        Ok(found)
    }

    /// Whether a user could not open a file of this node again. A file of a shared file system does not count, because a copy
    /// would not show what other nodes write.
    fn is_closed_to(&self, file: &FileRef, rights: &Rights) -> bool {
        let open = || self.in_nest().open(file, OFlags::RDONLY, Use::Content, rights);
        file.is_regular() && file.handle.is_none() && matches!(open(), Err(FileError::Forbidden(_)))
    }

    /// A note for each directory of `shared` that this node does not share with another. It is an obstacle only for a
    /// process that works or writes there.
    pub fn unshared_notes(&self, to: Slot) -> Vec<String> {
        let directories = self.in_nest().shared_directories();
        if directories.is_empty() {
            return Vec::new();
        }
        let notes = self
            .tasks
            .peers
            .ask(to, &CompareShared { directories })
            .unwrap_or_default();
        notes.iter().for_each(|note| tracing::warn!("{note}"));
        notes
    }

    fn compare_shared(&self, asked: &CompareShared) -> Vec<String> {
        let (files, here) = (self.in_nest(), &self.tasks.config.name);
        let apart = asked.directories.iter().filter_map(|theirs| {
            let (apart, path) = (files.is_apart(theirs)?, String::from_utf8_lossy(&theirs.path));
            let hint = apart.hint();
            Some(format!(
                "`shared` names {path}, but it is not shared with {here}: {apart}; hint: {hint}"
            ))
        });
        apart.collect()
    }

    /// Has the content of the files compared that the obstacles name. Returns whether the destination has a new verdict.
    fn compare_files(&self, plans: &[&Plan], obstacles: &[Obstacle], to: Slot) -> Result<bool, Failure> {
        let (until, mut seen, mut is_decided) = (Instant::now() + HASH_PATIENCE, BTreeSet::new(), false);
        for found in obstacles {
            let Some(plan) = plans.iter().find(|plan| plan.image.lineage.pid == found.pid) else {
                continue;
            };
            for file in files_of(plan).filter(|file| String::from_utf8_lossy(&file.path) == found.object) {
                if seen.insert(file) {
                    is_decided |= self.compare_file(file, plan.image.traits.rights(), to, until)?;
                }
            }
        }
        Ok(is_decided)
    }

    fn compare_file(&self, file: &FileRef, rights: Rights, to: Slot, until: Instant) -> Result<bool, Failure> {
        let mut request = CompareContent {
            file: file.clone(),
            rights,
            hash: None,
        };
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            match self.tasks.peers.ask(to, &request) {
                Ok(Comparison::Done) => return Ok(true),
                Ok(Comparison::NotYet) => {}
                Ok(Comparison::NeedsHash) if request.hash.is_none() => {
                    // This also checks that the path still leads to a file of that size and time.
                    let own = self.in_nest().open(file, OFlags::RDONLY, Use::Content, &request.rights);
                    request.hash = own.ok().and_then(|own| content::hash(&own, left).ok()?);
                    if request.hash.is_none() {
                        break;
                    }
                }
                Ok(Comparison::NeedsHash | Comparison::Pointless) => break,
                Err(error) => return Err(unreachable(&error)),
            }
        }
        Ok(false)
    }

    fn compare_content(&self, asked: &CompareContent) -> Option<Comparison> {
        let own = self.in_nest().open_to_compare(&asked.file, &asked.rights)?;
        let Some(hash) = &asked.hash else {
            return Some(Comparison::NeedsHash);
        };
        let verdict = content::compare(&own, &asked.file, hash, HASH_SLICE).ok()?;
        Some(verdict.map_or(Comparison::NotYet, |_| Comparison::Done))
    }
}

/// The files that a process executes, has mapped or has open.
fn files_of(plan: &Plan) -> impl Iterator<Item = &FileRef> {
    let (space, descriptions) = (&plan.image.space, plan.image.files.descriptions.iter());
    let open = descriptions.filter_map(|description| match &description.kind {
        DescriptionKind::Named(named) => Some(&named.file),
        _ => None,
    });
    std::iter::once(&space.exe).chain(&space.files).chain(open)
}

/// The executable of a process, and its libraries.
pub(crate) fn code_of(plan: &Plan) -> impl Iterator<Item = &FileRef> {
    let space = &plan.image.space;
    let executable = space
        .mappings
        .iter()
        .filter(|mapping| mapping.protection & ProtFlags::EXEC.bits() != 0);
    let libraries = executable.filter_map(|mapping| match mapping.kind {
        MappingKind::PrivateFile { file, .. } => space.files.get(file as usize),
        _ => None,
    });
    libraries.chain([&space.exe])
}
