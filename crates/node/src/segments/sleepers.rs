//! Finds the threads that sleep in futex(2) on a word of a segment, by `/proc/PID/task/TID/syscall`.
//!
//! [`dunlin_cluster::segment::Sleepers`] decides when to wake them. The engine remembers the words, and asks the kernel about
//! their sleepers whenever a page leaves. So only the first sleep on a word has to wait for a scan.

use super::Sharing;
use super::programs::Sharer;
use dunlin_proto::ids::SegmentId;
use dunlin_sys::inspect::thread_time;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::vmcopy;
use dunlin_sys::{PAGE, nr};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::thread;
use std::time::{Duration, Instant};

/// The pause between two scans while pages are leaving, and otherwise.
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// The pause is this many times as long as the scan before it, within these limits.
const PAUSE_FACTOR: u32 = 100;
/// How often the processes are listed although no change was reported.
const LIST_EVERY: Duration = Duration::from_secs(1);

/// Wakes the thread that scans.
#[derive(Default)]
pub(super) struct Alarm {
    bell: OnceLock<SyncSender<()>>,
    /// The processes have changed since they were listed.
    have_changed: AtomicBool,
}

impl Alarm {
    pub(super) fn wakes(&self, bell: SyncSender<()>) {
        let _ = self.bell.set(bell);
    }

    /// Asks for a scan soon.
    pub(super) fn ring(&self) {
        let _ = self.bell.get().map(|bell| bell.try_send(()));
    }

    /// Other processes use segments now.
    pub(super) fn processes_changed(&self) {
        self.have_changed.store(true, Ordering::Release);
        self.ring();
    }
}

/// The processes to scan.
pub(super) struct Scanner {
    sharers: Vec<Sharer>,
    listed_at: Instant,
}

impl Scanner {
    pub(super) fn new() -> Scanner {
        Scanner {
            sharers: Vec::new(),
            listed_at: Instant::now(),
        }
    }

    /// Reports all sleepers to the engine. Returns the longest pause before the next scan.
    pub(super) fn scan(&mut self, sharing: &Sharing) -> Duration {
        if sharing.alarm.have_changed.swap(false, Ordering::AcqRel) || self.listed_at.elapsed() > LIST_EVERY {
            (self.sharers, self.listed_at) = (sharing.sharers(), Instant::now());
            sharing.show(&self.sharers);
        }
        let before = thread_time();
        for (segment, word, value) in self.sharers.iter().flat_map(sleepers_of) {
            sharing.engine.sleeps(segment, word, value);
        }
        thread::sleep(((thread_time() - before) * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE));
        MAX_PAUSE
    }
}

impl Sharing {
    /// Wakes all sleepers of a segment that ends, because wakes from other nodes may still be owed. All pages are here.
    pub(super) fn wake_all(&self, segment: SegmentId) {
        for (_, word, _) in self
            .sharers()
            .iter()
            .flat_map(sleepers_of)
            .filter(|(of, ..)| *of == segment)
        {
            self.engine.with_memory(segment, |memory| {
                word + 4 <= memory.pages() * PAGE && memory.wake(word).is_ok()
            });
        }
    }
}

/// The words on which threads of a process sleep: the segment, the offset, and the value that the thread expects.
fn sleepers_of(sharer: &Sharer) -> Vec<(SegmentId, u64, u32)> {
    let threads = ProcDir::process(sharer.host).threads().unwrap_or_default();
    let waits = threads
        .into_iter()
        .filter_map(|tid| waits_of(sharer.host, tid))
        .flatten();
    let word = |(address, value)| {
        sharer
            .windows
            .iter()
            .find_map(|(segment, window)| Some((*segment, window.offset_of(address)?, value)))
    };
    waits.filter_map(word).collect()
}

/// The addresses of the shared words on which a thread sleeps, and the values that it expects.
fn waits_of(process: i32, tid: i32) -> Option<Vec<(u64, u32)>> {
    /// FUTEX_WAIT and FUTEX_WAIT_BITSET, without FUTEX_PRIVATE_FLAG.
    const WAITS: [u8; 2] = [0, 9];
    let (number, [address, second, third, ..]) = ProcDir::thread(process, tid).call()?;
    match number {
        // A wait with a timeout goes on as restart_syscall(2) after a stop. Its arguments stay in the registers.
        nr::FUTEX | nr::RESTART_SYSCALL if WAITS.contains(&(second as u8)) => Some(vec![(address, third as u32)]),
        nr::FUTEX_WAIT => Some(vec![(address, second as u32)]),
        nr::FUTEX_WAITV => {
            // Up to 128 of `struct futex_waitv`: the value, the address, and flags.
            let mut list = vec![0; 24 * (second as u32).min(128) as usize];
            vmcopy::read(&vmcopy::open_mem(process).ok()?, address, &mut list).ok()?;
            let wait = |entry: &[u8]| {
                Some((
                    u64::from_ne_bytes(*entry[8..].first_chunk()?),
                    u32::from_ne_bytes(*entry.first_chunk()?),
                ))
            };
            list.chunks_exact(24).map(wait).collect()
        }
        _ => None,
    }
}
