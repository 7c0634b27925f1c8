//! [`Names`]: finds the shared memory of other nodes by name, and shows their files in /dev/shm.
//!
//! A *placeholder* has the name, size, owner and mode of its original, and no pages. Whoever opens it waits at the
//! [gate](super::gate) until it is a replica. If a program removes or renames it, the same is done to the original.
//!
//! Init keeps each placeholder open, so a later daemon sees what programs have done meanwhile. A placeholder is
//! [void](State::Void) whenever dunlin itself changes its name. So no daemon takes that for a removal.

mod changes;
mod listings;
pub mod lookup;

use self::listings::{ListedFile, Listings, Original};
use super::gate::{Gate, Waiter};
use super::nest_shm::{Name, NestShm, Opened};
use super::table::Table;
use dunlin_nest::{Entry, Nest, Record};
use dunlin_peers::Peers;
use dunlin_process::files::proc_fd;
use dunlin_process::memory::shared::Memory;
use dunlin_sys::mutex::lock;
use dunlin_sys::placeholder::{self, State};
use dunlin_sys::procfs::{ProcDir, status::Ids};
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::search::Searches;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FallocateFlags, Mode, inotify};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

/// The most placeholders of a node. Each takes a descriptor of the daemon and one of init.
const MAX_PLACEHOLDERS: usize = 2048;

/// A placeholder. Its descriptor is the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PlaceholderRecord {
    name: Vec<u8>,
    /// The files that it stands for. A segment has one on each of its nodes.
    originals: Vec<Original>,
}

impl Record for PlaceholderRecord {
    const KIND: &'static str = "shm-placeholder";
    const VERSION: u16 = 1;
}

#[derive(Clone)]
struct Placeholder {
    file: Arc<File>,
    record: PlaceholderRecord,
}

/// The names that this node shows for other nodes, and those that it has reserved.
pub(super) struct Names {
    nest: Nest,
    peers: Arc<Peers>,
    shm: Arc<NestShm>,
    table: Arc<Table>,
    gate: Arc<Gate>,
    pub(super) searches: Searches<Vec<u8>>,
    listings: Mutex<Listings>,
    placeholders: Mutex<BTreeMap<Memory, Placeholder>>,
    /// An inotify instance that tells early when a placeholder may have lost its name.
    changes: OnceLock<Option<OwnedFd>>,
    changing: Mutex<()>,
}

impl Names {
    /// Takes over the placeholders of an earlier daemon.
    pub(super) fn restore(tasks: &Tasks, shm: Arc<NestShm>, table: Arc<Table>, gate: Arc<Gate>) -> io::Result<Names> {
        let this = Names {
            nest: tasks.nest.clone(),
            peers: tasks.peers.clone(),
            shm,
            table,
            gate,
            searches: Searches::new(tasks.peers.own()),
            listings: Mutex::new(Listings::new()),
            placeholders: Mutex::default(),
            changes: OnceLock::new(),
            changing: Mutex::default(),
        };
        for Entry { record, mut fds, .. } in this.nest.shelf::<PlaceholderRecord>().all()? {
            this.insert(Arc::new(fds.pop().ok_or(io::ErrorKind::InvalidData)?.into()), record)?;
        }
        Ok(this)
    }

