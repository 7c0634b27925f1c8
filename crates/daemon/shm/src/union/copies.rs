//! Copies directories and symbolic links to the nodes that use them. The copy of a directory begins empty.

use super::{Silence, Subject, Union};
use dunlin_cluster::services::is_open;
use dunlin_files::shm::store::{self, StoreEntry};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::Slot;
use rustix::fs::FileType;
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Instant;

/// Has a node copy a path, which the sender has claimed.
#[derive(Debug, Serialize, Deserialize)]
pub struct CopyShm {
    pub path: Vec<u8>,
}

request!(CopyShm, "copy shm", std::result::Result<(), i32>);

impl Union {
    pub(super) fn serve_copies(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |union, _, CopyShm { path }| {
            Ok(union.copy(&path).map_err(Errno::raw_os_error))
        });
    }

    /// Makes a path and the directories above it, as far as they are missing here. The caller has the claim.
    pub fn copy(&self, path: &[u8]) -> Result<()> {
        let ends = (1..=path.len()).filter(|at| path.get(*at).is_none_or(|byte| *byte == b'/'));
        for part in ends
            .map(|end| &path[..end])
            .filter(|part| self.shm.store.open(part).is_err())
        {
            let survey = self.survey(&Subject::Path(part.to_vec()), Silence::Ignored)?;
            self.shm.store.make_copy(part, survey.facts().ok_or(Errno::NOENT)?)?;
        }
        Ok(())
    }

    /// Like [`Union::copy`], with a claim of its own.
    pub fn fetch(&self, path: &[u8]) -> Result<()> {
        if self.shm.store.open(path).is_ok() {
            return Ok(());
        }
        let _claim = self.claim(&Subject::Path(path.to_vec()), Silence::Ignored)?;
        self.copy(path)
    }

    /// Whether a node that is not drained has a copy of an entry.
    pub fn is_copied(&self, entry: &StoreEntry) -> bool {
        let (table, subject) = (self.peers.members.table(), Subject::Path(entry.name.clone()));
        let stays = |node: &Slot| *node != self.peers.own() && is_open(&table, *node);
        can_be_copied(entry)
            && self
                .survey(&subject, Silence::Ignored)
                .is_ok_and(|it| it.holders.keys().any(stays))
    }

    /// Has a node copy what a drain would otherwise lose. Returns whether there was any.
    pub fn give_copies(&self, to: Slot, deadline: Option<Instant>) -> Result<bool> {
        let mut has_given = false;
        for entry in self
            .shm
            .store
            .walk()
            .flatten()
            .filter(|it| can_be_copied(it) && !self.is_copied(it))
        {
            if deadline.is_some_and(|at| at < Instant::now()) {
                return Err(Errno::TIMEDOUT);
            }
            let _claim = self.claim(&Subject::Path(entry.name.clone()), Silence::Ignored)?;
            has_given |= self.order(to, &CopyShm { path: entry.name }).is_ok();
        }
        Ok(has_given)
    }
}

fn can_be_copied(entry: &StoreEntry) -> bool {
    entry.kind != FileType::RegularFile && store::is_shown(store::split(&entry.name).1, entry.kind)
}
