//! The processes of one move, while they are examined and stopped.
//!
//! None of them is parked yet. So if this daemon dies, all of them continue.
//!
//! A tree may change during its move, and the freeze takes it as it is then ([`changes`]). If that keeps failing,
//! [`retry`](crate::source::retry) stops the tree before it is examined ([`ProcessSet::stop_first`]). The freeze then includes
//! the whole preparation of the destination.

mod changes;

use crate::asker::Asker;
use crate::outcome::MoveOutcome;
use crate::parts::SourceParts;
use crate::preflight::{Outsiders, Purpose, Scope};
use crate::source::Mover;
use crate::source::queues;
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_nest::tasks::{has_ended, is_inner_init};
use dunlin_peers::failure::{failure, nest_failure};
use dunlin_peers::timers;
use dunlin_process::confinement::no_keeper;
use dunlin_process::descriptors::met::Met;
use dunlin_process::error::CaptureError;
use dunlin_process::files::Replaced;
use dunlin_process::image::Plan as ProcessPlan;
use dunlin_process::memory::listing::Lister;
use dunlin_process::memory::working_set::private_bytes;
use dunlin_process::suspects::Suspects;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_storage::roots::Root;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::{fence, newcomers};
use dunlin_tasks::surrogates::job_control::LastApplied;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How often to look for new children while a tree is stopped. A tree that still has new ones is a fork bomb.
const MAX_ROUNDS: usize = 64;
/// How many moments without young children a freeze waits for.
const MAX_LOOKS: usize = 4;
/// How long a tree waits for each, and how often it looks.
const PLANNED_WITHIN: Duration = Duration::from_millis(100);
const PLANNED_POLL: Duration = Duration::from_millis(2);
/// If the children that cannot make keepers have more memory, all memory of the tree goes ahead.
const MOST_UNKEPT_BYTES: u64 = 8 << 20;

/// The processes of one move.
pub(crate) struct ProcessSet {
    mover: Arc<Mover>,
    by: MoveId,
    root: Pid,
    pub(crate) is_tree: bool,
    pub(crate) asker: Asker,
    /// Whether the processes are stopped before their plans are sent.
    pub(crate) is_stopped_first: bool,
    /// The planned processes that are no members any more.
    pub(crate) gone: Vec<Pid>,
    /// Whether they leave no keepers. Only a move in `precopy` mode may set this.
    pub(crate) is_keeperless: bool,
    /// The members that cannot make keepers, while the others do.
    pub(crate) unkept: BTreeSet<Pid>,
    /// Whether the look and the freeze each wait for a moment without young children.
    pub(crate) avoids_children: bool,
    /// Whether members with [`queues`] are stopped last.
    pub(crate) empties_queues: bool,
    /// The PIDs in the nest and on the machine, parents first.
    pub(crate) members: Vec<(Pid, i32)>,
    pub(crate) met: Met,
    /// Knows the flags of mappings from the plans, so that the freeze need not read `smaps` for a latecomer.
    lister: Lister,
    /// It keeps the files open that they have lent.
    pub(crate) file_root: Option<Arc<Root>>,
    pub(crate) running: Vec<Source>,
    pub(crate) stopped: Vec<Frozen>,
    /// The last job signal from each node that each process has applied.
    last_applied: BTreeMap<Pid, LastApplied>,
    most_tasks: OnceLock<Option<u32>>,
    began: Instant,
}

impl ProcessSet {
    /// Makes a process set of processes that have not been examined yet.
    pub(crate) fn new(
        mover: Arc<Mover>,
        by: MoveId,
        members: Vec<(Pid, i32)>,
        is_tree: bool,
        asker: Asker,
        replaced: &Replaced,
    ) -> ProcessSet {
        ProcessSet {
            file_root: mover.files.root_of(&members, asker, replaced).map(Arc::new),
            mover,
            by,
            root: members.first().map_or(Pid(0), |(pid, _)| *pid),
            is_tree,
            asker,
            is_stopped_first: false,
            gone: Vec::new(),
            is_keeperless: false,
            unkept: BTreeSet::new(),
            avoids_children: false,
            empties_queues: false,
            members,
            met: Met::default(),
            lister: Lister::default(),
            running: Vec::new(),
            stopped: Vec::new(),
            last_applied: BTreeMap::new(),
            most_tasks: OnceLock::new(),
            began: Instant::now(),
        }
    }

