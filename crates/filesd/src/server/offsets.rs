//! The openings whose offset several nodes use. A client has a copy of each, and compares it in *rounds*.
//!
//! No event tells of lseek(2). So the offsets are read at each barrier, and whenever a client's wait ends.

use super::SessionState;
use super::table::Table;
use dunlin_files::barrier::{Flag, Raised};
use dunlin_files::local::offset_in;
use dunlin_files::wire::{FileAnswer, TERM};
use dunlin_sys::inspect::same_description;
use dunlin_sys::mutex::{lock, lock_after};
use rustix::fs::{SeekFrom, seek};
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// How long a client waits for a round. Its copies are no older than this.
const LOOK_EVERY: Duration = Duration::from_millis(250);

pub(crate) struct Offsets {
    pub(super) flag: Arc<Flag>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    round: u64,
    /// Whether an offset has changed since the round began.
    is_changed: bool,
    /// By holder.
    clients: HashMap<u64, Client>,
}

struct Client {
    /// Each opening with the offset that was last read.
    openings: HashMap<u64, u64>,
    /// The last round that it has confirmed. `None` if it was not in time.
    confirmed: Option<u64>,
    _barrier: Raised,
}

impl Offsets {
    pub fn new(flag: Arc<Flag>) -> Offsets {
        Offsets {
            flag,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// See [`FileCall::Offset`](dunlin_files::wire::FileCall::Offset).
    pub(super) fn get(&self, table: &Table, holder: u64, opening: u64, to: Option<u64>) -> Result<u64> {
        let held = table.held_opening(holder, opening)?;
        let (file, _offset) = (&held.file, lock(&held.offset));
        to.map(|to| seek(file, SeekFrom::Start(to))).transpose()?;
        let mut state = lock(&self.state);
        let (offset, confirmed) = (offset_of(file).ok_or(Errno::IO)?, Some(state.round));
        let client = state.clients.entry(holder).or_insert_with(|| Client {
            openings: HashMap::new(),
            confirmed,
            _barrier: self.flag.raise(),
        });
        state.is_changed |= client.openings.insert(opening, offset) != Some(offset) || to.is_some();
        Ok(offset)
    }

    /// A client has read or written at an offset. Another process may seek back before the next look.
    pub(super) fn note_use(&self) {
        lock(&self.state).is_changed = true;
    }

    /// The wait of [`FileCall::AwaitOffsets`](dunlin_files::wire::FileCall::AwaitOffsets).
    pub(super) fn await_round(&self, table: &Table, holder: u64, confirmed: u64) {
        let mut state = lock(&self.state);
        let client = state.clients.entry(holder);
        client.and_modify(|it| it.confirmed = it.confirmed.max(Some(confirmed)));
        drop(state);
        self.changed.notify_all();
        let waits = |it: &State| it.round == confirmed && table.has_holder(holder);
        drop(lock_after(&self.state, &self.changed, LOOK_EVERY, waits));
    }

    /// Its answer.
    pub(super) fn tell(&self, table: &Table, holder: u64) -> FileAnswer {
        let mut state = lock(&self.state);
        state.look(table);
        let openings = state.clients.get(&holder).into_iter().flat_map(|it| &it.openings);
        FileAnswer::Offsets(state.round, openings.map(|(opening, at)| (*opening, *at)).collect())
    }

    /// Returns when the copies of all clients but `except` are up to date. A silent client is waited for only once.
    pub fn settle(&self, table: &Table, except: Option<u64>) {
        let mut state = lock(&self.state);
        state.look(table);
        if std::mem::take(&mut state.is_changed) {
            state.round += 1;
            self.changed.notify_all();
        }
        let round = state.round;
        drop(state);
        let is_behind =
            |holder: &u64, it: &Client| Some(*holder) != except && it.confirmed.is_some_and(|it| it < round);
        let waits = |state: &State| state.clients.iter().any(|(holder, it)| is_behind(holder, it));
        for (holder, client) in &mut lock_after(&self.state, &self.changed, TERM, waits).clients {
            if is_behind(holder, client) {
                client.confirmed = None;
            }
        }
    }

    /// Forgets the openings that were closed.
    pub(super) fn prune(&self, table: &Table) {
        lock(&self.state).look(table);
        self.changed.notify_all();
    }

    /// What the next server of a volume needs.
    pub fn holdings(&self, table: &Table) -> Vec<SessionState> {
        let mut state = lock(&self.state);
        state.look(table);
        let (round, mut all) = (state.round, Vec::new());
        for (&holder, client) in &state.clients {
            all.extend(client.openings.iter().map(|(&opening, &offset)| SessionState::Offset {
                holder,
                opening,
                offset,
                round,
            }));
        }
        all
    }

    /// Takes one of those. The rounds go on from `round`, because the client confirms them by their numbers.
    pub(super) fn inherit(&self, table: &Table, (holder, opening): (u64, u64), offset: u64, round: u64) -> Result<()> {
        lock(&self.state).round = round;
        self.get(table, holder, opening, Some(offset)).map(drop)
    }

    /// Whether a client has a copy of the offset of this opening.
    pub(super) fn has_copy(&self, holder: u64, opening: u64) -> bool {
        let state = lock(&self.state);
        state
            .clients
            .get(&holder)
            .is_some_and(|it| it.openings.contains_key(&opening))
    }

    /// Whether a client uses the offset of this description.
    pub fn is_shared(&self, table: &Table, file: &OwnedFd) -> bool {
        let (own, state) = (std::process::id() as i32, lock(&self.state));
        let all = state.clients.values().flat_map(|it| it.openings.keys());
        all.filter_map(|number| table.opening(*number).ok())
            .any(|it| same_description((own, own), (it.file.as_raw_fd(), file.as_raw_fd())) == Ok(true))
    }
}

impl State {
    fn look(&mut self, table: &Table) {
        self.clients.retain(|holder, client| {
            client.openings.retain(|number, last| {
                let opening = table.held_opening(*holder, *number);
                let now = opening.as_ref().ok().and_then(|it| offset_of(&it.file));
                self.is_changed |= now.is_some_and(|now| std::mem::replace(last, now) != now);
                opening.is_ok()
            });
            !client.openings.is_empty()
        });
    }
}

/// lseek(2) would wait for a read(2) of another process, whose user can stall that.
fn offset_of(file: &OwnedFd) -> Option<u64> {
    offset_in(std::process::id() as i32, file.as_raw_fd())
}
