//! Puts surrogates under the right parent, and into the right process group and session.
//!
//! The kernel lets a task be in a group or session only if a member of it made the task. So surrogates of parents and
//! leaders are made first. If a leader has ended, it gets a surrogate only until the first member exists. After that,
//! only the members keep its number in use, as on the home node, and nobody can wait for the leader or signal it. PID 1
//! of the nest is never traced.

use crate::surrogates::registry::HiddenKind;
use crate::surrogates::tasks::make::{ChildOptions, Group, can_clone};
use crate::surrogates::tasks::{INIT, Surrogates, TASK_TIMEOUT, impossible, inject};
use dunlin_nest::tasks::{Task, children_of, descendants_of, task};
use dunlin_nest::wire::MakeSurrogate;
use dunlin_process::image::Relative;
use dunlin_process::namespaces::InnerPids;
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::surrogate;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Instant;

/// What a source has told about the relatives of the processes that it moves.
#[derive(Debug, Default)]
pub struct KnownRelatives {
    known: BTreeMap<Pid, Relative>,
    /// Surrogates that are needed only to make others, and end afterwards.
    pub(super) temporary: Vec<Pid>,
    /// Surrogates that are subreapers until then, by their PIDs on the machine.
    subreapers: Vec<i32>,
    /// The controlling terminals of sessions.
    pub(super) terminals: BTreeMap<Pid, OwnedFd>,
    /// If the surrogate with this PID on the machine makes the task for this process, the task gets a copy of its memory.
    pub fork: Option<(i32, Pid)>,
    /// The PID on the machine of the last task, if it was made so.
    pub forked: Option<i32>,
    /// Those of all processes of the move so far.
    pub(super) inner: InnerPids,
    /// Whether any process of the move has an inner PID.
    pub has_pid_namespace: bool,
    /// The user namespace that is to own the next PID namespace.
    pub pids_owner: Option<File>,
}

impl KnownRelatives {
    /// Remembers the controlling terminal of a session.
    pub fn add_terminal(&mut self, sid: Pid, terminal: OwnedFd) {
        self.terminals.insert(sid, terminal);
    }

    /// Whether the controlling terminal of a session is known.
    pub fn has_terminal(&self, sid: Pid) -> bool {
        self.terminals.contains_key(&sid)
    }

    /// Adds what is known about relatives.
    pub fn add(&mut self, relatives: &[Relative]) {
        self.known
            .extend(relatives.iter().map(|relative| (relative.pid, *relative)));
    }
}

impl Surrogates {
    /// Makes a surrogate, and first those of relatives that it needs.
    pub fn make(&self, relative: &Relative, relatives: &mut KnownRelatives, comm: &[u8]) -> io::Result<i32> {
        let host = self.make_task(relative, relatives, comm)?;
        self.set_terminal(relative.pid, host, relatives)?;
        Ok(host)
    }

    fn make_task(&self, relative: &Relative, relatives: &mut KnownRelatives, comm: &[u8]) -> io::Result<i32> {
        let leads = relative.sid == relative.pid;
        if relative.ppid == INIT && (leads || relative.sid.0 <= 1) {
            if relatives.inner.is_init(relative.pid) {
                return self.make_inner_init(relative, relatives, comm);
            }
            let group = (!leads && relative.pgid == relative.pid).then_some(relative.pid);
            return self.make_under_init(relative.pid, leads, group, comm);
        }
        let parent = match relative.ppid {
            INIT => self.nest.init_pid(),
            parent => self.find_or_make(parent, relatives)?,
        };
        let is_near = relative.ppid != INIT && (leads || task(parent).is_some_and(|task| task.session == relative.sid));
        let (maker, is_sibling) = match is_near {
            true => (parent, false),
            false => self.find_maker(relative.ppid, parent, relative.sid, relatives)?,
        };
        let near = task(maker).ok_or(io::ErrorKind::NotFound)?;
        let group = match (leads, relative.pgid) {
            (true, _) => Group::NewSession,
            (false, group) if group == near.group => Group::Inherited,
            (false, group) => Group::Of(group),
        };
        if let Group::Of(group) = group
            && group != relative.pid
            && !self.group_exists(group)?
        {
            self.make_leader(group, relative.sid, relatives)?;
        }
        let group = group.as_seen(relative.pid, &relatives.inner);
        let is_fork = relatives.fork == Some((maker, relative.pid));
        let host = self.make_by(
            maker,
            relative.pid,
            ChildOptions {
                group,
                is_sibling,
                is_fork,
                inner: relatives.inner.get(relative.pid),
                owner: relatives.pids_owner.as_ref(),
            },
            comm,
        )?;
        relatives.forked = is_fork.then_some(host);
        Ok(host)
    }

