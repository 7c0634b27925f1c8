//! The surrogate of a subreaper adopts the orphans of its node. The subreaper itself gets a surrogate of each.

use super::Surrogates;
use super::make::{ChildOptions, Group};
use crate::surrogates::registry::HiddenKind;
use dunlin_nest::tasks::task;
use dunlin_proto::ids::Pid;
use serde::{Deserialize, Serialize};
use std::io;

/// A child of a subreaper's surrogate.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Orphan {
    /// Its PID.
    pub pid: Pid,
    /// Its process group and its session. `None` if it has ended.
    pub place: Option<(Pid, Pid)>,
    /// Whether it is a surrogate itself, whose process may have ended long ago.
    pub is_surrogate: bool,
}

impl Surrogates {
    /// Makes a subreaper of the surrogate of one, or ends that.
    pub fn let_adopt(&self, reaper: Pid, reaps: bool) -> io::Result<()> {
        if self.hidden.is_surrogate(reaper)
            && self.nest.reapers()?.contains(&reaper) != reaps
            && let Some(host) = self.nest.host_pid(reaper)?
        {
            self.set_subreaper(host, reaps)?;
            self.nest.set_reaper(reaper, reaps)?;
        }
        Ok(())
    }

    /// Makes the surrogate of an orphan below the process `reaper` of this machine. It leads a group or session of its own in
    /// place of one that is missing, because the program would see the end of a leader that was made for that.
    pub fn adopt(&self, reaper: i32, orphan: Orphan) -> io::Result<()> {
        let own = task(reaper).ok_or(io::ErrorKind::NotFound)?.session;
        let group = match orphan.place.filter(|(_, session)| *session == own) {
            Some((group, _)) => Group::OfOrOwn(group),
            None => Group::NewSession,
        };
        let options = ChildOptions {
            group,
            is_sibling: false,
            is_fork: false,
            owner: None,
            inner: None,
        };
        self.hidden.insert(orphan.pid, HiddenKind::Relative);
        let made = self.make_by(reaper, orphan.pid, options, b"dunlin-relative");
        made.map(drop).inspect_err(|_| _ = self.hidden.remove(orphan.pid))
    }
}
