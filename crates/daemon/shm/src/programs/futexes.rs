//! Finds the threads that sleep in futex(2) on a word of a segment, by `/proc/PID/task/TID/syscall`. Also finds out whether
//! the owner of a robust mutex has died, on whatever node it was.
//!
//! [`dunlin_cluster::segment::Sleepers`] decides when to wake sleepers. The engine remembers the words, and asks the kernel about
//! their sleepers whenever a page leaves. So only the first sleep on a word has to wait for a scan.

use super::{Programs, Sharer};
use crate::ask_all;
use dunlin_nest::tasks::descendants_of;
use dunlin_peers::timers::{Timer, Trigger};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::waiting;
use dunlin_proto::ids::{Pid, SegmentId};
use dunlin_sys::PAGE;
use dunlin_sys::inspect::thread_time;
use dunlin_sys::procfs::ProcDir;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

/// The pause between two scans while pages are leaving, and otherwise.
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// The pause is this many times as long as the scan before it, within these limits.
const PAUSE_FACTOR: u32 = 100;
/// How often the processes are listed although no change was reported.
const LIST_EVERY: Duration = Duration::from_secs(1);
/// How often the mutexes are looked at. The nodes are asked about an owner that is seen twice in a row.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// For how long after a departure a node does not call a thread absent. The destination may have answered before the
/// thread arrived there. Answers that are further apart than this are void.
const DOUBT_FOR: Duration = Duration::from_secs(1);

/// Wakes the timer that scans.
#[derive(Default)]
pub struct Alarm {
    bell: Trigger,
    /// The processes have changed since they were listed.
    have_changed: AtomicBool,
}

impl Alarm {
    /// Asks for a scan soon.
    pub fn ring(&self) {
        self.bell.fire();
    }

    /// Other processes use segments now.
    pub fn processes_changed(&self) {
        self.have_changed.store(true, Ordering::Release);
        self.ring();
    }
}

/// Asks whether a node has a thread that uses a segment, such as the owner of a mutex.
#[derive(Debug, Serialize, Deserialize)]
struct FindOwner {
    segment: SegmentId,
    tid: Pid,
}

request!(FindOwner, "find holder", OwnerState);

/// The greatest answer of all nodes counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum OwnerState {
    Absent,
    Unknown,
    Alive,
}

impl Programs {
    /// Starts to poll for sleepers and for dead owners. The kernel announces neither.
    pub fn follow(self: &Arc<Self>) -> io::Result<()> {
        if !self.table.is_empty() {
            self.end_lost_children();
        }
        let (mut sharers, mut listed_at, mut suspects) = (Vec::new(), Instant::now(), BTreeSet::new());
        let scan = move |programs: &Arc<Programs>| programs.scan(&mut sharers, &mut listed_at);
        self.table
            .repeat(Timer::new("sleepers").woken_by(&self.alarm.bell), self, scan)?;
        let check = move |programs: &Arc<Programs>| programs.check(&mut suspects);
        self.table.repeat(Timer::new("mutex owners"), self, check)
    }

    /// Reports all sleepers to the engine. Returns the longest pause before the next scan.
    fn scan(&self, sharers: &mut Vec<Sharer>, listed_at: &mut Instant) -> Duration {
        if self.alarm.have_changed.swap(false, Ordering::AcqRel) || listed_at.elapsed() > LIST_EVERY {
            (*sharers, *listed_at) = (self.sharers(sharers), Instant::now());
            self.show(sharers);
        }
        let before = thread_time();
        for (segment, word, value) in sharers.iter().flat_map(sleepers_of) {
            self.engine.sleeps(segment, word, value);
        }
        thread::sleep(((thread_time() - before) * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE));
        MAX_PAUSE
    }

    /// Releases the mutexes of dead owners. `suspects` were seen at the last look. Returns the pause before the next one.
    fn check(&self, suspects: &mut BTreeSet<(SegmentId, u32)>) -> Duration {
        let before = std::mem::take(suspects);
        for state in self.engine.states() {
            let mut held = self.engine.robust_owners(state.id);
            suspects.extend(held.iter().map(|(_, owner)| (state.id, *owner)));
            held.retain(|(_, owner)| before.contains(&(state.id, *owner)));
            self.release(state.id, &held);
        }
        CHECK_EVERY
    }

