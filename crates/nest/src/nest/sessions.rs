//! Asks init from which run a session stems, and who adopts orphans. An init of release 0.1.0 does not know.

use super::Nest;
use super::failure::unexpected;
use crate::wire::{Answer, Request};
use dunlin_proto::ids::Pid;
use std::io;

const SINCE_VERSION: u32 = 9;

impl Nest {
    /// The first process of that run. `None` for the run's own session.
    pub fn founder_of(&self, session: Pid) -> io::Result<Option<Pid>> {
        if self.0.version < SINCE_VERSION {
            return Ok(None);
        }
        match self.0.connection.ask(Request::Founder(session), &[])?.answer {
            Answer::Founder(founder) => Ok((founder != session).then_some(founder)),
            other => Err(unexpected(other)),
        }
    }

    /// Records it for a session that arrives.
    pub fn set_founder(&self, session: Pid, founder: Pid) -> io::Result<()> {
        if self.0.version >= SINCE_VERSION {
            self.0.connection.ask(Request::SetFounder { session, founder }, &[])?;
        }
        Ok(())
    }

    /// The processes and surrogates that have PR_SET_CHILD_SUBREAPER.
    pub fn reapers(&self) -> io::Result<Vec<Pid>> {
        if self.0.version < SINCE_VERSION {
            return Ok(Vec::new());
        }
        match self.0.connection.ask(Request::Reapers, &[])?.answer {
            Answer::Reapers(all) => Ok(all),
            other => Err(unexpected(other)),
        }
    }

    /// Records that for a task in which the daemon makes the call.
    pub fn set_reaper(&self, pid: Pid, reaps: bool) -> io::Result<()> {
        if self.0.version >= SINCE_VERSION {
            self.0.connection.ask(Request::SetReaper(pid, reaps), &[])?;
        }
        Ok(())
    }
}
