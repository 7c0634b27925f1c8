//! Makes the threads that sleep in futex(2) on a mapped file look at their words again, after the file was on another node.
//!
//! A kernel does not know who sleeps on another node. A thread that is stopped for a moment repeats its call. That fetches the
//! page, and ends the sleep if the word has changed.

use dunlin_nest::tasks::descendants_of;
use dunlin_process::tracee::pause::Pause;
use dunlin_process::waiting;
use dunlin_sys::inspect::thread_time;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::ptrace::BRIEF_TRACER;
use dunlin_sys::stall::{Subject, Task};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// The pause between two looks of a sleeper doubles within these limits, because each look takes the file from another node.
const MIN_PAUSE: Duration = Duration::from_millis(4);
const MAX_PAUSE: Duration = Duration::from_millis(128);
/// The pause between two scans is this many times as long as a scan, within the same limits.
const PAUSE_FACTOR: u32 = 20;
const LIST_EVERY: Duration = Duration::from_millis(250);
/// The file service reports at most one recall a second. So the scans must go on for longer than that.
const CALM_AFTER: Duration = Duration::from_secs(2);
const LOOK: Task = Task::within(BRIEF_TRACER, MAX_PAUSE);
const LIST: Task = Task::per_call("list mappers", MAX_PAUSE);

/// The device and the inode of a file.
type File = (u64, u64);
/// How often files were recalled.
pub(super) type Recalls = BTreeMap<File, u64>;
/// The PID of a process on this machine, and where it has mapped those files.
type Mapper = (i32, Vec<(Range<u64>, File)>);

struct Sleeper {
    /// The recalls of its file before its last look.
    seen: Option<u64>,
    looked_at: Instant,
    pause: Duration,
}

/// Returns when no file was recalled for a while, and all sleepers have looked. `init` is the PID of the nest's init.
pub(super) fn follow(init: i32, ask: impl Fn() -> Recalls) {
    let (mut recalls, mut mappers, mut sleepers) = (Recalls::new(), Vec::new(), BTreeMap::new());
    let (mut busy_at, mut listed_at) = (Instant::now(), Instant::now());
    while busy_at.elapsed() < CALM_AFTER {
        let (before, earlier) = (thread_time(), std::mem::replace(&mut recalls, ask()));
        if recalls.keys().ne(earlier.keys()) || !recalls.is_empty() && listed_at.elapsed() > LIST_EVERY {
            (mappers, listed_at) = (list(init, &recalls), Instant::now());
        }
        let (mut known, mut is_busy) = (std::mem::take(&mut sleepers), recalls != earlier);
        for (tid, address, file) in mappers.iter().flat_map(sleepers_of) {
            let mut sleeper = known.remove(&(tid, address)).unwrap_or(Sleeper {
                seen: None,
                looked_at: Instant::now(),
                pause: MIN_PAUSE,
            });
            is_busy |= sleeper.catch_up(tid, recalls.get(&file).copied());
            sleepers.insert((tid, address), sleeper);
        }
        if is_busy {
            busy_at = Instant::now();
        }
        let pause = ((thread_time() - before) * PAUSE_FACTOR).max(busy_at.elapsed());
        std::thread::sleep(if recalls.is_empty() {
            MAX_PAUSE
        } else {
            pause.clamp(MIN_PAUSE, MAX_PAUSE)
        });
    }
}

impl Sleeper {
    /// Returns whether it has looked, or has failed to.
    fn catch_up(&mut self, tid: i32, recalls: Option<u64>) -> bool {
        let is_due = self.seen != recalls && self.looked_at.elapsed() >= self.pause;
        if is_due {
            // This fails while a move or a debugger traces the thread.
            let has_looked = LOOK.run(Subject::Process(tid), move || {
                Pause::begin(tid).is_ok_and(|it| it.end().is_ok())
            });
            self.seen = recalls.filter(|_| has_looked.unwrap_or(false));
            (self.looked_at, self.pause) = (Instant::now(), MAX_PAUSE.min(self.pause * 2));
        }
        is_due
    }
}

fn list(init: i32, recalls: &Recalls) -> Vec<Mapper> {
    let recalls = recalls.clone();
    let mapper = move |host| {
        let all = maps::parse(&ProcDir::process(host).bytes("maps").ok()?).ok()?;
        let shared = all.iter().filter(|it| it.shared);
        let places = shared.map(|it| {
            (
                it.start..it.end,
                (rustix::fs::makedev(it.device.0, it.device.1), it.inode),
            )
        });
        let places = Vec::from_iter(places.filter(|(_, file)| recalls.contains_key(file)));
        (!places.is_empty()).then_some((host, places))
    };
    let all = descendants_of(init)
        .into_iter()
        .map(|(_, host)| (Subject::Process(host), host));
    LIST.each(all, mapper).into_iter().flatten().flatten().collect()
}

/// The TID of each sleeper, with the address and the file of its word.
fn sleepers_of((host, places): &Mapper) -> Vec<(i32, u64, File)> {
    let mut all = Vec::new();
    for tid in ProcDir::process(*host).threads().unwrap_or_default() {
        // A thread that waits for its page, or is stopped, shows the call too.
        let sleeps = || {
            ProcDir::thread(*host, tid)
                .text("wchan")
                .is_ok_and(|it| it.contains("futex") || it == "0")
        };
        for (address, _) in waiting::for_futexes(*host, tid).unwrap_or_default() {
            let place = places.iter().find(|(range, _)| range.contains(&address));
            all.extend(place.filter(|_| sleeps()).map(|(_, file)| (tid, address, *file)));
        }
    }
    all
}
