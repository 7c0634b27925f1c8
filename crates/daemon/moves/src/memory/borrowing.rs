//! Keeps the runs with `--borrow` within their memory, by sending pages to other nodes. See docs/design/lending.md.

mod eviction;
mod lenders;
mod shortfalls;
mod upkeep;

pub use shortfalls::{GetShortfalls, Shortfall};

use crate::memory::Arrivals;
use dunlin_nest::cgroup::LimitedGroup;
use dunlin_pager::spaces::SpaceHandle;
use dunlin_peers::events::What;
use dunlin_peers::timers::{Next, Timer};
use dunlin_proto::control::Quota;
use dunlin_proto::ids::{ImageId, Pid};
use dunlin_sys::mutex::lock;
use dunlin_sys::{PAGE, ptrace};
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::capacity::Memory;
use dunlin_tasks::processes::program;
use eviction::{Eviction, Hand, Unlent};
use lenders::Lenders;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// No program gets new memory faster, in bytes for each millisecond.
const FASTEST_GROWTH: u64 = 4 << 20;
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_EVICTION: Duration = Duration::from_secs(30);
/// The pause of a run that cannot lend, or has pages to recall.
const SHORT_PAUSE: Duration = Duration::from_millis(2);
/// How many pages of a loan are recalled in one step.
const RECALLED_PAGES: u64 = 512;
/// An eviction may pass its goal by two batches.
const OVERSHOOT_BYTES: i64 = 8 << 20;
/// How often the same run may be told that it cannot borrow.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// What a run can still get, of its `--memory` or of its node.
#[derive(Debug, Clone, Copy)]
struct Room {
    bytes: u64,
    /// Pages leave when less is left.
    reserve: u64,
}

impl Room {
    fn new(total: u64, bytes: u64) -> Room {
        let reserve = (total / 8).clamp(48 << 20, 1 << 30).min(total / 2);
        Room { bytes, reserve }
    }

    /// The bytes beyond the reserve.
    fn spare(self) -> i64 {
        self.bytes as i64 - self.reserve as i64
    }

    /// An eviction ends at the latest when so much is spare.
    fn plenty(self) -> i64 {
        self.reserve as i64 / 2
    }

    /// Whether so many more bytes cause no eviction, and take back nothing that one has freed.
    fn can_keep(self, bytes: u64) -> bool {
        self.spare() - self.plenty() - OVERSHOOT_BYTES >= bytes as i64
    }

    /// Whether the kernel is about to kill one of its processes.
    fn is_urgent(self) -> bool {
        self.bytes < self.reserve / 2
    }
}

/// A run with `--borrow` that has processes here.
#[derive(Clone)]
struct Run {
    quota: Quota,
    group: Arc<LimitedGroup>,
}

/// The least number of holders for the pages of a process. The run of a child is unknown just after its fork.
fn wanted_holders(run: Option<&Run>) -> usize {
    run.map_or(2, |run| run.quota.limits.holders())
}

/// A loan whose pages should come back.
struct Unwanted {
    loan: ImageId,
    /// An address space that has some.
    space: SpaceHandle,
    /// Whether they may push other pages out.
    may_evict: bool,
}

/// What is remembered of such a run. The next daemon does without it.
#[derive(Default)]
struct Notes {
    /// By the PIDs on this machine.
    hands: BTreeMap<i32, Hand>,
    /// The CPU time of each process at the last eviction.
    times: BTreeMap<i32, Duration>,
    /// When an eviction may be tried again, after one has failed.
    rests_until: Option<Instant>,
    told_at: Option<Instant>,
}

/// Lends the pages of this node's programs, and looks after their loans.
pub(crate) struct Borrowing {
    tasks: Arc<Tasks>,
    arrivals: Arc<Arrivals>,
    lenders: Lenders,
    unwanted: Mutex<Vec<Unwanted>>,
    /// The processes that an event has named for pages with one holder, by their PIDs on this machine.
    exposed: Mutex<BTreeSet<i32>>,
}

impl Borrowing {
    pub(crate) fn new(tasks: &Arc<Tasks>, arrivals: Arc<Arrivals>) -> Arc<Borrowing> {
        Arc::new(Borrowing {
            tasks: tasks.clone(),
            arrivals,
            lenders: Lenders::new(tasks.peers.clone()),
            unwanted: Mutex::default(),
            exposed: Mutex::default(),
        })
    }

    /// Starts the timers. They rest while no run here has the option.
    pub(crate) fn start(self: &Arc<Self>) -> io::Result<()> {
        let quotas = &self.tasks.quotas;
        let mut notes = BTreeMap::new();
        let timer = Timer::new("borrowing").polls(SHORT_PAUSE, quotas.when_borrowing());
        timer.start(self, move |this| this.step(&mut notes))?;
        let timer = Timer::new("loans").polls(Duration::from_millis(500), quotas.when_borrowing());
        timer.run(self, |this| this.look_after_loans())
    }

    fn runs(&self) -> Vec<Run> {
        let all = self.tasks.quotas.borrowing().into_iter();
        all.map(|(quota, group)| Run { quota, group }).collect()
    }