    /// Whether members may come and go until the freeze.
    pub(crate) fn is_open(&self) -> bool {
        self.is_tree && !self.is_stopped_first
    }

    /// Examines all members while they run.
    pub(crate) fn look(&mut self, purpose: Purpose, suspects: Suspects) -> Result<(), MoveOutcome> {
        self.fence_relatives()?;
        self.await_children();
        self.examine_from(0, purpose, Outsiders::default(), suspects)
    }

    fn examine_from(
        &mut self,
        first: usize,
        purpose: Purpose,
        outsiders: Outsiders,
        suspects: Suspects,
    ) -> Result<(), MoveOutcome> {
        let scope = Scope {
            purpose,
            file_root: self.file_root.as_deref(),
            has_latecomers: self.is_tree,
            outsiders,
            lister: self.lister.clone(),
            suspects,
        };
        let expected = self.members[first..].to_vec();
        let preflight = &self.mover.preflight;
        self.running = preflight.prepare_sources(&mut self.members, first, &mut self.met, &scope)?;
        let ended = expected.iter().filter(|member| !self.members.contains(member));
        self.gone.extend(ended.map(|(pid, _)| *pid));
        Ok(())
    }

    /// A young child that shares a pipe is an obstacle. Returns whether none is in the way.
    fn await_children(&self) -> bool {
        !self.avoids_children || newcomers::await_gap(&self.members)
    }

    /// Repeats the last `look` before the freeze until it begins and ends without a child that is in the way, or that would lengthen
    /// the freeze. On a busy machine, it can take longer than the gap between two children.
    pub(crate) fn between_children<T>(&self, look: impl Fn() -> T) -> T {
        for _ in 1..MAX_LOOKS {
            if self.await_children() && self.is_all_planned_within(PLANNED_WITHIN) {
                let found = look();
                let is_hindered = self.avoids_children && newcomers::has_young_child(&self.members);
                if !is_hindered && self.is_all_planned_within(Duration::ZERO) {
                    return found;
                }
            }
        }
        self.await_children();
        look()
    }

    /// A latecomer costs the freeze many times as much as a planned process, so a moment without one is worth a short wait.
    fn is_all_planned_within(&self, patience: Duration) -> bool {
        !self.is_open() || timers::wait_until(patience, PLANNED_POLL, || self.is_complete())
    }

    fn fence_relatives(&self) -> Result<(), MoveOutcome> {
        let fenced = fence::fence_relatives(&self.mover.tasks.nest, &self.members);
        fenced.map_err(|error| MoveOutcome::Failed(nest_failure(error)))
    }

    /// Stops the whole tree, with all children that are forked meanwhile, and examines it.
    pub(crate) fn stop_first(&mut self, parts: &mut SourceParts) -> Result<(), MoveOutcome> {
        self.fence_relatives()?;
        for _ in 0..MAX_ROUNDS {
            let stopped = self.hold(parts).and_then(|()| self.stop());
            stopped.map_err(|error| self.not_stopped(error))?;
            let more = self.latecomers().map_err(|error| self.not_stopped(error))?;
            if more.is_empty() {
                return Ok(());
            }
            self.asker.permit(&more).map_err(MoveOutcome::Refused)?;
            lock(&self.mover.tasks.busy).extend(more.iter().map(|(pid, _)| (*pid, self.by)));
            let known = self.members.len();
            self.members.extend(more);
            let purpose = match self.is_keeperless {
                true => Purpose::PreCopyMove(self.asker),
                false => Purpose::Move(self.asker),
            };
            self.examine_from(known, purpose, Outsiders::default(), Suspects::none())?;
        }
        Err(self.not_stopped(CaptureError::Forked))
    }

