//! Makes *sentries*: surrogates of no process, which report the signals that a terminal sends to their process group.
//!
//! A group gets one on the node of its session's leader, when its last surrogate there goes and members elsewhere remain.
//! A sentry has one of the nest's low PIDs, and passes on no signal of a program. So its user does not matter.

use super::make::{Group, can_clone};
use super::orphans::plain_child;
use super::{KnownRelatives, Surrogates, TASK_TIMEOUT};
use crate::surrogates::registry::HiddenKind;
use dunlin_nest::tasks::{self, Task, children_of, is_in_foreground, task};
use dunlin_peers::failure::log;
use dunlin_process::surroundings::nest_pid;
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{BRIEF_TRACER, as_tracer};
use dunlin_sys::{inspect, surrogate};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

const NAME: &str = "dunlin-sentry";
/// Moves need the other low PIDs.
const MAX_SENTRIES: usize = 48;

/// Gives the members of a group on other nodes, each with its parent. Also tells whether all nodes have answered.
type Ask = Box<dyn Fn(Pid) -> (BTreeMap<Pid, Pid>, bool) + Send + Sync>;

#[derive(Default)]
pub(super) struct Sentries {
    ask: OnceLock<Ask>,
    /// Several threads can end one surrogate. None may do so while another has it make a sentry.
    making: Mutex<()>,
}

/// How a surrogate stops to report the signals of its group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ceasing {
    Ends,
    BecomesProcess,
    LeavesGroup,
}

/// Whether a task is a sentry. Only dunlin names the tasks with low PIDs.
pub fn is_sentry(pid: Pid, host: i32) -> bool {
    pid.0 <= LAST_OWN_PID
        && ProcDir::process(host)
            .text("comm")
            .is_ok_and(|it| it.trim_end() == NAME)
}

impl Surrogates {
    /// Sets who tells the members that a group has on other nodes. Only the first call counts.
    pub fn ask_for_members_by(&self, ask: impl Fn(Pid) -> (BTreeMap<Pid, Pid>, bool) + Send + Sync + 'static) {
        let _ = self.sentries.ask.set(Box::new(ask));
    }

    /// The sentries of this node, by their PIDs in the nest and on this machine.
    pub fn sentries(&self) -> Vec<(Pid, i32)> {
        let all = self.hidden.all(HiddenKind::Relative, Duration::ZERO).into_iter();
        let low = all.take_while(|pid| pid.0 <= LAST_OWN_PID);
        let with_host = low.filter_map(|pid| Some((pid, self.nest.host_pid(pid).ok()??)));
        with_host.filter(|it| is_sentry(it.0, it.1)).collect()
    }

    /// The sentries whose groups have no member on another node any more.
    pub fn spent_sentries(&self) -> Vec<Pid> {
        let is_spent = |host| task(host).is_some_and(|it| self.members_elsewhere(it.group) == (BTreeMap::new(), true));
        let spent = self.sentries().into_iter().filter(|it| is_spent(it.1));
        spent.map(|it| it.0).collect()
    }

    /// Makes the sentries that are needed when a surrogate ceases: one for its group, and new ones for those among its children.
    pub(super) fn provide_sentries(&self, pid: Pid, how: Ceasing) {
        let is_surrogate =
            |host: &i32| (how == Ceasing::BecomesProcess || self.stands(pid)) && surrogate::is_one(*host);
        let Some(host) = self.nest.host_pid(pid).ok().flatten().filter(is_surrogate) else {
            return;
        };
        let is_needed = self.is_needed_after((pid, host), how);
        let _turn = lock(&self.sentries.making);
        let provide = |group| {
            let made = as_tracer(BRIEF_TRACER, || self.make_sentry(host, group));
            log("making a sentry for a terminal's signals", made.and_then(|it| it));
        };
        if let Some(own) = task(host).filter(|it| is_needed && !it.ended)
            && !self
                .sentries()
                .iter()
                .any(|it| task(it.1).is_some_and(|it| it.group == own.group))
        {
            provide(own.group);
        }
        let has_children = how != Ceasing::LeavesGroup && !self.sentries().is_empty();
        for (child, child_host) in has_children.then(|| children_of(host)).into_iter().flatten() {
            if let Some(its) = task(child_host).filter(|_| is_sentry(child, child_host)) {
                provide(its.group);
                self.discard(child);
                // Without an answer from init, there is nothing to wait for.
                let _ = self.await_gone(child, TASK_TIMEOUT);
            }
        }
    }

