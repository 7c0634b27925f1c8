//! Decides which processes move in one commit: for `move`, `can-move`, the balancer and `drain`. See docs/design/groups.md.

use dunlin_proto::relocation::MAX_MEMBERS;
use std::collections::BTreeSet;

/// Why two processes belong together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tie {
    /// They share something that cannot be on two nodes, such as an epoll set.
    Hard,
    /// The first has a volume, and the second uses its plain directory.
    Volume,
    /// The second has lost its parent, and stems from the first or is connected to it.
    Daemon,
    /// They share a pipe, a connection, memory or a run's own files.
    Link,
    /// They are of one run, or one has called the other's local server. They may need each other later.
    Loose,
}

/// How much a move is asked to take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// One process.
    Process,
    /// A process with its descendants.
    Tree,
    /// That, and its daemons.
    Program,
    /// All that may depend on each other.
    Application,
}

/// What is known of the processes of a node. Facts are asked for one by one, because most moves need few.
pub trait Facts {
    /// The name of a process.
    type Process: Copy + Ord;
    /// The name of a mount namespace.
    type Mounts: Ord;
    /// Why a fact cannot be read.
    type Error;

    /// The processes that have this tie with one of `members`. They may be among those.
    fn tied(&mut self, members: &[Self::Process], tie: Tie) -> Result<BTreeSet<Self::Process>, Self::Error>;

    /// A process and its descendants, parents first.
    fn family(&self, process: Self::Process) -> Vec<Self::Process>;

    /// The first process of the node whose family includes this one.
    fn head(&self, process: Self::Process) -> Self::Process;

    /// The mount namespaces of some processes.
    fn mounts(&self, members: &[Self::Process]) -> BTreeSet<Self::Mounts>;
}

/// The processes that move with `asked`, parents first. The first is that one or its ancestor. A group of more than one
/// process consists of whole families.
pub fn group<F: Facts>(facts: &mut F, asked: F::Process, reach: Reach) -> Result<Vec<F::Process>, F::Error> {
    let ties: &[Tie] = match reach {
        Reach::Process if is_alone(facts, asked)? => return Ok(vec![asked]),
        Reach::Process | Reach::Tree => &[Tie::Hard, Tie::Volume],
        Reach::Program => &[Tie::Hard, Tie::Volume, Tie::Daemon],
        Reach::Application if facts.head(asked) == asked => &[Tie::Hard, Tie::Volume, Tie::Link, Tie::Loose],
        Reach::Application => &[Tie::Hard, Tie::Volume, Tie::Link],
    };
    let mut members = facts.family(asked);
    let (mut known, mut new) = (BTreeSet::from_iter(members.clone()), members.clone());
    while !new.is_empty() {
        let round = std::mem::take(&mut new);
        for &tie in ties {
            let (mut left_out, mut mounts) = (BTreeSet::new(), None);
            for process in facts.tied(&round, tie)? {
                if known.contains(&process) || left_out.contains(&process) {
                    continue;
                }
                let takes_head = tie != Tie::Hard || reach == Reach::Application;
                let family = facts.family(if takes_head { facts.head(process) } else { process });
                let is_above = family.iter().any(|it| known.contains(it));
                // Only a hard tie lets a part of a tree take the whole along.
                let joins = match tie {
                    Tie::Hard => true,
                    Tie::Daemon | Tie::Link => !is_above,
                    Tie::Volume | Tie::Loose => {
                        let ours = mounts.get_or_insert_with(|| facts.mounts(&members));
                        !is_above && members.len() + family.len() <= MAX_MEMBERS && merge(ours, facts.mounts(&family))
                    }
                };
                if !joins {
                    left_out.extend(family);
                    continue;
                }
                new.extend(family.iter().filter(|it| known.insert(**it)));
                if is_above {
                    members.retain(|it| !family.contains(it));
                }
                let at = if family.contains(&asked) { 0 } else { members.len() };
                members.splice(at..at, family);
            }
        }
    }
    Ok(members)
}

