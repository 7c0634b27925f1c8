//! Puts programs to sleep on this node's disk, wakes them, and gives them up. See docs/design/sleep.md.

mod entries;
mod ids;
mod inventory;

use crate::checkpoints::{Checkpoints, Sleeper, Summary};
use crate::destination::Destination;
use crate::outcome::MoveOutcome;
use crate::records::{SavingRecord, WakingRecord, records};
use crate::source::{Bedfellows, Mover};
use crate::threads::span_of;
use crate::turns::{KeyTurn, Turns};
use dunlin_pager::spaces::Withdrawn;
use dunlin_peers::events::{Program, What};
use dunlin_peers::failure::{failure, log, nest_failure, not_yet};
use dunlin_peers::timers::{self, Trigger};
use dunlin_proto::control::{ExitStatus, Failure, FailureKind, RunRow, Sleep};
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_proto::register::Instance;
use dunlin_proto::relocation::Reason;
use dunlin_runs::catalog::program_of;
use dunlin_runs::{NestMark, Runs};
use dunlin_sys::mutex::lock;
use dunlin_sys::ptrace::as_tracer;
use dunlin_tasks::Tasks;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a command waits for a reason that passes, and how often it tries.
const PASSES_WITHIN: Duration = Duration::from_secs(15);
const AGAIN_AFTER: Duration = Duration::from_millis(100);
/// How long a reboot waits for each program. After the boot, a program may lack its volumes, or be waking already.
const AWAKE_AFTER_BOOT_WITHIN: Duration = Duration::from_secs(600);

/// The programs that sleep on this node.
pub struct Sleepers {
    tasks: Arc<Tasks>,
    runs: Arc<Runs>,
    checkpoints: Arc<Checkpoints>,
    mover: Arc<Mover>,
    destination: Arc<Destination>,
    voting: Mutex<()>,
    saving_users: Turns<u32>,
    /// The PIDs of this node that it keeps free for the sleepers of others.
    reserved_ids: Mutex<BTreeSet<Pid>>,
    vote_failed: Trigger,
}

/// The programs that were falling asleep or waking when an earlier daemon ended.
pub(crate) struct Unsettled {
    saving: Vec<SavingRecord>,
    waking: Vec<WakingRecord>,
}

impl Unsettled {
    pub(crate) fn pids(&self) -> Vec<Pid> {
        let saved = self.saving.iter().flat_map(|it| &it.left).map(|left| left.pid);
        saved.chain(self.waking.iter().flat_map(|it| it.pids.clone())).collect()
    }

    pub(crate) fn has(&self, id: MoveId) -> bool {
        self.waking.iter().any(|it| it.id == id)
    }
}

/// While it lives, nobody else touches the processes of a program.
pub(crate) struct Turn(pub(crate) Arc<Tasks>, pub(crate) MoveId);

impl Drop for Turn {
    fn drop(&mut self) {
        lock(&self.0.busy).retain(|_, by| *by != self.1);
    }
}

/// Whether only the network is in the way, as by a half-open connection. A move gives up on that sooner, to spare the clients.
/// Those of a sleep will wait anyway.
fn awaits_network<T>(attempt: &Result<T, MoveOutcome>) -> bool {
    matches!(attempt, Err(MoveOutcome::Refused(all)) if all.iter().all(|it| it.is_passing && it.kind == "network"))
}

impl Sleepers {
    pub(crate) fn new(
        tasks: &Arc<Tasks>,
        runs: Arc<Runs>,
        checkpoints: Arc<Checkpoints>,
        mover: Arc<Mover>,
        destination: Arc<Destination>,
    ) -> Arc<Sleepers> {
        let tasks = tasks.clone();
        Arc::new(Sleepers {
            tasks,
            runs,
            checkpoints,
            mover,
            destination,
            voting: Mutex::default(),
            saving_users: Turns::new(),
            reserved_ids: Mutex::default(),
            vote_failed: Trigger::default(),
        })
    }

    /// Whether this process sleeps. What ends under its PID is then an old copy or a blank.
    pub fn has(&self, pid: Pid) -> bool {
        self.checkpoints.of(pid).is_some()
    }

    /// One process of each program.
    pub fn all(&self) -> Vec<Pid> {
        self.checkpoints.all().iter().map(|it| it.summary.first()).collect()
    }

    /// How far the work on a checkpoint of the program with this first process is, in words.
    pub fn progress(&self, first: Pid) -> Option<String> {
        self.checkpoints.activities.of(first)
    }

    /// Says for each checkpoint that cannot be read where it is, and why.
    pub fn unreadable(&self) -> Vec<String> {
        self.checkpoints.unreadable()
    }

