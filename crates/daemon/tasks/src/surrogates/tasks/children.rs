//! Gives an arriving process the children that it has: each becomes its child on this node, too. The process can then
//! wait for everything that it has not waited for yet.
//!
//! Before a blank becomes the process, its family as the kernel sees it is compared with the real one. If they differ,
//! the move fails. Later changes of children are handled by `runs::signals`.

use crate::surrogates::job_control::{self, kill, lives, own_sigcont, wait_until_stopped};
use crate::surrogates::registry::HiddenKind;
use crate::surrogates::tasks::make::{ChildOptions, Group};
use crate::surrogates::tasks::{INIT, Surrogates, TASK_TIMEOUT, impossible, inject, other, succeeded};
use dunlin_nest::tasks::{has_ended, task};
use dunlin_process::error::CaptureError;
use dunlin_process::image::{Child, Lineage, Relative};
use dunlin_process::namespaces::InnerPids;
use dunlin_process::tracee::continued;
use dunlin_process::tracee::stop::stop_all;
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect::{process_group, session};
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Stopped, TraceError};
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Instant;

const SIGCONT: i32 = Signal::CONT.as_raw();

/// The blanks of a move, by their PIDs on the machine. They are traced, so no other task can get such a PID.
pub struct ArrivingTree {
    pids: BTreeMap<i32, Pid>,
    /// Those whose parent, group and session are right if the comparison of their parent succeeds.
    placed: BTreeSet<i32>,
}

impl ArrivingTree {
    /// Each blank comes with the lineage of its process in the freeze.
    pub fn of<'a>(all: impl Iterator<Item = (i32, &'a Lineage)>) -> ArrivingTree {
        let all = BTreeMap::from_iter(all.map(|it| (it.1.pid, it)));
        let is_placed = |host: i32, own: &Lineage| -> Option<bool> {
            let &(parent_host, parent) = all.get(&own.ppid)?;
            let ids = |host| process_group(host).ok().zip(session(host).ok());
            let (now, parents) = (ids(host)?, ids(parent_host)?);
            Some(
                [(own.pid, host), (parent.pgid, parents.0)].contains(&(own.pgid, now.0))
                    && [(own.pid, host), (parent.sid, parents.1)].contains(&(own.sid, now.1))
                    && parent.children.iter().any(|child| child.pid == own.pid),
            )
        };
        let placed = all.values().filter(|it| is_placed(it.0, it.1) == Some(true));
        ArrivingTree {
            pids: all.iter().map(|(pid, it)| (it.0, *pid)).collect(),
            placed: placed.map(|it| it.0).collect(),
        }
    }

    /// Only the first thread of a blank has made children, and the kernel gives orphans to that.
    fn children_of(&self, blank: i32) -> BTreeMap<Pid, i32> {
        let read = |host| Some(Pid(ProcDir::process(host).status().ok()?.nest_pid()));
        let with_pid = |host: i32| Some((self.pids.get(&host).copied().or_else(|| read(host))?, host));
        let all = ProcDir::process(blank).children_of_thread(blank).unwrap_or_default();
        all.into_iter().filter_map(with_pid).collect()
    }
}

impl Surrogates {
    /// Makes surrogates of a process's children under its blank. This OS thread must trace the blank and have stopped
    /// it. Existing surrogates are brought into the state that their processes had. `place` is the address of memory in
    /// the blank that may be overwritten.
    pub fn make_children(&self, maker: i32, place: u64, children: &[Child], inner: &InnerPids) -> io::Result<()> {
        let parent = task(maker).ok_or(io::ErrorKind::NotFound)?;
        let maker_pid = Pid(ProcDir::process(maker).status()?.nest_pid());
        let mut led = Vec::new();
        // Make leaders first, because a group exists only with its first member.
        let mut children: Vec<&Child> = children.iter().collect();
        children.sort_by_key(|child| child.pgid != child.pid);
        for child in children {
            if self.hidden.kind(child.pid) == Some(HiddenKind::Keeper) {
                continue;
            }
            let relative = Relative {
                pid: child.pid,
                ppid: maker_pid,
                pgid: child.pgid,
                sid: child.sid,
                ended: false,
            };
            let make = |led: &mut Vec<Pid>| {
                let group = match (child.sid == child.pid, child.pgid) {
                    (true, _) => Group::NewSession,
                    // A health check or `dunlin exec` has left this zombie to a container's PID 1, which may never reap it.
                    (false, _) if child.sid != parent.session && child.ended.is_some() && inner.is_init(maker_pid) => {
                        Group::Inherited
                    }
                    (false, _) if child.sid != parent.session => {
                        return Err(impossible(format!(
                            "its child {} is in session {}, which it has left itself",
                            child.pid, child.sid
                        )));
                    }
                    (false, group) if group == parent.group => Group::Inherited,
                    (false, group) => Group::Of(group),
                };
                let make = |pid, group: Group| {
                    let options = ChildOptions {
                        group: group.as_seen(pid, inner),
                        inner: inner.get(pid),
                        is_sibling: false,
                        is_fork: false,
                        owner: None,
                    };
                    self.make_child(&Stopped::find(maker)?, (maker, Some(place)), pid, options, &child.comm)
                };
                if let Group::Of(group) = group
                    && group != child.pid
                    && !self.group_exists(group)?
                {
                    self.hidden.insert(group, HiddenKind::Relative);
                    make(group, Group::Of(group))?;
                    led.push(group);
                }
                make(child.pid, group)
            };
            self.reap_left_over((maker, maker_pid), child.pid)?;
            if child.ended.is_some() && self.is_zombie_of(maker, child.pid)? {
                continue;
            }
            if let Some(host) = self.find(child.pid)? {
                if task(host).is_some_and(|task| task.parent != maker_pid) {
                    self.replace(host, &relative, || make(&mut led))?;
                }
                self.match_state(child)?;
                continue;
            }
            self.hidden.insert(child.pid, HiddenKind::Relative);
            make(&mut led).map_err(|error| match error.kind() {
                io::ErrorKind::AlreadyExists => impossible(format!(
                    "the PID of its child {} is in use there, as the number of a process group or session",
                    child.pid
                )),
                _ => error,
            })?;
            self.match_state(child)?;
        }
        led.into_iter().try_for_each(|leader| self.reap(maker, leader))
    }

