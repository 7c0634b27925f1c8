//! Removes or renames the original when a program has done that to its placeholder.

use super::listings::{FileStamp, is_listed};
use super::{Names, Placeholder, PlaceholderRecord, report};
use crate::ANSWER_WITHIN;
use crate::nest_shm::Name;
use dunlin_peers::timers;
use dunlin_peers::{PeerError, RequestHandlers, request};
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::placeholder::{self, State};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

/// Tells a node that a program has removed or renamed the placeholder of its file.
#[derive(Debug, Serialize, Deserialize)]
struct ChangeShmName {
    name: Vec<u8>,
    stamp: FileStamp,
    /// The new name, if there is one.
    to: Option<Vec<u8>>,
}

request!(ChangeShmName, "change shm name", ());

impl Names {
    pub fn serve_changes(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |names, _, ChangeShmName { name, stamp, to }| {
            let _changing = lock(&names.changing);
            if is_listed(&name)
                && to.as_deref().is_none_or(is_listed)
                && let Ok(meta) = names.shm.path(&name).symlink_metadata()
                && FileStamp::of(&meta) == stamp
                && let Err(error) = match to {
                    Some(to) => names.shm.rename(&name, &to, (meta.uid(), meta.gid())),
                    None => names.shm.remove(names.shm.memory(meta.ino())),
                }
            {
                tracing::warn!(name = %name.escape_ascii(), %error, "a file keeps a name that another node has changed");
            }
            Ok(())
        });
    }

    /// Removes or renames a file that native nodes have listed. Returns whether one of them has done so.
    pub fn change_listed(&self, natives: &[Slot], name: &[u8], to: Option<&[u8]>) -> bool {
        let find = || lock(&self.listings).find(name);
        let originals = timers::retry(ANSWER_WITHIN, ANSWER_WITHIN / 50, find, Option::is_none).map(|it| it.1);
        let mut is_done = false;
        for original in originals.iter().flatten().filter(|it| natives.contains(&it.node)) {
            let change = ChangeShmName {
                name: name.to_vec(),
                stamp: original.stamp,
                to: to.map(Vec::from),
            };
            is_done |= self.peers.ask_within(original.node, &change, ANSWER_WITHIN).is_ok();
        }
        lock(&self.listings).overrule(name);
        is_done
    }

    /// Does to the originals what programs have done to the names of placeholders. With `only`, other names are left.
    pub(super) fn pass_on_changes(&self, only: Option<&[u8]>) {
        let named = only.and_then(|name| self.shm.file(name)).map(|(memory, _)| memory);
        let is_meant = |(memory, one): &(&Memory, &Placeholder)| {
            only.is_none_or(|name| name == one.record.name) || named == Some(**memory)
        };
        let meant: Vec<Memory> = lock(&self.placeholders)
            .iter()
            .filter(is_meant)
            .map(|(memory, _)| *memory)
            .collect();
        let mut silent = BTreeSet::new();
        for memory in meant {
            let Some((PlaceholderRecord { name, originals }, to)) = self.change_of(memory) else {
                continue;
            };
            for original in &originals {
                let change = ChangeShmName {
                    name: name.clone(),
                    stamp: original.stamp,
                    to: to.clone(),
                };
                if !silent.contains(&original.node)
                    && let Err(error) = self.peers.ask_within(original.node, &change, ANSWER_WITHIN)
                    && !matches!(error, PeerError::Away(_) | PeerError::Unknown(_))
                {
                    silent.insert(original.node);
                }
            }
            let _changing = lock(&self.changing);
            if !originals.iter().any(|original| silent.contains(&original.node))
                && let Some(one) = self.get(memory)
            {
                to.iter()
                    .chain([&name])
                    .for_each(|name| lock(&self.listings).overrule(name));
                report(match to {
                    Some(name) => self.keep(&one.file, PlaceholderRecord { name, originals }),
                    None => self.forget(memory),
                });
            }
        }
    }

    /// The record of a placeholder that a program has removed or renamed, and its new name.
    fn change_of(&self, memory: Memory) -> Option<(PlaceholderRecord, Option<Vec<u8>>)> {
        let _changing = lock(&self.changing);
        let one = self.get(memory).filter(|one| self.intact(memory, one).is_none())?;
        let to = match self.shm.name_of(memory) {
            Some(Name::File { name, .. }) => Some(name),
            Some(Name::SystemV(_)) | None => None,
        };
        // One that was moved into a directory stands for nothing any more. Its original stays.
        if (to.is_some() || one.file.metadata().ok()?.nlink() == 0)
            && placeholder::state(&one.file) == Some(State::Valid)
        {
            return Some((one.record, to));
        }
        report(self.discard_placeholder(memory));
        None
    }
}
