//! Job control across nodes: keeps the stops and continuations of a process and of its surrogates consistent.
//!
//! A process and each of its surrogates can be stopped and continued separately, and each informs the other:
//!
//! - A surrogate that was stopped or continued passes that on to its process as a *job signal* (SIGSTOP or SIGCONT).
//! - The node of the process reports every stop and continuation to the surrogates.
//!
//! A report may be older than the surrogate's latest job signal, and must not undo it. So job signals have sequence
//! numbers, and a report contains the last number that the process had applied. A surrogate ignores the report if it has
//! sent a later job signal.
//!
//! [`JobControl`] stores these numbers for the processes on this node, and they travel with a process. Each job signal is
//! applied once, and never after a later one from the same node. [`JobControl`] also holds signals back while their
//! process is being captured, until it is known where the process runs.

use dunlin_peers::timers;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::mutex::{lock, lock_after};
use dunlin_sys::procfs::ProcDir;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long a task may take to stop after SIGSTOP. It stops only when it is scheduled.
const STOPS_WITHIN: Duration = Duration::from_millis(500);
const LOOK: Duration = Duration::from_micros(50);

/// The sequence number of the last job signal from each node that a process has applied.
pub type LastApplied = BTreeMap<Slot, u64>;

/// The next sequence number. It is higher than all that this node has used, also in earlier daemons.
pub fn next_sequence() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_nanos() as u64;
    let last = LAST.fetch_max(now, Ordering::Relaxed);
    if last < now {
        now
    } else {
        LAST.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// Whether a task is stopped. `None` if it is gone, or traced, or a zombie.
pub fn is_stopped(host: i32) -> Option<bool> {
    match ProcDir::process(host).stat().ok()?.state {
        'T' => Some(true),
        // A traced task is about to be moved or ended by this daemon. Other threads of a zombie may live.
        't' | 'Z' | 'X' => None,
        _ => Some(false),
    }
}

/// Whether a task exists and is no zombie.
pub fn lives(host: i32) -> bool {
    ProcDir::process(host)
        .stat()
        .is_ok_and(|stat| !matches!(stat.state, 'Z' | 'X'))
}

/// Sends a signal to a process, by its PID on the machine.
pub fn kill(host: i32, signal: Signal) -> std::io::Result<()> {
    let process = rustix::process::Pid::from_raw(host).ok_or(std::io::ErrorKind::InvalidInput)?;
    Ok(rustix::process::kill_process(process, signal)?)
}

/// Waits until a task that was sent SIGSTOP has stopped, at most 500 ms.
pub fn wait_until_stopped(host: i32) {
    timers::wait_until(STOPS_WITHIN, LOOK, || is_stopped(host) != Some(false));
}

/// The `siginfo_t` of a SIGCONT with which this daemon continues a surrogate. It can be told from any other: no process
/// in the nest can send with sender 0, and none knows the value `boot`. The bytes after the value are zero.
pub fn own_sigcont(boot: u64) -> [u8; 128] {
    /// The `si_code` of sigqueue(3).
    const SI_QUEUE: i32 = -1;
    dunlin_sys::siginfo::new(Signal::CONT.as_raw(), SI_QUEUE, 0, 0, boot)
}

#[derive(Debug, Default)]
struct State {
    /// The process is being captured, so signals wait.
    held: bool,
    /// The process has left this node.
    left: bool,
    last_applied: LastApplied,
}

#[derive(Debug, Default)]
struct Job {
    state: Mutex<State>,
    changed: Condvar,
}

/// The job signals that the processes on this node have applied, and which processes are being captured.
#[derive(Debug, Default)]
pub struct JobControl(Mutex<BTreeMap<Pid, Arc<Job>>>);

impl JobControl {
    /// Calls `act` to signal a process. `act` may read and change the applied sequence numbers. If the process is being
    /// captured, this waits first. Returns `None` if the process has left, or is still being captured after `within`.
    pub fn while_not_captured<T>(
        &self,
        pid: Pid,
        within: Duration,
        act: impl FnOnce(&mut LastApplied) -> T,
    ) -> Option<T> {
        let job = self.job(pid);
        let mut state = lock_after(&job.state, &job.changed, within, |s| s.held && !s.left);
        (!state.held && !state.left).then(|| act(&mut state.last_applied))
    }

    /// Whether the process is being captured.
    pub fn is_held(&self, pid: Pid) -> bool {
        lock(&self.0).get(&pid).is_some_and(|job| lock(&job.state).held)
    }

    /// Calls `read` with the applied sequence numbers of a process. Nobody can signal the process meanwhile.
    pub fn inspect<T>(&self, pid: Pid, read: impl FnOnce(&LastApplied) -> T) -> T {
        read(&lock(&self.job(pid).state).last_applied)
    }

    /// Holds signals back, because the process is about to be captured. Returns when no signal is being sent any more.
    /// The returned numbers travel with the process.
    pub fn hold(&self, pid: Pid) -> LastApplied {
        let job = self.job(pid);
        let mut state = lock(&job.state);
        state.held = true;
        state.last_applied.clone()
    }

    /// Lets signals through again: the process was not moved.
    pub fn release(&self, pid: Pid) {
        let job = lock(&self.0).get(&pid).cloned();
        if let Some(job) = job {
            lock(&job.state).held = false;
            job.changed.notify_all();
        }
    }

    /// Removes a process that has left or ended. Signals that wait for it are refused.
    pub fn remove(&self, pid: Pid) {
        let job = lock(&self.0).remove(&pid);
        if let Some(job) = job {
            lock(&job.state).left = true;
            job.changed.notify_all();
        }
    }

    /// Adds a process that has arrived, with the numbers that it applied on other nodes.
    pub fn insert(&self, pid: Pid, last_applied: LastApplied) {
        self.remove(pid);
        if !last_applied.is_empty() {
            lock(&self.job(pid).state).last_applied = last_applied;
        }
    }

    /// Removes all processes for which `is_gone` is true.
    pub fn remove_all(&self, is_gone: impl Fn(Pid) -> bool) {
        let known: Vec<Pid> = lock(&self.0).keys().copied().collect();
        for pid in known.into_iter().filter(|pid| is_gone(*pid)) {
            self.remove(pid);
        }
    }

    fn job(&self, pid: Pid) -> Arc<Job> {
        lock(&self.0).entry(pid).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PID: Pid = Pid(130);

    #[test]
    fn sequence_numbers_increase() {
        let numbers: Vec<u64> = (0..1000).map(|_| next_sequence()).collect();
        assert!(numbers.windows(2).all(|w| w[0] < w[1]));
    }

    #[test]
    fn signals_wait_while_their_process_is_captured() {
        let job_control = Arc::new(JobControl::default());
        let send =
            |within| job_control.while_not_captured(PID, Duration::from_millis(within), |o| o.insert(Slot(1), 7));
        assert_eq!(send(0), Some(None));
        assert_eq!(job_control.hold(PID), [(Slot(1), 7)].into());
        assert_eq!(send(1), None);
        let waiting = || {
            let job_control = job_control.clone();
            std::thread::spawn(move || job_control.while_not_captured(PID, Duration::from_secs(60), |o| o.clone()))
        };
        let waits = waiting();
        job_control.release(PID);
        assert_eq!(waits.join().unwrap(), Some([(Slot(1), 7)].into()));
        job_control.hold(PID);
        let waits = waiting();
        job_control.remove(PID);
        // A later caller finds no numbers of the process.
        assert_ne!(waits.join().unwrap(), Some([(Slot(1), 7)].into()));
    }

    #[test]
    fn applied_numbers_travel_with_the_process() {
        let job_control = JobControl::default();
        job_control.insert(PID, [(Slot(3), 9)].into());
        assert_eq!(job_control.inspect(PID, |o| o.get(&Slot(3)).copied()), Some(9));
        job_control.remove_all(|pid| pid == PID);
        assert!(job_control.inspect(PID, LastApplied::is_empty));
    }

    #[test]
    fn stopped_tasks_are_recognised() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let host = child.id() as i32;
        assert_eq!(is_stopped(host), Some(false));
        kill(host, Signal::STOP).unwrap();
        wait_until_stopped(host);
        assert_eq!(is_stopped(host), Some(true));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(is_stopped(host), None);
    }
}