    /// When the first process was stopped.
    pub(crate) fn stopped_at(&self) -> Option<Instant> {
        self.stopped.iter().map(|frozen| frozen.since).min()
    }

    /// Stops all running members. If the whole tree is stopped first, children that have ended are removed from the
    /// process set.
    pub(crate) fn stop(&mut self) -> Result<(), CaptureError> {
        if !self.empties_queues {
            return self.stop_running();
        }
        let places: BTreeMap<Pid, usize> = self.examined().map(|source| source.pid).zip(0..).collect();
        let (watchers, others) = queues::watchers_and_others(std::mem::take(&mut self.running));
        self.running = others;
        let stopped = self.stop_running();
        self.running.extend(watchers);
        stopped?;
        queues::await_empty(&self.running);
        self.stop_running()?;
        // The essences travel in the order of the plans.
        self.stopped.sort_by_cached_key(|frozen| places[&frozen.source.pid]);
        Ok(())
    }

    fn stop_running(&mut self) -> Result<(), CaptureError> {
        let mut outcome = Ok(());
        for result in Source::freeze(std::mem::take(&mut self.running)) {
            match result {
                Ok(frozen) => self.stopped.push(frozen),
                Err((source, CaptureError::Gone))
                    if self.is_stopped_first && source.pid != self.root && has_ended(source.host) =>
                {
                    self.forget(*source);
                }
                Err((source, CaptureError::Gone | CaptureError::Changed(_))) if self.may_forget(&source) => {
                    self.forget(*source);
                }
                Err((source, error)) => {
                    self.running.push(*source);
                    outcome = outcome.and(Err(error));
                }
            }
        }
        outcome
    }

    /// Holds back the job signals that other nodes send to the running members, and what the parts would bring them.
    /// Otherwise some of it would stay behind on this node.
    pub(crate) fn hold(&mut self, parts: &mut SourceParts) -> Result<(), CaptureError> {
        self.hold_signals();
        parts.iter_mut().try_for_each(|part| part.hold(&self.running))
    }

    fn hold_signals(&mut self) {
        for source in &self.running {
            self.last_applied
                .insert(source.pid, self.mover.tasks.job_control.hold(source.pid));
        }
    }

    /// The last job signal from each node that a process has applied.
    pub(crate) fn take_last_applied(&mut self, pid: Pid) -> LastApplied {
        self.last_applied.remove(&pid).unwrap_or_default()
    }

    /// Whether the running members have no living child that is none of them.
    pub(crate) fn is_complete(&self) -> bool {
        let children = |host: &i32| ProcDir::process(*host).children().unwrap_or_default();
        let hosts = self.hosts();
        let others = hosts.iter().flat_map(children).filter(|child| !hosts.contains(child));
        self.strays(&Vec::from_iter(others)).is_ok_and(|more| more.is_empty())
    }

    /// The children of stopped members that are no members, by their PIDs on the machine.
    pub(crate) fn other_children(&self) -> Vec<i32> {
        let (hosts, all) = (self.hosts(), self.stopped.iter().flat_map(Frozen::children));
        all.copied().filter(|child| !hosts.contains(child)).collect()
    }

    /// The living processes of the tree that are no members. Without other `children` or orphans, the tree is not searched.
    fn strays(&self, children: &[i32]) -> Result<Vec<(Pid, i32)>, CaptureError> {
        if children.is_empty() && !newcomers::have_other_orphan(&self.hosts(), self.mover.tasks.nest.init_pid()) {
            return Ok(Vec::new());
        }
        // The search fails only if the root itself has ended.
        self.newcomers().map_err(|_| CaptureError::Gone)
    }

    fn is_member(&self, pid: Pid) -> bool {
        self.members.iter().any(|(member, _)| *member == pid)
    }

    fn hosts(&self) -> BTreeSet<i32> {
        self.members.iter().map(|(_, host)| *host).collect()
    }

    /// The members that have been examined, stopped or running.
    pub(crate) fn examined(&self) -> impl Iterator<Item = &Source> {
        let stopped = self.stopped.iter().map(|frozen| &frozen.source);
        stopped.chain(&self.running)
    }

