//! What init knows of processes and /proc does not show.

use super::Nest;
use super::failure::unexpected;
use crate::wire::{Answer, Request};
use dunlin_proto::ids::Pid;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

impl Nest {
    /// The first process of the run from which a session stems. `None` for the run's own session.
    pub fn founder_of(&self, session: Pid) -> io::Result<Option<Pid>> {
        match self.0.connection.ask(Request::Founder(session), &[])?.answer {
            Answer::Founder(founder) => Ok((founder != session).then_some(founder)),
            other => Err(unexpected(other)),
        }
    }

    /// Records it for a session that arrives.
    pub fn set_founder(&self, session: Pid, founder: Pid) -> io::Result<()> {
        self.note(Request::SetFounder { session, founder })
    }

    /// The processes that have called landlock_restrict_self(2), and their later descendants.
    pub fn confined(&self) -> io::Result<Vec<Pid>> {
        match self.0.connection.ask(Request::Confined, &[])?.answer {
            Answer::Confined(all) => Ok(all),
            other => Err(unexpected(other)),
        }
    }

    /// Records that the rules of Landlock which a thread is about to enforce leave signals alone.
    pub fn clear_scope(&self, tid: Pid) -> io::Result<()> {
        self.note(Request::ClearScope(tid))
    }

    /// The processes and surrogates that have PR_SET_CHILD_SUBREAPER.
    pub fn reapers(&self) -> io::Result<Vec<Pid>> {
        match self.0.connection.ask(Request::Reapers, &[])?.answer {
            Answer::Reapers(all) => Ok(all),
            other => Err(unexpected(other)),
        }
    }

    /// Records that for a task in which the daemon makes the call.
    pub fn set_reaper(&self, pid: Pid, reaps: bool) -> io::Result<()> {
        self.note(Request::SetReaper(pid, reaps))
    }

    /// See [`Request::Offspring`].
    pub fn offspring(&self, makers: BTreeSet<Pid>, known: BTreeSet<Pid>) -> io::Result<Vec<Pid>> {
        match self.0.connection.ask(Request::Offspring { makers, known }, &[])?.answer {
            Answer::Offspring(all) => Ok(all),
            other => Err(unexpected(other)),
        }
    }

    /// Has the next fork in the nest reported.
    pub fn report_fork(&self) -> io::Result<()> {
        self.note(Request::ReportFork)
    }

    /// A thread of a process that has called PR_SET_PDEATHSIG, and its signal. Later threads are preferred.
    /// A change of credentials may have cleared the signal since.
    pub fn death_signal(&self, pid: Pid) -> io::Result<Option<(Pid, i32)>> {
        match self.0.connection.ask(Request::DeathSignal(pid), &[])?.answer {
            Answer::DeathSignal(found) => Ok(found),
            other => Err(unexpected(other)),
        }
    }

    /// Records the death signals that a move has restored, by thread.
    pub fn set_death_signals(&self, all: Vec<(Pid, i32)>) -> io::Result<()> {
        match all.is_empty() {
            true => Ok(()),
            false => self.note(Request::SetDeathSignals(all)),
        }
    }

    /// For how long no program is known to have called MADV_GUARD_INSTALL.
    pub fn since_guard_pages(&self) -> io::Result<Duration> {
        match self.0.connection.ask(Request::GuardPages, &[])?.answer {
            Answer::GuardPages(ago_ms) => Ok(ago_ms.map_or(Duration::MAX, Duration::from_millis)),
            other => Err(unexpected(other)),
        }
    }

    /// The daemon gets the calls that copy the memory of these processes from now on.
    pub fn set_leaving(&self, pids: Vec<Pid>) -> io::Result<()> {
        self.note(Request::Leaving(pids))
    }

    fn note(&self, request: Request) -> io::Result<()> {
        self.0.connection.ask(request, &[]).map(drop)
    }
}
