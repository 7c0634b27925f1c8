//! The limits of the runs that have processes here. See docs/design/limits.md.

use crate::surrogates::registry::{HiddenKind, HiddenTasks};
use dunlin_nest::cgroup::LimitedGroup;
use dunlin_nest::{Grouping, Nest};
use dunlin_peers::failure::{failure, log, nest_failure, unreachable};
use dunlin_peers::timers::{self, Condition, Watched};
use dunlin_peers::{Peers, RequestHandlers, request};
use dunlin_process::files::sandbox::shows_devices;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, FailureKind, Limits, Obstacle, ProcessRow, Quota};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::procfs::ProcDir;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// For how long a kill at the memory limit explains the end of a run. An empty group is kept as long.
const EXPLAINS_FOR: Duration = Duration::from_secs(3);
/// How long a keeper that is ending may take to leave its group.
const LEAVES_WITHIN: Duration = Duration::from_secs(5);
const HINT: &str = "limits need the cgroup controllers";

/// Asks a node how many bytes of private memory the processes with a quota have there, or why it cannot keep the quota.
#[derive(Debug, Serialize, Deserialize)]
struct CheckQuota(Quota);

request!(CheckQuota, "check quota", Result<u64, String>);

struct WatchedGroup {
    /// A start that is under way has a further reference.
    group: Arc<LimitedGroup>,
    used_at: Instant,
    killed_at: Option<Instant>,
    untold_kills: u64,
}

impl WatchedGroup {
    fn count_kills(&mut self) -> io::Result<()> {
        let kills = self.group.take_kills()?;
        self.untold_kills += kills;
        self.killed_at = (kills > 0).then(Instant::now).or(self.killed_at);
        Ok(())
    }
}

/// Makes, watches and removes the control groups of runs.
pub struct Quotas {
    nest: Nest,
    hidden: Arc<HiddenTasks>,
    /// Held while a group is joined or removed.
    all: Watched<BTreeMap<Quota, WatchedGroup>>,
}

impl Quotas {
    /// Takes up the groups of the last daemon.
    pub fn new(nest: Nest, hidden: Arc<HiddenTasks>) -> Arc<Quotas> {
        let this = Quotas {
            nest,
            hidden,
            all: Watched::default(),
        };
        for quota in this.nest.quotas() {
            log(
                "taking up the limits of a run",
                this.watch(&mut this.all.lock(), quota).map(drop),
            );
        }
        Arc::new(this)
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, CheckQuota(quota)| {
            let used = this.nest.limited_group(quota).and_then(|group| {
                let has_programs = this.kinds_in(&group)?.iter().any(|(_, kind)| kind.is_none());
                Ok(if has_programs { group.anonymous_bytes() } else { 0 })
            });
            Ok(used.map_err(|why| why.to_string()))
        });
    }

    /// Makes the groups of a new program. `start` gets `cgroup.procs` of each.
    pub fn start_in<T>(&self, grouping: Grouping, start: impl FnOnce(Vec<OwnedFd>) -> T) -> io::Result<T> {
        let _kept = grouping
            .quota
            .map(|quota| self.watch(&mut self.all.lock(), quota))
            .transpose()?;
        self.nest.open_groups(grouping).map(start)
    }

    /// Puts an arriving process into its groups. `waiting` has the tasks of its move that have not joined yet, and its own.
    pub fn join(&self, host: i32, grouping: Grouping, waiting: &[i32]) -> io::Result<()> {
        let Some(quota) = grouping.quota else {
            return self.nest.join(host, grouping);
        };
        let mut all = self.all.lock();
        let group = self.watch(&mut all, quota)?;
        // The keepers of an earlier visit have the same memory, which would count twice. Only a new group is free of that.
        let tasks = self.kinds_in(&group)?;
        let is_idle =
            |(host, kind): &(i32, _)| waiting.contains(host) || !matches!(kind, None | Some(HiddenKind::Blank));
        if group.anonymous_bytes() > 0 && tasks.iter().all(is_idle) {
            tasks.iter().try_for_each(|(host, _)| group.release(*host))?;
            timers::retry(
                LEAVES_WITHIN,
                Duration::from_millis(2),
                || group.remove(),
                Result::is_err,
            )?;
        }
        self.nest.join(host, grouping)
    }

    /// Whether the kernel has just killed a process at this memory limit.
    pub fn has_just_killed(&self, quota: Quota) -> bool {
        self.all.lock().get_mut(&quota).is_some_and(|watched| {
            log("counting the kills at a memory limit", watched.count_kills());
            watched.killed_at.is_some_and(|at| at.elapsed() < EXPLAINS_FOR)
        })
    }

    /// Removes empty groups. Returns how many processes the kernel has killed at each memory limit since the last call.
    pub fn look(&self) -> Vec<(Quota, u64)> {
        let mut kills = Vec::new();
        self.all.lock().retain(|quota, watched| {
            log("counting the kills at a memory limit", watched.count_kills());
            let untold = std::mem::take(&mut watched.untold_kills);
            kills.extend((untold > 0).then_some((*quota, untold)));
            if Arc::strong_count(&watched.group) > 1 || watched.group.is_populated() {
                watched.used_at = Instant::now();
            }
            watched.used_at.elapsed() < EXPLAINS_FOR || watched.group.remove().is_err()
        });
        kills
    }

    /// The condition that [`Quotas::look`] has groups to look at.
    pub fn when_any(&self) -> Condition {
        self.all.when_any()
    }

    /// The groups of the runs that may borrow memory, and have processes here.
    pub fn borrowing(&self) -> Vec<(Quota, Arc<LimitedGroup>)> {
        let all = self.all.lock();
        let borrowing = all
            .iter()
            .filter(|(quota, it)| quota.limits.borrow_bytes.is_some() && it.group.is_populated());
        borrowing.map(|(quota, it)| (*quota, it.group.clone())).collect()
    }

    /// The condition that there may be such groups.
    pub fn when_borrowing(&self) -> Condition {
        self.all
            .when(|all| all.keys().any(|it| it.limits.borrow_bytes.is_some()))
    }

    /// Fills in [`ProcessRow::limits`] for processes of this node, which are sorted by PID.
    pub fn fill_in(&self, rows: &mut [ProcessRow]) -> io::Result<()> {
        for (quota, watched) in self.all.lock().iter() {
            for (_, pid) in members(&watched.group)? {
                if let Ok(at) = rows.binary_search_by_key(&pid, |row| row.pid) {
                    rows[at].limits = quota.limits;
                }
            }
        }
        Ok(())
    }

    fn watch(&self, all: &mut BTreeMap<Quota, WatchedGroup>, quota: Quota) -> io::Result<Arc<LimitedGroup>> {
        let watched = match all.entry(quota) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => place.insert(WatchedGroup {
                group: Arc::new(self.nest.limited_group(quota)?),
                used_at: Instant::now(),
                killed_at: None,
                untold_kills: 0,
            }),
        };
        Ok(watched.group.clone())
    }

    fn kinds_in(&self, group: &LimitedGroup) -> io::Result<Vec<(i32, Option<HiddenKind>)>> {
        let all = members(group)?
            .into_iter()
            .map(|(host, pid)| match dunlin_nest::tasks::has_ended(host) {
                true if ProcDir::process(host).threads().unwrap_or_default().len() <= 1 => {
                    (host, Some(HiddenKind::Leaving))
                }
                _ => (host, self.hidden.acts_as(pid)),
            });
        Ok(all.collect())
    }
}