    pub(crate) fn examined_mut(&mut self) -> impl Iterator<Item = &mut Source> {
        let stopped = self.stopped.iter_mut().map(|frozen| &mut frozen.source);
        stopped.chain(&mut self.running)
    }

    /// The plans from which the destination prepares the processes.
    pub(crate) fn plans(&self) -> impl Iterator<Item = &ProcessPlan> {
        self.examined().map(|source| &source.plan)
    }

    /// Why the members cannot make keepers, unless that is true only of some small children. Their memory goes in the freeze.
    pub(crate) fn no_keeper(&self) -> Option<String> {
        let why_not = |source: &Source| {
            let image = &source.plan.image;
            no_keeper(&image.traits, &image.seccomp, self.members.len())
        };
        let unkept = Vec::from_iter(self.examined().filter_map(|source| Some((source, why_not(source)?))));
        let dirs = unkept.iter().map(|(source, _)| ProcDir::process(source.host));
        let bytes = private_bytes(&Vec::from_iter(dirs));
        match unkept.first() {
            Some((source, why)) if source.pid == self.root || bytes > MOST_UNKEPT_BYTES => {
                Some(format!("process {} cannot leave memory behind: {why}", source.pid))
            }
            _ => self
                .lacks_tasks()
                .then(|| "it cannot leave memory behind: it is near its limit of tasks (pids.max)".into()),
        }
    }

    /// Whether a member leaves no keeper. All its pages then go before the commit.
    pub(crate) fn lacks_keeper(&self, pid: Pid) -> bool {
        self.is_keeperless || self.unkept.contains(&pid)
    }

    /// Whether the limit of a container has no room for a keeper beside each process.
    pub(crate) fn lacks_tasks(&self) -> bool {
        let limit = *self.most_tasks.get_or_init(|| {
            let inits = self.members.iter().filter(|(_, host)| is_inner_init(*host));
            inits
                .filter_map(|(_, host)| self.mover.tasks.nest.grouping_for_move(*host).ok()?.quota?.limits.tasks)
                .min()
        });
        // A child that has ended counts too.
        let stopped = self.stopped.iter().map(|it| 1 + it.tids().len() + it.children().len());
        let tasks = |source: &Source| {
            let dir = ProcDir::process(source.host);
            1 + dir.threads().map_or(0, |it| it.len()) + dir.children().map_or(0, |it| it.len())
        };
        limit.is_some_and(|limit| self.running.iter().map(tasks).chain(stopped).sum::<usize>() > limit as usize)
    }

    /// Lets all members continue.
    pub(crate) fn release(&mut self) {
        for (pid, _) in &self.members {
            self.mover.ends.forget(*pid);
        }
        // This closes our copies of the descriptors in flight, which would outlive the close(2) of their receivers.
        self.met.begin();
        for frozen in self.stopped.drain(..) {
            let pid = frozen.source.pid;
            if let Err(error) = frozen.thaw() {
                tracing::error!(%pid, %error, "a process could not be let run on");
            }
        }
        self.running.drain(..).for_each(Source::abandon);
    }

    /// Lets the job signals go to the processes that [`hold`](ProcessSet::hold) has held back.
    pub(crate) fn release_signals(&self) {
        for (pid, _) in &self.members {
            self.mover.tasks.job_control.release(*pid);
        }
    }

    /// The processes of the tree that are not in the process set yet.
    fn newcomers(&self) -> Result<Vec<(Pid, i32)>, Failure> {
        let preflight = &self.mover.preflight;
        preflight.find(self.root)?;
        Ok(preflight
            .partners
            .families(self.members.clone())
            .split_off(self.members.len()))
    }

    fn not_stopped(&self, error: CaptureError) -> MoveOutcome {
        let message = format!(
            "process {} was not moved: its tree cannot be stopped: {error}; it runs on here",
            self.root
        );
        MoveOutcome::because(error, failure(FailureKind::MoveFailed, message, None))
    }
}
