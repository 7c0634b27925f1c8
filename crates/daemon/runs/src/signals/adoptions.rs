//! Looks for the orphans whose adoption by a subreaper's surrogate no news of an end has announced.
//!
//! An adoption follows the end of a descendant, so each has a pidfd here. Init reports the forks that make new ones.

use super::Signals;
use super::orphans::{absent_reapers, announce};
use dunlin_nest::tasks::{children_of, descendants_of, task};
use dunlin_peers::failure::log;
use dunlin_peers::timers::{Next, Timer};
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::process::{PidfdFlags, pidfd_open};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Each costs the daemon a descriptor. Only the poll notices the ends of further descendants.
const MAX_WATCHED: usize = 256;
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The next look waits so many times as long as a search has taken. That limits what a busy node pays.
const REST_FACTOR: u32 = 20;
/// A new daemon's leader is about to end, or to be reaped. Only then can the orphan's surrogate enter its group and session.
const LEADER_ENDS_WITHIN: Duration = Duration::from_secs(1);
const LEADER_LOOK_EVERY: Duration = Duration::from_millis(20);

struct Lookout {
    ends: OwnedFd,
    /// The pidfds in `ends`, by the PIDs in the nest and on this machine.
    watched: BTreeMap<(Pid, i32), OwnedFd>,
    /// Each subreaper with an orphan that it has heard of.
    told: BTreeSet<(Pid, Pid)>,
    /// The orphans that wait for the end of a leader, and since when.
    waiting: BTreeMap<Pid, Instant>,
    rests_until: Instant,
}

pub(crate) fn start(signals: &Arc<Signals>) -> io::Result<()> {
    let mut lookout = Lookout {
        ends: epoll::create(epoll::CreateFlags::CLOEXEC)?,
        watched: BTreeMap::new(),
        told: BTreeSet::new(),
        waiting: BTreeMap::new(),
        rests_until: Instant::now(),
    };
    Timer::new("orphans")
        .polls(POLL_EVERY, signals.tasks.hidden.when_any())
        .woken_by(&signals.tasks.surrogates.may_adopt)
        .woken_by_input(lookout.ends.try_clone()?)
        .start(signals, move |signals| lookout.look(signals))
}

impl Lookout {
    fn look(&mut self, signals: &Signals) -> Next {
        std::thread::sleep(self.rests_until.saturating_duration_since(Instant::now()));
        while !dunlin_sys::epoll::wait(self.ends.as_fd(), Duration::ZERO).is_empty() {}
        let (began, nest) = (Instant::now(), &signals.tasks.nest);
        let with_host = |reaper| Some((reaper, nest.host_pid(reaper).ok()??));
        let reapers = Vec::from_iter(absent_reapers(signals).into_iter().filter_map(with_host));
        // The order matters. What happens after each of the three steps causes another look, or is found by the next step.
        if !reapers.is_empty() {
            log("watching for forks", nest.report_fork());
        }
        self.watch(reapers.iter().flat_map(|it| descendants_of(it.1)));
        self.rests_until = Instant::now() + POLL_EVERY.min(began.elapsed() * REST_FACTOR);
        let (told, waiting) = (std::mem::take(&mut self.told), std::mem::take(&mut self.waiting));
        for (reaper, host) in reapers {
            let mut programs = children_of(host);
            programs.retain(|it| signals.tasks.hidden.kind(it.0).is_none());
            let mut is_due = false;
            for &(orphan, host) in programs.iter().filter(|it| !told.contains(&(reaper, it.0))) {
                let since = waiting.get(&orphan).copied().unwrap_or(began);
                match since.elapsed() < LEADER_ENDS_WITHIN && has_unknown_leader(signals, host, &programs) {
                    true => drop(self.waiting.insert(orphan, since)),
                    false => is_due = true,
                }
            }
            let is_told = is_due && announce(signals, reaper);
            let all = programs.iter().map(|it| (reaper, it.0));
            self.told.extend(all.filter(|it| is_told || told.contains(it)));
        }
        match self.waiting.is_empty() {
            true => Next::Idle,
            false => Next::After(LEADER_LOOK_EVERY),
        }
    }

    fn watch(&mut self, descendants: impl Iterator<Item = (Pid, i32)>) {
        let mut before = std::mem::take(&mut self.watched);
        let open = |host| {
            let pidfd = pidfd_open(rustix::process::Pid::from_raw(host)?, PidfdFlags::empty()).ok()?;
            // A zombie stays readable.
            let flags = EventFlags::IN | EventFlags::ONESHOT;
            epoll::add(&self.ends, &pidfd, EventData::new_u64(0), flags).ok()?;
            Some(pidfd)
        };
        let all = descendants.filter_map(|it| Some((it, before.remove(&it).or_else(|| open(it.1))?)));
        self.watched = all.take(MAX_WATCHED).collect();
    }
}

/// Whether the subreaper's node has no surrogate of a leader of this orphan, and cannot make one while that exists here.
fn has_unknown_leader(signals: &Signals, host: i32, orphans: &[(Pid, i32)]) -> bool {
    let tasks = &signals.tasks;
    task(host)
        .into_iter()
        .flat_map(|it| [it.group, it.session])
        .any(|leader| {
            leader.0 > LAST_OWN_PID
                && orphans.iter().all(|it| it.0 != leader)
                && tasks.hidden.kind(leader).is_none()
                && tasks.residents.get(leader).is_none()
                && matches!(tasks.nest.host_pid(leader), Ok(Some(_)))
        })
}