    /// Returns the task of a relative: the relative itself if it is here, or its surrogate. Makes the surrogate if
    /// there is none.
    fn find_or_make(&self, pid: Pid, relatives: &mut KnownRelatives) -> io::Result<i32> {
        if let Some(host) = self.find(pid)? {
            return Ok(host);
        }
        // Take it out meanwhile, so that false data from a peer cannot cause an endless recursion.
        let Some(relative) = relatives.known.remove(&pid) else {
            return Err(io::Error::other(format!("nothing is known of its relative {pid}")));
        };
        self.hidden.insert(pid, HiddenKind::Relative);
        let made = self.make(&relative, relatives, b"dunlin-relative");
        relatives.known.insert(pid, relative);
        match made {
            Ok(_) if relative.ended => relatives.temporary.push(pid),
            Ok(_) => {}
            Err(_) => drop(self.hidden.remove(pid)),
        }
        made
    }

    /// Makes the first member of a process group on this node, which is its leader. If the leader has ended, its
    /// surrogate exists only for a moment.
    pub(super) fn make_leader(&self, group: Pid, sid: Pid, relatives: &mut KnownRelatives) -> io::Result<()> {
        relatives.known.entry(group).or_insert(Relative {
            pid: group,
            ppid: INIT,
            pgid: group,
            sid,
            ended: true,
        });
        self.find_or_make(group, relatives).map(drop)
    }

    /// Ends the surrogates that were only needed to make others.
    pub(crate) fn end_temporary(&self, relatives: &mut KnownRelatives) {
        let makers = std::mem::take(&mut relatives.temporary);
        makers.iter().for_each(|maker| self.discard(*maker));
        let deadline = Instant::now() + TASK_TIMEOUT;
        for maker in makers {
            // Without an answer from init, there is nothing to wait for.
            let _ = self.await_gone(maker, deadline.saturating_duration_since(Instant::now()));
        }
        for reaper in std::mem::take(&mut relatives.subreapers) {
            if let Err(error) = self.set_subreaper(reaper, false) {
                tracing::warn!(reaper, %error, "an entry stays a subreaper");
            }
        }
    }

    /// Finds a task that can make a child of `parent` in a session that the parent is not in. The second result is
    /// whether it has to use CLONE_PARENT.
    ///
    /// A member of the session whose parent is `parent` can make a sibling. If there is none, a task between the two is
    /// made, which ends when it has a child. The child then gets `parent` as its new parent, because that is PID 1 or a
    /// subreaper. The process itself came to its place in the same way. Surrogates are preferred to programs.
    fn find_maker(
        &self,
        parent: Pid,
        parent_host: i32,
        sid: Pid,
        relatives: &mut KnownRelatives,
    ) -> io::Result<(i32, bool)> {
        let members = |tasks: &BTreeMap<i32, Task>| -> Vec<(bool, bool, i32)> {
            let members = tasks.iter().filter(|(_, task)| task.session == sid && !task.ended);
            let mut fit: Vec<_> = members
                .filter(|(host, _)| can_clone(**host))
                .map(|(host, task)| (!surrogate::is_one(*host), task.parent != parent, *host))
                .filter(|(is_program, needs_another, _)| !(*is_program && *needs_another))
                .collect();
            fit.sort_unstable();
            fit
        };
        let tasks = self.tasks();
        let found = members(&tasks);
        if let Some((_, _, host)) = found.iter().find(|(_, needs_another, _)| !needs_another) {
            return Ok((*host, true));
        }
        if parent != INIT {
            self.set_subreaper(parent_host, true)?;
            if !self.nest.reapers()?.contains(&parent) {
                relatives.subreapers.push(parent_host);
            }
        }
        if !tasks.values().any(|task| task.session == sid) {
            let ended = Relative {
                pid: sid,
                ppid: parent,
                pgid: sid,
                sid,
                ended: true,
            };
            let leader = relatives.known.entry(sid).or_insert(ended);
            if leader.ended {
                *leader = ended;
                return self.find_or_make(sid, relatives).map(|leader| (leader, false));
            }
            let leader = self.find_or_make(sid, relatives)?;
            if task(leader).is_some_and(|task| task.parent == parent) {
                return Ok((leader, true));
            }
        }
        let mut makers = members(&self.tasks());
        if parent != INIT {
            // A subreaper adopts only its descendants.
            let below = descendants_of(parent_host);
            makers.retain(|(_, _, maker)| below.iter().any(|(_, host)| host == maker));
        }
        match makers.first() {
            Some((_, _, host)) => self.make_intermediate(*host, relatives).map(|between| (between, false)),
            None => Err(impossible(format!(
                "no entry can be made in session {sid}: it has no member here that could make a child of process {parent}"
            ))),
        }
    }

