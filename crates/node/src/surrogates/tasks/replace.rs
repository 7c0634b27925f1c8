//! Changes the parent, group and session of a surrogate that already exists, because its process has changed them on
//! another node.

use crate::surrogates::registry::HiddenKind;
use crate::surrogates::tasks::{INIT, KnownRelatives, PATIENCE, POLL, Surrogates, impossible, other};
use dunlin_nest::tasks::task;
use dunlin_process::image::Relative;
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::surrogate;
use std::io;
use std::time::Instant;

impl Surrogates {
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
            let answer = self.with_stopped(host, |thread| {
                let at = syscall_instruction(&ProcDir::process(host)).map_err(other)?;
                let arguments = [0, relative.pgid.0 as u64, 0, 0, 0, 0];
                thread.inject(at, nr::SETPGID, arguments).map_err(other)
            })?;
            if answer == 0 {
                return Ok(host);
            }
        }
        tracing::debug!(?relative, parent = %now.parent, group = %now.group, session = %now.session, "an entry is made anew");
        self.replace(host, relative, || self.make(relative, relatives, b"dunlin-entry"))
    }

    /// Replaces a surrogate that cannot be changed into what it should be. The end of the old one is not reported to
    /// anyone.
    pub(crate) fn replace(
        &self,
        host: i32,
        relative: &Relative,
        make: impl FnOnce() -> io::Result<i32>,
    ) -> io::Result<i32> {
        let pid = relative.pid;
        let kind = self.hidden.kind(pid).filter(|_| surrogate::is_one(host));
        let Some(kind @ (HiddenKind::Departed | HiddenKind::Relative)) = kind else {
            return Err(io::Error::other(format!(
                "process {pid} is here, and is not the child of the process that it was forked by"
            )));
        };
        let tasks = self.tasks();
        let parent = tasks.get(&host).map_or(INIT, |task| task.parent);
        let leads = tasks
            .iter()
            .any(|(other, task)| *other != host && (task.group == pid || task.session == pid));
        if leads || (parent != INIT && self.hidden.kind(parent).is_none()) {
            return Err(impossible(format!(
                "what stands here for process {pid} is not where the process is in its family, and others need it there"
            )));
        }
        // Do not mark it as `Leaving`: a late report of its end must not be taken for the end of the new one.
        self.hidden.insert(pid, HiddenKind::Blank);
        self.nest.unregister_surrogate(pid)?;
        if let Some(process) = rustix::process::Pid::from_raw(host) {
            rustix::process::kill_process(process, rustix::process::Signal::KILL)?;
        }
        let deadline = Instant::now() + PATIENCE;
        while self.nest.host_pid(pid)?.is_some() && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }
        let made = make();
        if made.is_err() {
            // The process still runs elsewhere and needs a surrogate here, even if its place is not the right one.
            let (leads, own_group) = (relative.sid == pid, relative.pgid == pid);
            let replacement = self.make_under_init(pid, leads, (own_group && !leads).then_some(pid), b"dunlin-entry");
            if let Err(error) = replacement {
                tracing::error!(%pid, %error, "a process elsewhere has lost its entry here");
            }
        }
        self.hidden.insert(pid, kind);
        self.hidden.set_stopped(pid, false);
        made
    }
}
