//! Learns how processes end: those on this node, and those of this home that end elsewhere.
//!
//! One thread waits for the pidfds of all watched processes. The last [`MAX_REMEMBERED`] endings are remembered. A
//! [`Watch`] is for one process, never for a later one with the same PID. It gets the exit status from the first source
//! that has it: the zombie's `/proc/PID/stat`, the ioctl `PIDFD_GET_INFO`, or PID 1 of the nest, which reaped the
//! process. If none has it, the status is `Unknown`.

use super::NestProc;
use dunlin_peers::timers::{Timer, Trigger};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::{lock, lock_after};
use dunlin_sys::pidfd;
use rustix::event::epoll;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// How many endings are remembered.
pub const MAX_REMEMBERED: usize = 1024;
/// How long to wait for the exit status from PID 1 if the kernel does not show it.
const REAPER_WITHIN: Duration = Duration::from_millis(500);

/// A process that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ended {
    /// How it ended.
    pub status: ExitStatus,
    /// Its real user ID.
    pub uid: u32,
    /// Counts the endings in the order in which they became known, so that it can be told which of two things came
    /// first.
    pub number: u64,
}

/// The state of a watched process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// It still runs.
    Running,
    /// It has ended.
    Ended(ExitStatus),
    /// It has left this node. Its home knows where it is.
    Left,
}

/// A process that is watched for its end.
pub struct Watch {
    pid: Pid,
    uid: u32,
    pidfd: OwnedFd,
    /// The number of the latest ending when the watch began. A later ending of this PID is that of this process.
    since: u64,
    seen: Mutex<Seen>,
    changed: Condvar,
}

impl Watch {
    /// Waits until the process ends or leaves, at most for `within`.
    pub fn wait(&self, within: Duration) -> Seen {
        *lock_after(&self.seen, &self.changed, within, |seen| *seen == Seen::Running)
    }

    fn tell(&self, what: Seen) {
        *lock(&self.seen) = what;
        self.changed.notify_all();
    }
}

#[derive(Default)]
struct State {
    watches: BTreeMap<u64, Arc<Watch>>,
    next: u64,
    ended: BTreeMap<Pid, Ended>,
    order: VecDeque<(Pid, u64)>,
    reaped: VecDeque<(Pid, ExitStatus, u64)>,
    numbers: u64,
}

type OnEnd = Box<dyn Fn(Pid, ExitStatus) + Send + Sync>;

/// All endings that this daemon remembers or waits for.
pub struct Exits {
    epoll: OwnedFd,
    proc: NestProc,
    state: Mutex<State>,
    recorded: Condvar,
    on_end: OnEnd,
    /// Fires after each call of `on_end`.
    pub reported: Trigger,
}

impl Exits {
    /// Starts a timer that calls `on_end` for every watched process that ends.
    pub fn start(proc: NestProc, on_end: impl Fn(Pid, ExitStatus) + Send + Sync + 'static) -> io::Result<Arc<Exits>> {
        let exits = Arc::new(Exits {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            proc,
            state: Mutex::default(),
            recorded: Condvar::new(),
            on_end: Box::new(on_end),
            reported: Trigger::default(),
        });
        let timer = Timer::new("exits").woken_by_input(exits.epoll.try_clone()?);
        timer.run(&exits, |exits| exits.turn())?;
        Ok(exits)
    }

    /// Watches a process for its end. If it is watched already, that [`Watch`] is returned.
    pub fn watch(&self, pid: Pid, pidfd: OwnedFd, uid: u32) -> io::Result<Arc<Watch>> {
        let mut state = lock(&self.state);
        let old = state.watches.values().find(|w| w.pid == pid);
        // If the old watch's process has ended, the PID belongs to another one now, which needs a watch of its own.
        if let Some(old) = old.filter(|w| pidfd::send(&w.pidfd, 0, None).is_ok()) {
            return Ok(old.clone());
        }
        let token = state.next;
        state.next += 1;
        let since = state.numbers;
        let (seen, changed) = (Mutex::new(Seen::Running), Condvar::new());
        let watch = Arc::new(Watch {
            pid,
            uid,
            pidfd,
            since,
            seen,
            changed,
        });
        let flags = epoll::EventFlags::IN | epoll::EventFlags::ONESHOT;
        epoll::add(&self.epoll, &watch.pidfd, epoll::EventData::new_u64(token), flags)?;
        state.watches.insert(token, watch.clone());
        Ok(watch)
    }

