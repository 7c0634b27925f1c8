//! Receives the reports of surrogates, and watches which of them are stopped.
//!
//! Any process can send to the surrogates' socket, so reports count only if their sender is registered. A surrogate
//! that ends is unregistered.
//!
//! No program can catch SIGSTOP, and the kernel reports a stop only to the parent. So while there are surrogates, we
//! read their states from /proc every [`Surrogates::tick`]. Between two reads, a surrogate may have been continued and
//! stopped again. It has then also reported a SIGCONT. After such a report, we report the stop anew, so the last event
//! for each surrogate is always the right one.

use super::groups::SpreadGroups;
use super::movers::Movers;
use crate::wire::Event;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::surrogate::{self, Report};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// The most reports received at once, so that requests are answered in between. The socket holds fewer
/// (`max_dgram_qlen` is 1024), so all reports that were there before are received.
const BATCH: usize = 1100;
const SIGCONT: i32 = 18;

/// The registered surrogates and the socket of their reports.
#[derive(Debug)]
pub struct Surrogates {
    reports: OwnedFd,
    groups: Arc<SpreadGroups>,
    pub movers: Arc<Movers>,
    registered: BTreeMap<Pid, Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// Whether it was stopped, according to the last event about it.
    stopped: bool,
    /// Its CPU time before its state was last read. A process must run in order to stop or to end.
    used: Option<Duration>,
    /// Whether it is in a PID namespace within the nest. Its children are no programs, and it knows them by other PIDs.
    is_inner: bool,
}

impl Surrogates {
    /// `reports` is the socket that [`surrogate::reports`] bound.
    pub fn new(reports: OwnedFd, groups: Arc<SpreadGroups>, movers: Arc<Movers>) -> Surrogates {
        Surrogates {
            reports,
            groups,
            movers,
            registered: BTreeMap::new(),
        }
    }

    /// Accepts reports from this process from now on.
    pub fn register(&mut self, pid: Pid) {
        self.groups.add(pid);
        self.movers.add(pid);
        self.registered.entry(pid).or_default().is_inner =
            ProcDir::process(pid.0).status().is_ok_and(|it| it.ns_pids.len() > 1);
    }

    /// Ignores reports from this process from now on.
    pub fn unregister(&mut self, pid: Pid) {
        self.movers.remove(pid);
        self.registered.remove(&pid);
    }

    /// Receives the reports that wait in the socket.
    pub fn receive(&mut self) -> io::Result<Vec<Event>> {
        let mut events = Vec::new();
        for _ in 0..BATCH {
            let Some((pid, report)) = surrogate::receive(&self.reports)? else {
                break;
            };
            let pid = Pid(pid);
            let Some(Known {
                stopped,
                used,
                is_inner,
            }) = self.registered.get_mut(&pid)
            else {
                continue;
            };
            *used = None;
            match report {
                Report::Signal(info) => {
                    // The surrogate took the SIGCONT, so it ran. If it is stopped now, this is a new stop.
                    if *stopped && info[..4] == SIGCONT.to_ne_bytes() {
                        *stopped = false;
                        events.push(Event::SurrogateContinued(pid));
                    }
                    let info = info.to_vec();
                    events.push(Event::SurrogateSignal { pid, info });
                }
                Report::Child(_) if *is_inner => {}
                Report::Child(info) => events.push(Event::SurrogateChild {
                    parent: pid,
                    info: info.to_vec(),
                }),
                Report::Nothing => {}
            }
        }
        Ok(events)
    }

    /// The time between two reads of the states: 20 ms, or more if there are many surrogates, to keep the cost near one
    /// percent of a CPU. `None` without surrogates.
    pub fn tick(&self) -> Option<Duration> {
        let count = self.registered.len() as u32;
        (count > 0).then(|| Duration::from_millis(20).max(Duration::from_micros(800) * count))
    }

    /// Reads the states of the surrogates that have run, and returns what has changed.
    pub fn look(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        self.registered.retain(|pid, Known { stopped, used, .. }| {
            let now = dunlin_sys::inspect::process_time(pid.0).ok();
            if std::mem::replace(used, now) == now && now.is_some() && !*stopped {
                return true;
            }
            let change = state_change(*pid, stopped);
            let is_gone = matches!(change, Some(Event::SurrogateGone(_)));
            events.extend(change);
            !is_gone
        });
        events
    }

    /// Like [`Surrogates::look`], for some surrogates. An end is left for the next [`Surrogates::look`] to report.
    pub fn look_at(&mut self, pids: &[Pid]) -> Vec<Event> {
        let mut changed = |pid: &Pid| state_change(*pid, &mut self.registered.get_mut(pid)?.stopped);
        let events = pids.iter().filter_map(&mut changed);
        events
            .filter(|event| !matches!(event, Event::SurrogateGone(_)))
            .collect()
    }
}

/// Compares a surrogate's state with the last event about it.
fn state_change(pid: Pid, stopped: &mut bool) -> Option<Event> {
    let now = match ProcDir::process(pid.0).state().ok().flatten() {
        Some('Z' | 'X') | None => return Some(Event::SurrogateGone(pid)),
        Some(state) => state == 'T',
    };
    let was = std::mem::replace(stopped, now);
    (now != was).then_some(match now {
        true => Event::SurrogateStopped(pid),
        false => Event::SurrogateContinued(pid),
    })
}

impl AsFd for Surrogates {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reports.as_fd()
    }
}
