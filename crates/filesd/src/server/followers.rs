//! Keeps account of the changes that each follower is to be told of, and has confirmed. It makes no system call.

use super::turns::ClientInode;
use dunlin_files::wire::{Changes, EntryName, Stamp};
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// For how many directories the last changes of clients are remembered.
const MOST_AUTHORED: usize = 4096;
/// The watch of a directory ends after so many events that concern only its files. Programs at home pay for each.
const MOST_NEEDLESS: u32 = 64;

/// What a follower is to cache of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Interest {
    File,
    /// Only the names in a directory.
    Names,
    /// Its attributes and its listing, too.
    Directory,
}

#[derive(Default)]
pub(crate) struct Followers {
    /// By holder.
    followers: HashMap<u64, Follower>,
    /// By watch descriptor.
    watches: HashMap<i32, Watch>,
    expected: Vec<Expected>,
    /// The ctime of a directory after the last change of a party, and after the last one of anybody else.
    authored: HashMap<ClientInode, (Duration, Duration)>,
}

#[derive(Default)]
struct Watch {
    /// A file has a node for each of its mounts.
    nodes: HashMap<ClientInode, Interest>,
    needless: u32,
}

/// A name that a call is changing.
struct Expected {
    holder: u64,
    at: EntryName,
    /// The watch that has reported a change of it. The result of the call decides whose that was.
    seen_by: Option<i32>,
}

struct Follower {
    /// It counts the queued changes too.
    stamp: Stamp,
    queued: BTreeSet<u64>,
    touched: BTreeSet<u64>,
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
            touched: BTreeSet::new(),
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
            watch.nodes.retain(|(other, _), _| *other != holder);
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
        self.followers.values().all(|it| it.confirmed == it.stamp.changes) && self.undecided().is_empty()
    }

    pub fn count_watches(&self) -> usize {
        self.watches.len()
    }

    pub fn add(&mut self, party: ClientInode, watch: i32, interest: Interest) {
        let known = self
            .watches
            .entry(watch)
            .or_default()
            .nodes
            .entry(party)
            .or_insert(interest);
        *known = interest.max(*known);
    }

    /// Ends a watch, and tells all its followers.
    pub fn fire(&mut self, watch: i32) {
        let ended = self.watches.remove(&watch).unwrap_or_default();
        self.tell(ended.nodes);
    }

    /// A call of a holder is about to change a name. The holder's kernel will know of that. [`Followers::decide`] must follow.
    pub fn expect(&mut self, holder: u64, at: EntryName) {
        self.expected.push(Expected {
            holder,
            at,
            seen_by: None,
        });
    }

    /// A name has changed in a directory. Returns whether its watch can go on. Otherwise it must be fired.
    pub fn takes_for_own(&mut self, number: i32, name: &[u8]) -> bool {
        let Some(Watch { nodes, .. }) = self.watches.get_mut(&number) else {
            return false;
        };
        let is_it = |it: &&mut Expected| {
            it.seen_by.is_none() && it.at.name == name && nodes.contains_key(&(it.holder, it.at.parent))
        };
        let Some(expected) = self.expected.iter_mut().find(is_it) else {
            return false;
        };
        expected.seen_by = Some(number);
        let own @ (holder, directory) = (expected.holder, expected.at.parent);
        let mut others = std::mem::replace(nodes, HashMap::from([(own, Interest::Names)]));
        // A reply with the old attributes may be on its way to that kernel.
        if let (Some(Interest::Directory), Some(follower)) = (others.remove(&own), self.followers.get_mut(&holder)) {
            follower.touched.insert(directory);
            follower.stamp.changes += 1;
        }
        self.tell(others);
        true
    }

    /// The same for an event that concerns only a file in the directory.
    pub fn overlooks(&mut self, watch: i32) -> bool {
        self.watches.get_mut(&watch).is_some_and(|it| {
            it.needless += 1;
            it.needless < MOST_NEEDLESS
        })
    }

    /// The call has ended. Returns the watch that has reported its name. It must be fired if the call has failed.
    pub fn decide(&mut self, holder: u64, at: &EntryName) -> Option<i32> {
        let index = self
            .expected
            .iter()
            .position(|it| it.holder == holder && it.at == *at)?;
        self.expected.remove(index).seen_by
    }

    /// The watches whose last event may turn out to be of somebody else.
    pub fn undecided(&self) -> Vec<i32> {
        let seen = self.expected.iter().filter_map(|it| it.seen_by);
        seen.filter(|it| self.watches.contains_key(it)).collect()
    }

    /// When somebody else than this party has last changed a directory with this ctime.
    pub fn changed_by_others(&self, party: ClientInode, changed: Duration) -> Duration {
        self.authored
            .get(&party)
            .filter(|it| it.0 == changed)
            .map_or(changed, |it| it.1)
    }

    /// A party has changed the ctime of a directory.
    pub fn note_author(&mut self, party: ClientInode, before: Duration, after: Duration) {
        // A rename within one directory comes twice.
        let by_others = self
            .changed_by_others(party, before)
            .min(self.changed_by_others(party, after));
        if self.authored.len() >= MOST_AUTHORED {
            self.authored.clear();
        }
        self.authored.insert(party, (after, by_others));
    }

    fn tell(&mut self, parties: HashMap<ClientInode, Interest>) {
        for (party @ (holder, node), interest) in parties {
            // A coarse clock gives two changes the same ctime.
            self.authored.remove(&party);
            self.followers
                .entry(holder)
                .and_modify(|it| it.queue(node, interest != Interest::File));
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
        self.follower(holder, stamp)
            .is_some_and(|it| it.queued.is_empty() && it.touched.is_empty())
    }

    /// The next message for this follower. `None` if it has ended.
    pub fn take_queued(&mut self, holder: u64, stamp: Stamp, room: u32) -> Option<Changes> {
        let follower = self.follower_mut(holder, stamp)?;
        let [nodes, touched] =
            [&mut follower.queued, &mut follower.touched].map(|it| Vec::from_iter(std::mem::take(it)));
        Some(Changes {
            stamp: follower.stamp,
            nodes,
            touched,
            room,
        })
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
