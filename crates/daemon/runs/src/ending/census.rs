//! Asks the nodes for the processes of runs, and tells when a run has none.

use super::Endings;
use dunlin_nest::tasks::is_zombie;
use dunlin_nest::wire::TagState;
use dunlin_peers::{LOOK_WITHIN, request};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::tags::RunTag;
use dunlin_sys::mutex::lock;
use dunlin_tasks::surrogates::registry::HiddenKind;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Asks a node what it has of these runs. It leaves out those that it has never seen.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CountRuns {
    tags: Vec<RunTag>,
    /// Those that are being killed, and must not fork.
    barred: Vec<RunTag>,
}

request!(CountRuns, "count runs", Vec<(RunTag, Share)>);

/// What one node has of one run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Share {
    /// With those that are arriving.
    living: Vec<Pid>,
    has_zombies: bool,
    /// Whether that node's daemon is ending the run.
    is_claimed: bool,
    state: TagState,
}

/// One answer of each node.
#[derive(Debug, Default)]
pub struct Census {
    shares: BTreeMap<RunTag, BTreeMap<Slot, Share>>,
    pub(super) silent: Vec<Slot>,
}

impl Census {
    fn add(&mut self, node: Slot, shares: Vec<(RunTag, Share)>) {
        for (tag, share) in shares {
            self.shares.entry(tag).or_default().insert(node, share);
        }
    }

    fn shares_of(&self, tag: RunTag) -> impl Iterator<Item = (&Slot, &Share)> {
        self.shares.get(&tag).into_iter().flatten()
    }

    /// The processes of a run, each with its node. One that is moving can have two.
    pub fn living(&self, tag: RunTag) -> impl Iterator<Item = (Pid, Slot)> {
        let shares = self.shares_of(tag);
        shares.flat_map(|(node, share)| share.living.iter().map(|pid| (*pid, *node)))
    }

    /// Whether a daemon is ending this run.
    pub fn is_claimed(&self, tag: RunTag) -> bool {
        self.shares_of(tag).any(|(_, share)| share.is_claimed)
    }

    pub(super) fn has_zombies(&self, tag: RunTag) -> bool {
        self.shares_of(tag).any(|(_, share)| share.has_zombies)
    }

    fn is_local(&self, tag: RunTag) -> bool {
        self.shares_of(tag).any(|(_, share)| share.state.is_local)
    }

    /// The nodes that may have processes of this run, and have not answered.
    pub fn silent_for(&self, tag: RunTag) -> &[Slot] {
        if self.is_local(tag) { &[] } else { &self.silent }
    }

    /// Whether this census and an `earlier` one prove that a run has no process.
    ///
    /// One census can miss a process that forks and exits, or that moves. But both count as a birth, which its node notes
    /// while the parent or the old copy can still be seen.
    pub fn proves_end(&self, earlier: &Census, tag: RunTag) -> bool {
        let is_empty = |census: &Census| census.silent_for(tag).is_empty() && census.living(tag).next().is_none();
        let birth_before = |node: &Slot| {
            let share = earlier.shares.get(&tag).and_then(|shares| shares.get(node));
            share.map_or(0, |share| share.state.birth_before)
        };
        let mut shares = self.shares_of(tag);
        is_empty(earlier) && is_empty(self) && shares.all(|(node, share)| share.state.birth_after == birth_before(node))
    }
}

impl Endings {
    /// Asks all living nodes, unless these runs have never left this one.
    pub fn census(&self, tags: &[RunTag]) -> io::Result<Census> {
        self.count(tags, Vec::new())
    }

    /// Asks only this node.
    pub fn census_here(&self, tags: &[RunTag]) -> io::Result<Census> {
        let request = CountRuns {
            tags: tags.to_vec(),
            barred: Vec::new(),
        };
        let mut census = Census::default();
        census.add(self.tasks.peers.own(), self.count_here(&request)?);
        Ok(census)
    }

    pub(super) fn count(&self, tags: &[RunTag], barred: Vec<RunTag>) -> io::Result<Census> {
        let tags = tags.to_vec();
        let request = CountRuns { tags, barred };
        let mut census = Census::default();
        census.add(self.tasks.peers.own(), self.count_here(&request)?);
        if !request.tags.iter().all(|tag| census.is_local(*tag)) {
            for (node, answer) in self.tasks.peers.ask_others(&request, LOOK_WITHIN) {
                match answer {
                    Ok(shares) => census.add(node, shares),
                    Err(_) => census.silent.push(node),
                }
            }
        }
        Ok(census)
    }

    pub(super) fn count_here(&self, CountRuns { tags, barred }: &CountRuns) -> io::Result<Vec<(RunTag, Share)>> {
        let nest = &self.tasks.nest;
        nest.bar_forks(barred)?;
        // A tag that is named twice would get an empty list.
        let tags = Vec::from_iter(BTreeSet::from_iter(tags.iter().copied()));
        let mut shares = Vec::new();
        for (tag, members) in nest.members_of(&tags)? {
            let mut share = Share {
                is_claimed: lock(&self.claims).contains_key(&tag),
                state: members.state,
                ..Share::default()
            };
            for pid in members.processes {
                if !matches!(self.tasks.hidden.acts_as(pid), None | Some(HiddenKind::Blank)) {
                    continue;
                }
                match nest.host_pid(pid)? {
                    Some(host) if is_zombie(host) => share.has_zombies = true,
                    Some(_) => share.living.push(pid),
                    None => {}
                }
            }
            if share != Share::default() {
                shares.push((tag, share));
            }
        }
        Ok(shares)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::register::Instance;

    const TAG: RunTag = RunTag::Service(Instance { service: 1, number: 0 });

    fn census(living: &[Pid], [birth_before, birth_after]: [u64; 2], is_local: bool, silent: &[Slot]) -> Census {
        let share = Share {
            living: living.to_vec(),
            state: TagState {
                birth_before,
                birth_after,
                is_local,
            },
            ..Share::default()
        };
        let mut census = Census::default();
        census.add(Slot(1), vec![(TAG, share)]);
        census.silent.extend(silent);
        census
    }

    #[test]
    fn only_two_empty_answers_without_a_birth_prove_an_end() {
        let empty = |births| census(&[], births, false, &[]);
        assert!(empty([7, 7]).proves_end(&empty([7, 7]), TAG));
        assert!(!empty([7, 8]).proves_end(&empty([7, 7]), TAG));
        assert!(!empty([7, 7]).proves_end(&empty([6, 7]), TAG));
        assert!(!empty([7, 7]).proves_end(&Census::default(), TAG));
        assert!(!empty([7, 7]).proves_end(&census(&[Pid(200)], [7, 7], false, &[]), TAG));
    }

    #[test]
    fn a_silent_node_counts_unless_the_run_has_never_left_its_own() {
        for is_local in [false, true] {
            let partial = census(&[], [7, 7], is_local, &[Slot(2)]);
            assert_eq!(partial.proves_end(&partial, TAG), is_local);
        }
    }
}
