//! Makes init keep a copy of every userfaultfd(2).
//!
//! If the last copy is closed while pages are on other nodes, the program silently reads zeros there. So init has a
//! copy of each userfaultfd, and of the journal of its address space, until the pager does not need them any more. If
//! the daemon dies, the program waits at the next missing page until a new daemon serves it. Each address space has one
//! record, whichever daemon serves it.

use dunlin_nest::{Nest, Record, store};
use dunlin_pager::spaces::{Finish, Observer, SpaceHandle, SpaceId};
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Mutex;

/// Makes init keep the userfaultfds of one process and of those forked from it.
pub struct SecondHand {
    nest: Nest,
    root: String,
    labels: Mutex<BTreeMap<SpaceId, String>>,
}

/// The record that init keeps with the descriptors.
#[derive(Debug, Serialize, Deserialize)]
struct Beside {
    /// The process's PID in the nest and on the machine. Not known for a child that was forked while pages were
    /// missing.
    process: Option<(Pid, i32)>,
}

impl Record for Beside {
    const KIND: &'static str = "uffd";
    const VERSION: u16 = 3;
}

// The test of stored forms needs the literal above.
const _: () = assert!(matches!(store::PAGING_KIND.as_bytes(), b"uffd"));

/// What init keeps of one address space.
pub struct Kept {
    /// The key of the record.
    pub label: String,
    /// The process's PID in the nest and on the machine, if it is known.
    pub process: Option<(Pid, i32)>,
    /// The userfaultfd.
    pub uffd: OwnedFd,
    /// The memfd of its journal.
    pub journal: OwnedFd,
}

impl SecondHand {
    /// For a process that is arriving.
    pub fn new(nest: Nest) -> SecondHand {
        SecondHand {
            nest,
            root: format!("{:016x}", dunlin_sys::random()),
            labels: Mutex::default(),
        }
    }

    /// For a process, and those forked from it, that an earlier daemon has served. `spaces` are their address spaces,
    /// with the keys of their records.
    pub fn again(nest: Nest, spaces: impl IntoIterator<Item = (SpaceId, String)>) -> SecondHand {
        let labels: BTreeMap<SpaceId, String> = spaces.into_iter().collect();
        let root = labels.values().next().map_or("", |label| family_of(label)).to_owned();
        SecondHand {
            nest,
            root,
            labels: Mutex::new(labels),
        }
    }

    /// Gives init copies of the descriptors of an arriving process. Must be called before the process runs. Processes that
    /// share memory have one `SecondHand`.
    pub fn keep(
        &self,
        space: SpaceId,
        process: (Pid, i32),
        uffd: BorrowedFd<'_>,
        journal: impl AsFd,
    ) -> io::Result<()> {
        let mut labels = lock(&self.labels);
        let label = match labels.is_empty() {
            true => self.root.clone(),
            false => self.new_label(),
        };
        labels.insert(space, label.clone());
        drop(labels);
        self.store(&label, Some(process), uffd, journal.as_fd())
    }

    fn new_label(&self) -> String {
        format!("{}/{:016x}", self.root, dunlin_sys::random())
    }

    fn store(
        &self,
        label: &str,
        process: Option<(Pid, i32)>,
        uffd: BorrowedFd<'_>,
        journal: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let fds = [uffd, journal];
        self.nest.shelf().keep_soon(label, &Beside { process }, &fds)
    }

    fn forget(&self, space: SpaceId) {
        if let Some(label) = lock(&self.labels).remove(&space)
            && let Err(error) = self.nest.shelf::<Beside>().forget(label)
        {
            tracing::error!(%error, "init did not give up its copy of a userfaultfd");
        }
    }
}

impl Observer for SecondHand {
    fn forked(&self, _: SpaceId, child: &SpaceHandle, uffd: BorrowedFd<'_>, journal: BorrowedFd<'_>) {
        let label = self.new_label();
        if let Err(error) = self.store(&label, None, uffd, journal) {
            tracing::error!(%error, "init could not take a copy of a userfaultfd");
        }
        lock(&self.labels).insert(child.id(), label);
    }

    fn finished(&self, space: SpaceId, how: Finish) {
        match how {
            Finish::Drained | Finish::Gone => self.forget(space),
            // The process is frozen, and may have to continue on this node.
            Finish::Withdrawn => {}
        }
    }

    fn let_go(&self, space: SpaceId) {
        self.forget(space);
    }

    fn renamed(&self, old: SpaceId, new: SpaceId, uffd: BorrowedFd<'_>, journal: BorrowedFd<'_>) {
        let Some(label) = lock(&self.labels).remove(&old) else {
            return;
        };
        let beside = self.nest.shelf::<Beside>().get(&label).ok().flatten();
        let process = beside.and_then(|entry| entry.record.process);
        if let Err(error) = self.store(&label, process, uffd, journal) {
            tracing::error!(%error, "init could not take a copy of a userfaultfd again");
        }
        lock(&self.labels).insert(new, label);
    }
}

/// All address spaces that init keeps. Those of a process and of its forked children are grouped.
pub fn kept(nest: &Nest) -> io::Result<Vec<Vec<Kept>>> {
    let shelf = nest.shelf::<Beside>();
    let mut families: BTreeMap<String, Vec<Kept>> = BTreeMap::new();
    for entry in shelf.all()? {
        let [uffd, journal] = match <[OwnedFd; 2]>::try_from(entry.fds) {
            Ok(both) => both,
            Err(fds) => {
                let kept = store::Kept {
                    fds,
                    ..Default::default()
                };
                shelf.set_aside(entry.key, kept, "it is no address space")?;
                continue;
            }
        };
        families
            .entry(family_of(&entry.key).to_owned())
            .or_default()
            .push(Kept {
                label: entry.key,
                process: entry.record.process,
                uffd,
                journal,
            });
    }
    Ok(families.into_values().collect())
}

/// Closes init's copies for an address space whose process has not run.
pub fn discard(nest: &Nest, label: &str) -> io::Result<()> {
    nest.shelf::<Beside>().forget(label)
}

/// The part of a key that a process shares with its forked children.
fn family_of(label: &str) -> &str {
    label.split_once('/').map_or(label, |(family, _)| family)
}
