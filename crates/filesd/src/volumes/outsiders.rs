//! Finds processes that use the files of a volume past its server. They would go on with the old copy.

use super::steps::{Shape, Spot};
use super::tree::{Inventory, Tree};
use crate::daemon::Daemon;
use crate::server::Server;
use crate::server::blocker::OpenBlocker;
use dunlin_files::local::{Inode, watched_by};
use dunlin_files::wire::ROOT;
use dunlin_sys::holders::{self, Access, Answer, FileId, Holder, Inquiry};
use dunlin_sys::procfs::{self, ProcDir};
use dunlin_sys::stall::{Subject, Task};
use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

const READ_MAPS: Task = Task::per_call("maps", Duration::from_secs(2));

pub(super) struct Outsiders<'a> {
    pub tree: Tree<'a>,
    /// The server of this node's file root.
    pub root: &'a Server,
    pub daemon: &'a Arc<Daemon>,
}

/// Keeps new writers from a volume until it is served again, or has a new owner.
pub(super) struct Fence {
    pub blocker: OpenBlocker,
    /// The files with more writers than the server seemed to have.
    doubtful: Vec<(FileId, OwnedFd)>,
}

impl Outsiders<'_> {
    /// Fails for any use by a program, and for a writer outside the nest.
    pub fn check(&self, inventory: &Inventory) -> io::Result<()> {
        self.search(inventory, true)
    }

    /// The files that a process of this machine may have a shared mapping of. Only the inode numbers are compared.
    pub fn mapped(&self, inventory: &Inventory) -> io::Result<HashSet<Inode>> {
        let mut numbers = HashSet::new();
        for process in procfs::pids()?.filter(|it| ProcDir::process(*it).link("exe").is_ok()) {
            let read = move || procfs::maps::parse(&ProcDir::process(process).bytes("maps").unwrap_or_default());
            match READ_MAPS.run(Subject::Process(process), read) {
                Ok(Ok(all)) => numbers.extend(all.iter().filter(|it| it.shared).map(|it| it.inode)),
                _ => return Ok(inventory.files.keys().copied().collect()),
            }
        }
        Ok(inventory
            .files
            .keys()
            .filter(|it| numbers.contains(&it.1))
            .copied()
            .collect())
    }

    /// Unless the files `may_have_writers`, it reads only the descriptors and working directories of programs.
    fn search(&self, inventory: &Inventory, may_have_writers: bool) -> io::Result<()> {
        let (top, served) = (inventory.names.values().next().copied(), self.root.table.all_nodes());
        if served
            .iter()
            .map(|it| it.1.key.inode())
            .any(|it| Some(it) != top && inventory.files.contains_key(&it))
        {
            return busy("a program on another node has used its files since before it was a volume".into());
        }
        let files: Arc<HashSet<FileId>> = Arc::new(inventory.files.keys().map(|it| (it.0, it.1)).collect());
        let devices = HashSet::from_iter(files.iter().map(|it| it.0));
        let nest = rustix::fs::readlinkat(&self.root.table.any_node(ROOT)?.file, "proc/1/ns/pid", Vec::new())?;
        let mut stalled = None;
        for process in procfs::pids()?
            .filter(|it| !self.daemon.is_ours(*it) && !holders::shares_descriptors(self.daemon.pid(), *it))
        {
            let namespace = ProcDir::process(process).link("ns/pid");
            let is_program = namespace.is_ok_and(|it| it.as_os_str().as_bytes() == nest.as_bytes());
            if !is_program && !may_have_writers {
                continue;
            }
            match find_use(process, is_program, files.clone(), may_have_writers.then_some(&devices)) {
                Answer::None => {}
                Answer::Found(all) => all.iter().try_for_each(blame)?,
                Answer::Unknown => stalled = Some(process),
            }
        }
        let may_be_mapped = |(_, file): (FileId, OwnedFd)| holders::is_mapped(file.as_fd()) != Some(false);
        match stalled.filter(|_| self.regular_files(inventory).any(may_be_mapped)) {
            Some(process) => busy(format!(
                "PID {process} on the machine may map its files, and its memory does not answer"
            )),
            None => Ok(()),
        }
    }

    /// Holds up new writers, and then checks for old ones. [`Outsiders::confirm`] must follow.
    ///
    /// `is_undisturbed` tells whether no other process has closed a writable file since the last [`Outsiders::check`].
    pub fn fence(&self, server: &Server, is_undisturbed: impl FnOnce() -> bool) -> io::Result<Fence> {
        let (blocker, mut blocked) = (OpenBlocker::start(Access::Write, self.daemon.clone())?, Ok(()));
        let inventory = self.tree.scan(|directory| {
            if blocked.is_ok() {
                blocked = blocker.block_entries(directory);
            }
            Ok(true)
        })?;
        if let Err(error) = blocked {
            tracing::warn!(%error, "a process outside the nest can open a file just as its volume leaves");
        }
        let (own, mut is_counted) = (server.table.descriptors(|_| true), true);
        let is_doubtful = |(id, file): &(FileId, OwnedFd)| {
            let others = || holders::count(file.as_fd(), Access::Write, own.get(id).map_or(&[], Vec::as_slice));
            let all = holders::descriptions(file.as_fd(), Access::Write);
            is_counted &= all.is_some();
            all.is_some_and(|all| all > 0) && others().is_none_or(|it| it.descriptions > 0)
        };
        let doubtful = Vec::from_iter(self.regular_files(&inventory).filter(is_doubtful));
        // The counts miss only a mapping on overlayfs whose descriptor is closed. The kernel reports a close before it lowers
        // the count, so the events come second.
        let may_have_writers =
            !(is_counted && doubtful.is_empty() && inventory.linked_outside().is_empty() && is_undisturbed());
        tracing::debug!(
            doubtful = doubtful.len(),
            may_have_writers,
            "the writers of a volume are counted"
        );
        self.search(&inventory, may_have_writers)?;
        Ok(Fence { blocker, doubtful })
    }

    /// Fails for a writer that /proc has not shown. The server's calls must be held, so that it opens no file meanwhile.
    pub fn confirm(&self, server: &Server, fence: &mut Fence) -> io::Result<()> {
        if fence.doubtful.is_empty() {
            return Ok(());
        }
        let files: HashSet<FileId> = fence.doubtful.iter().map(|it| it.0).collect();
        let mut own = server.table.descriptors(|it| files.contains(&it));
        let inquiry = Inquiry::new(files, Access::Write, &[self.daemon.pid()]);
        for (id, file) in fence.doubtful.drain(..) {
            if inquiry.ask(file.as_fd(), own.remove(&id).unwrap_or_default(), &|| {
                fence.blocker.waiting(id)
            }) != Answer::None
            {
                let path = std::fs::read_link(dunlin_files::local::link_of(&file))?;
                return busy(format!(
                    "{} has a writer that /proc does not show, such as a descriptor in flight or a loop device",
                    path.display()
                ));
            }
        }
        Ok(())
    }

    /// Each with O_PATH.
    fn regular_files(&self, inventory: &Inventory) -> impl Iterator<Item = (FileId, OwnedFd)> {
        inventory.names.iter().filter_map(|(spot, file)| match spot {
            Spot::Named(path) if inventory.files[file].shape == Shape::Regular => {
                let (opened, stat) = self.tree.open(path).ok()?;
                let Inode(device, number) = Inode::of(&stat);
                Some(((device, number), opened))
            }
            Spot::Named(_) | Spot::Spare(_) => None,
        })
    }
}

