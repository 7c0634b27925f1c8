//! The deputy's part in a handover of objects: it stops their calls, and passes on results and adjustments.

use super::{LONGEST_WAIT, MOMENT, Made, Stage, Table};
use crate::deputy::lists::UndoList;
use crate::deputy::messages::{IpcSpace, SavedClients, SavedList, SavedResult};
use dunlin_sys::ipc::operation::Returned;
use dunlin_sys::mutex::lock;
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::time::Instant;

impl Table {
    /// When this has succeeded, no thread changes the objects any more.
    pub(super) fn pause(&self, space: IpcSpace) -> io::Result<SavedClients> {
        let (mut state, mut saved) = (lock(&self.state), SavedClients::default());
        state.paused.insert(space);
        let of_space = state.calls.iter().filter(|(_, made)| made.space == Some(space));
        for key @ (node, ticket) in Vec::from_iter(of_space.map(|(key, _)| *key)) {
            state = self.interrupt(state, key);
            let Some(made) = state.calls.get_mut(&key) else {
                continue;
            };
            let Stage::Returned { result, .. } = &made.stage else {
                return Err(io::Error::other("a call does not return"));
            };
            made.give_back = None;
            if result.value == Returned::from(Errno::INTR).value {
                // It has had no effect. Its node sends it again, and then it counts as new.
                state.calls.remove(&key);
                if let Some(last) = state
                    .last
                    .get_mut(&(node, ticket.tid))
                    .filter(|last| **last == ticket.id)
                {
                    *last = ticket.id.wrapping_sub(1);
                }
            } else {
                let (user, result) = (made.user, result.clone());
                saved.results.push(SavedResult {
                    node,
                    ticket,
                    user,
                    result,
                });
            }
        }
        let lists = state.lists.iter().filter(|((of, _), _)| *of == space);
        let lists = Vec::from_iter(lists.map(|((_, pid), list)| (*pid, list.clone())));
        let workers = Arc::downgrade(&state.worker(space));
        drop(state);
        // Threads may still be giving something back, or applying the list of an ended process.
        let deadline = Instant::now() + LONGEST_WAIT;
        while workers.strong_count() > 1 + lists.len() {
            if Instant::now() > deadline {
                return Err(io::Error::other("the thread of a call does not end"));
            }
            std::thread::sleep(MOMENT);
        }
        for (pid, list) in lists {
            let (user, sets) = (list.user, list.save()?);
            saved.lists.push(SavedList { pid, user, sets });
        }
        Ok(saved)
    }

    /// The calling thread is in the namespace of the objects.
    pub(super) fn adopt(&self, space: IpcSpace, saved: SavedClients) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.paused.insert(space);
        for SavedResult {
            node,
            ticket,
            user,
            result,
        } in saved.results
        {
            state.admit((node, ticket));
            let made = Made {
                user,
                space: Some(space),
                stage: Stage::Returned {
                    result,
                    is_fetched: false,
                },
                is_awaited: false,
                give_back: None,
            };
            state.calls.insert((node, ticket), made);
        }
        for SavedList { pid, user, sets } in saved.lists {
            let mut list = UndoList::new(user, state.worker(space))?;
            list.restore(sets)?;
            state.lists.insert((space, pid), list);
        }
        Ok(())
    }

    pub(super) fn discard(&self, space: IpcSpace) {
        let mut state = lock(&self.state);
        state.calls.retain(|_, made| made.space != Some(space));
        state.lists.retain(|(of, _), _| *of != space);
        state.paused.remove(&space);
    }
}
