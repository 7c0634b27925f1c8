//! Keeps the files of a directory that the server has sent at once, until the kernel asks for them.
//!
//! The server holds the node of each. The kernel takes that hold over with its lookup, or it is given back.

use dunlin_files::wire::{EntryName, NodeAttributes};
use std::collections::HashMap;

/// So many lookups in a directory make it likely that more follow.
const AFTER_LOOKUPS: u32 = 8;

#[derive(Default)]
pub(super) struct Prefetches {
    /// The granted lookups of files in each directory, in this period.
    lookups: HashMap<u64, u32>,
    /// By directory.
    names: HashMap<u64, HashMap<Vec<u8>, u64>>,
    /// The nodes of those names, unless they may have changed.
    attributes: HashMap<u64, NodeAttributes>,
    /// It grows when this node changes something. The server's word of that comes later than the reply.
    epoch: u64,
    unused: Vec<(u64, u64)>,
}

impl Prefetches {
    /// Counts a lookup. Returns the epoch if the directory is to be prefetched now.
    pub fn count(&mut self, directory: u64) -> Option<u64> {
        let lookups = self.lookups.entry(directory).or_default();
        *lookups += 1;
        (*lookups == AFTER_LOOKUPS).then_some(self.epoch)
    }

    /// Keeps a prefetch that was asked for in this epoch. Without one, its nodes are only given back.
    pub fn add(&mut self, directory: u64, epoch: Option<u64>, files: Vec<(Vec<u8>, NodeAttributes)>) {
        for (name, found) in files {
            if epoch != Some(self.epoch) {
                self.unused.push((found.node, 1));
                continue;
            }
            self.attributes.insert(found.node, found);
            let old = self.names.entry(directory).or_default().insert(name, found.node);
            self.unused.extend(old.map(|node| (node, 1)));
        }
    }

    pub fn take(&mut self, at: &EntryName) -> Option<NodeAttributes> {
        let names = self.names.get_mut(&at.parent)?;
        let found = self.attributes.remove(names.get(&at.name)?)?;
        names.remove(&at.name);
        Some(found)
    }

    /// A node has changed, or is open for a change.
    pub fn distrust(&mut self, node: u64) {
        self.epoch += 1;
        self.attributes.remove(&node);
        let names = self.names.remove(&node).unwrap_or_default();
        self.unused.extend(names.into_values().map(|node| (node, 1)));
    }

    /// A name or an attribute has changed.
    pub fn distrust_all(&mut self) {
        self.epoch += 1;
        self.attributes.clear();
        let all = self.names.drain().flat_map(|(_, names)| names.into_values());
        self.unused.extend(all.map(|node| (node, 1)));
    }

    /// Ends a period.
    pub fn end(&mut self) {
        self.distrust_all();
        self.lookups.clear();
    }

    /// The holds to be given back.
    pub fn take_unused(&mut self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.unused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_hold_goes_to_the_kernel_or_back_and_no_change_is_missed() {
        let file = |node: u64| {
            (
                vec![node as u8],
                NodeAttributes {
                    node,
                    ..Default::default()
                },
            )
        };
        let take = |prefetches: &mut Prefetches, node: u8| {
            let (parent, name) = (2, vec![node]);
            prefetches.take(&EntryName { parent, name }).map(|it| it.node)
        };
        let mut prefetches = Prefetches::default();
        let epochs = Vec::from_iter((0..20).filter_map(|_| prefetches.count(2)));
        let [epoch] = epochs[..] else { panic!("{epochs:?}") };
        prefetches.add(2, Some(epoch), [10, 11, 12].map(file).into());
        prefetches.distrust(11);
        assert_eq!(
            [10, 10, 11].map(|node| take(&mut prefetches, node)),
            [Some(10), None, None]
        );
        prefetches.add(2, Some(epoch), vec![file(13)]);
        assert_eq!(take(&mut prefetches, 13), None);
        prefetches.distrust(2);
        assert_eq!(take(&mut prefetches, 12), None);
        let mut unused = prefetches.take_unused();
        unused.sort();
        assert_eq!(unused, [(11, 1), (12, 1), (13, 1)]);
    }
}
