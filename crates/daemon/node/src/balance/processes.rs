//! Tells a drain where processes are, and which of them it may move.

use super::Balance;
use dunlin_proto::control::{Failure, ProcessRow};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_runs::locator::Place;
use std::collections::BTreeSet;
use std::io;

impl Balance {
    /// This asks no other node.
    pub fn is_here(&self, pid: Pid) -> io::Result<bool> {
        Ok(self.locator.here(pid)?.is_some())
    }

    /// `None` if the process has ended.
    pub fn node_of(&self, pid: Pid) -> Result<Option<Slot>, Failure> {
        Ok(match self.locator.locate(pid)? {
            Place::Here(_) => Some(self.tasks.peers.own()),
            Place::At(slot) => Some(slot),
            Place::Ended { .. } | Place::Nowhere => None,
        })
    }

    /// The processes of all nodes that answer.
    pub fn all_processes(&self) -> io::Result<Vec<ProcessRow>> {
        Ok(self.locator.all_rows(false)?.0)
    }

    /// The first processes of the runs with `--stay`.
    pub fn pinned(&self) -> BTreeSet<Pid> {
        let labels = self.locator.labels().into_iter();
        labels.filter_map(|(pid, it)| it.stays.then_some(pid)).collect()
    }
}
