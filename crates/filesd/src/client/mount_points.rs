//! Keeps the names at and above the mount points of sandboxes. See "Mount points" in docs/design/containers.md.
//!
//! The kernel takes off all mounts below a name whose lookup fails or finds another node (`fuse_dentry_revalidate`).

use super::callers::{Caller, DAEMON_PATIENCE};
use super::{View, replies};
use dunlin_files::DELETED;
use dunlin_files::control::{FileSet, Wish};
use dunlin_files::wire::{EntryName, FileAnswer, FileCall, ROOT};
use dunlin_sys::mutex::lock;
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::time::{Duration, Instant};

/// The error after which the kernel keeps a name.
const HARMLESS: Errno = Errno::NOMEM;
/// How long after a rename the kernel may still check the old name.
const GRACE: Duration = Duration::from_millis(200);
/// How many former names are kept beyond their grace, for lookups that are still under way.
const MOST_FORMER: usize = 1024;

/// The kept names of a view, as its kernel has them.
#[derive(Default)]
pub(super) struct KeptNames {
    names: Vec<(EntryName, u64)>,
    /// Those before a rename, with the end of their [`GRACE`].
    former: Vec<(EntryName, Instant)>,
    /// The threads whose mounts the daemon has seen, each with a hash of its mountinfo.
    examined: HashMap<u32, u64>,
    /// The generation of the server's nodes in which the pins were last found right.
    pins_checked_in: u64,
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

    /// The rest of a former name's grace, if a lookup that `began` then may be a check of the renamed entry.
    fn grace_for(&self, at: &EntryName, began: Instant) -> Option<Duration> {
        let mut open = self.former.iter().rev().take_while(|it| it.1 > began);
        Some(open.find(|it| it.0 == *at)?.1.saturating_duration_since(Instant::now()))
    }

