//! Notices what the processes of this node write to files that clients have mapped. Those processes take no turns.
//!
//! inotify(7) does not name the writer. So the events during a call of a client count as that call's.

use super::blocker::locate;
use super::link_of;
use super::table::stat_of;
use super::turns::ClientInode;
use crate::reactor;
use dunlin_files::local::Inode;
use dunlin_sys::mutex::lock;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Result;
use std::collections::{BTreeSet, HashMap};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// The least time between two reports of one file, and between two looks at the events.
const PAUSE: Duration = Duration::from_millis(10);

pub(super) struct NativeWrites {
    /// It hears of a written file, with its size. It may wait.
    report: Box<dyn Fn(Inode, u64) + Send + Sync>,
    inotify: OnceLock<Result<Arc<OwnedFd>>>,
    files: Mutex<HashMap<Inode, Watched>>,
}

struct Watched {
    /// With O_PATH.
    file: OwnedFd,
    watch: i32,
    mappers: BTreeSet<ClientInode>,
    /// How many calls of clients are changing it.
    calls: usize,
    is_written: bool,
    has_reporter: bool,
}

impl NativeWrites {
    pub fn new(report: impl Fn(Inode, u64) + Send + Sync + 'static) -> Arc<NativeWrites> {
        Arc::new(NativeWrites {
            report: Box::new(report),
            inotify: OnceLock::new(),
            files: Mutex::default(),
        })
    }

    /// Must precede the party's first page.
    pub fn watch(self: &Arc<Self>, id: Inode, party: ClientInode, file: &OwnedFd) -> Result<()> {
        let inotify = self.inotify.get_or_init(|| {
            let inotify = Arc::new(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?);
            self.clone().listen(inotify.clone());
            Ok(inotify)
        });
        let mut files = lock(&self.files);
        if let Some(known) = files.get_mut(&id) {
            known.mappers.insert(party);
            return Ok(());
        }
        let watched = Watched {
            file: locate(file)?,
            watch: inotify::add_watch(inotify.clone()?, link_of(file), WatchFlags::MODIFY)?,
            mappers: BTreeSet::from([party]),
            calls: 0,
            is_written: false,
            has_reporter: false,
        };
        files.insert(id, watched);
        Ok(())
    }

    /// A watch ends with its last party.
    pub fn leave(&self, is_one: impl Fn(ClientInode) -> bool) {
        lock(&self.files).retain(|_, watched| {
            watched.mappers.retain(|party| !is_one(*party));
            if let (true, Some(Ok(inotify))) = (watched.mappers.is_empty(), self.inotify.get()) {
                let _ = inotify::remove_watch(inotify, watched.watch);
            }
            !watched.mappers.is_empty()
        });
    }

    /// Carries out a call of a client that changes a file.
    pub fn overlook<T>(self: &Arc<Self>, id: Inode, call: impl FnOnce() -> T) -> T {
        let count = |change: fn(usize) -> usize| {
            let mut files = lock(&self.files);
            files.contains_key(&id).then(|| self.collect(&mut files))?;
            files.get_mut(&id).map(|it| it.calls = change(it.calls))
        };
        let (counted, result) = (count(|calls| calls + 1), call());
        counted.and_then(|()| count(|calls| calls.saturating_sub(1)));
        result
    }

    fn listen(self: Arc<Self>, inotify: Arc<OwnedFd>) {
        reactor::on_input(inotify, "native writes", move |inotify| {
            self.collect(&mut lock(&self.files));
            std::thread::sleep(PAUSE);
            self.listen(inotify);
        });
    }

    fn collect(self: &Arc<Self>, files: &mut HashMap<Inode, Watched>) {
        /// A writer can keep the queue from becoming empty.
        const MOST_EVENTS: usize = 1 << 10;
        let Some(Ok(inotify)) = self.inotify.get() else { return };
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let (mut events, mut watches, mut has_overflowed) =
            (inotify::Reader::new(inotify, &mut buffer), BTreeSet::new(), false);
        for count in 1.. {
            let Ok(event) = events.next() else { break };
            has_overflowed |= event.events().contains(ReadFlags::QUEUE_OVERFLOW);
            watches.insert(event.wd());
            if count >= MOST_EVENTS && events.is_buffer_empty() {
                break;
            }
        }
        for (&id, watched) in files {
            watched.is_written |= has_overflowed || watched.calls == 0 && watches.contains(&watched.watch);
            if watched.is_written && !std::mem::replace(&mut watched.has_reporter, true) {
                let this = self.clone();
                reactor::now("native writes", move || this.keep_reporting(id));
            }
        }
    }

    fn keep_reporting(&self, id: Inode) {
        let next = || {
            let mut files = lock(&self.files);
            let watched = files.get_mut(&id)?;
            watched.has_reporter = std::mem::take(&mut watched.is_written);
            watched.has_reporter.then(|| watched.file.try_clone())
        };
        while let Some(file) = next() {
            let stat = file.ok().and_then(|it| stat_of(&it).ok());
            (self.report)(id, stat.map_or(0, |it| it.stx_size));
            std::thread::sleep(PAUSE);
        }
    }
}
