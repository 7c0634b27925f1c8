//! Waits until the requests that the kernel has queued have reached their handlers.
//!
//! Before Linux 6.16, FUSE writes back a copy of a dirty page. The page itself is clean at once, so an invalidation does not
//! wait for a write that the kernel has begun earlier.

use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use rustix::event::PollFlags;
use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

/// The thread that starts the readers. They have its name until they run, and then "fuser-N".
pub(super) const SESSION_THREAD: &str = "fuser";
const PAUSE: Duration = Duration::from_micros(50);

static WRITES_COPIES: LazyLock<bool> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let numbers = release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    numbers.lt([6, 16])
});

pub(super) struct Inbox {
    pub device: Arc<OwnedFd>,
    /// By TID: whether a thread reads this device, or that of another view.
    is_reader: Mutex<HashMap<i32, bool>>,
    arriving: AtomicUsize,
}

impl Inbox {
    pub fn new(device: OwnedFd) -> Inbox {
        Inbox {
            device: device.into(),
            is_reader: Mutex::default(),
            arriving: AtomicUsize::new(0),
        }
    }

    /// Runs the step by which a handler notes its request. The handler must not have slept yet.
    pub fn arrive<T>(&self, note: impl FnOnce() -> T) -> T {
        self.arriving.fetch_add(1, Ordering::SeqCst);
        let noted = note();
        self.arriving.fetch_sub(1, Ordering::SeqCst);
        noted
    }

    /// New readers are about to start. They may get the TIDs of threads that have ended.
    pub fn forget_readers(&self) {
        lock(&self.is_reader).clear();
    }

    fn readers(&self, own: i32) -> Vec<i32> {
        // A listing can skip a thread if another one ends meanwhile.
        let all: HashSet<i32> = (0..2)
            .flat_map(|_| ProcDir::own().threads().unwrap_or_default())
            .collect();
        let has_name = |tid: &i32| {
            ProcDir::thread(own, *tid)
                .text("comm")
                .is_ok_and(|it| it.starts_with(SESSION_THREAD))
        };
        let mut known = lock(&self.is_reader);
        known.retain(|tid, _| all.contains(tid));
        all.into_iter()
            .filter(|tid| *known.entry(*tid).or_insert_with_key(has_name))
            .collect()
    }

    pub fn await_queued(&self) {
        if !*WRITES_COPIES {
            return;
        }
        let own = std::process::id() as i32;
        let ready = || dunlin_sys::socket::readiness(self.device.as_fd());
        pause_while(|| ready().is_ok_and(|it| it as u16 & PollFlags::IN.bits() != 0));
        // A reader that sleeps has no request, or is in its handler.
        let this = rustix::thread::gettid().as_raw_nonzero().get();
        for reader in self.readers(own).iter().filter(|tid| **tid != this) {
            pause_while(|| matches!(ProcDir::thread(own, *reader).state(), Ok(Some('R'))));
        }
        pause_while(|| self.arriving.load(Ordering::SeqCst) > 0);
    }
}

fn pause_while(holds: impl Fn() -> bool) {
    while holds() {
        std::thread::sleep(PAUSE);
    }
}
