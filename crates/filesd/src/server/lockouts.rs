//! Keeps this node's processes from a file that clients map for writing. Nobody can recall the pages of their mappings.
//!
//! A client joins the file's *lockout* before its first oplock for writing. That is refused while a process here can map the file
//! for writing. While the lockout lasts, an open(2) here with O_RDWR waits. For a program, the daemon ends
//! that wait with a descriptor of a view, through which it takes turns too. Any other open(2) only waits until the clients have
//! written their pages back, and so does each read of its descriptor.

use super::blocker::{OpenBlocker, identify, locate};
use super::link_of;
use super::table::{OpenFile, Table};
use super::turns::ClientInode;
use crate::daemon::Daemon;
use dunlin_files::control::Wish;
use dunlin_files::errno;
use dunlin_files::local::Inode;
use dunlin_sys::holders::{self, Access, Answer, FileId, Inquiry, Others};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{self, ProcDir};
use dunlin_sys::stall::{Subject, Task};
use rustix::io::{Errno, Result};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

/// It needs the lock of an address space, whose holder may wait for a page.
const READ_MAPS: Task = Task::per_call("mappings", Duration::from_secs(2));
/// How long a thread waits before the daemon hears of it, and between two reminders. A lockout outlasts its reason for a moment.
const WISH_AFTER: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

pub(super) struct Lockouts {
    this: Weak<Lockouts>,
    daemon: Arc<Daemon>,
    /// Has the clients write back their pages of a file.
    write_back: Arc<dyn Fn(Inode) + Send + Sync>,
    blocker: OnceLock<io::Result<OpenBlocker>>,
    lockouts: Mutex<HashMap<FileId, Lockout>>,
    /// The process that was last in the way of a lockout. A client asks again and again.
    suspect: AtomicI32,
}

struct Lockout {
    /// Each with whether it has searched the processes of this node.
    parties: BTreeMap<ClientInode, bool>,
    /// How many processes have come home with the file mapped, or open with O_RDWR.
    arrivals: u64,
    directory: Option<PathBuf>,
    is_of_volume: bool,
    /// With O_PATH.
    file: OwnedFd,
}

impl Lockouts {
    pub fn new(daemon: Arc<Daemon>, write_back: impl Fn(Inode) + Send + Sync + 'static) -> Arc<Lockouts> {
        Arc::new_cyclic(|this| Lockouts {
            this: this.clone(),
            daemon,
            write_back: Arc::new(write_back),
            blocker: OnceLock::new(),
            lockouts: Mutex::default(),
            suspect: AtomicI32::new(0),
        })
    }

    /// Fails with EBUSY if the party must wait. `opened` is its opening of the file.
    pub fn join(&self, table: &Table, party: ClientInode, opened: &OwnedFd) -> Result<()> {
        let identity = identify(opened)?;
        if lock(&self.lockouts)
            .get(&identity)
            .and_then(|it| it.parties.get(&party))
            == Some(&true)
        {
            return Ok(());
        }
        let is_in_the_way = can_map(self.suspect.load(Ordering::Relaxed), identity);
        let arrivals = (!is_in_the_way)
            .then(|| self.begin(table, identity, party, opened))
            .transpose()?;
        if is_in_the_way || self.may_have_mapper(table, identity, opened) {
            self.leave(|it| it == party);
            return Err(Errno::BUSY);
        }
        let mut lockouts = lock(&self.lockouts);
        let lockout = lockouts.get_mut(&identity).filter(|it| Some(it.arrivals) == arrivals);
        *lockout.and_then(|it| it.parties.get_mut(&party)).ok_or(Errno::BUSY)? = true;
        Ok(())
    }

