//! Notices what the processes of this node do with files that clients have mapped. Those processes take no turns.
//!
//! inotify(7) does not name the caller. So the events during a call of a client count as that call's.

use super::blocker::{identify, locate};
use super::link_of;
use super::table::{Table, stat_of};
use super::turns::ClientInode;
use crate::reactor;
use dunlin_files::local::Inode;
use dunlin_sys::holders::{self, Access, Answer, Inquiry, Others};
use dunlin_sys::mutex::lock;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Result;
use std::collections::{BTreeSet, HashMap};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// The least time between two reports of one file, and between two looks at the events.
const PAUSE: Duration = Duration::from_millis(10);

pub(super) struct NativeCalls {
    /// It hears of a file that was read, or of a written one with its size. It may wait.
    report: Box<dyn Fn(Inode, Option<u64>) + Send + Sync>,
    inotify: OnceLock<Result<Arc<OwnedFd>>>,
    files: Mutex<HashMap<Inode, Watched>>,
}

struct Watched {
    /// With O_PATH.
    file: OwnedFd,
    watch: i32,
    mappers: BTreeSet<ClientInode>,
    /// How many calls of clients are reading it, and how many are changing it.
    calls: [usize; 2],
    /// Whether another process has written it since the last report. `None` if none has read it either.
    is_written: Option<bool>,
    has_reporter: bool,
}

/// Whether a process of this node can write a file that the service has `opened`. `None` if none has it open. The
/// kernel counts an open(2) before fanotify(7) holds it up.
pub(super) fn have_open(table: &Table, opened: &OwnedFd) -> Option<bool> {
    let identity = identify(opened).ok()?;
    let own = table.descriptors(|it| it == identity).remove(&identity)?;
    let has = |access| match holders::count(opened.as_fd(), access, &own) {
        Some(others) => others != Others::NONE,
        // A lockout has found no mapping that can write.
        None => {
            Inquiry::new([identity], access, &[])
                .without_mappings()
                .ask(opened.as_fd(), own.clone(), &|| 0)
                != Answer::None
        }
    };
    has(Access::Any).then(|| has(Access::Write))
}

impl NativeCalls {
    pub fn new(report: impl Fn(Inode, Option<u64>) + Send + Sync + 'static) -> Arc<NativeCalls> {
        Arc::new(NativeCalls {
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
            watch: inotify::add_watch(inotify.clone()?, link_of(file), WatchFlags::ACCESS | WatchFlags::MODIFY)?,
            mappers: BTreeSet::from([party]),
            calls: [0; 2],
            is_written: None,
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

    /// Carries out a call of a client that reads or changes a file.
    pub fn overlook<T>(self: &Arc<Self>, id: Inode, writes: bool, call: impl FnOnce() -> T) -> T {
        let count = |change: fn(usize) -> usize| {
            let mut files = lock(&self.files);
            files.contains_key(&id).then(|| self.collect(&mut files))?;
            let calls = &mut files.get_mut(&id)?.calls[usize::from(writes)];
            *calls = change(*calls);
            Some(())
        };
        let (counted, result) = (count(|calls| calls + 1), call());
        counted.and_then(|()| count(|calls| calls.saturating_sub(1)));
        result
    }

    fn listen(self: Arc<Self>, inotify: Arc<OwnedFd>) {
        reactor::on_input(inotify, "native calls", move |inotify| {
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
            watches.insert((event.wd(), event.events().contains(ReadFlags::MODIFY)));
            if count >= MOST_EVENTS && events.is_buffer_empty() {
                break;
            }
        }
        for (&id, watched) in files {
            let is_native = |writes: &bool| {
                has_overflowed
                    || watched.calls[usize::from(*writes)] == 0 && watches.contains(&(watched.watch, *writes))
            };
            watched.is_written = watched.is_written.max([true, false].into_iter().find(is_native));
            if watched.is_written.is_some() && !std::mem::replace(&mut watched.has_reporter, true) {
                let this = self.clone();
                reactor::now("native calls", move || this.keep_reporting(id));
            }
        }
    }

    fn keep_reporting(&self, id: Inode) {
        let next = || {
            let mut files = lock(&self.files);
            let watched = files.get_mut(&id)?;
            watched.has_reporter = watched.is_written.is_some();
            Some(watched.is_written.take()?.then(|| watched.file.try_clone()))
        };
        while let Some(written) = next() {
            let stat = written.map(|file| file.ok().and_then(|it| stat_of(&it).ok()));
            (self.report)(id, stat.map(|it| it.map_or(0, |it| it.stx_size)));
            std::thread::sleep(PAUSE);
        }
    }
}
