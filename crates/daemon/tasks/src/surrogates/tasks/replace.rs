//! Changes the parent, group and session of a surrogate that already exists, because its process has changed them on
//! another node. Replaces a surrogate that cannot be changed, or that could not become its process again.

use crate::surrogates::job_control::kill;
use crate::surrogates::registry::HiddenKind;
use crate::surrogates::tasks::make::can_clone;
use crate::surrogates::tasks::{INIT, KnownRelatives, Surrogates, TASK_TIMEOUT, impossible, inject, once_free};
use dunlin_nest::Record;
use dunlin_nest::tasks::{children_of, descendants_of, has_ended, task};
use dunlin_peers::failure::log;
use dunlin_process::confinement::tasks::{may_fork, may_get_threads};
use dunlin_process::image::{Lineage, Relative};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect::{process_group, session};
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, pids};
use dunlin_sys::surrogate;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::io;

/// A surrogate at the home of its process that is being replaced. For a moment, neither the old nor the new one exists.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Replacement {
    pub(super) relative: Relative,
}

impl Record for Replacement {
    const KIND: &'static str = "replacement";
    const VERSION: u16 = 1;
}

impl Surrogates {
    /// Whether the surrogate of a process that arrives could not become that process.
    pub fn is_unfit(&self, lineage: &Lineage) -> io::Result<bool> {
        Ok(self.unfitness(lineage)?.is_some())
    }