    /// A process has come here that can map the file, from the node of the holder `from`. That holder has to search again.
    /// Returns whether there is a lockout. Fails with EBUSY if another holder has joined it.
    pub fn doubt(&self, file: &OwnedFd, from: Option<u64>) -> Result<bool> {
        let (identity, mut lockouts) = (identify(file)?, lock(&self.lockouts));
        let Some(lockout) = lockouts.get_mut(&identity) else {
            return Ok(false);
        };
        if lockout.parties.keys().any(|party| Some(party.0) != from) {
            return Err(Errno::BUSY);
        }
        lockout.arrivals += 1;
        lockout
            .parties
            .values_mut()
            .for_each(|has_searched| *has_searched = false);
        Ok(true)
    }

    /// The nodes whose lockouts a holder has joined.
    pub fn nodes_of(&self, holder: u64) -> Vec<u64> {
        let lockouts = lock(&self.lockouts);
        let all = lockouts.values().flat_map(|it| it.parties.keys());
        all.filter(|party| party.0 == holder).map(|party| party.1).collect()
    }

    pub fn has_any(&self) -> bool {
        lock(&self.lockouts).values().any(|it| !it.is_of_volume)
    }

    /// Whether a file in the same directory has a lockout.
    pub fn has_one_beside(&self, file: &OwnedFd) -> bool {
        let (lockouts, directory) = (lock(&self.lockouts), std::cell::LazyCell::new(|| directory_of(file)));
        lockouts.values().any(|it| it.directory == *directory)
    }

    /// A lockout ends with its last party.
    pub fn leave(&self, is_one: impl Fn(ClientInode) -> bool) {
        lock(&self.lockouts).retain(|identity, lockout| {
            lockout.parties.retain(|party, _| !is_one(*party));
            if let (true, Some(Ok(blocker))) = (lockout.parties.is_empty(), self.blocker.get()) {
                blocker.unblock(*identity, &lockout.file);
            }
            !lockout.parties.is_empty()
        });
    }

    /// The file for which a thread waits (O_PATH). EAGAIN unless it is sure that no process here has it mapped without a view.
    pub fn awaited_by(&self, thread: i32) -> Result<OwnedFd> {
        let file = self.blocker().and_then(|it| it.awaited_by(thread)).ok_or(Errno::SRCH)?;
        let is_firm = |it: &&Lockout| !it.is_of_volume && it.parties.values().any(|has_searched| *has_searched);
        let lockouts = lock(&self.lockouts);
        lockouts
            .get(&file)
            .filter(is_firm)
            .ok_or(Errno::AGAIN)?
            .file
            .try_clone()
            .map_err(errno)
    }

    pub fn deny(&self, thread: i32) -> Result<()> {
        self.blocker()
            .is_some_and(|it| it.deny(thread))
            .then_some(())
            .ok_or(Errno::SRCH)
    }

    fn wish_later(this: Weak<Lockouts>, thread: i32, pause: Duration) {
        crate::reactor::after(pause, "opener", move || {
            let Some(lockouts) = this.upgrade() else { return };
            match lockouts.awaited_by(thread) {
                Err(Errno::SRCH) => return,
                Err(_) => {}
                Ok(_) => _ = lockouts.daemon.wish(Wish::Opener(thread)),
            }
            Lockouts::wish_later(this, thread, WISH_AFTER.1.min(pause * 2));
        });
    }

    /// Returns the lockout's count of arrivals.
    fn begin(&self, table: &Table, identity: FileId, party: ClientInode, opened: &OwnedFd) -> Result<u64> {
        let (file, blocker, mut lockouts) = (locate(opened)?, self.blocker(), lock(&self.lockouts));
        if blocker.is_some_and(|it| it.has_admitted(identity)) {
            return Err(Errno::BUSY);
        }
        let lockout = lockouts.entry(identity).or_insert_with(|| {
            let block = |it: &OpenBlocker| match table.is_of_file_root() {
                true => it.block_with_reads(&file),
                false => it.block(&file),
            };
            if blocker.is_none_or(|it| block(it).is_err()) {
                tracing::warn!(
                    "without fanotify, programs here can map a file that another node has mapped for writing"
                );
            }
            Lockout {
                parties: BTreeMap::new(),
                arrivals: 0,
                directory: directory_of(&file),
                is_of_volume: !table.is_of_file_root(),
                file,
            }
        });
        lockout.parties.insert(party, false);
        Ok(lockout.arrivals)
    }

