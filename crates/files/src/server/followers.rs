//! Keeps account of the changes that each follower is to be told of, and has confirmed. It makes no system call.

use crate::wire::Stamp;
use std::collections::{BTreeSet, HashMap, HashSet};

#[derive(Default)]
pub(crate) struct Followers {
    /// By holder.
    followers: HashMap<u64, Follower>,
    /// By watch descriptor.
    watches: HashMap<i32, Watch>,
}

struct Watch {
    is_of_directory: bool,
    /// Holders, each with its node. A file has a node for each of its mounts.
    nodes: HashSet<(u64, u64)>,
}

struct Follower {
    /// It counts the queued changes too.
    stamp: Stamp,
    queued: BTreeSet<u64>,
    confirmed: u64,
    /// The count at the last change of a directory.
    last_of_directory: u64,
}

impl Follower {
    fn queue(&mut self, node: u64, is_directory: bool) {
        self.queued.insert(node);
        self.stamp.changes += 1;
        if is_directory {
            self.last_of_directory = self.stamp.changes;
        }
    }
}

impl Followers {
    /// The holder must have been [removed](Followers::remove). `follower` is a new number.
    pub fn begin(&mut self, holder: u64, follower: u64) -> Stamp {
        let stamp = Stamp { follower, changes: 0 };
        let follower = Follower {
            stamp,
            queued: BTreeSet::new(),
            confirmed: 0,
            last_of_directory: 0,
        };
        self.followers.insert(holder, follower);
        stamp
    }

    /// The holder has no caches any more. Returns the watches that nobody needs now.
    pub fn remove(&mut self, holder: u64) -> Vec<i32> {
        self.followers.remove(&holder);
        let unused = self.watches.extract_if(|_, watch| {
            watch.nodes.retain(|(other, _)| *other != holder);
            watch.nodes.is_empty()
        });
        unused.map(|(number, _)| number).collect()
    }

    /// The present stamp of a holder, if it follows.
    pub fn stamp(&self, holder: u64) -> Option<Stamp> {
        self.followers.get(&holder).map(|it| it.stamp)
    }

    /// The present stamps of all followers, by holder.
    pub fn stamps(&self) -> Vec<(u64, Stamp)> {
        Vec::from_iter(self.followers.iter().map(|(holder, it)| (*holder, it.stamp)))
    }

    pub fn follows(&self, holder: u64, stamp: Stamp) -> bool {
        self.follower(holder, stamp).is_some()
    }

    /// Whether the names that a holder has cached were right, given that it has dropped what `known` counts.
    pub fn has_right_names(&self, holder: u64, known: Stamp) -> bool {
        let follower = self.follower(holder, known);
        follower.is_some_and(|it| it.last_of_directory <= known.changes)
    }

    /// Whether a follower may still cache something that has changed before this stamp.
    pub fn is_behind(&self, holder: u64, stamp: Stamp) -> bool {
        let follower = self.follower(holder, stamp);
        follower.is_some_and(|it| it.confirmed < stamp.changes)
    }

    pub fn are_settled(&self) -> bool {
        self.followers.values().all(|it| it.confirmed == it.stamp.changes)
    }

    pub fn count_watches(&self) -> usize {
        self.watches.len()
    }

    pub fn add(&mut self, holder: u64, node: u64, watch: i32, is_of_directory: bool) {
        let nodes = HashSet::new();
        let watch = self.watches.entry(watch).or_insert(Watch { is_of_directory, nodes });
        watch.nodes.insert((holder, node));
    }

    /// A watch has had its event.
    pub fn fire(&mut self, watch: i32) {
        let Some(watch) = self.watches.remove(&watch) else {
            return;
        };
        for (holder, node) in watch.nodes {
            let follower = self.followers.entry(holder);
            follower.and_modify(|it| it.queue(node, watch.is_of_directory));
        }
    }

    /// Any node may have changed. Returns the watches that there were.
    pub fn fire_all(&mut self) -> Vec<i32> {
        let all = Vec::from_iter(self.watches.keys().copied());
        all.iter().for_each(|watch| self.fire(*watch));
        all
    }

    /// These files are about to change.
    pub fn announce(&mut self, nodes: &[u64]) {
        for follower in self.followers.values_mut() {
            nodes.iter().for_each(|node| follower.queue(*node, false));
        }
    }

    /// Whether this follower goes on, and has been sent all its changes.
    pub fn is_idle(&self, holder: u64, stamp: Stamp) -> bool {
        self.follower(holder, stamp).is_some_and(|it| it.queued.is_empty())
    }

    /// The next message for this follower. `None` if it has ended.
    pub fn take_queued(&mut self, holder: u64, stamp: Stamp) -> Option<(Stamp, Vec<u64>)> {
        let follower = self.follower_mut(holder, stamp)?;
        Some((follower.stamp, Vec::from_iter(std::mem::take(&mut follower.queued))))
    }

    pub fn confirm(&mut self, holder: u64, stamp: Stamp) {
        if let Some(follower) = self.follower_mut(holder, stamp) {
            follower.confirmed = stamp.changes;
        }
    }

    fn follower(&self, holder: u64, stamp: Stamp) -> Option<&Follower> {
        let found = self.followers.get(&holder);
        found.filter(|it| it.stamp.follower == stamp.follower)
    }

    fn follower_mut(&mut self, holder: u64, stamp: Stamp) -> Option<&mut Follower> {
        let found = self.followers.get_mut(&holder);
        found.filter(|it| it.stamp.follower == stamp.follower)
    }
}