    fn is_needed_after(&self, (pid, host): (Pid, i32), how: Ceasing) -> bool {
        let has_terminal = |leader| ProcDir::process(leader).stat().is_ok_and(|it| it.tty_nr != 0);
        if !inspect::session(host).is_ok_and(has_terminal) {
            return false;
        }
        let Some(own) = task(host).filter(|it| it.inner.is_none() && self.hidden.kind(it.session).is_none()) else {
            return false;
        };
        let mut here = self.in_session(own.session);
        here.retain(|(other, _, it)| *other != pid && it.group == own.group);
        // Without a task here, a group cannot come to the foreground later.
        let has_program = how == Ceasing::BecomesProcess || here.iter().any(|it| self.hidden.kind(it.0).is_none());
        if here.iter().any(|it| self.stands(it.0)) || !(has_program || is_in_foreground(host)) {
            return false;
        }
        let (mut members, _) = self.members_elsewhere(own.group);
        // The children of an arriving process come along, or get surrogates.
        members.retain(|_, parent| how != Ceasing::BecomesProcess || *parent != pid);
        members
            .keys()
            .any(|it| *it != pid && here.iter().all(|other| other.0 != *it))
    }

    /// A sentry is an orphan. Where a program would adopt it, it is the child of another surrogate of the session.
    fn make_sentry(&self, ceasing: i32, group: Pid) -> io::Result<()> {
        if self.sentries().len() >= MAX_SENTRIES {
            return Err(io::Error::other(format!("this node has {MAX_SENTRIES} already")));
        }
        let session = task(ceasing).ok_or(io::ErrorKind::NotFound)?.session;
        let mut others = self.in_session(session);
        others.retain(|&(pid, host, _)| host != ceasing && pid.0 > LAST_OWN_PID && self.stands(pid) && can_clone(host));
        let other = others.first().map(|it| it.1).ok_or(io::ErrorKind::NotFound);
        let maker = if can_clone(ceasing) { ceasing } else { other? };
        let reapers = self.nest.reapers()?;
        let is_adopted = !self.reapers_above(maker).is_empty() || reapers.contains(&nest_pid(maker));
        let mut relatives = KnownRelatives::default();
        let parent = match is_adopted {
            true => other?,
            false => self.make_intermediate(maker, &mut relatives)?,
        };
        let made = self.make_temporary(&mut KnownRelatives::default(), |number| {
            self.make_by(parent, number, plain_child(Group::Of(group)), NAME.as_bytes())
        });
        self.end_temporary(&mut relatives);
        made.map(drop)
    }

    fn in_session(&self, session: Pid) -> Vec<(Pid, i32, Task)> {
        let leader = self.nest.host_pid(session).ok().flatten();
        let all = tasks::all(self.nest.root(), self.nest.init_pid()).into_iter();
        let members = all.filter(|(host, _)| inspect::session(*host).is_ok_and(|it| Some(it) == leader));
        let members = members.filter_map(|(host, pid)| Some((pid, host, task(host)?)));
        members.filter(|it| !it.2.ended).collect()
    }

    fn members_elsewhere(&self, group: Pid) -> (BTreeMap<Pid, Pid>, bool) {
        self.sentries.ask.get().map(|ask| ask(group)).unwrap_or_default()
    }

    pub(super) fn stands(&self, pid: Pid) -> bool {
        matches!(
            self.hidden.acts_as(pid),
            Some(HiddenKind::Departed | HiddenKind::Relative)
        )
    }
}
