//! Knows the run of each process. See docs/design/services.md#ending-a-run.
//!
//! A process leaves its session only by setsid(2), which init sees. So a [`RunTag`] for each session is enough. An entry
//! lasts until its number is that of another session.

use crate::wire::{TagState, Tagged};
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_proto::tags::RunTag;
use dunlin_sys::inspect;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{self, ProcDir};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a run cannot fork after the daemon has said so. The daemon repeats that until the run is gone.
const BARRED_FOR: Duration = Duration::from_secs(5);
/// How many processes one answer has. It must fit into a packet.
const MOST_IN_ANSWER: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Label {
    /// A new run, with a number of its own. It may make sessions before the daemon has told its tag.
    New(u64),
    Tag(RunTag),
}

#[derive(Debug, Clone, Copy)]
struct Session {
    label: Label,
    /// [`State::births`] when it last got a task.
    last_birth: u64,
}

#[derive(Debug, Default)]
struct State {
    sessions: BTreeMap<Pid, Session>,
    /// Counts the forks, the new sessions and the arrivals.
    births: u64,
    /// The runs that were started here, and of which no process was examined for a move.
    local: BTreeSet<RunTag>,
    /// The runs that cannot fork, and until when.
    barred: BTreeMap<RunTag, Instant>,
}

impl State {
    fn put(&mut self, session: Pid, label: Label) {
        self.births += 1;
        let last_birth = self.births;
        let earlier = self.sessions.insert(session, Session { label, last_birth });
        // This keeps `local` from growing for ever.
        if let Some(Label::Tag(tag)) = earlier.map(|entry| entry.label).filter(|old| *old != label) {
            self.local.remove(&tag);
        }
    }

    fn label_of(&self, session: Pid) -> Option<Label> {
        self.sessions.get(&session).map(|entry| entry.label)
    }

    fn tag_of(&self, session: Pid) -> Option<RunTag> {
        match self.label_of(session)? {
            Label::Tag(tag) => Some(tag),
            Label::New(_) => None,
        }
    }

    fn last_births(&self) -> BTreeMap<RunTag, u64> {
        let mut all = BTreeMap::new();
        for session in self.sessions.values() {
            if let Label::Tag(tag) = session.label {
                let last = all.entry(tag).or_default();
                *last = session.last_birth.max(*last);
            }
        }
        all
    }
}

#[derive(Debug, Default)]
pub struct Tags(Mutex<State>);

fn session_of(task: i32) -> Option<Pid> {
    inspect::session(task).ok().map(Pid)
}

impl Tags {
    /// A thread is about to call setsid(2).
    pub fn note_session(&self, tid: i32) {
        let (Ok(status), Some(old)) = (ProcDir::process(tid).status(), session_of(tid)) else {
            return;
        };
        let mut state = lock(&self.0);
        // A child of init is in a session without an entry.
        let label = state.label_of(old).unwrap_or(Label::New(state.births));
        state.put(Pid(status.tgid), label);
    }

    /// A thread is about to make a task. Returns whether it may.
    pub fn admit_fork(&self, tid: i32) -> bool {
        let Some(session) = session_of(tid) else { return true };
        let mut state = lock(&self.0);
        let Some(label) = state.label_of(session) else {
            return true;
        };
        if let Label::Tag(tag) = label
            && state.barred.get(&tag).is_some_and(|until| Instant::now() < *until)
        {
            return false;
        }
        state.put(session, label);
        true
    }

    /// Gives a new run its tag. Its first process may have ended already.
    pub fn name(&self, first: Pid, tag: RunTag) {
        let own = session_of(first.0).unwrap_or(first);
        let mut state = lock(&self.0);
        let Some(new @ Label::New(_)) = state.label_of(own) else {
            return;
        };
        for session in state.sessions.values_mut().filter(|session| session.label == new) {
            session.label = Label::Tag(tag);
        }
        state.barred.remove(&tag);
        state.local.insert(tag);
    }

    /// The tag of a session, for a move. Other nodes may have processes of that run from now on.
    pub fn export(&self, session: Pid) -> Option<RunTag> {
        let mut state = lock(&self.0);
        let tag = state.tag_of(session)?;
        state.local.remove(&tag);
        Some(tag)
    }

    /// A process of this session arrives.
    pub fn import(&self, session: Pid, tag: RunTag) {
        if session.0 > LAST_OWN_PID {
            lock(&self.0).put(session, Label::Tag(tag));
        }
    }

    /// Lets the forks of these runs fail. No signal could catch up with a process that forks and exits without end.
    pub fn bar_forks(&self, tags: &[RunTag]) {
        let now = Instant::now();
        let mut state = lock(&self.0);
        state.barred.retain(|_, until| now < *until);
        state.barred.extend(tags.iter().map(|tag| (*tag, now + BARRED_FOR)));
    }

    /// The processes of these runs, from the PID `from` on. Forks go on meanwhile.
    pub fn list(&self, tags: &[RunTag], from: Pid) -> std::io::Result<Tagged> {
        let before = lock(&self.0).last_births();
        let places = BTreeMap::from_iter(tags.iter().copied().zip(0..));
        let pids = BTreeSet::from_iter(procfs::pids()?);
        let with_place = |pid: &i32| {
            let session = session_of(*pid)?;
            let tag = lock(&self.0).tag_of(session)?;
            Some((Pid(*pid), *places.get(&tag)?))
        };
        let mut found = pids.range(from.0..).filter_map(with_place);
        let processes = found.by_ref().take(MOST_IN_ANSWER).collect();
        let next = found.next().map(|(pid, _)| pid);

        let state = lock(&self.0);
        let after = state.last_births();
        let state_of = |tag: &RunTag| TagState {
            birth_before: before.get(tag).copied().unwrap_or(0),
            birth_after: after.get(tag).copied().unwrap_or(0),
            is_local: state.local.contains(tag),
        };
        Ok(Tagged {
            states: tags.iter().map(state_of).collect(),
            processes,
            next,
        })
    }
}
