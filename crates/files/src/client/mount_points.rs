//! Keeps the names at and above the mount points of sandboxes. See "Mount points" in docs/design/containers.md.
//!
//! The kernel takes off all mounts below a name whose lookup fails or finds another node (`fuse_dentry_revalidate`).

use super::callers::Caller;
use super::{View, replies};
use crate::DELETED;
use crate::control::Wish;
use crate::wire::{EntryName, FileAnswer, FileCall};
use rustix::io::{Errno, Result};
use std::collections::HashSet;
use std::time::{Duration, Instant};

/// The error after which the kernel keeps a name.
const HARMLESS: Errno = Errno::NOMEM;
/// How long after a rename the kernel may still check the old name.
const GRACE: Duration = Duration::from_millis(200);

/// The kept names of a view, as its kernel has them.
#[derive(Default)]
pub(super) struct KeptNames {
    names: Vec<(EntryName, u64)>,
    /// Those before a rename, with the end of their [`GRACE`].
    former: Vec<(EntryName, Instant)>,
    /// The inode numbers of the mount namespaces that are no sandboxes.
    outside: HashSet<u64>,
}

impl KeptNames {
    pub fn node_at(&self, at: &EntryName) -> Option<u64> {
        self.names.iter().find(|it| it.0 == *at).map(|it| it.1)
    }

    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    pub fn forget(&mut self, node: u64) {
        self.names.retain(|it| it.1 != node);
    }

    /// Returns the nodes that have a new name.
    fn exchange(&mut self, [one, other]: &[EntryName; 2]) -> Vec<(EntryName, u64)> {
        self.former.retain(|it| it.1 > Instant::now());
        let changed = self.names.iter_mut().filter(|it| it.0 == *one || it.0 == *other);
        changed
            .map(|it| {
                let new = if it.0 == *one { other } else { one };
                self.former
                    .push((std::mem::replace(&mut it.0, new.clone()), Instant::now() + GRACE));
                it.clone()
            })
            .collect()
    }
}

impl View {
    /// See [`Order::KeepName`](crate::control::Order::KeepName).
    pub fn keep_name(&self, at: EntryName, node: u64, outside: Vec<u64>) {
        let kept = &mut self.state().kept;
        kept.names.retain(|it| it.0 != at);
        kept.names.push((at, node));
        if !outside.is_empty() {
            kept.outside = outside.into_iter().collect();
        }
    }

    /// A sandbox that renames a kept name could race with its own lookup of it.
    pub(super) fn may_rename(&self, caller: Caller, names: &[EntryName; 2]) -> bool {
        names.iter().all(|at| self.state().kept.node_at(at).is_none()) || self.is_outside(caller)
    }

    fn is_outside(&self, caller: Caller) -> bool {
        caller
            .mount_namespace()
            .is_some_and(|own| self.state().kept.outside.contains(&own))
            || self.daemon.is_ours(caller.process())
    }

    /// The kernel takes the mounts below a name along to its new one.
    pub(super) fn note_rename(&self, names: &[EntryName; 2]) {
        let renamed = self.state().kept.exchange(names);
        for (at, node) in renamed {
            self.daemon.wish(Wish::Follow(self.set, at, node));
        }
    }

    /// Turns the result of a lookup into an error, if it would uncover what a mount hides.
    pub(super) fn guard(&self, caller: Caller, at: &EntryName, result: Result<FileAnswer>) -> Result<FileAnswer> {
        if self.state().kept.is_empty() || !self.uncovers(caller, at, &result) {
            return result;
        }
        result.iter().for_each(|answer| self.undo(answer));
        Err(HARMLESS)
    }

    fn uncovers(&self, caller: Caller, at: &EntryName, result: &Result<FileAnswer>) -> bool {
        let kept = self.state().kept.node_at(at);
        let found = match result {
            Ok(FileAnswer::Node(found)) if Some(found.node) == kept => return false,
            Ok(FileAnswer::Node(found)) => Some(found),
            Err(error) if *error != Errno::NOENT && kept.is_some() => return true,
            _ => None,
        };
        if let Some(node) = kept {
            if self.follows(at, node) {
                // The caller's next lookup then gets the true answer.
                std::thread::sleep(2 * GRACE);
                return true;
            }
            self.state().kept.names.retain(|it| it.0 != *at);
        }
        let former = self.state().kept.former.iter().rfind(|it| it.0 == *at).map(|it| it.1);
        if let Some(left) = former.and_then(|end| end.checked_duration_since(Instant::now()))
            && !self.is_outside(caller)
        {
            std::thread::sleep(left);
            return true;
        }
        let Some(found) = found else { return false };
        let old = self
            .state()
            .kept
            .names
            .iter()
            .find(|it| it.1 == found.node)
            .map(|it| it.0.clone());
        match old {
            // The kernel renames a directory that it finds under another name.
            Some(old) if replies::is_directory(found) => {
                self.note_rename(&[old, at.clone()]);
                false
            }
            old => old.is_some_and(|old| !self.is_link(&old, found.node) && self.follows(&old, found.node)),
        }
    }

    /// Whether a name still leads to a node. The server knows only one path of a file with several.
    fn is_link(&self, at: &EntryName, node: u64) -> bool {
        let found = self.ask(FileCall::Lookup(at.clone())).inspect(|it| self.undo(it));
        matches!(found, Ok(FileAnswer::Node(it)) if it.node == node)
    }

    /// Whether another node may have renamed this. The daemon is then asked to do the same here.
    fn follows(&self, at: &EntryName, node: u64) -> bool {
        let is_renamed = match [node, at.parent].map(|it| self.ask(FileCall::Locate(it))) {
            [Ok(FileAnswer::Bytes(own)), Ok(FileAnswer::Bytes(parent))] => {
                !own.ends_with(DELETED) && crate::names_of(&own).ne(crate::names_of(&parent).chain([&at.name[..]]))
            }
            [own, _] => !matches!(own, Err(Errno::STALE | Errno::NOENT)),
        };
        if is_renamed {
            self.daemon.wish(Wish::Follow(self.set, at.clone(), node));
        }
        is_renamed
    }
}
