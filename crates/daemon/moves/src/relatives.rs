//! Finds out which surrogates of relatives this node still needs, and ends the others.
//!
//! - A process that is here, or is arriving, or has its home here, needs its ancestors and the leaders of its group and
//!   session.
//! - A process that came by a move also needs the children that it left behind, so that it can wait for them.
//! - A process that has ended needs its parent, which waits for it.
//! - A keeper needs the leaders of its group and session. In an inner PID namespace it needs its ancestors, because it dies with PID 1.
//! - A surrogate that stays needs its ancestors and leaders. It keeps the leaders' PIDs in use, so they could not be made again.
//! - The leader of a session needs those in its terminal's foreground, and those in a group with a program here, which may
//!   come to the foreground. Only they report the terminal's signals.
//! - Below a subreaper, each task needs its parent. The subreaper would inherit it otherwise, and see its end.
//!
//! Nothing is ended while a process arrives, because it is not yet recorded what that process needs.

use crate::memory::Arrivals;
use dunlin_nest::tasks::{is_in_foreground, task};
use dunlin_peers::failure::log;
use dunlin_peers::timers::{self, Condition, Timer, Watched};
use dunlin_process::surroundings::nest_pid;
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::{Modulus, Pid, Slot};
use dunlin_proto::peer::Located;
use dunlin_runs::locator::Locate;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::census;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long an ended task stays hidden. By then, all reports of its end have come.
const FORGET_AFTER: Duration = Duration::from_secs(5);

/// How often to ask whether relatives on other nodes still live.
const FOLLOW_AFTER: Duration = Duration::from_secs(1);
/// How many relatives are checked in one call.
const FOLLOWED_AT_ONCE: usize = 64;

/// What [`Relatives::follow_ends`] knows from one call to the next.
#[derive(Debug, Default)]
struct Followed {
    /// The relative that was checked last.
    last: Option<Pid>,
    /// How often each relative was found to have ended.
    gone: BTreeMap<Pid, u32>,
}

fn is_quiet(status: &Status) -> bool {
    status.state == 'S' && status.pending | status.process_pending == 0
}

/// One look at all surrogates of this node.
#[derive(Default)]
struct Survey {
    began: Option<Instant>,
    /// Each with its real user, and whether it was [quiet](Relatives::is_quiet).
    surrogates: Vec<(Pid, u32, bool)>,
}

/// Looks after the surrogates that this node has of relatives.
pub struct Relatives {
    tasks: Arc<Tasks>,
    here: Slot,
    modulus: Modulus,
    arrivals: Arc<Arrivals>,
    /// Set if a surrogate may not be needed any more, or must continue. The next tick looks.
    is_to_sweep: Watched<bool>,
    /// Processes that end together share it.
    survey: Mutex<Survey>,
}

impl Relatives {
    /// Starts nothing yet.
    pub fn new(tasks: &Arc<Tasks>, arrivals: Arc<Arrivals>) -> Arc<Relatives> {
        Arc::new(Relatives {
            tasks: tasks.clone(),
            here: Slot(tasks.config.slot),
            modulus: Modulus(tasks.config.modulus),
            arrivals,
            is_to_sweep: Watched::default(),
            survey: Mutex::default(),
        })
    }

