//! Clears the surrogates that a container or a sandbox has left behind, before it returns.
//!
//! They have its filters and namespaces, and lack the capabilities for a restore. So all tasks are made anew.

use super::replace::Replacement;
use super::{INIT, POLL, Surrogates, TASK_TIMEOUT};
use crate::surrogates::job_control::kill;
use crate::surrogates::registry::HiddenKind;
use dunlin_nest::tasks::{descendants_of, has_ended};
use dunlin_peers::failure::log;
use dunlin_peers::timers;
use dunlin_process::image::Relative;
use dunlin_proto::ids::Pid;
use rustix::process::Signal;
use std::io;
use std::time::Duration;

/// How long keepers may outlast the last page of their images.
const KEEPERS_END_WITHIN: Duration = Duration::from_secs(10);

impl Surrogates {
    /// The tasks below a surrogate, once none of them is a keeper. Each comes with its PID on the machine.
    pub fn tasks_below(&self, top: Pid) -> io::Result<Vec<(Pid, i32)>> {
        let Some(host) = self.find(top)? else {
            return Ok(Vec::new());
        };
        let is_needed = |(pid, host): &(Pid, i32)| {
            matches!(self.hidden.kind(*pid), None | Some(HiddenKind::Keeper)) && !has_ended(*host)
        };
        let members = timers::retry(
            KEEPERS_END_WITHIN,
            POLL,
            || descendants_of(host),
            |all| all.iter().any(is_needed),
        );
        match members.iter().any(is_needed) {
            true => Err(io::Error::other("it still keeps memory of the last visit; try again")),
            false => Ok(members),
        }
    }

    /// Ends those tasks. A process that has its home here gets a surrogate under init.
    pub fn evict(&self, members: &[(Pid, i32)]) -> io::Result<()> {
        let (shelf, mut departed) = (self.nest.shelf::<Replacement>(), Vec::new());

        for &(pid, host) in members
            .iter()
            .filter(|it| self.hidden.kind(it.0) == Some(HiddenKind::Departed))
        {
            let relative = Relative {
                pid,
                ppid: INIT,
                pgid: pid,
                sid: pid,
                ended: false,
            };
            shelf.keep(pid, &Replacement { relative }, &[])?;
            self.hidden.insert(pid, HiddenKind::Blank);
            self.nest.unregister_surrogate(pid)?;
            departed.push((relative, host));
        }
        self.discard_all(&Vec::from_iter(members.iter().map(|it| it.0)));
        // One may have ended with its process.
        departed.iter().for_each(|(_, host)| drop(kill(*host, Signal::KILL)));
        members
            .iter()
            .try_for_each(|(pid, _)| self.await_gone(*pid, TASK_TIMEOUT))?;
        for (relative, _) in departed {
            self.make_anywhere(&relative);
            self.hidden.insert(relative.pid, HiddenKind::Departed);

            log("dropping the record of a replacement", shelf.forget(relative.pid));
        }
        Ok(())
    }
}