/// The processes of a group, each by its PID on this machine and in the nest.
pub fn members(group: &LimitedGroup) -> io::Result<Vec<(i32, Pid)>> {
    let both = |host| Some((host, Pid(*ProcDir::process(host).status().ok()?.ns_pids.get(1)?)));
    Ok(group.processes()?.into_iter().filter_map(both).collect())
}

fn ask(peers: &Peers, node: Slot, quota: Quota) -> Result<Result<u64, String>, Failure> {
    peers.ask(node, &CheckQuota(quota)).map_err(|error| unreachable(&error))
}

/// Fails unless a program with these limits can start on a node.
pub fn check_start(peers: &Peers, node: Slot, limits: Limits) -> Result<(), Failure> {
    if !limits.is_valid() {
        return dunlin_peers::failure::invalid("a limit of the program is out of range", "see `dunlin run --help`");
    }
    if limits.is_set()
        && let Err(why) = ask(peers, node, Quota { id: 0, limits })?
    {
        let message = format!("node {} cannot keep the program's limits: {why}", peers.name(node));
        return Err(failure(FailureKind::Other, message, Some(HINT)));
    }
    Ok(())
}

/// What keeps these processes from having their limits on another node.
pub fn obstacles(
    nest: &Nest,
    peers: &Peers,
    process_set: impl Iterator<Item = (Pid, i32)>,
    to: Slot,
) -> Result<Vec<Obstacle>, Failure> {
    let (mut needs, mut all) = (BTreeMap::new(), Vec::new());
    for (pid, host) in process_set {
        all.extend(lost_with_groups(nest, pid, host));
        if let Some(quota) = nest.grouping_for_move(host).map_err(nest_failure)?.quota {
            let kib = ProcDir::process(host).status().map_or(0, |status| status.anonymous_kib);
            needs.entry(quota).or_insert((pid, 0)).1 += kib << 10;
        }
    }
    let name = peers.name(to);
    for (quota, (pid, bytes)) in needs {
        // What exceeds the limit there is lent while it arrives.
        let most = quota
            .limits
            .memory_bytes
            .map(|it| it.saturating_add(quota.limits.borrow_bytes.unwrap_or(0)));
        match (ask(peers, to, quota)?.map(|there| there.saturating_add(bytes)), most) {
            (Err(why), _) => all.push(obstacle(pid, "node", &name, format!("it cannot keep the program's limits: {why}"), HINT)),
            (Ok(sum), Some(most)) if sum > most => all.push(obstacle(
                pid,
                "memory",
                format_args!("the limit of {} MiB", most >> 20),
                format!("the processes of its run would have {} MiB on {name}", sum.div_ceil(1 << 20)),
                "move fewer of them there; a move can give each process its own copy of the pages that it shares since a fork",
            )),
            (Ok(_), _) => {}
        }
    }
    Ok(all)
}

/// The list of allowed devices cannot be read from a group. A container needs none if it can neither see nor make a device file.
fn lost_with_groups(nest: &Nest, pid: Pid, host: i32) -> Option<Obstacle> {
    const CAP_MKNOD: u64 = 1 << 27;
    let may_make_devices = || {
        ProcDir::process(host)
            .status()
            .is_ok_and(|it| it.capabilities.iter().any(|set| set & CAP_MKNOD != 0))
    };
    let why = match nest.foreign_groups(host)?.other_limit() {
        Some(file) => format!("no move keeps its {file}"),
        None if shows_devices(nest.root(), &ProcDir::process(host)) => {
            "only that keeps it from using the devices of the machine's /dev".into()
        }
        None => may_make_devices()
            .then_some("only that keeps it from using devices (CAP_MKNOD)")?
            .into(),
    };
    Some(obstacle(
        pid,
        "permission",
        format_args!("the control group of process {pid}"),
        why,
        "start the container without that",
    ))
}
