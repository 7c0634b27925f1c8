//! Waits until the requests that the kernel has queued have reached their handlers.
//!
//! Before Linux 6.16, FUSE writes back a copy of a dirty page. The page itself is clean at once, so an invalidation does not
//! wait for a write that the kernel has begun earlier.

use dunlin_sys::procfs::ProcDir;
use rustix::event::PollFlags;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

const PAUSE: Duration = Duration::from_micros(50);

static WRITES_COPIES: LazyLock<bool> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let numbers = release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    numbers.lt([6, 16])
});

pub(super) struct Inbox {
    pub device: Arc<OwnedFd>,
    /// The TIDs of the threads that read the device, among those of other views.
    readers: OnceLock<Vec<i32>>,
    arriving: AtomicUsize,
}

impl Inbox {
    pub fn new(device: OwnedFd) -> Inbox {
        Inbox {
            device: device.into(),
            readers: OnceLock::new(),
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

    pub fn await_queued(&self) {
        if !*WRITES_COPIES {
            return;
        }
        let own = std::process::id() as i32;
        let readers = self.readers.get_or_init(|| {
            let is_reader = |tid: &i32| {
                ProcDir::thread(own, *tid)
                    .text("comm")
                    .is_ok_and(|it| it.starts_with("fuser-"))
            };
            ProcDir::own()
                .threads()
                .into_iter()
                .flatten()
                .filter(is_reader)
                .collect()
        });
        let ready = || dunlin_sys::socket::readiness(self.device.as_fd());
        pause_while(|| ready().is_ok_and(|it| it as u16 & PollFlags::IN.bits() != 0));
        // A reader that sleeps has no request, or is in its handler.
        let this = rustix::thread::gettid().as_raw_nonzero().get();
        for reader in readers.iter().filter(|tid| **tid != this) {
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