    /// Compares the parent, children, group and session of a blank with those of the process that it is to become.
    ///
    /// A surrogate of a child that the process has waited for elsewhere is ended; the result says whether there was
    /// one. Any other difference is an error: the program would notice it later, for example by a wait(2) that fails.
    pub fn compare_family(&self, blank: i32, lineage: &Lineage, tree: &ArrivingTree) -> io::Result<bool> {
        let wrong = |what: String| Err(io::Error::other(format!("process {}: {what}; try again", lineage.pid)));
        if !tree.placed.contains(&blank) {
            let now = task(blank).ok_or(io::ErrorKind::NotFound)?;
            if (now.group, now.session) != (lineage.pgid, lineage.sid) {
                return wrong(format!(
                    "its process group {} and session {} are {} and {} at the destination",
                    lineage.pgid, lineage.sid, now.group, now.session
                ));
            }
            // If the parent has just ended, PID 1 is the new parent, as usual.
            if now.parent != lineage.ppid && (now.parent != INIT || self.nest.host_pid(lineage.ppid)?.is_some()) {
                return wrong(format!(
                    "its parent {} is {} at the destination",
                    lineage.ppid, now.parent
                ));
            }
        }
        let mut here = tree.children_of(blank);
        if let Some(child) = lineage.children.iter().find(|child| here.remove(&child.pid).is_none()) {
            return wrong(format!("its child {} is not its child at the destination", child.pid));
        }
        let mut reaped = false;
        for (child, host) in here {
            match self.hidden.kind(child) {
                // The keeper of an image that has ended, and that was not reaped because the daemon was killed.
                None if is_spent_keeper(host) => {
                    self.reap(blank, child)?;
                    reaped = true;
                }
                // Its end has come during the move. The process has waited for it, and must not find it a second time.
                Some(HiddenKind::Leaving) if self.hidden.shows_end(child) => {
                    let _ = kill(host, Signal::KILL);
                    // This fails if the kernel has reaped it, because the program ignores SIGCHLD.
                    let _ = self.reap(blank, child);
                    reaped = true;
                }
                Some(HiddenKind::Keeper | HiddenKind::Leaving) => {}
                Some(HiddenKind::Departed | HiddenKind::Relative) => {
                    self.hidden.insert(child, HiddenKind::Relative);
                    self.reap(blank, child)?;
                    reaped = true;
                }
                Some(HiddenKind::Blank) | None => {
                    return wrong(format!("process {child} is its child at the destination only"));
                }
            }
        }
        Ok(reaped)
    }

    /// Whether the surrogate of a child has been ended below this blank already, with the status of its process.
    fn is_zombie_of(&self, blank: i32, child: Pid) -> io::Result<bool> {
        let host = self.nest.host_pid(child)?.filter(|_| self.hidden.shows_end(child));
        let host = host.filter(|host| task(*host).is_some_and(|task| task.parent_host == blank));
        host.inspect(|host| settle_end(*host));
        Ok(host.is_some())
    }

    /// Reaps a task that was ending when the surrogate of its parent became a blank. The program would take it for its
    /// child, and find that dead.
    fn reap_left_over(&self, (blank, pid): (i32, Pid), child: Pid) -> io::Result<()> {
        if self.hidden.is_left_over(child)
            && let Some(host) = self.nest.host_pid(child)?
            && task(host).is_some_and(|task| task.parent == pid)
        {
            settle_end(host);
            if has_ended(host) {
                // This fails if the kernel has reaped it, because the program ignores SIGCHLD.
                let _ = self.reap(blank, child);
            }
        }
        Ok(())
    }