    /// Puts the program of a process to sleep, unless it sleeps already.
    pub fn hibernate(&self, pid: Pid, fellows: &Bedfellows) -> Result<Sleep, MoveOutcome> {
        let _turn = fellows.user().map(|uid| self.turn_of(uid)).transpose()?;
        let save = || match self.checkpoints.of(pid) {
            Some(sleeper) => Ok(sleeper),
            None => {
                let saved = self.mover.save(&self.checkpoints, pid, fellows);
                saved.inspect(|sleeper| self.record(&sleeper.summary, What::Asleep))
            }
        };
        let sleeper = timers::retry(PASSES_WITHIN, AGAIN_AFTER, save, awaits_network)?;
        // Without leases, no node is called dead.
        let can_die = self.tasks.peers.members.table().leased_since != 0;
        match self.enter() {
            Err(why) if can_die => {
                let message = format!(
                    "process {pid} sleeps, but the other nodes would not wait for it: {}",
                    why.message
                );
                let hint = format!("give `dunlin hibernate {pid}` again before you switch this node off");
                Err(failure(FailureKind::Other, message, Some(&hint)).into())
            }
            Ok(()) | Err(_) => Ok(sleeper.report()),
        }
    }

    /// Each checkpoint of a user counts for the quota of the next. So they are written one after the other.
    fn turn_of(&self, uid: u32) -> Result<KeyTurn<'_, u32>, Failure> {
        let turn = self.saving_users.take(uid, PASSES_WITHIN);
        turn.ok_or_else(|| not_yet("another program of this user is falling asleep"))
    }

    /// Fails unless this user may wake the program of a process. What sleeps for a reboot would be lost in it.
    pub fn permit_wake(&self, pid: Pid, uid: u32) -> Result<(), Failure> {
        let is_roots = |summary: &Summary| summary.wakes_at_boot || summary.rows.iter().any(|row| row.uid != uid);
        if self
            .checkpoints
            .of(pid)
            .is_some_and(|sleeper| is_roots(&sleeper.summary))
        {
            let message = format!("process {pid} sleeps for a reboot, or with the program of another user");
            return Err(failure(FailureKind::Forbidden, message, Some("ask root")));
        }
        Ok(())
    }

    /// Puts all programs of this node to sleep until its next boot. It stops at the first that cannot sleep, and says why.
    pub fn hibernate_all(&self) -> Result<(), String> {
        let (preflight, catalog) = (&self.mover.preflight, self.checkpoints.catalog());
        let runs = |first: &Pid| catalog.is_bound(*first) && preflight.find(*first).is_ok();
        for first in catalog.rows().iter().map(|row| row.pid).filter(runs) {
            // One that has ended meanwhile is no obstacle.
            if let Err(outcome) = self.hibernate(first, &Bedfellows::All)
                && runs(&first)
            {
                return Err(outcome.reason());
            }
        }
        // A health check may have begun as its container fell asleep.
        timers::wait_until(PASSES_WITHIN, AGAIN_AFTER, || preflight.partners.runs().is_empty());
        match preflight.partners.runs().first() {
            Some((pid, _)) => Err(format!(
                "process {pid} has just been started, or the first process of its run has ended"
            )),
            None => self.enter().map_err(|why| why.message),
        }
    }

    /// Wakes the programs that wait for a boot. Returns a sentence for each that sleeps on.
    pub fn wake_all(&self) -> Vec<String> {
        let mut due = self.checkpoints.all();
        due.retain(|sleeper| sleeper.summary.wakes_at_boot);
        let unwoken = |sleeper: &Arc<Sleeper>| {
            let first = sleeper.summary.first();
            let woken = self.wake_within(first, AWAKE_AFTER_BOOT_WITHIN);
            let why = woken.err()?.reason();
            Some(format!("process {first} sleeps on: {why}"))
        };
        due.iter().filter_map(unwoken).collect()
    }

    fn record(&self, summary: &Summary, what: impl Fn(Program) -> What) {
        for row in &summary.rows {
            self.tasks.events.record(&what(program_of(row)));
        }
    }

    /// Wakes the program of a process. `None` if it does not sleep. After an error, it sleeps on.
    pub fn wake(&self, pid: Pid) -> Result<Option<Sleep>, MoveOutcome> {
        self.wake_within(pid, PASSES_WITHIN)
    }

    fn wake_within(&self, pid: Pid, patience: Duration) -> Result<Option<Sleep>, MoveOutcome> {
        self.wake_unless(pid, patience, |row| self.is_superseded(row) || self.is_removed(row))
    }

    /// Wakes a program that is ended next, so that it ends cleanly. Its service may have been removed for that.
    ///
    /// If it cannot wake, its checkpoint is removed and it counts as killed. The result then says why.
    pub fn wake_to_end(&self, pid: Pid) -> Result<Option<String>, Failure> {
        match self.wake_unless(pid, PASSES_WITHIN, |row| self.is_superseded(row)) {
            Ok(_) => Ok(None),
            Err(outcome) => self.discard(pid, None).map(|()| Some(outcome.reason())),
        }
    }

    fn wake_unless(
        &self,
        pid: Pid,
        patience: Duration,
        is_over: impl Fn(&RunRow) -> bool,
    ) -> Result<Option<Sleep>, MoveOutcome> {
        let passes = |woken: &Result<_, MoveOutcome>| woken.as_ref().is_err_and(MoveOutcome::is_passing);
        let woken = timers::retry(patience, AGAIN_AFTER, || self.wake_once(pid, &is_over), passes);
        // The wake has succeeded or failed, whatever the vote does.
        let _ = self.enter();
        woken
    }

    fn wake_once(&self, pid: Pid, is_over: impl Fn(&RunRow) -> bool) -> Result<Option<Sleep>, MoveOutcome> {
        let Some((sleeper, turn)) = self.claim(pid)? else {
            return Ok(None);
        };
        let (summary, id) = (&sleeper.summary, sleeper.summary.id);
        let _in_span = span_of(id).entered();
        if summary.rows.iter().any(is_over) {
            self.give_up(summary, turn).map_err(nest_failure)?;
            let message = format!("process {pid} is not woken: its service was removed or started anew while it slept");
            return Err(failure(FailureKind::NoProcess, message, None).into());
        }
        let wake = || self.destination.wake(summary).map_err(Reason::from);
        let woken = as_tracer(&format!("wake-{pid}"), wake).unwrap_or_else(|error| Err(error.to_string().into()));
        log("ending a wake", self.destination.end_waking(id, self.has(pid)));
        woken.map_err(|reason| {
            let message = format!("process {pid} was not woken, and sleeps on: {reason}");
            let hint = format!(
                "its checkpoint is {}; `dunlin stop` gives it up",
                self.checkpoints.path(id).display()
            );
            MoveOutcome::because(reason, failure(FailureKind::Other, message, Some(&hint)))
        })?;
        self.record(summary, What::Awake);
        Ok(Some(sleeper.report()))
    }

    /// Removes the checkpoint of a process, if it has one. Its program counts as killed.
    fn discard(&self, pid: Pid, only: Option<MoveId>) -> Result<(), Failure> {
        let claimed = timers::retry(PASSES_WITHIN, AGAIN_AFTER, || self.claim(pid), Result::is_err)?;
        // It may have woken, and sleep in another one.
        match claimed.filter(|(sleeper, _)| only.is_none_or(|id| id == sleeper.summary.id)) {
            Some((sleeper, turn)) => self.give_up(&sleeper.summary, turn).map_err(nest_failure)?,
            None => return Ok(()),
        }
        // The checkpoint is gone, whatever the vote does.
        let _ = self.enter();
        Ok(())
    }

    fn give_up(&self, summary: &Summary, _: Turn) -> io::Result<()> {
        let status = ExitStatus::Signal {
            signal: rustix::process::Signal::KILL.as_raw(),
            core: false,
        };
        self.checkpoints.spend(summary)?;
        for row in &summary.rows {
            self.checkpoints.catalog().ended(row.pid, status);
            self.tasks.exits.record(row.pid, status, row.uid);
            self.runs.ended(row.pid, status);
        }
        self.checkpoints.leave(summary.id, &summary.ids());
        if !self.checkpoints.foreign_ids(summary).is_empty() {
            self.destination.give_ids_back(summary);
        }
        Ok(())
    }

    /// Gives up the services that were started anew, because this node counted as dead.
    pub(crate) fn discard_superseded(&self) {
        for sleeper in self.checkpoints.all() {
            if sleeper.summary.rows.iter().any(|row| self.is_superseded(row))
                && let Ok(Some((_, turn))) = self.claim(sleeper.summary.first())
            {
                log(
                    "giving up a service that was started anew",
                    self.give_up(&sleeper.summary, turn),
                );
            }
        }
    }

    /// The present start of a run's service. `None` if it is no service, or `dunlin stop` has removed that.
    fn present_instance(&self, row: &RunRow) -> Option<Instance> {
        let (table, service) = (self.tasks.peers.members.table(), row.instance?.service);
        let mut all = table.register.services.values().map(|it| it.instance);
        all.find(|it| it.service == service)
    }

    fn is_superseded(&self, row: &RunRow) -> bool {
        let both = row.instance.zip(self.present_instance(row));
        both.is_some_and(|(own, present)| own.number < present.number)
    }

    /// That can happen while this node is off. Another service may have its data by now.
    fn is_removed(&self, row: &RunRow) -> bool {
        row.instance.is_some() && self.present_instance(row).is_none()
    }

    /// Begins to follow the register, and to wake the programs that wait for a boot, if there was one.
    pub fn begin(self: &Arc<Self>) -> io::Result<()> {
        self.keep_entries()?;
        self.follow_ids()?;
        let nest = NestMark::of(self.tasks.nest.init_pid())?.number();
        let (this, mut due) = (self.clone(), self.checkpoints.all());
        due.retain(|it| it.summary.wakes_at_boot && it.summary.nest != nest);
        if due.is_empty() {
            return Ok(());
        }
        timers::spawn("wake", move || {
            for Sleeper { summary, .. } in due.iter().map(Arc::as_ref) {
                if let Err(outcome) = this.wake_when_possible(summary.first()) {
                    this.record(summary, |program| What::Unwoken(program, outcome.reason()));
                }
            }
        })
    }

    /// The other nodes may take any time to boot.
    fn wake_when_possible(&self, pid: Pid) -> Result<(), MoveOutcome> {
        loop {
            match self.wake(pid) {
                Err(MoveOutcome::Refused(all)) if all.iter().all(|it| it.is_passing && it.kind == "node") => {}
                woken => return woken.map(drop),
            }
        }
    }

    /// The program of a process, if it sleeps.
    fn claim(&self, pid: Pid) -> Result<Option<(Arc<Sleeper>, Turn)>, Failure> {
        let mut busy = lock(&self.tasks.busy);
        let Some(sleeper) = self.checkpoints.of(pid) else {
            return Ok(None);
        };
        let (pids, id) = (&sleeper.summary.needs.pids, sleeper.summary.id);
        if pids.iter().any(|pid| busy.contains_key(pid)) {
            return Err(not_yet("the program is falling asleep or waking"));
        }
        busy.extend(pids.iter().map(|pid| (*pid, id)));
        Ok(Some((sleeper, Turn(self.tasks.clone(), id))))
    }

    /// Reads the checkpoints, and the records of an earlier daemon.
    pub(crate) fn restore(&self) -> io::Result<Unsettled> {
        self.checkpoints.restore()?;
        self.checkpoints.serve_again()?;
        self.keep_ids_free()?;
        Ok(Unsettled {
            saving: records(&self.tasks.nest)?,
            waking: records(&self.tasks.nest)?,
        })
    }

    /// Lets each of those programs run or sleep, as its checkpoint says. One that runs takes its spaces from `withdrawn`.
    pub(crate) fn settle(
        self: &Arc<Self>,
        Unsettled { saving, waking }: Unsettled,
        withdrawn: &mut BTreeMap<Pid, Withdrawn>,
    ) -> io::Result<()> {
        for record in saving {
            let pids = record.left.iter().map(|left| left.pid).collect();
            let sleeps = self.checkpoints.exists(record.id)?;
            self.in_background(record.id, pids, move |this| this.mover.settle_saving(record, sleeps))?;
        }
        for record in waking {
            let (id, pids) = (record.id, record.pids.clone());
            let sleeps = match &record.restore {
                Some(restore) => !restore.is_committed,
                None => self.checkpoints.exists(id)?,
            };
            let resume = (!sleeps).then(|| self.destination.recover_waking(record, withdrawn));
            self.in_background(id, pids, move |this| {
                if let Some(resume) = resume {
                    resume();
                }
                log("ending a wake", this.destination.end_waking(id, sleeps));
            })?;
        }
        Ok(())
    }

    /// `work` may need the events of the nest, which are not handled yet.
    fn in_background(
        self: &Arc<Self>,
        id: MoveId,
        pids: Vec<Pid>,
        work: impl FnOnce(&Sleepers) + Send + 'static,
    ) -> io::Result<()> {
        lock(&self.tasks.busy).extend(pids.into_iter().map(|pid| (pid, id)));
        let (this, turn) = (self.clone(), Turn(self.tasks.clone(), id));
        let thread = dunlin_sys::threads::spawn("sleep again", move || {
            let (_in_span, _turn) = (span_of(id).entered(), turn);
            work(&this);
        });
        thread.map(drop)
    }
}
