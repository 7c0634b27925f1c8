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
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

/// Whether each CPU has a tick while it runs a task.
static HAS_TICKS: LazyLock<bool> = LazyLock::new(|| {
    let tickless = std::fs::read("/sys/devices/system/cpu/nohz_full").unwrap_or_default();
    !tickless.iter().any(u8::is_ascii_digit)
});

/// The proof that sleepers share nothing compares all processes. So many new sleepers, and at most this part of all, are read
/// at each look instead. The processes of other moves are always such.
const FEW_SLEEPERS: usize = 16;
const FEW_SLEEPERS_DIVISOR: usize = 8;

/// Device and inode, and the descriptor's number.
type OpenFile = ((u64, u64), i32);

#[derive(Debug)]
struct Seen {
    pid: Pid,
    used: Duration,
    /// They were read after `used`. `None` until the process has slept from one look to the next, and if it shares something.
    files: Option<Arc<[OpenFile]>>,
}

/// The open files of the processes of a nest.
#[derive(Debug, Default)]
pub struct OpenFiles(Mutex<Arc<HashMap<i32, Seen>>>);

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
        // Other moves look at the same time. Each entry tells by itself whether it still holds, so any may replace the others'.
        let before = lock(&self.0).clone();
        let mut now = HashMap::with_capacity(staying.len());
        let undecided = Vec::from_iter(before.iter().filter(|it| it.1.files.is_none()).map(|it| *it.0));
        let has_slept = |host: &&i32| process_time(**host).ok() == Some(before[*host].used);
        let few = FEW_SLEEPERS.min(staying.len() / FEW_SLEEPERS_DIVISOR);
        let is_worth_proof = undecided.iter().filter(has_slept).count() > few;
        let sharers = LazyCell::new(|| {
            let mut all = possible_clones(&undecided);
            all.extend(staying.iter().map(|it| it.0).chain(moving.iter().copied()));
            sharing::sharers(&Vec::from_iter(all))
        });
        for &(host, pid) in staying {
            let used = process_time(host).ok().filter(|_| *HAS_TICKS);
            let slept = before
                .get(&host)
                .filter(|seen| (seen.pid, Some(seen.used)) == (pid, used));
            let (files, lasts) = match slept.map(|seen| seen.files.clone()) {
                Some(Some(files)) => (files, true),
                Some(None) if is_worth_proof && !sharers.contains(&host) => {
                    let files = numbered_files(host);
                    // The size is the number of descriptors. One that could not be read is tried again.
                    let count = ProcDir::process(host).path("fd").metadata().map(|meta| meta.len());
                    let is_whole = count.is_ok_and(|count| count > 0 && count == files.len() as u64);
                    (files.into(), is_whole)
                }
                Some(None) | None => (numbered_files(host).into(), false),
            };
            tell(host, pid, &files);
            may_share.extend((!lasts).then_some(host));
            let files = lasts.then_some(files);
            now.extend(used.map(|used| (host, Seen { pid, used, files })));
        }
        *lock(&self.0) = Arc::new(now);
        may_share
    }
}

/// The children of these processes, and their siblings (CLONE_PARENT). A list of processes may be older than the last look
/// of another move, and so lack what a sleeper has made before that look.
fn possible_clones(hosts: &[i32]) -> BTreeSet<i32> {
    let parents = hosts
        .iter()
        .filter_map(|host| Some(ProcDir::process(*host).status().ok()?.ppid));
    let all = BTreeSet::from_iter(parents.chain(hosts.iter().copied())).into_iter();
    all.flat_map(|host| ProcDir::process(host).children().unwrap_or_default())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::{Command, Stdio};

    #[test]
    fn a_sleeper_that_shares_with_an_unlisted_sibling_is_no_loner() {
        // CLONE_PARENT and CLONE_FILES.
        let script = "import ctypes, os; ctypes.CDLL(None).syscall(56, 0x8411, 0, 0, 0, 0) and os.write(1, b'x'); \
                      os.read(0, 1); os._exit(0)";
        let mut maker = Command::new("/usr/bin/python3")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        maker.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let (host, known) = (maker.id() as i32, OpenFiles::default());
        while ProcDir::process(host).status().unwrap().state == 'R' {
            std::thread::yield_now();
        }
        let looks = [(); 3].map(|()| known.each(&[(host, Pid(129))], &[], |_, _, _| {}));
        maker.wait().unwrap();
        assert_eq!(looks, [[host]; 3]);
    }

    #[test]
    fn a_parent_in_vfork_is_no_loner_although_the_list_lacks_its_child() {
        let fifo = std::env::temp_dir().join(format!("dunlin-vfork-{}", std::process::id()));
        let script = "import os, sys; os.mkfifo(sys.argv[1]); \
                      os.posix_spawn('/bin/true', ['true'], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, sys.argv[1], 0, 0)])";
        let mut parent = Command::new("/usr/bin/python3")
            .args(["-c", script])
            .arg(&fifo)
            .spawn()
            .unwrap();
        let (host, known) = (parent.id() as i32, OpenFiles::default());
        let dir = ProcDir::process(host);
        while dir.children().unwrap().is_empty() || dir.status().unwrap().state == 'R' {
            assert_eq!(parent.try_wait().unwrap(), None);
            std::thread::yield_now();
        }
        let looks = [(); 3].map(|()| known.each(&[(host, Pid(129))], &[], |_, _, _| {}));
        std::fs::write(&fifo, "").unwrap();
        parent.wait().unwrap();
        std::fs::remove_file(fifo).unwrap();
        assert_eq!(looks, [[host]; 3]);
    }
}
