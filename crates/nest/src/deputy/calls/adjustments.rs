//! The deputy's part in the move of a process that has adjustments in this node's sets. See docs/design/ipc.md.
//!
//! Each request holds the state to its end. So the next daemon does not see half of a dead one's request.

use super::Table;
use crate::deputy::lists::UndoList;
use crate::deputy::messages::{IpcSpace, SavedList};
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_sys::ipc::undo::SetAdjustments;
use dunlin_sys::mutex::lock;
use std::collections::btree_map::Entry;
use std::io;

impl Table {
    pub(super) fn list_of(&self, pid: Pid) -> Option<UndoList> {
        lock(&self.state).lists.get(&(IpcSpace::Nest, pid)).cloned()
    }

    /// The process may have made calls from its new node already.
    pub(super) fn add_list(&self, by: MoveId, SavedList { pid, user, sets }: SavedList) -> io::Result<()> {
        let mut state = lock(&self.state);
        let worker = state.worker(IpcSpace::Nest);
        let list = match state.lists.entry((IpcSpace::Nest, pid)) {
            Entry::Occupied(list) => list.into_mut(),
            Entry::Vacant(place) => place.insert(UndoList::new(user, worker)?),
        };
        match list.added_by.replace(by) == Some(by) {
            true => Ok(()),
            false => list.restore(sets),
        }
    }

    pub(super) fn read_list(&self, pid: Pid) -> io::Result<Vec<SetAdjustments>> {
        let state = lock(&self.state);
        state
            .lists
            .get(&(IpcSpace::Nest, pid))
            .map_or(Ok(Vec::new()), UndoList::save)
    }

    pub(super) fn clear_list(&self, pid: Pid) -> io::Result<()> {
        let mut state = lock(&self.state);
        if let Entry::Occupied(list) = state.lists.entry((IpcSpace::Nest, pid)) {
            list.get().clear()?;
            list.remove();
        }
        Ok(())
    }
}
