//! Makes the surrogate of an orphan whose relatives are blanks already.
//!
//! A task gets its session from its maker, and the parent that has adopted the orphan may be in another one. So the surrogate
//! comes about as the orphan did: a member of the session forks twice, and the task in between ends.

use super::make::below_stack;
use super::{KnownRelatives, Surrogates, TASK_TIMEOUT, impossible};
use crate::surrogates::registry::HiddenKind;
use dunlin_nest::tasks::task;
use dunlin_process::image::Child;
use dunlin_process::namespaces::InnerPids;
use dunlin_proto::ids::Pid;
use std::{io, slice};

impl Surrogates {
    /// Makes the surrogate of `orphan` below the reaper of the blank `maker`. If the blank is in another session, the task in
    /// between takes the place of the session's leader, which must have ended. The blank gets a SIGCHLD. The other arguments are
    /// those of [`Surrogates::make_children`].
    pub fn make_grandchild(&self, maker: i32, place: u64, orphan: &Child, inner: &InnerPids) -> io::Result<()> {
        let own = task(maker).ok_or(io::ErrorKind::NotFound)?;
        let make_between = |pid: Pid, pgid: Pid| -> io::Result<(Pid, i32)> {
            let between = Child {
                pid,
                pgid,
                ..orphan.clone()
            };
            self.make_children(maker, place, slice::from_ref(&between), inner)?;
            Ok((pid, self.nest.host_pid(pid)?.ok_or(io::ErrorKind::NotFound)?))
        };
        let make_temporary = || -> io::Result<(Pid, i32)> {
            let mut made = KnownRelatives::default();
            let host = self.make_temporary(&mut made, |pid| Ok(make_between(pid, own.group)?.1))?;
            Ok((made.temporary[0], host))
        };
        let mut between = match own.session == orphan.sid {
            true => make_temporary()?,
            false if self.find(orphan.sid)?.is_none() => make_between(orphan.sid, orphan.sid)?,
            false => {
                return Err(impossible(format!(
                    "no member is in the session of process {}",
                    orphan.pid
                )));
            }
        };
        // The kernel has chosen the inner PID of a temporary task. It counts upwards, so this ends.
        let needed = [orphan.pid, orphan.pgid].map(|pid| inner.get(pid));
        while own.session == orphan.sid
            && task(between.1).is_some_and(|task| task.inner.is_some() && needed.contains(&task.inner))
        {
            self.end_between(maker, between.0)?;
            between = make_temporary()?;
        }
        let (pid, host) = between;
        let made = self.with_stopped(host, |thread| {
            self.make_children(host, below_stack(thread)?, slice::from_ref(orphan), inner)
        });
        self.end_between(maker, pid).and(made)
    }

    fn end_between(&self, maker: i32, pid: Pid) -> io::Result<()> {
        self.hidden.insert(pid, HiddenKind::Relative);
        // This fails if the kernel has reaped it, because the program ignores SIGCHLD.
        let _ = self.reap(maker, pid);
        self.await_gone(pid, TASK_TIMEOUT)
    }
}