    /// Reports the end of a process that was gone before it could be watched.
    pub fn vanished(&self, pid: Pid) {
        self.report(pid, self.ended(pid).map_or(ExitStatus::Unknown, |ended| ended.status));
    }

    /// Ends the watches of a process that leaves this node. What happens to its task here is not its end any more.
    pub fn left(&self, pid: Pid) {
        lock(&self.state).watches.retain(|_, watch| {
            if watch.pid == pid {
                // This fails only if the pidfd is not in the epoll set, and then nothing is to be done.
                let _ = epoll::delete(&self.epoll, &watch.pidfd);
                watch.tell(Seen::Left);
            }
            watch.pid != pid
        });
    }

    /// Remembers how a process has ended. The oldest ending is forgotten if there are too many.
    pub fn record(&self, pid: Pid, status: ExitStatus, uid: u32) -> Ended {
        let mut state = lock(&self.state);
        state.numbers += 1;
        let ended = Ended {
            status,
            uid,
            number: state.numbers,
        };
        state.ended.insert(pid, ended);
        state.order.push_back((pid, ended.number));
        if state.order.len() > MAX_REMEMBERED
            && let Some((oldest, number)) = state.order.pop_front()
            && state.ended.get(&oldest).is_some_and(|e| e.number == number)
        {
            state.ended.remove(&oldest);
        }
        drop(state);
        self.recorded.notify_all();
        ended
    }

    /// Takes the exit status of a process that PID 1 has reaped. If the process is watched, or its end is known without
    /// a status, this becomes its status. The status of any other process is kept for [`Exits::reaped_after`].
    pub fn reaped(&self, pid: Pid, status: ExitStatus) {
        let mut state = lock(&self.state);
        state.numbers += 1;
        let number = state.numbers;
        state.reaped.push_back((pid, status, number));
        if state.reaped.len() > MAX_REMEMBERED {
            state.reaped.pop_front();
        }
        let unknown = state.ended.get_mut(&pid).filter(|e| e.status == ExitStatus::Unknown);
        if let Some(ended) = unknown {
            ended.status = status;
            return;
        }
        let uid = state.watches.values().find(|w| w.pid == pid).map(|w| w.uid);
        drop(state);
        if let Some(uid) = uid {
            self.record(pid, status, uid);
        }
    }

    /// The exit status that PID 1 has reported for a process, if the report came after the ending `number`
    /// ([`Exits::latest`]).
    pub fn reaped_after(&self, pid: Pid, number: u64) -> Option<ExitStatus> {
        let state = lock(&self.state);
        let found = state.reaped.iter().rev().find(|(p, _, n)| *p == pid && *n > number);
        found.map(|(_, status, _)| *status)
    }

    /// How a process has ended, if that is still remembered.
    pub fn ended(&self, pid: Pid) -> Option<Ended> {
        lock(&self.state).ended.get(&pid).copied()
    }

    /// The number of the latest ending. See [`Ended::number`].
    pub fn latest(&self) -> u64 {
        lock(&self.state).numbers
    }

    fn turn(&self) {
        for token in dunlin_sys::epoll::wait(self.epoll.as_fd(), Duration::ZERO) {
            let watch = lock(&self.state).watches.get(&token).cloned();
            if let Some(watch) = watch {
                self.settle(&watch);
                lock(&self.state).watches.remove(&token);
            }
        }
    }

    fn settle(&self, watch: &Watch) {
        let status = self.status_of(watch);
        let ended = match self.ended(watch.pid).filter(|e| e.number > watch.since) {
            // PID 1 has reported the end already.
            Some(ended) => ended,
            None => self.record(watch.pid, status, watch.uid),
        };
        watch.tell(Seen::Ended(status));
        self.report(watch.pid, ended.status);
    }

    fn report(&self, pid: Pid, status: ExitStatus) {
        (self.on_end)(pid, status);
        self.reported.fire();
    }