fn is_alone<F: Facts>(facts: &mut F, process: F::Process) -> Result<bool, F::Error> {
    for tie in [Tie::Hard, Tie::Volume] {
        if facts.tied(&[process], tie)?.iter().any(|other| *other != process) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// One move takes one file root and one sandbox at most. Returns whether it holds both.
fn merge<T: Ord>(ours: &mut BTreeSet<T>, theirs: BTreeSet<T>) -> bool {
    let fits = theirs.is_subset(ours) || ours.is_subset(&theirs);
    ours.extend(theirs.into_iter().filter(|_| fits));
    fits
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parent of 12 is 1. Process 9 has other mounts.
    const ALL: [u32; 9] = [1, 2, 3, 9, 11, 12, 13, 21, 121];

    struct Ties<'a>(&'a [(u32, u32, Tie)]);

    fn lineage(process: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(process), |it| (*it > 9).then_some(it / 10))
    }

    impl Facts for Ties<'_> {
        type Process = u32;
        type Mounts = bool;
        type Error = ();

        fn tied(&mut self, members: &[u32], tie: Tie) -> Result<BTreeSet<u32>, ()> {
            let pairs = self.0.iter().filter(|it| it.2 == tie).map(|it| [it.0, it.1]);
            Ok(pairs
                .filter(|pair| pair.iter().any(|it| members.contains(it)))
                .flatten()
                .collect())
        }

        fn family(&self, process: u32) -> Vec<u32> {
            ALL.into_iter()
                .filter(|it| lineage(*it).any(|above| above == process))
                .collect()
        }

        fn head(&self, process: u32) -> u32 {
            lineage(process).last().unwrap()
        }

        fn mounts(&self, members: &[u32]) -> BTreeSet<bool> {
            members.iter().map(|it| *it == 9).collect()
        }
    }

    fn of(asked: u32, reach: Reach, ties: &[(u32, u32, Tie)]) -> Vec<u32> {
        group(&mut Ties(ties), asked, reach).unwrap()
    }

    #[test]
    fn one_process_takes_only_hard_ties_along() {
        assert_eq!(
            of(12, Reach::Process, &[(12, 11, Tie::Link), (121, 3, Tie::Hard)]),
            [12]
        );
        assert_eq!(
            of(11, Reach::Process, &[(12, 11, Tie::Hard), (121, 3, Tie::Hard)]),
            [11, 12, 121, 3]
        );
    }

    #[test]
    fn a_tied_ancestor_comes_first() {
        assert_eq!(
            of(121, Reach::Process, &[(121, 3, Tie::Hard), (3, 12, Tie::Hard)]),
            [12, 121, 3]
        );
    }

    #[test]
    fn a_drain_follows_all_ties_as_far_as_one_move_holds_them() {
        let ties = [(3, 21, Tie::Loose), (2, 13, Tie::Link), (3, 9, Tie::Loose)];
        assert_eq!(of(3, Reach::Application, &ties), [3, 2, 21, 1, 11, 12, 13, 121]);
        assert_eq!(of(3, Reach::Program, &ties), [3]);
        assert_eq!(of(3, Reach::Application, &[(3, 9, Tie::Link)]), [3, 9]);
    }

    #[test]
    fn the_users_of_a_volume_move_together_as_whole_trees() {
        let ties = [(3, 21, Tie::Volume)];
        for reach in [Reach::Process, Reach::Tree, Reach::Program, Reach::Application] {
            assert_eq!(of(3, reach, &ties), [3, 2, 21], "{reach:?}");
        }
    }

    /// The move is refused later, with the name of the user that stays.
    #[test]
    fn a_volume_takes_neither_an_ancestor_nor_other_mounts_along() {
        assert_eq!(of(12, Reach::Tree, &[(12, 11, Tie::Volume)]), [12, 121]);
        assert_eq!(of(3, Reach::Tree, &[(3, 9, Tie::Volume)]), [3]);
    }

    #[test]
    fn a_part_of_a_tree_takes_neither_the_whole_nor_its_run() {
        assert_eq!(
            of(12, Reach::Application, &[(12, 11, Tie::Link), (12, 3, Tie::Loose)]),
            [12, 121]
        );
    }
}
