//! Remembers which threads have asked for a signal at the end of their parent. /proc does not show that.

use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;
use std::sync::Mutex;

pub const PR_SET_PDEATHSIG: u32 = 1;
/// The records of ended threads are removed whenever the number of records reaches a multiple of this.
const PRUNE_EVERY: usize = 256;

/// The records by process and thread.
#[derive(Debug, Default)]
pub struct DeathSignals(Mutex<BTreeMap<(i32, i32), Setting>>);

#[derive(Debug)]
struct Setting {
    signal: i32,
    /// Tells the thread from a later one with its number.
    start_time: u64,
}

impl DeathSignals {
    /// A thread is about to set this signal.
    pub fn set(&self, tid: i32, signal: u64) {
        let Ok(thread) = ProcDir::process(tid).status().map(|status| (status.tgid, tid)) else {
            return;
        };
        let mut all = lock(&self.0);
        match (i32::try_from(signal), start_of(thread)) {
            (Ok(0), _) => drop(all.remove(&thread)),
            (Ok(signal @ 1..=64), Some(start_time)) => {
                let is_new = all.insert(thread, Setting { signal, start_time }).is_none();
                if is_new && all.len().is_multiple_of(PRUNE_EVERY) {
                    all.retain(|thread, it| start_of(*thread) == Some(it.start_time));
                }
            }
            _ => {}
        }
    }

    /// A living thread of a process that has set one, and its signal. Later threads are preferred.
    pub fn of(&self, pid: Pid) -> Option<(Pid, i32)> {
        let all = lock(&self.0);
        let threads = all.range((pid.0, 0)..=(pid.0, i32::MAX));
        let living = threads.filter(|(thread, it)| start_of(**thread) == Some(it.start_time));
        living
            .map(|(thread, it)| (Pid(thread.1), it.signal))
            .min_by_key(|(tid, _)| *tid == pid)
    }
}

fn start_of((pid, tid): (i32, i32)) -> Option<u64> {
    Some(ProcDir::thread(pid, tid).stat().ok()?.start_time)
}