    fn may_have_mapper(&self, table: &Table, identity: FileId, opened: &OwnedFd) -> bool {
        let own = table
            .descriptors(|it| it == identity)
            .remove(&identity)
            .unwrap_or_default();
        // A descriptor in flight to a program here is only a further reference. So is a call, but the client asks again.
        let is_reclaimed =
            |it: &OpenFile| it.was_reclaimed.load(Ordering::SeqCst) && identify(&it.file) == Ok(identity);
        if table.all_openings().iter().any(|(_, it, _)| is_reclaimed(it))
            && holders::count(opened.as_fd(), Access::ReadWrite, &own).is_some_and(|it| it.references > 0)
        {
            return true;
        }
        // On overlayfs, the counts rule out descriptors but not mappings. A mapping is made before its descriptor is closed,
        // so the mappings come second.
        if holders::is_mapped(opened.as_fd()).is_none()
            && holders::count(opened.as_fd(), Access::ReadWrite, &own) == Some(Others::NONE)
            && procfs::pids().is_ok_and(|mut all| !all.any(|process| may_share(process, identity)))
        {
            return false;
        }
        let waiting = || self.blocker().map_or(0, |it| it.waiting(identity));
        let answer =
            Inquiry::new([identity], Access::ReadWrite, &[self.daemon.pid()]).ask(opened.as_fd(), own, &waiting);
        if let Answer::Found(all) = &answer {
            self.suspect
                .store(all.first().map_or(0, |it| it.process), Ordering::Relaxed);
        }
        answer != Answer::None
    }

    fn blocker(&self) -> Option<&OpenBlocker> {
        let this = self.this.clone();
        let on_wait = move |_, thread| Lockouts::wish_later(this.clone(), thread, WISH_AFTER.0);
        let start = || {
            let blocker = OpenBlocker::start_with(Access::ReadWrite, self.daemon.clone(), on_wait)?;
            blocker.before_others(self.write_back.clone());
            Ok(blocker)
        };
        self.blocker.get_or_init(start).as_ref().ok()
    }
}

fn directory_of(file: &OwnedFd) -> Option<PathBuf> {
    Some(std::fs::read_link(link_of(file)).ok()?.parent()?.to_owned())
}

/// Whether a process may write a file through a mapping. Only a shared one can, and few are. So the others are not looked up.
fn may_share(process: i32, file: FileId) -> bool {
    let has_none = move || {
        let dir = ProcDir::process(process);
        let maps = dir.bytes("maps").unwrap_or_default();
        let is_harmless = |line: &[u8]| {
            let mut words = line.split(|byte| *byte == b' ');
            let range = String::from_utf8_lossy(words.next().unwrap_or_default());
            words.next().is_none_or(|rights| rights.ends_with(b"p"))
                || holders::identify(dir.path(&format!("map_files/{range}"))).is_some_and(|it| it != file)
        };
        !maps.is_empty() && maps.split(|byte| *byte == b'\n').all(is_harmless)
    };
    // A thread of the kernel has no program, and is not worth a worker.
    let has_program = ProcDir::process(process).link("exe").is_ok();
    match has_program.then(|| READ_MAPS.run(Subject::Process(process), has_none)) {
        Some(Ok(true)) => false,
        Some(Err(_)) => true,
        Some(Ok(false)) | None => holders::mapping(process, Access::ReadWrite, move |it| it == file) != Answer::None,
    }
}

fn can_map(process: i32, file: FileId) -> bool {
    holders::descriptors_of([process], file).any(|it| it.has(Access::ReadWrite))
        || matches!(
            holders::mapping(process, Access::ReadWrite, move |it| it == file),
            Answer::Found(_)
        )
}