    fn status_of(&self, watch: &Watch) -> ExitStatus {
        let zombie = self.proc.zombie_status(watch.pid).ok().flatten();
        // If the pidfd still finds the process, it was not reaped before the status was read. So the status is its own,
        // and not that of a successor with the same PID.
        if let Some(raw) = zombie.filter(|_| pidfd::send(&watch.pidfd, 0, None).is_ok()) {
            return dunlin_nest::status::decode(raw);
        }
        match pidfd::exit_status(&watch.pidfd) {
            Ok(Some(raw)) => dunlin_nest::status::decode(raw),
            Ok(None) => self.status_from_reaper(watch),
            Err(e) => {
                tracing::warn!("process {}: how it ended is not known: {e}", watch.pid);
                ExitStatus::Unknown
            }
        }
    }

    fn status_from_reaper(&self, watch: &Watch) -> ExitStatus {
        let ended = |state: &State| state.ended.get(&watch.pid).copied().filter(|e| e.number > watch.since);
        let is_early = |state: &State| ended(state).is_none();
        let state = lock_after(&self.state, &self.recorded, REAPER_WITHIN, is_early);
        ended(&state).map_or(ExitStatus::Unknown, |ended| ended.status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{PidfdFlags, pidfd_open};
    use std::process::Command;

    fn exits() -> Arc<Exits> {
        Exits::start(NestProc::open(std::fs::File::open("/").unwrap()).unwrap(), |_, _| {}).unwrap()
    }

    fn spawned(script: &str) -> (std::process::Child, Pid, OwnedFd) {
        let child = Command::new("sh").args(["-c", script]).spawn().unwrap();
        let pid = child.id() as i32;
        let fd = pidfd_open(rustix::process::Pid::from_raw(pid).unwrap(), PidfdFlags::empty()).unwrap();
        (child, Pid(pid), fd)
    }

    #[test]
    fn the_exit_status_of_zombies_and_of_reaped_processes_is_known() {
        let exits = exits();
        for reap_first in [false, true] {
            for (script, status) in [
                ("exit 7", ExitStatus::Code(7)),
                ("ulimit -c 0; kill -9 $$", ExitStatus::Signal { signal: 9, core: false }),
            ] {
                let (mut child, pid, fd) = spawned(script);
                if reap_first {
                    child.wait().unwrap();
                }
                let watch = exits.watch(pid, fd, 5).unwrap();
                assert_eq!(watch.wait(Duration::from_secs(10)), Seen::Ended(status));
                assert_eq!(exits.ended(pid).map(|e| (e.status, e.uid)), Some((status, 5)));
                child.wait().unwrap();
            }
        }
    }

    #[test]
    fn a_running_process_is_waited_for_within_a_bound() {
        let exits = exits();
        let (mut child, pid, fd) = spawned("exec sleep 1000");
        let watch = exits.watch(pid, fd.try_clone().unwrap(), 0).unwrap();
        assert_eq!(watch.wait(Duration::from_millis(20)), Seen::Running);
        assert!(Arc::ptr_eq(&watch, &exits.watch(pid, fd, 0).unwrap()));
        child.kill().unwrap();
        assert_eq!(
            watch.wait(Duration::from_secs(10)),
            Seen::Ended(ExitStatus::Signal { signal: 9, core: false })
        );
        child.wait().unwrap();
    }

    #[test]
    fn the_end_of_a_task_that_its_process_has_left_is_not_recorded() {
        let exits = exits();
        let (mut child, pid, fd) = spawned("exec sleep 1000");
        let watch = exits.watch(pid, fd, 0).unwrap();
        exits.left(pid);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(watch.wait(Duration::from_secs(10)), Seen::Left);
        assert_eq!(exits.ended(pid), None);
    }

    #[test]
    fn endings_are_forgotten_oldest_first() {
        let exits = exits();
        for pid in 0..=MAX_REMEMBERED as i32 {
            exits.record(Pid(pid), ExitStatus::Code(0), 0);
        }
        assert_eq!(exits.ended(Pid(0)), None);
        assert!(exits.ended(Pid(1)).is_some());
        assert_eq!(exits.latest(), MAX_REMEMBERED as u64 + 1);
    }

    #[test]
    fn wait_statuses_are_decoded() {
        assert_eq!(dunlin_nest::status::decode(0x0300), ExitStatus::Code(3));
        assert_eq!(
            dunlin_nest::status::decode(0x8b),
            ExitStatus::Signal { signal: 11, core: true }
        );
    }
}
