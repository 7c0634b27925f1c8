//! Remembers the descriptors of sleeping processes from one move to the next.
//!
//! Only a task that has a descriptor table changes it. So a table that one process has alone stays the same as long as the
//! CPU time of that process does. The time of a running thread lags by a tick at most, and so does what is remembered.
//!
//! Only clone(2) lets processes share a table, memory or a directory. So a sleeper that shared nothing still does not.

use super::descriptors::numbered_files;
use crate::confinement::sharing;
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect::process_time;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

/// Whether each CPU has a tick while it runs a task.
static HAS_TICKS: LazyLock<bool> = LazyLock::new(|| {
    let tickless = std::fs::read("/sys/devices/system/cpu/nohz_full").unwrap_or_default();
    !tickless.iter().any(u8::is_ascii_digit)
});

/// Device and inode, and the descriptor's number.
type OpenFile = ((u64, u64), i32);

#[derive(Debug)]
struct Seen {
    pid: Pid,
    used: Duration,
    /// They were read after `used`. `None` until the process has slept from one look to the next, and if it shares something.
    files: Option<Vec<OpenFile>>,
}

/// The open files of the processes of a nest.
#[derive(Debug, Default)]
pub struct OpenFiles(Mutex<HashMap<i32, Seen>>);

impl OpenFiles {
    /// Whether a process is known to share nothing by clone(2).
    pub(super) fn is_loner(&self, host: i32) -> bool {
        let used = lock(&self.0)
            .get(&host)
            .filter(|seen| seen.files.is_some())
            .map(|seen| seen.used);
        used.is_some() && used == process_time(host).ok()
    }

    /// Tells the open files of each process that stays, after its PIDs on this machine and in the nest.
    /// Returns those that may share something by clone(2).
    pub fn each(
        &self,
        staying: &[(i32, Pid)],
        moving: &[i32],
        mut tell: impl FnMut(i32, Pid, &[OpenFile]),
    ) -> Vec<i32> {
        let mut may_share = Vec::new();
        // Another move reads all by itself meanwhile, and does not wait.
        let mut before = std::mem::take(&mut *lock(&self.0));
        let mut now = HashMap::with_capacity(staying.len());
        let sharers = LazyCell::new(|| {
            sharing::sharers(&Vec::from_iter(
                staying.iter().map(|it| it.0).chain(moving.iter().copied()),
            ))
        });
        for &(host, pid) in staying {
            let used = process_time(host).ok().filter(|_| *HAS_TICKS);
            let slept = before
                .remove(&host)
                .filter(|seen| (seen.pid, Some(seen.used)) == (pid, used));
            let (files, lasts) = match slept.map(|seen| seen.files) {
                Some(Some(files)) => (files, true),
                Some(None) if !sharers.contains(&host) => {
                    let files = numbered_files(host);
                    // The size is the number of descriptors. One that could not be read is tried again.
                    let count = ProcDir::process(host).path("fd").metadata().map(|meta| meta.len());
                    let is_whole = count.is_ok_and(|count| count > 0 && count == files.len() as u64);
                    (files, is_whole)
                }
                Some(None) | None => (numbered_files(host), false),
            };
            tell(host, pid, &files);
            may_share.extend((!lasts).then_some(host));
            let files = lasts.then_some(files);
            now.extend(used.map(|used| (host, Seen { pid, used, files })));
        }
        *lock(&self.0) = now;
        may_share
    }
}