    pub fn serve_mutexes(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |programs, _, FindOwner { segment, tid }| {
            Ok(programs.owner_here(segment, tid))
        });
    }

    /// Releases the mutexes of dead owners now. Returns whether all owners were alive, so that the kernel can take over.
    pub fn release_mutexes(&self, segment: SegmentId) -> bool {
        self.release(segment, &self.engine.robust_owners(segment))
    }

    fn release(&self, segment: SegmentId, held: &[(u64, u32)]) -> bool {
        let mut states = BTreeMap::new();
        for (mutex, owner) in held {
            let state = states
                .entry(owner)
                .or_insert_with(|| self.owner_anywhere(segment, Pid(*owner as i32)));
            if *state == OwnerState::Absent {
                self.engine.owner_died(segment, *mutex, *owner);
            }
        }
        states.values().all(|state| *state == OwnerState::Alive)
    }

    fn owner_anywhere(&self, segment: SegmentId, tid: Pid) -> OwnerState {
        let asked_at = Instant::now();
        let mut state = self.owner_here(segment, tid);
        if state == OwnerState::Absent {
            for (_, reply) in ask_all(&self.tasks.peers, &FindOwner { segment, tid }) {
                state = state.max(reply.unwrap_or(OwnerState::Unknown));
            }
        }
        match asked_at.elapsed() < DOUBT_FOR {
            true => state,
            false => state.max(OwnerState::Unknown),
        }
    }

    fn owner_here(&self, segment: SegmentId, tid: Pid) -> OwnerState {
        let Ok(host) = self.tasks.nest.host_pid(tid) else {
            return OwnerState::Unknown;
        };
        let state_of = |tasks| {
            let states = self.search(tasks).map(|(_, places)| match places {
                Ok(places) if self.segments_at(&places).iter().any(|(used, _)| *used == segment) => OwnerState::Alive,
                Ok(_) => OwnerState::Absent,
                Err(_) => OwnerState::Unknown,
            });
            states.max().unwrap_or(OwnerState::Absent)
        };
        // A thread in a PID namespace of its own writes the TID that it has there.
        let has_it_inside = |process: i32| {
            let is_it = |host| {
                ProcDir::thread(process, host)
                    .status()
                    .is_ok_and(|status| status.ns_pids.last() == Some(&tid.0))
            };
            !self.shm.has_namespace(process, "pid")
                && ProcDir::process(process)
                    .threads()
                    .unwrap_or_default()
                    .into_iter()
                    .any(is_it)
        };
        let mut state = state_of(Vec::from_iter(host.map(|host| (tid, host))));
        if state == OwnerState::Absent {
            state = state_of(Vec::from_iter(
                self.all().into_iter().filter(|(_, host)| has_it_inside(*host)),
            ));
        }
        if state != OwnerState::Absent {
            return state;
        }
        match self.table.with(segment, |row| row.departed_at.elapsed() < DOUBT_FOR) {
            Some(true) => OwnerState::Unknown,
            Some(false) | None => OwnerState::Absent,
        }
    }

    /// Wakes all sleepers of a segment that ends, because wakes from other nodes may still be owed. All pages are here.
    pub(super) fn wake_all(&self, segment: SegmentId) {
        // None may be missed, so this waits for a stalled process. The end of a segment has a worker of its own.
        let all = descendants_of(self.tasks.nest.init_pid()).into_iter();
        let all = all.map(|(pid, host)| Sharer {
            pid,
            host,
            windows: self.segments_in(host),
        });
        for (_, word, _) in all
            .filter(|sharer| !sharer.windows.is_empty())
            .flat_map(|sharer| sleepers_of(&sharer))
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
        .filter_map(|tid| waiting::for_futexes(sharer.host, tid))
        .flatten();
    let word = |(address, value)| {
        sharer
            .windows
            .iter()
            .find_map(|(segment, window)| Some((*segment, window.offset_of(address)?, value)))
    };
    waits.filter_map(word).collect()
}