    /// Makes a surrogate a subreaper, or ends that. See PR_SET_CHILD_SUBREAPER in prctl(2).
    pub(super) fn set_subreaper(&self, host: i32, reaps: bool) -> io::Result<()> {
        const PR_SET_CHILD_SUBREAPER: u64 = 36;
        if !surrogate::is_one(host) {
            return Err(impossible(
                "a child of a process here, in a session that the process has left, can only be made where both are away",
            ));
        }
        let arguments = [PR_SET_CHILD_SUBREAPER, u64::from(reaps), 0, 0, 0, 0];
        self.with_stopped(host, |thread| inject(thread, nr::PRCTL, arguments).map(drop))
    }

    /// Makes a child of a surrogate that ends when it has a child itself.
    pub(super) fn make_intermediate(&self, maker: i32, relatives: &mut KnownRelatives) -> io::Result<i32> {
        let options = ChildOptions {
            group: Group::Inherited,
            is_sibling: false,
            is_fork: false,
            inner: None,
            owner: None,
        };
        self.make_temporary(relatives, |number| {
            self.make_by(maker, number, options, b"dunlin-relative")
        })
    }

    /// Makes PID 1 of a new namespace as a child of init, which makes no namespaces itself.
    fn make_inner_init(&self, relative: &Relative, relatives: &mut KnownRelatives, comm: &[u8]) -> io::Result<i32> {
        let group = match (relative.sid == relative.pid, relative.pgid == relative.pid) {
            (true, _) => Group::NewSession,
            (false, true) => Group::Of(INIT),
            (false, false) => Group::Inherited,
        };
        let maker = self.make_temporary(relatives, |number| {
            self.make_under_init(number, false, None, b"dunlin-relative")
        })?;
        self.make_by(
            maker,
            relative.pid,
            ChildOptions {
                group,
                is_sibling: true,
                is_fork: false,
                inner: Some(INIT),
                owner: relatives.pids_owner.as_ref(),
            },
            comm,
        )
    }

    /// Makes a surrogate that only makes others. It gets one of the low PIDs that every nest has for itself.
    pub(super) fn make_temporary(
        &self,
        relatives: &mut KnownRelatives,
        make: impl FnOnce(Pid) -> io::Result<i32>,
    ) -> io::Result<i32> {
        let _turn = lock(&self.low_pids);
        // Outsiders take those PIDs from the other end.
        for number in (2..=LAST_OWN_PID).map(Pid) {
            if self.nest.host_pid(number)?.is_some() || self.hidden.kind(number).is_some() {
                continue;
            }
            self.hidden.insert(number, HiddenKind::Relative);
            let made = make(number);
            match made {
                Ok(_) => relatives.temporary.push(number),
                Err(_) => drop(self.hidden.remove(number)),
            }
            return made;
        }
        Err(io::Error::other("the nest has no number left for itself"))
    }

    /// Whether this process group has a member in the nest.
    pub(crate) fn group_exists(&self, group: Pid) -> io::Result<bool> {
        let leader = self.nest.host_pid(group)?.and_then(task);
        Ok(leader.is_some_and(|leader| leader.group == group) || self.tasks().values().any(|task| task.group == group))
    }

    /// All tasks of the nest that can be relatives, by their PIDs on the machine.
    pub(super) fn tasks(&self) -> BTreeMap<i32, Task> {
        let mut found = BTreeMap::new();
        let mut queue = vec![self.nest.init_pid()];
        while let Some(parent) = queue.pop() {
            for (pid, host) in children_of(parent) {
                let is_leaving = matches!(self.hidden.kind(pid), Some(HiddenKind::Keeper | HiddenKind::Leaving));
                if let Some(task) = task(host).filter(|_| !is_leaving) {
                    found.insert(host, task);
                }
                queue.push(host);
            }
        }
        found
    }

    pub(super) fn make_under_init(&self, pid: Pid, session: bool, group: Option<Pid>, comm: &[u8]) -> io::Result<i32> {
        self.hidden.set_stopped(pid, false);
        self.nest.make_surrogate(MakeSurrogate {
            pid,
            comm: comm.to_vec(),
            session,
            group,
            owner: None,
        })?;
        self.nest
            .host_pid(pid)?
            .ok_or_else(|| io::Error::other(format!("the surrogate {pid} is gone already")))
    }
}