    /// The lock that is held while a segment or a placeholder is added, changed or removed.
    pub(super) fn changing(&self) -> MutexGuard<'_, ()> {
        lock(&self.changing)
    }

    fn insert(&self, file: Arc<File>, record: PlaceholderRecord) -> io::Result<()> {
        let start = || inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK).ok();
        if let Some(changes) = self.changes.get_or_init(start) {
            let _ = inotify::add_watch(
                changes,
                proc_fd(&file),
                inotify::WatchFlags::ATTRIB | inotify::WatchFlags::MOVE_SELF,
            );
        }
        lock(&self.placeholders).insert(Memory::of_file(&file.metadata()?), Placeholder { file, record });
        Ok(())
    }

    fn keep(&self, file: &Arc<File>, record: PlaceholderRecord) -> io::Result<()> {
        self.nest
            .shelf()
            .keep(file.metadata()?.ino(), &record, &[file.as_fd()])?;
        self.insert(file.clone(), record)
    }

    fn get(&self, memory: Memory) -> Option<Placeholder> {
        lock(&self.placeholders).get(&memory).cloned()
    }

    fn forget(&self, memory: Memory) -> io::Result<()> {
        let Some(one) = lock(&self.placeholders).remove(&memory) else {
            return Ok(());
        };
        self.nest
            .shelf::<PlaceholderRecord>()
            .forget(one.file.metadata()?.ino())
    }

    /// Makes a file no placeholder any more, if it is one.
    pub(super) fn release_placeholder(&self, memory: Memory, file: &File) -> io::Result<()> {
        if placeholder::is(file) {
            placeholder::clear(file)?;
        }
        self.forget(memory)
    }

    /// Sleeps until a placeholder may have changed, or for `time`.
    fn await_change(&self, time: Duration) {
        let Some(Some(changes)) = self.changes.get() else {
            return std::thread::sleep(time);
        };
        let _ = poll(
            &mut [PollFd::new(changes, PollFlags::IN)],
            time.try_into().ok().as_ref(),
        );
        let _ = rustix::io::read(changes, &mut [0u8; 64 << 10]);
    }

    /// The name of a placeholder, if it still has the recorded one.
    fn intact(&self, memory: Memory, one: &Placeholder) -> Option<Name> {
        let (found, name) = self.shm.file(&one.record.name)?;
        (found == memory).then_some(name)
    }

    /// Makes the placeholders agree with the listings.
    fn update_placeholders(&self) {
        if !self.gate.blocks {
            return;
        }
        let present: Vec<Memory> = lock(&self.placeholders).keys().copied().collect();
        present
            .into_iter()
            .for_each(|memory| report(self.update_placeholder(memory)));
        let mut missing: BTreeSet<Vec<u8>> = lock(&self.listings).names().cloned().collect();
        for one in lock(&self.placeholders).values() {
            missing.remove(&one.record.name);
        }
        let room = MAX_PLACEHOLDERS.saturating_sub(lock(&self.placeholders).len());
        missing
            .iter()
            .take(room)
            .for_each(|name| report(self.make_placeholder(name)));
    }

    fn update_placeholder(&self, memory: Memory) -> io::Result<()> {
        let _changing = lock(&self.changing);
        let Some(one) = self.get(memory) else {
            return Ok(());
        };
        let (listings, name) = (lock(&self.listings), one.record.name.clone());
        let shown = self.intact(memory, &one);
        if shown.is_none() || listings.is_in_doubt(&name, &one.record.originals) {
            return Ok(());
        }
        match listings
            .find(&name)
            .filter(|_| placeholder::state(&one.file) == Some(State::Valid))
        {
            Some((listed, originals)) if shown == Some(listed.named(&name)) => {
                if originals != one.record.originals {
                    self.keep(&one.file, PlaceholderRecord { name, originals })?;
                }
                imitate(&one.file, &listed)
            }
            Some(_) | None => self.discard_placeholder(memory),
        }
    }

    fn make_placeholder(&self, name: &[u8]) -> io::Result<()> {
        let _changing = lock(&self.changing);
        let listings = lock(&self.listings);
        let Some((listed, originals)) = listings.find(name) else {
            return Ok(());
        };
        let is_here = listed.segment.is_some_and(|segment| self.table.get(segment).is_some());
        if is_here || listings.is_in_doubt(name, &[]) || self.shm.path(name).symlink_metadata().is_ok() {
            return Ok(());
        }
        let shown = listed.named(name);
        let file = Arc::new(self.gate.watch(self.shm.make(Some(&shown), listed.bytes)?)?.file);
        imitate(&file, &listed)?;
        placeholder::set(&file, State::Void)?;
        self.keep(
            &file,
            PlaceholderRecord {
                name: name.to_vec(),
                originals,
            },
        )?;
        self.shm.publish(name, &file)?;
        placeholder::set(&file, State::Valid)
    }

    /// Removes a placeholder, and leaves its original alone. The caller holds `changing`.
    pub(super) fn discard_placeholder(&self, memory: Memory) -> io::Result<()> {
        if let Some(one) = self.get(memory).filter(|one| placeholder::is(&one.file)) {
            placeholder::set(&one.file, State::Void)?;
            self.shm.remove(memory)?;
        }
        self.forget(memory)
    }

    /// Keeps placeholders away from a name for a moment. The caller holds `changing`.
    pub(super) fn free_name(&self, name: &[u8]) -> io::Result<()> {
        match self.shm.file(name) {
            Some(_) if !self.shm.is_placeholder(name) => return Ok(()),
            Some((memory, _)) => self
                .discard_placeholder(memory)
                .and_then(|()| self.shm.remove(memory))?,
            None => {}
        }
        lock(&self.listings).overrule(name);
        Ok(())
    }

    /// The memory for a new replica: its placeholder, or new memory. The kernel has checked the rights of waiting threads
    /// against the placeholder's owner and mode, so those must be right. The caller holds `changing`.
    pub(super) fn memory_for(&self, wanted: Option<&Name>, bytes: u64) -> io::Result<Opened> {
        let Some(Name::File { name, .. }) = wanted else {
            return self.shm.make(wanted, bytes);
        };
        if let Some((memory, _)) = self.shm.file(name).filter(|(_, shown)| Some(shown) == wanted)
            && let Some(one) = self.get(memory)
            && placeholder::state(&one.file) == Some(State::Valid)
        {
            one.file.set_len(bytes)?;
            return Ok(Opened {
                memory,
                file: one.file.try_clone()?,
                attachment: None,
            });
        }
        self.gate.watch(self.shm.make(wanted, bytes)?)
    }

    /// Makes a placeholder of a replica that ends, or removes its name if no other node lists that. The caller holds
    /// `changing`.
    pub(super) fn leave_placeholder(&self, memory: Memory, file: File) -> io::Result<()> {
        let Some(Name::File { name, .. }) = self.shm.name_of(memory).filter(|_| self.gate.blocks) else {
            return self.shm.remove(memory);
        };
        // Threads may be waiting at the gate. They must not take the file for an ordinary one.
        placeholder::set(&file, State::Void)?;
        let Some((_, originals)) = lock(&self.listings).find(&name) else {
            return self.shm.remove(memory);
        };
        let (bytes, file) = (file.metadata()?.len(), Arc::new(file));
        let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&file, how, 0, bytes + dunlin_sys::PAGE)?;
        self.keep(&file, PlaceholderRecord { name, originals })?;
        placeholder::set(&file, State::Valid)
    }

    /// Makes a new, empty file of a placeholder whose original is gone, for its owner's open(2) with O_CREAT.
    pub(super) fn create_over_placeholder(&self, waiter: &Waiter, mode: u32) -> io::Result<()> {
        let _changing = lock(&self.changing);
        let one = self.get(waiter.memory).ok_or(io::ErrorKind::NotFound)?;
        let status = ProcDir::process(waiter.access.tid).status()?;
        let rights = status.rights(Ids::FileSystem, false);
        if one.file.metadata()?.uid() != rights.user {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        one.file.set_len(0)?;
        std::os::unix::fs::fchown(&one.file, None, Some(rights.group))?;
        rustix::fs::fchmod(&one.file, Mode::from_raw_mode(mode & !status.umask & 0o777))?;
        self.release_placeholder(waiter.memory, &one.file)
    }
}

/// Gives a placeholder the size and the time of its original.
fn imitate(file: &File, listed: &ListedFile) -> io::Result<()> {
    let (meta, seconds) = (file.metadata()?, listed.modified_s.clamp(0, u32::MAX.into()));
    if (meta.len(), meta.mtime()) != (listed.bytes, seconds) {
        file.set_len(listed.bytes)?;
        file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds as u64))?;
    }
    Ok(())
}

fn report(done: io::Result<()>) {
    if let Err(error) = done {
        tracing::debug!(%error, "a placeholder in /dev/shm is out of date until the next try");
    }
}