/// It reads the mappings only if it gets the `devices` of the files.
fn find_use(process: i32, is_program: bool, files: Arc<HashSet<FileId>>, devices: Option<&HashSet<u64>>) -> Answer {
    let (mut thread, access) = (process, if is_program { Access::Any } else { Access::Write });
    for descriptor in holders::descriptors(process) {
        if files.contains(&descriptor.file) && (is_program || descriptor.has(access)) {
            return Answer::Found(vec![descriptor.holder()]);
        }
        if is_program && watched_by(&descriptor).iter().any(|it| files.contains(it)) {
            return Answer::Found(vec![descriptor.holder()]);
        }
        thread = descriptor.thread;
    }
    let mut links = ["cwd", "root"].into_iter().map(|it| ProcDir::process(thread).path(it));
    // A surrogate keeps the directories of its process, and never uses them.
    if is_program
        && let Some(link) = links.find(|link| holders::identify(link).is_some_and(|it| files.contains(&it)))
        && !dunlin_sys::surrogate::is_one(thread)
    {
        return Answer::Found(vec![Holder { process, link }]);
    }
    let Some(devices) = devices else { return Answer::None };
    let (wanted, devices) = (files.clone(), devices.clone());
    let is_wanted = move |inode| devices.iter().any(|it| wanted.contains(&(*it, inode)));
    match may_map(process, is_wanted) {
        Some(true) => holders::mapping(process, access, move |it| files.contains(&it)),
        Some(false) => Answer::None,
        None => Answer::Unknown,
    }
}

/// One read saves a stat(2) of each mapping. Only the inode numbers count, because Btrfs shows other devices there. `None`
/// if the memory does not answer.
fn may_map(process: i32, is_wanted: impl Fn(u64) -> bool + Send + 'static) -> Option<bool> {
    if ProcDir::process(process).link("exe").is_err() {
        return Some(true);
    }
    let look = move || {
        let all = procfs::maps::parse(&ProcDir::process(process).bytes("maps").unwrap_or_default()).unwrap_or_default();
        all.is_empty() || all.iter().any(|it| is_wanted(it.inode))
    };
    READ_MAPS.run(Subject::Process(process), look).ok()
}

/// Fails unless the holder has closed its file meanwhile.
fn blame(Holder { process, link }: &Holder) -> io::Result<()> {
    let Ok(file) = std::fs::read_link(link) else {
        return Ok(());
    };
    let name = ProcDir::process(*process).text("comm").unwrap_or_default();
    busy(format!(
        "{} (PID {process} on the machine) uses {} directly",
        name.trim_end(),
        file.display()
    ))
}

fn busy(why: String) -> io::Result<()> {
    Err(io::Error::new(io::ErrorKind::ResourceBusy, why))
}