    /// Returns the nodes that have a new name.
    fn exchange(&mut self, [one, other]: &[EntryName; 2]) -> Vec<(EntryName, u64)> {
        let excess = self.former.len().saturating_sub(MOST_FORMER);
        let over = self.former[..excess].partition_point(|it| it.1 <= Instant::now());
        self.former.drain(..over);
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
    /// See [`Order::KeepName`](dunlin_files::control::Order::KeepName).
    pub fn keep_name(&self, at: EntryName, node: u64) {
        let kept = &mut self.state().kept;
        // A rename may have overtaken the daemon's lookup.
        let is_outdated = kept.grace_for(&at, Instant::now()).is_some() && kept.names.iter().any(|it| it.1 == node);
        if !is_outdated {
            kept.names.retain(|it| it.0 != at);
            kept.names.push((at, node));
        }
    }

    /// See [`Order::KeepPath`](dunlin_files::control::Order::KeepPath).
    pub fn keep_path(&self, path: &[u8]) {
        dunlin_files::names_of(path).try_fold(ROOT, |parent, name| {
            let (at, state) = (
                EntryName {
                    parent,
                    name: name.to_vec(),
                },
                self.state(),
            );
            let pinned = state.pins.get(&(parent, name.to_vec())).copied();
            if let node @ Some(_) = state.kept.node_at(&at).or(pinned) {
                return node;
            }
            let known = state.known.node_at(&at);
            drop(state);
            // The daemon has given the kernel some names without a lookup, such as those of a working directory.
            let Some(node) = known else {
                return self.present_node(&at);
            };
            self.keep_name(at, node);
            Some(node)
        });
    }

    /// Drops the pins of a volume that lead to other nodes in this generation. An owner that has lost its power has lost the
    /// numbers that it has inherited. Each start and each arrival of a container asks for the root's attributes, and so comes here.
    pub(super) fn check_pins(&self, generation: u64) -> Result<()> {
        if !matches!(self.set, FileSet::Volume(_)) || self.state().kept.pins_checked_in == generation {
            return Ok(());
        }
        let (mut stale, mut parents) = (self.state().pins.clone(), vec![ROOT]);
        while let Some(parent) = parents.pop() {
            for key in Vec::from_iter(stale.keys().filter(|it| it.0 == parent).cloned()) {
                let name = key.1.clone();
                match self.ask(FileCall::Lookup(EntryName { parent, name })) {
                    Ok(FileAnswer::Node(found)) if found.node == stale[&key] => parents.extend(stale.remove(&key)),
                    Ok(other) => self.undo(&other),
                    Err(Errno::NOENT | Errno::NOTDIR) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        let mut state = self.state();
        state.kept.pins_checked_in = generation;
        state.pins.retain(|at, node| stale.get(at) != Some(&*node));
        state.pinned.retain(|node, _| !stale.values().any(|it| it == node));
        drop(state);
        if !stale.is_empty() {
            let names = stale.into_keys().map(|(parent, name)| EntryName { parent, name });
            self.caches.expire_soon(names.collect());
        }
        Ok(())
    }

    pub(super) fn rename(&self, caller: Caller, names: [EntryName; 2], flags: u32, reply: fuser::ReplyEmpty) {
        if !self.may_rename(caller, &names) {
            return reply.error(fuser::Errno::EBUSY);
        }
        let [from, to] = names.clone();
        self.call(
            caller,
            Some(caller.rights()),
            FileCall::Rename { from, to, flags },
            |view, result| {
                if result.is_ok() {
                    view.note_rename(&names);
                }
                view.caches.expire_soon(names.into());
                replies::empty(reply)(view, result);
            },
        );
    }

    /// A sandbox that renames a kept name could race with its own lookup of it. A pinned name would outlast its rename.
    fn may_rename(&self, caller: Caller, names: &[EntryName; 2]) -> bool {
        let is_held = |at: &EntryName| {
            let state = self.state();
            state.kept.node_at(at).is_some() || state.pins.contains_key(&(at.parent, at.name.clone()))
        };
        let is_free = || self.knows_mounts_of(caller) && !names.iter().any(is_held);
        // The daemon's look also tells of new namespaces outside.
        self.is_outside(caller) || is_free() || self.is_outside(caller)
    }

    /// Has the daemon look for mount points, unless it has since the caller's mounts last changed.
    fn knows_mounts_of(&self, caller: Caller) -> bool {
        const MOST_THREADS: usize = 64;
        // The volume of a container has pins instead.
        if matches!(self.set, FileSet::Volume(_)) && !self.state().pins.is_empty() {
            return true;
        }
        let hasher = self.state().kept.examined.hasher().clone();
        let hash = hasher.hash_one(caller.dir().bytes("mountinfo").ok());
        if self.state().kept.examined.get(&caller.thread) == Some(&hash) {
            return true;
        }
        let done = self.daemon.keep_mount_points(Instant::now() + DAEMON_PATIENCE);
        let examined = &mut self.state().kept.examined;
        if examined.len() >= MOST_THREADS {
            examined.clear();
        }
        examined.extend(matches!(done, Ok(true)).then_some((caller.thread, hash)));
        done.is_ok()
    }

    fn is_outside(&self, caller: Caller) -> bool {
        caller
            .mount_namespace()
            .is_some_and(|own| lock(&self.daemon.outside).contains(&own))
            || self.daemon.is_ours(caller.process())
    }

    /// The kernel takes the mounts below a name along to its new one.
    pub(super) fn note_rename(&self, names: &[EntryName; 2]) {
        let renamed = self.state().kept.exchange(names);
        for (at, node) in renamed {
            self.daemon.wish(Wish::Follow(self.set, at, node));
        }
    }

    /// Turns the result of a lookup into an error, if it would uncover what a mount hides. `asked` tells by whom and when.
    pub(super) fn guard(
        &self,
        asked: (Caller, Instant),
        at: &EntryName,
        result: Result<FileAnswer>,
    ) -> Result<FileAnswer> {
        let dropped = self.dropped_node(at, &result);
        let has_followed = dropped
            .filter(|_| !self.daemon.is_ours(asked.0.process()))
            .is_some_and(|node| {
                // Without a daemon, the lookup goes on. Its look may repeat the rename, and the kernel would drop the new name.
                let _ = self.daemon.keep_mount_points(Instant::now() + DAEMON_PATIENCE);
                self.state().kept.names.iter().any(|it| it.1 == node && it.0 != *at)
            });
        if has_followed {
            self.state().known.remove(at);
        } else if self.state().kept.is_empty() || !self.uncovers(asked, at, &result) {
            match &result {
                Ok(FileAnswer::Node(found)) => self.state().known.insert(at, found.node),
                Err(HARMLESS | Errno::INTR) => {}
                _ => self.state().known.remove(at),
            }
            return result;
        }
        result.iter().for_each(|answer| self.undo(answer));
        Err(HARMLESS)
    }

    /// The node of a name that is not kept, if the kernel would drop that name although its file is still there.
    fn dropped_node(&self, at: &EntryName, result: &Result<FileAnswer>) -> Option<u64> {
        let state = self.state();
        let node = state.known.node_at(at).filter(|_| state.kept.node_at(at).is_none())?;
        drop(state);
        let is_dropped = match result {
            Ok(FileAnswer::Node(found)) if found.node == node => false,
            Ok(_) | Err(Errno::NOENT) => {
                matches!(self.ask(FileCall::Locate(node)), Ok(FileAnswer::Bytes(path)) if !path.ends_with(DELETED))
            }
            // The daemon keeps no names of a dead node.
            Err(error) => ![HARMLESS, Errno::INTR, Errno::IO].contains(error),
        };
        is_dropped.then_some(node)
    }

    fn uncovers(&self, (caller, began): (Caller, Instant), at: &EntryName, result: &Result<FileAnswer>) -> bool {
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
        let grace = self.state().kept.grace_for(at, began);
        if let Some(left) = grace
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
        self.present_node(at) == Some(node)
    }

    fn present_node(&self, at: &EntryName) -> Option<u64> {
        match self.ask(FileCall::Lookup(at.clone())).inspect(|it| self.undo(it)) {
            Ok(FileAnswer::Node(found)) => Some(found.node),
            _ => None,
        }
    }

    /// Whether another node may have renamed this. The daemon is then asked to do the same here.
    fn follows(&self, at: &EntryName, node: u64) -> bool {
        let is_renamed = match [node, at.parent].map(|it| self.ask(FileCall::Locate(it))) {
            [Ok(FileAnswer::Bytes(own)), Ok(FileAnswer::Bytes(parent))] => {
                !own.ends_with(DELETED)
                    && dunlin_files::names_of(&own).ne(dunlin_files::names_of(&parent).chain([&at.name[..]]))
            }
            [own, _] => !matches!(own, Err(Errno::STALE | Errno::NOENT)),
        };
        if is_renamed {
            self.daemon.wish(Wish::Follow(self.set, at.clone(), node));
        }
        is_renamed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_lookup_of_a_former_name_outlasts_its_grace() {
        let at = |name: &str| EntryName {
            parent: ROOT,
            name: name.into(),
        };
        let ended = Instant::now();
        let mut kept = KeptNames {
            names: vec![(at("new"), 7), (at("other"), 8)],
            former: vec![(at("old"), ended)],
            ..KeptNames::default()
        };
        kept.exchange(&[at("other"), at("another")]);
        assert_eq!(kept.grace_for(&at("old"), ended - GRACE), Some(Duration::ZERO));
        assert_eq!(kept.grace_for(&at("old"), ended), None);
    }
}