    /// The run of each process, by its PID on this machine.
    fn runs_by_process(&self) -> BTreeMap<i32, Run> {
        let mut all = BTreeMap::new();
        for run in self.runs() {
            let hosts = run.group.processes().unwrap_or_default();
            all.extend(hosts.into_iter().map(|host| (host, run.clone())));
        }
        all
    }

    fn step(&self, notes: &mut BTreeMap<Quota, Notes>) -> Next {
        let runs = self.runs();
        notes.retain(|quota, _| runs.iter().any(|it| it.quota == *quota));
        let pauses = runs
            .iter()
            .map(|run| self.look_at(run, notes.entry(run.quota).or_default()));
        pauses.min().map_or(Next::Idle, Next::After)
    }

    /// Returns when the run must be looked at again.
    fn look_at(&self, run: &Run, notes: &mut Notes) -> Duration {
        let room = self.room(run);
        if room.spare() >= 0 {
            let within = Duration::from_millis((room.bytes - room.reserve / 2) / FASTEST_GROWTH);
            return if self.recall(run, room) {
                SHORT_PAUSE
            } else {
                within.clamp(SHORT_PAUSE, LONGEST_PAUSE)
            };
        }
        if notes.rests_until.is_some_and(|it| Instant::now() < it) {
            return SHORT_PAUSE * 5;
        }
        // The bulk of a move would bring pages faster than they can leave.
        self.slow_down(run, Duration::ZERO, LONGEST_EVICTION);
        let evict = || Eviction { of: self, run }.run(notes);
        let done = ptrace::as_tracer(ptrace::BRIEF_TRACER, evict).unwrap_or_else(|it| Err(it.into()));
        if let Err(Unlent::Passing(why)) = done {
            tracing::debug!(%why, "no pages were lent");
            // The reserve has to last until then, as through a move.
            let pause = Duration::from_millis(if room.is_urgent() { 20 } else { 1 });
            self.slow_down(run, pause, LONGEST_PAUSE);
            return SHORT_PAUSE;
        }
        self.slow_down(run, Duration::ZERO, Duration::ZERO);
        if let Err(Unlent::Lasting(pid, why)) = done {
            self.rest(notes, pid, why);
        }
        Duration::ZERO
    }

    /// See [`SpaceHandle::slow_down`].
    fn slow_down(&self, run: &Run, pause: Duration, time: Duration) {
        let spaces = self
            .members(run)
            .into_iter()
            .filter_map(|it| self.tasks.pager.space_at(it.1));
        spaces.for_each(|it| it.slow_down(pause, Instant::now() + time));
    }

    fn rest(&self, notes: &mut Notes, pid: Pid, why: String) {
        notes.rests_until = Some(Instant::now() + LONGEST_PAUSE * 5);
        if notes.told_at.is_none_or(|it| it.elapsed() > TELL_EVERY) {
            notes.told_at = Some(Instant::now());
            let what = What::CannotBorrow(program(&self.tasks.nest, pid), why);
            self.tasks.events.record(&what);
        }
    }

    fn room(&self, run: &Run) -> Room {
        let of_node = Memory::of(&self.tasks.config).ok().map(|it| (it.total, it.available));
        let all = of_node.into_iter().chain(run.group.memory_left());
        let least = all
            .map(|(total, left)| Room::new(total, left))
            .min_by_key(|it| it.spare());
        least.unwrap_or(Room::new(0, 0))
    }

    /// The programs of a run, each by its PID in the nest and on this machine.
    fn members(&self, run: &Run) -> Vec<(Pid, i32)> {
        let all = dunlin_tasks::processes::quotas::members(&run.group)
            .unwrap_or_default()
            .into_iter();
        all.filter(|it| self.tasks.hidden.kind(it.1).is_none())
            .map(|(host, pid)| (pid, host))
            .collect()
    }

    /// How many bytes these processes have in loans.
    fn borrowed(&self, members: &[(Pid, i32)]) -> u64 {
        let spaces = members.iter().filter_map(|it| self.tasks.pager.space_at(it.1));
        spaces.flat_map(|it| it.loans().into_values()).sum::<u64>() * PAGE
    }

    fn is_unwanted(&self, loan: ImageId) -> bool {
        lock(&self.unwanted).iter().any(|unwanted| unwanted.loan == loan)
    }

    /// Brings back a few pages of an unwanted loan. An eviction then gives pages to other nodes. Returns whether there is one.
    fn recall(&self, run: &Run, room: Room) -> bool {
        let mut unwanted = lock(&self.unwanted);
        unwanted.retain(|Unwanted { loan, space, .. }| space.loans().contains_key(loan));
        if unwanted.is_empty() {
            return false;
        }
        let hosts = run.group.processes().unwrap_or_default();
        let own = unwanted
            .iter()
            .filter(|unwanted| unwanted.may_evict || room.can_keep(0))
            .find(|unwanted| unwanted.space.pid().is_some_and(|host| hosts.contains(&host)));
        own.inspect(|Unwanted { loan, space, .. }| space.recall_loan(*loan, RECALLED_PAGES))
            .is_some()
    }
}
