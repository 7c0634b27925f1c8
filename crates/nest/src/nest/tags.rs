//! Asks init which processes belong to a run.

use super::Nest;
use super::failure::{expect_done, unexpected};
use crate::wire::{Answer, Request, TagState};
use dunlin_proto::ids::Pid;
use dunlin_proto::tags::RunTag;
use std::collections::BTreeMap;
use std::io;

/// How many runs one request names.
const MOST_IN_REQUEST: usize = 256;

/// What the nest has of one run.
#[derive(Debug, Default)]
pub struct RunMembers {
    /// Also zombies, surrogates, keepers and blanks.
    pub processes: Vec<Pid>,
    /// What tells whether the list lacks any.
    pub state: TagState,
}

impl Nest {
    /// Gives its tag to the run that has just been started with this process.
    pub fn tag_run(&self, first: Pid, tag: RunTag) -> io::Result<()> {
        expect_done(self.0.connection.ask(Request::TagRun(first, tag), &[])?.answer)
    }

    /// The tag of a session of which a process may move.
    pub fn export_tag(&self, session: Pid) -> io::Result<Option<RunTag>> {
        match self.0.connection.ask(Request::ExportTag(session), &[])?.answer {
            Answer::Tag(tag) => Ok(tag),
            other => Err(unexpected(other)),
        }
    }

    /// Records the tag of a session of which a process arrives.
    pub fn import_tag(&self, session: Pid, tag: RunTag) -> io::Result<()> {
        expect_done(self.0.connection.ask(Request::ImportTag(session, tag), &[])?.answer)
    }

    /// Lets the forks of these runs fail for a few seconds.
    pub fn bar_forks(&self, tags: &[RunTag]) -> io::Result<()> {
        for some in tags.chunks(MOST_IN_REQUEST) {
            expect_done(self.0.connection.ask(Request::BarForks(some.to_vec()), &[])?.answer)?;
        }
        Ok(())
    }

    /// Has an entry for each of these runs.
    pub fn members_of(&self, tags: &[RunTag]) -> io::Result<BTreeMap<RunTag, RunMembers>> {
        let mut all = BTreeMap::new();
        for some in tags.chunks(MOST_IN_REQUEST) {
            all.extend(some.iter().copied().zip(self.list_tagged(some)?));
        }
        Ok(all)
    }

    fn list_tagged(&self, tags: &[RunTag]) -> io::Result<Vec<RunMembers>> {
        let mut all: Vec<RunMembers> = Vec::new();
        let mut next = Some(Pid(0));
        while let Some(from) = next {
            let page = match self.0.connection.ask(Request::Tagged(tags.to_vec(), from), &[])?.answer {
                Answer::Tagged(page) => page,
                other => return Err(unexpected(other)),
            };
            if all.is_empty() {
                all.extend(page.states.iter().map(|state| RunMembers {
                    processes: Vec::new(),
                    state: *state,
                }));
            }
            for (members, state) in all.iter_mut().zip(page.states) {
                members.state.birth_after = state.birth_after;
                members.state.is_local = state.is_local;
            }
            for (pid, place) in page.processes {
                let members = all.get_mut(usize::from(place)).ok_or(io::ErrorKind::InvalidData)?;
                members.processes.push(pid);
            }
            next = page.next;
        }
        Ok(all)
    }
}