    /// Starts to ask whether relatives still live.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        let mut followed = Followed::default();
        let timer = Timer::new("relatives").polls(FOLLOW_AFTER, self.tasks.hidden.when_any());
        timer.run(self, move |relatives| relatives.follow_ends(&mut followed))
    }

    /// Makes the next tick look for surrogates that are not needed any more.
    pub fn sweep_soon(&self) {
        *self.is_to_sweep.lock() = true;
    }

    /// The condition that [`Relatives::sweep_soon`] was called.
    pub(crate) fn when_to_sweep(&self) -> Condition {
        self.is_to_sweep.when(|it| *it)
    }

    /// Ends that condition. A sweep must follow.
    pub(crate) fn clear_sweep_request(&self) {
        *self.is_to_sweep.lock() = false;
    }

    /// Stops hiding the tasks that have ended a while ago.
    pub(crate) fn forget_ended(&self) {
        let gone = |kind, age| {
            let all = self.tasks.hidden.all(kind, age).into_iter();
            all.filter(|pid| self.tasks.nest.host_pid(*pid).is_ok_and(|found| found.is_none()))
        };
        // Only a surrogate reports the end of a keeper. Init or a program may have reaped it.
        gone(HiddenKind::Keeper, Duration::ZERO).for_each(|pid| self.tasks.hidden.insert(pid, HiddenKind::Leaving));
        gone(HiddenKind::Leaving, FORGET_AFTER).for_each(|pid| self.tasks.hidden.remove_ended(pid));
    }

    /// Ends the surrogates of relatives that no process here needs any more. No process may be arriving meanwhile.
    pub(crate) fn sweep(&self) {
        self.let_unseen_go_on();
        self.tasks.job_control.remove_all(|pid| {
            self.tasks.hidden.kind(pid).is_some() || self.tasks.nest.host_pid(pid).is_ok_and(|found| found.is_none())
        });
        let relatives = self.tasks.hidden.all(HiddenKind::Relative, Duration::ZERO);
        if relatives.is_empty() {
            return;
        }
        let asked = BTreeSet::from_iter(relatives.iter().copied());
        let needed_with = |staying| self.needed_among(|_, pid| asked.contains(&pid), &BTreeSet::new(), staying);
        let mut unused = Vec::from_iter(asked.difference(&needed_with(Vec::new())).copied());
        // A subreaper gets surrogates at any time. One may not exist yet, or may have become its child since the census.
        unused.retain(|pid| self.is_child_of_program(*pid) == Some(false));
        // A surrogate first has to report the signals that it was sent. It is checked again in the next round.
        let (mut quiet, staying): (Vec<_>, Vec<_>) = unused
            .iter()
            .partition(|pid| !self.arrivals.needs(**pid) && self.is_quiet(**pid));
        if staying.iter().any(|pid| !self.arrivals.needs(*pid)) {
            self.sweep_soon();
        }
        if !staying.is_empty() && !quiet.is_empty() {
            let needed = needed_with(staying);
            quiet.retain(|pid| !needed.contains(pid));
        }
        self.tasks.surrogates.discard_all(&quiet);
        if !quiet.is_empty() {
            // Their parents may be next.
            self.sweep_soon();
        }
    }

    /// Whether a program here sees the stops and the end of a task. `None` if there is no such task.
    fn is_child_of_program(&self, pid: Pid) -> Option<bool> {
        let parent = task(self.tasks.nest.host_pid(pid).ok()??)?.parent;
        Some(parent.0 > 1 && self.tasks.hidden.kind(parent).is_none())
    }

    /// Ends the surrogates of relatives that have ended on their nodes. The kernel then gives their children here to
    /// PID 1, as usual. One call checks some relatives, and the next call goes on with the others.
    ///
    /// The end of a child is reported to a parent here at once, with its status (see [`dunlin_runs::signals`]). But a child
    /// can end unseen: while its parent moved, and the kernel reaped it because the parent ignores SIGCHLD.
    fn follow_ends(&self, followed: &mut Followed) {
        self.tasks
            .surrogates
            .discard_all(&self.tasks.surrogates.spent_sentries());
        let relatives = self.tasks.hidden.all(HiddenKind::Relative, Duration::ZERO);
        followed.gone.retain(|pid, _| relatives.binary_search(pid).is_ok());
        let next = relatives.partition_point(|pid| Some(*pid) <= followed.last);
        let (before, after) = relatives.split_at(next);
        for pid in after.iter().chain(before).take(FOLLOWED_AT_ONCE).copied() {
            followed.last = Some(pid);
            let Some(home) = self.modulus.home(pid) else { continue };
            let keeper = self.tasks.home.table(|table| table.keeper_of(home));
            let status = match self.tasks.peers.ask(keeper, &Locate { pid }) {
                Ok(Located::Ended { status, .. }) => status,
                // Its heir does not have it, so it died with its home.
                Ok(Located::Nowhere) if keeper != home => ExitStatus::Signal { signal: 9, core: false },
                Ok(Located::Nowhere) => ExitStatus::Unknown,
                // It lives, or its home does not answer.
                Ok(Located::At(_)) | Err(_) => {
                    followed.gone.remove(&pid);
                    continue;
                }
            };
            // A restore builds its blank under a PID whose home still remembers the end of the earlier copy.
            if lock(&self.tasks.busy).contains_key(&pid) {
                followed.gone.remove(&pid);
                continue;
            }
            let Some(is_waited_for) = self.is_child_of_program(pid) else {
                continue;
            };
            let enough = match (is_waited_for, status) {
                (true, _) => 3,
                (false, ExitStatus::Unknown) => 2,
                (false, _) => 1,
            };
            let times = followed.gone.entry(pid).or_insert(0);
            *times += 1;
            if *times < enough || self.tasks.surrogates.would_bequeath_keeper(pid) {
                continue;
            }
            tracing::debug!(%pid, "a relative has ended elsewhere");
            log(
                "ending what stands for a relative",
                self.tasks.surrogates.end(pid, status),
            );
        }
    }

    /// Whether a surrogate has reported all signals that it was sent, or is gone.
    fn is_quiet(&self, pid: Pid) -> bool {
        self.status(pid).is_none_or(|it| is_quiet(&it))
    }

    fn status(&self, pid: Pid) -> Option<Status> {
        let host = self.tasks.nest.host_pid(pid).ok().flatten()?;
        ProcDir::process(host).status().ok()
    }

    /// Waits until everything that was done to these surrogates has reached their processes.
    pub fn pass_on(&self, surrogates: &[Pid], until: Instant) -> io::Result<()> {
        let mark = self
            .tasks
            .event_queues
            .mark(|mark| self.tasks.nest.tell(surrogates.to_vec(), mark))?;
        match self.tasks.event_queues.wait(surrogates, mark, until) {
            true => Ok(()),
            false => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("what was done here to one of {surrogates:?} does not reach it where it runs"),
            )),
        }
    }

    /// Waits until everything that stopped processes have done to the surrogates among these children has been passed on.
    /// After the move, their signals take another way and could overtake the earlier ones.
    pub(crate) fn pass_on_for(&self, children: &[i32]) -> io::Result<()> {
        const PATIENCE: Duration = Duration::from_secs(1);
        let surrogates = children.iter().map(|host| nest_pid(*host));
        self.pass_on_pending(surrogates.collect(), PATIENCE)
    }

    /// Like [`Relatives::pass_on`], but also for the signals that the surrogates have not reported yet.
    pub fn pass_on_pending(&self, mut surrogates: Vec<Pid>, patience: Duration) -> io::Result<()> {
        surrogates.retain(|pid| self.stands(*pid));
        self.pass_on_after(surrogates.clone(), &surrogates, patience)
    }

    /// The same for a process of this user that has ended before `ended_at`. The filter shows neither a signal by a pidfd, nor one to
    /// a process whose home is this node. So all surrogates of the user count, beside those that it has `signalled`.
    /// Those of other users count for a short time, because a user who floods a surrogate must not hold up the ends of others.
    pub fn pass_on_last(
        &self,
        (user, ended_at): (Option<u32>, Instant),
        mut signalled: Vec<Pid>,
        patience: Duration,
    ) -> io::Result<()> {
        const FOR_OTHER_USERS: Duration = Duration::from_millis(500);
        signalled.retain(|pid| self.stands(*pid));
        let (mut survey, mut all) = (lock(&self.survey), signalled.clone());
        if user.is_some() && survey.began.is_none_or(|began| began <= ended_at) {
            survey.began = Some(Instant::now());
            let look = |pid| self.status(pid).map(|it| (pid, it.uids[0], is_quiet(&it)));
            survey.surrogates = self.standing().into_iter().filter_map(look).collect();
        }
        let (mut busy_others, mut others) = (Vec::new(), Vec::new());
        for (pid, owner, was_quiet) in survey.surrogates.iter().filter(|_| user.is_some()) {
            let (busy, all) = match Some(*owner) == user {
                true => (&mut signalled, &mut all),
                false => (&mut busy_others, &mut others),
            };
            all.push(*pid);
            busy.extend((!was_quiet).then_some(*pid));
        }
        drop(survey);
        let passed_on = self.pass_on_after(signalled, &all, patience);
        passed_on.and(self.pass_on_after(busy_others, &others, FOR_OTHER_USERS))
    }

    /// Waits until each of the `busy` surrogates has been quiet once, and then for the reports of `all`.
    fn pass_on_after(&self, mut busy: Vec<Pid>, all: &[Pid], patience: Duration) -> io::Result<()> {
        const LOOK: Duration = Duration::from_micros(50);
        if all.is_empty() {
            return Ok(());
        }
        let until = Instant::now() + patience;
        // A stopped surrogate reports nothing before it continues.
        let is_stopped = |pid| self.status(pid).is_some_and(|status| status.state == 'T');
        let have_reported = timers::wait_until(patience, LOOK, || {
            busy.retain(|pid| self.stands(*pid) && !self.is_quiet(*pid) && !is_stopped(*pid));
            busy.is_empty()
        });
        match have_reported {
            true => self.pass_on(all, until),
            false => Err(io::Error::new(io::ErrorKind::TimedOut, "a surrogate does not report")),
        }
    }

    /// The surrogates that pass signals on.
    pub fn standing(&self) -> Vec<Pid> {
        let hidden = &self.tasks.hidden;
        let kinds = [HiddenKind::Departed, HiddenKind::Relative];
        let all = kinds.into_iter().flat_map(|kind| hidden.all(kind, Duration::ZERO));
        all.filter(|pid| hidden.acts_as(*pid) != Some(HiddenKind::Blank))
            .collect()
    }

    fn stands(&self, pid: Pid) -> bool {
        matches!(
            self.tasks.hidden.kind(pid),
            Some(HiddenKind::Departed | HiddenKind::Relative)
        )
    }

    /// Continues stopped surrogates that have no parent here, because nobody sees the stop.
    fn let_unseen_go_on(&self) {
        for pid in self.tasks.hidden.stopped() {
            if self.stands(pid) && self.is_child_of_program(pid) == Some(false) {
                log("having a surrogate go on", self.tasks.surrogates.continue_unseen(pid));
            }
        }
    }

    /// Tells which of these processes, which leave, need a surrogate here although this is not their home.
    pub(crate) fn needed(&self, leaving: &[(Pid, i32)]) -> BTreeSet<Pid> {
        if leaving
            .iter()
            .all(|(pid, _)| self.modulus.home(*pid) == Some(self.here))
        {
            return BTreeSet::new();
        }
        let hosts = BTreeSet::from_iter(leaving.iter().map(|(_, host)| *host));
        self.needed_among(|host, _| hosts.contains(&host), &hosts, Vec::new())
    }

    /// The relatives that are needed here: ancestors and leaders of all processes that are here or have their home
    /// here, without those in `leaving`, and the leaders of the keepers that those will have.
    /// The answer holds only for the processes that `is_asked` picks. `anchors` are surrogates that stay anyway.
    fn needed_among(
        &self,
        is_asked: impl Fn(i32, Pid) -> bool,
        leaving: &BTreeSet<i32>,
        mut anchors: Vec<Pid>,
    ) -> BTreeSet<Pid> {
        let mut tasks = BTreeMap::new();
        let mut needed = BTreeSet::new();
        let mut living = BTreeSet::new();
        let mut absent = Vec::new();
        let mut children = BTreeMap::<Pid, Vec<Pid>>::new();
        for (host, pid, task) in census::kin(&self.tasks.nest, is_asked) {
            let leaves = leaving.contains(&host);
            let anchor = match self.tasks.hidden.kind(pid) {
                // This includes a zombie, until the surrogate of its parent has reported its end. A process that leaves
                // its home gets a surrogate here, which needs the same relatives.
                None => !leaves || self.modulus.home(pid) == Some(self.here),
                Some(HiddenKind::Departed | HiddenKind::Blank) => !task.ended && !leaves,
                Some(HiddenKind::Relative | HiddenKind::Keeper | HiddenKind::Leaving) => false,
            };
            if anchor {
                anchors.push(pid);
            }
            match self.tasks.hidden.kind(pid) {
                None if !task.ended && !leaves => drop(living.insert(pid)),
                None | Some(HiddenKind::Relative) => absent.push((pid, host)),
                Some(HiddenKind::Departed | HiddenKind::Blank | HiddenKind::Keeper | HiddenKind::Leaving) => {}
            }
            // A keeper keeps the numbers of its group and session in use. If their leaders ended, they could not be
            // made again.
            if leaves || self.tasks.hidden.kind(pid) == Some(HiddenKind::Keeper) {
                for leader in [task.group, task.session] {
                    if needed.insert(leader) {
                        anchors.push(leader);
                    }
                }
            }
            if task.inner.is_some() && self.tasks.hidden.kind(pid) == Some(HiddenKind::Keeper) {
                anchors.push(pid);
            }
            if leaves && task.inner == Some(Pid(1)) && needed.insert(pid) {
                anchors.push(pid);
            }
            children.entry(task.parent).or_default().push(pid);
            if leaves {
                // It gets a keeper as its child.
                children.entry(pid).or_default();
            }
            tasks.insert(pid, task);
        }
        for parent in parents_below(&self.tasks.nest.reapers().unwrap_or_default(), children) {
            if needed.insert(parent) {
                anchors.push(parent);
            }
        }
        // A process here must be able to wait for its children. A terminal here must reach its foreground.
        let groups = BTreeSet::from_iter(living.iter().filter_map(|pid| Some(tasks.get(pid)?.group)));
        for (pid, host) in absent {
            let may_be_in_front = |group| {
                is_in_foreground(host)
                    || groups.contains(group) && ProcDir::process(host).stat().is_ok_and(|it| it.tty_nr != 0)
            };
            let is_needed = tasks.get(&pid).is_some_and(|task| {
                living.contains(&task.parent) || living.contains(&task.session) && may_be_in_front(&task.group)
            });
            if is_needed && needed.insert(pid) {
                anchors.push(pid);
            }
        }
        while let Some(anchor) = anchors.pop() {
            // PID 1 has no relatives.
            let Some(task) = tasks.get(&anchor) else { continue };
            for relative in [task.parent, task.group, task.session] {
                // Each of them needs its own relatives.
                if needed.insert(relative) {
                    anchors.push(relative);
                }
            }
        }
        needed
    }
}

/// The descendants of `ancestors` that have an entry in `children`.
fn parents_below(ancestors: &[Pid], mut children: BTreeMap<Pid, Vec<Pid>>) -> Vec<Pid> {
    let mut queue = Vec::from_iter(ancestors.iter().filter_map(|pid| children.get(pid)).flatten().copied());
    let mut parents = Vec::new();
    while let Some(pid) = queue.pop() {
        if let Some(below) = children.remove(&pid) {
            parents.push(pid);
            queue.extend(below);
        }
    }
    parents
}