    /// A surrogate that a process has left behind has its limits, rights and root directory. Only a new task has others.
    fn unfitness(&self, lineage: &Lineage) -> io::Result<Option<&'static str>> {
        if lineage.limited_threads == 0 && !lineage.is_jailed && !lineage.needs_new_task
            || !self.hidden.is_surrogate(lineage.pid)
        {
            return Ok(None);
        }
        let has_own_root = |host| {
            ProcDir::process(host)
                .link("root")
                .is_ok_and(|root| root.parent().is_some())
        };
        Ok(match self.nest.host_pid(lineage.pid)? {
            Some(host) if lineage.limited_threads > 0 && !may_get_threads(host, lineage.limited_threads) => {
                Some("may make no threads (RLIMIT_NPROC)")
            }
            Some(host) if lineage.is_jailed && has_own_root(host) => {
                Some("has a root directory (chroot) without the dynamic linker")
            }
            Some(_) if lineage.needs_new_task => {
                Some("cannot get back its saved IDs, capabilities, namespaces or writable code")
            }
            _ => None,
        })
    }

    /// Reports a surrogate that [is unfit](Self::is_unfit), and cannot be replaced unnoticed.
    pub fn examine_fitness(&self, lineage: &Lineage, host: i32) -> io::Result<Option<Obstacle>> {
        let Some(why) = self.unfitness(lineage)? else {
            return Ok(None);
        };
        let pid = lineage.pid;
        let is_made_again = match lineage.ppid {
            INIT => true,
            parent => (self.nest.host_pid(parent)?).is_none_or(|maker| may_fork(maker) && can_clone(maker)),
        };
        // The tasks below it are evicted before it.
        let is_free = match lineage.inner.get(pid) {
            Some(INIT) => {
                is_made_again && task(host).is_some_and(|it| it.parent == INIT || self.hidden.kind(it.parent).is_some())
            }
            Some(_) => true,
            None if lineage.needs_new_task => {
                let below = descendants_of(host);
                let are_hidden = below
                    .iter()
                    .all(|(pid, host)| self.hidden.kind(*pid).is_some() || has_ended(*host));
                is_made_again && are_hidden && !self.is_needed_in_place(host, &below)
            }
            None => is_made_again && children_of(host).is_empty() && !self.is_needed_in_place(host, &[]),
        };
        Ok((!is_free).then(|| {
            obstacle(
                pid,
                "family",
                format_args!("process {pid}"),
                format!("its entry on the destination {why}, and relatives there keep the entry from being made anew"),
                "move it to a node that has none of its relatives",
            )
        }))
    }

    /// Replaces a surrogate that [is unfit](Self::is_unfit). Returns the PID on the machine of the one that
    /// stands then.
    pub(super) fn replace_if_unfit(
        &self,
        host: i32,
        (lineage, relative): (&Lineage, &Relative),
        relatives: &mut KnownRelatives,
    ) -> io::Result<i32> {
        if !self.is_unfit(lineage)? {
            return Ok(host);
        }
        if let Some(obstacle) = self.examine_fitness(lineage, host)? {
            return Err(impossible(obstacle.why));
        }
        let comm = ProcDir::process(host).bytes("comm")?;
        let make = || once_free(|| self.make(relative, relatives, comm.trim_ascii_end()));
        self.replace(host, relative, make)
    }

    /// Whether a task that init has reaped was a surrogate that another one replaces. Its process has not ended then.
    pub fn was_replaced(&self, pid: Pid) -> bool {
        match self.hidden.kind(pid) {
            Some(HiddenKind::Blank) => true,
            Some(HiddenKind::Departed) => matches!(self.nest.host_pid(pid), Ok(Some(host)) if !has_ended(host)),
            Some(HiddenKind::Relative | HiddenKind::Keeper | HiddenKind::Leaving) | None => false,
        }
    }

    /// Gives processes their surrogates back if the last daemon has died while it replaced them. The other surrogates must
    /// be hidden already.
    pub fn finish_replacements(&self) -> io::Result<()> {
        let shelf = self.nest.shelf::<Replacement>();
        for entry in shelf.all()? {
            let relative = entry.record.relative;
            match self.find(relative.pid)? {
                Some(_) => self.nest.register_surrogate(relative.pid)?,
                None => {
                    self.hidden.insert(relative.pid, HiddenKind::Departed);
                    self.make_anywhere(&relative);
                }
            }
            shelf.forget(entry.key)?;
        }
        Ok(())
    }

    /// Puts a surrogate into the group and session that its process has, which may have changed on another node.
    /// Returns its PID on the machine, which is a new one if the surrogate had to be made again.
    pub(crate) fn correct_family(
        &self,
        host: i32,
        relative: &Relative,
        relatives: &mut KnownRelatives,
    ) -> io::Result<i32> {
        let now = task(host).ok_or(io::ErrorKind::NotFound)?;
        if now.parent == relative.ppid && now.session == relative.sid {
            if now.group == relative.pgid {
                return Ok(host);
            }
            if relative.pgid != relative.pid && !self.group_exists(relative.pgid)? {
                self.make_leader(relative.pgid, relative.sid, relatives)?;
            }
            let arguments = [0, relative.pgid.0 as u64, 0, 0, 0, 0];
            if self.with_stopped(host, |thread| inject(thread, nr::SETPGID, arguments))? == 0 {
                return Ok(host);
            }
        }
        tracing::debug!(?relative, parent = %now.parent, group = %now.group, session = %now.session, "an entry is made anew");
        self.replace(host, relative, || self.make(relative, relatives, b"dunlin-entry"))
    }

    /// Replaces a surrogate that cannot be changed into what it should be. The end of the old one is not reported to
    /// anyone.
    pub fn replace(&self, host: i32, relative: &Relative, make: impl FnOnce() -> io::Result<i32>) -> io::Result<i32> {
        let pid = relative.pid;
        let kind = self.hidden.kind(pid).filter(|_| surrogate::is_one(host));
        let Some(kind @ (HiddenKind::Departed | HiddenKind::Relative)) = kind else {
            return Err(io::Error::other(format!(
                "process {pid} is here, and is not the child of the process that it was forked by"
            )));
        };
        if self.is_needed_in_place(host, &[]) {
            return Err(impossible(format!(
                "what stands here for process {pid} is not where the process is in its family, and others need it there"
            )));
        }
        let shelf = self.nest.shelf::<Replacement>();
        if kind == HiddenKind::Relative {
            return self.swap(host, (relative, kind), make);
        }
        shelf.keep(pid, &Replacement { relative: *relative }, &[])?;
        let made = self.swap(host, (relative, kind), make);
        log("dropping the record of a replacement", shelf.forget(pid));
        made
    }

    fn swap(
        &self,
        host: i32,
        (relative, kind): (&Relative, HiddenKind),
        make: impl FnOnce() -> io::Result<i32>,
    ) -> io::Result<i32> {
        let pid = relative.pid;
        let groups = ProcDir::process(host).text("cgroup")?;
        // Do not mark it as `Leaving`: a late report of its end must not be taken for the end of the new one.
        self.hidden.insert(pid, HiddenKind::Blank);
        self.nest.unregister_surrogate(pid)?;
        kill(host, Signal::KILL)?;
        self.await_gone(pid, TASK_TIMEOUT)?;
        let made = make();
        match made {
            // Its maker may have entered other groups since the fork.
            Ok(new) => log(
                "keeping the control groups of a surrogate",
                self.nest.join_old_groups(new, &groups),
            ),
            Err(_) => self.make_anywhere(relative),
        }
        self.hidden.insert(pid, kind);

        made
    }

    /// Whether a surrogate leads a group or session with other members, or a program here would see it end.
    fn is_needed_in_place(&self, host: i32, evicted: &[(Pid, i32)]) -> bool {
        let parent = task(host).map_or(INIT, |task| task.parent);
        // On the machine, too, a group or session has the number of its leader. Asking for that reads no file.
        let is_led = |other: i32| {
            other != host
                && [process_group(other), session(other)]
                    .iter()
                    .any(|it| it.as_ref().is_ok_and(|it| *it == host))
                && evicted.iter().all(|it| it.1 != other)
        };
        let may_lead = pids().ok().is_none_or(|mut all| all.any(is_led));
        let leads = may_lead && self.tasks().into_keys().any(is_led);
        leads || (parent != INIT && self.hidden.kind(parent).is_none())
    }

    /// Makes a surrogate under init. The process still runs elsewhere and needs one here, even if its place is not the
    /// right one.
    pub(super) fn make_anywhere(&self, relative: &Relative) {
        let pid = relative.pid;
        let (leads, own_group) = (relative.sid == pid, relative.pgid == pid);
        let replacement = self.make_under_init(pid, leads, (own_group && !leads).then_some(pid), b"dunlin-entry");
        if let Err(error) = replacement {
            tracing::error!(%pid, %error, "a process elsewhere has lost its entry here");
        }
    }
}
