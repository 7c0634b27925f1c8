//! Lets a process or its surrogate enter a process group, which may have no member on this node yet.

use super::sentries::Ceasing;
use super::{KnownRelatives, Surrogates, inject, succeeded};
use dunlin_nest::tasks::task;
use dunlin_process::image::Relative;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::ptrace::{BRIEF_TRACER, as_tracer};
use std::io;

impl Surrogates {
    /// Puts a task into a group of its session. `leaders` has the leader of that group and its relatives.
    pub fn regroup(&self, (pid, host): (Pid, i32), group: Pid, leaders: &[Relative]) -> io::Result<()> {
        let now = task(host).ok_or(io::ErrorKind::NotFound)?;
        if now.group == group {
            return Ok(());
        }
        self.provide_sentries(pid, Ceasing::LeavesGroup);
        let mut relatives = KnownRelatives::default();
        relatives.add(leaders);
        let entered = match group == pid {
            true => self.enter_group(host, Pid(0)),
            false => self
                .provide_group(group, now.session, &mut relatives)
                .and_then(|()| self.enter_group(host, group)),
        };
        self.end_temporary(&mut relatives);
        entered
    }

    /// Has a task call setpgid(2) for itself. `group` is a number of its own PID namespace.
    pub fn enter_group(&self, host: i32, group: Pid) -> io::Result<()> {
        self.call_in(host, nr::SETPGID, [0, group.0 as u64, 0, 0, 0, 0])
    }

    /// Has a task call setsid(2), unless it leads a session.
    pub fn begin_session(&self, (pid, host): (Pid, i32)) -> io::Result<()> {
        match task(host).ok_or(io::ErrorKind::NotFound)?.session == pid {
            true => Ok(()),
            false => {
                self.provide_sentries(pid, Ceasing::LeavesGroup);
                self.call_in(host, nr::SETSID, [0; 6])
            }
        }
    }

    fn call_in(&self, host: i32, number: i64, arguments: [u64; 6]) -> io::Result<()> {
        let answer = as_tracer(BRIEF_TRACER, || {
            self.with_stopped(host, |thread| inject(thread, number, arguments))
        })??;
        Ok(succeeded(answer.min(0))?)
    }

    fn provide_group(&self, group: Pid, session: Pid, relatives: &mut KnownRelatives) -> io::Result<()> {
        if self.group_exists(group)? {
            return Ok(());
        }
        match self.nest.host_pid(group)? {
            // The leader has begun its group since this surrogate was made.
            Some(leader) if self.hidden.is_surrogate(group) => self.enter_group(leader, Pid(0)),
            _ => as_tracer(BRIEF_TRACER, || self.make_leader(group, session, relatives))?,
        }
    }
}
