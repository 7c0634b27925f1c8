//! Gives surrogates the controlling terminal of their session.
//!
//! The leader of a session gets the terminal (TIOCSCTTY, see ioctl_tty(2)), and the other members inherit it from the task
//! that makes them. The kernel takes the terminal from all members when the leader ends, which also happens when a shell
//! moves to another node.

use crate::surrogates::tasks::{KnownRelatives, Surrogates, other, succeeded};
use dunlin_process::image::{Lineage, Relative};
use dunlin_process::tracee::install::Wanted;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Options;
use std::io;
use std::sync::Arc;

const TIOCSCTTY: u64 = 0x540e;

impl Surrogates {
    /// Makes its standard input the controlling terminal of a session's leader.
    pub fn control_by_input(&self, host: i32) -> io::Result<()> {
        Ok(succeeded(self.with_stopped(host, |thread| {
            super::inject(thread, nr::IOCTL, [0, TIOCSCTTY, 0, 0, 0, 0])
        })?)?)
    }

    /// Gives the surrogate of a session leader its controlling terminal again. It may have lost the terminal while
    /// nobody here used it.
    pub(crate) fn restore_terminal(&self, lineage: &Lineage, relatives: &KnownRelatives) -> io::Result<()> {
        let is_surrogate = self.hidden.is_surrogate(lineage.sid);
        match self.nest.host_pid(lineage.sid)?.filter(|_| is_surrogate) {
            Some(host) if ProcDir::process(host).stat()?.tty_nr == 0 => self.set_terminal(lineage.sid, host, relatives),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns a surrogate that has the controlling terminal of its session. The kernel takes the terminal from all
    /// members when the leader of the session ends, which also happens when a shell moves away. Then the surrogate is
    /// made again, by a task that has the terminal.
    pub(crate) fn ensure_terminal(
        &self,
        host: i32,
        relative: &Relative,
        relatives: &mut KnownRelatives,
    ) -> io::Result<i32> {
        match ProcDir::process(host).stat()?.tty_nr {
            0 => self.replace(host, relative, || self.make(relative, relatives, b"dunlin-entry")),
            _ => Ok(host),
        }
    }

    /// Gives the surrogate of a session's leader the controlling terminal. Other members inherit it from their maker,
    /// so this comes before any of them is made.
    pub(super) fn set_terminal(&self, pid: Pid, host: i32, relatives: &KnownRelatives) -> io::Result<()> {
        /// A free descriptor number. A surrogate has few descriptors.
        const FREE: i32 = 50;
        let Some(terminal) = relatives.terminals.get(&pid) else {
            return Ok(());
        };
        let wanted = Wanted {
            fd: Arc::new(terminal.try_clone()?),
            number: FREE,
            close_on_exec: true,
        };
        let options = Options {
            follow: true,
            ..Options::default()
        };
        let answer = self.with_stopped(host, |thread| {
            let at = syscall_instruction(&ProcDir::process(host)).map_err(other)?;
            let installed = self.installer.install(thread, at, pid, vec![wanted], options);
            installed.map_err(other)?;
            let arguments = [FREE as u64, TIOCSCTTY, 0, 0, 0, 0];
            let answer = thread.inject(at, nr::IOCTL, arguments)?;
            thread.inject(at, nr::CLOSE, [FREE as u64, 0, 0, 0, 0, 0])?;
            Ok(answer)
        })?;
        succeeded(answer).map_err(|why| io::Error::other(format!("session {pid} could not have its terminal: {why}")))
    }
}