    /// Kills a child that the program of a stopped process does not know, and reaps it.
    pub(super) fn reap(&self, parent: i32, child: Pid) -> io::Result<()> {
        const P_PID: u64 = 1;
        /// WEXITED, __WALL.
        const END: u64 = 4 | 0x4000_0000;
        let inner = self
            .nest
            .host_pid(child)?
            .and_then(task)
            .and_then(|it| it.inner)
            .filter(|it| *it != INIT);
        self.discard(child);
        let arguments = [P_PID, inner.unwrap_or(child).0 as u64, 0, END, 0, 0];
        Ok(succeeded(inject(&Stopped::find(parent)?, nr::WAITID, arguments)?)?)
    }

    /// Stops, continues or ends the surrogate of a child, so that it is in the state that the parent last knew. If
    /// somebody here has stopped or continued the surrogate meanwhile, that is news and stays. If the child itself is
    /// here, its state stays, but the kernel reports a change again that the parent has not waited for.
    fn match_state(&self, child: &Child) -> io::Result<()> {
        let (pid, kind) = (child.pid, self.hidden.kind(child.pid));
        let waitable = child.stop.as_ref().is_some_and(|stop| stop.waitable);
        let is_surrogate = matches!(kind, Some(HiddenKind::Departed | HiddenKind::Relative));
        let (Some(job), Some(host)) = (self.hidden.job(pid).filter(|_| is_surrogate), self.nest.host_pid(pid)?) else {
            // The child itself is here.
            return match self.nest.host_pid(pid)?.filter(|_| kind.is_none()) {
                Some(host) if waitable => stop_again(host),
                Some(host) if child.continued => continue_again(host),
                Some(_) | None => Ok(()),
            };
        };
        if let Some(status) = child.ended {
            self.end(pid, dunlin_nest::status::decode(status))?;
            settle_end(host);
            return Ok(());
        }
        let mut job = lock(&job);
        if job_control::is_stopped(host) != Some(job.stopped) {
            return Ok(());
        }
        let stop = || kill(host, Signal::STOP).map(|()| wait_until_stopped(host));
        let go_on = || self.nest.signal(pid, SIGCONT, &own_sigcont(self.boot)).map(drop);
        match &child.stop {
            Some(_) if !job.stopped => {
                job.stopped = true;
                stop()
            }
            None if job.stopped => {
                job.stopped = false;
                go_on()
            }
            Some(_) if waitable => stop_again(host),
            // The parent can still wait for a continuation (WCONTINUED), so cause one.
            None if child.continued => stop().and_then(|()| go_on()),
            Some(_) | None => Ok(()),
        }
    }

    /// Continues a stopped surrogate whose parent is on another node. No parent here sees the stop, and a stopped
    /// surrogate does not pass on the signals that it is sent. Its process stays stopped.
    pub fn continue_unseen(&self, pid: Pid) -> io::Result<()> {
        let (Some(job), Some(host)) = (self.hidden.job(pid), self.nest.host_pid(pid)?) else {
            return Ok(());
        };
        let mut job = lock(&job);
        if job.stopped && job_control::is_stopped(host) == Some(true) {
            job.stopped = false;
            self.nest.signal(pid, SIGCONT, &own_sigcont(self.boot))?;
        }
        Ok(())
    }
}

/// Whether this is a zombie that sends its parent no signal. Only keepers end in that way.
fn is_spent_keeper(host: i32) -> bool {
    let stat = ProcDir::process(host).stat();
    stat.is_ok_and(|stat| stat.state == 'Z' && stat.exit_signal == 0)
}

/// Waits until a task that is being ended is a zombie.
fn settle_end(host: i32) {
    let deadline = Instant::now() + TASK_TIMEOUT;
    while lives(host) && Instant::now() < deadline {
        std::thread::yield_now();
    }
}

/// Makes the kernel report again to the parent of a running task that the task was continued, because the parent had
/// not waited for that on its old node. The task itself may never have been stopped, only its surrogate there.
fn continue_again(host: i32) -> io::Result<()> {
    if job_control::is_stopped(host) != Some(false) {
        return Ok(());
    }
    match continued::show(host) {
        Err(CaptureError::Gone) => Ok(()),
        shown => shown.map_err(other),
    }
}

/// Makes the kernel report again to the parent of a stopped task that it is stopped. The program does not run
/// meanwhile: all its threads are traced while SIGCONT and SIGSTOP arrive, and the stop takes effect as soon as they
/// are detached.
fn stop_again(host: i32) -> io::Result<()> {
    if job_control::is_stopped(host) != Some(true) {
        return Ok(());
    }
    let threads = stop_all(host).map_err(other)?;
    let sent = kill(host, Signal::CONT).and_then(|()| kill(host, Signal::STOP));
    for thread in threads {
        match thread.detach(0) {
            Ok(()) | Err(TraceError::Gone { .. }) => {}
            Err(error) => return Err(other(error)),
        }
    }
    wait_until_stopped(host);
    sent
}
