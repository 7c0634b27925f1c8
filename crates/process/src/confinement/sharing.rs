//! Finds processes that share memory, a descriptor table, or a working directory and umask, because clone(2) made them
//! so.
//!
//! After a move, each process would have its own, even if all of them move. So they do not move. vfork(2) and
//! posix_spawn(3) share memory only for a moment; such a move is tried again. See kcmp(2).

use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect::{self, Sharing};
use std::cmp::Ordering;

const KINDS: [(Sharing, &str); 3] = [
    (Sharing::Memory, "its memory (CLONE_VM)"),
    (Sharing::Files, "its descriptor table (CLONE_FILES)"),
    (Sharing::FileSystem, "its working directory and umask (CLONE_FS)"),
];

/// Pairs of processes that share something: their PIDs on this machine, and what they share.
#[derive(Debug, Default)]
pub(crate) struct Pairs(Vec<(i32, i32, &'static str)>);

impl Pairs {
    /// Finds at least one pair for each of `moving` that shares something with any process.
    pub(crate) fn with(moving: &[i32], staying: &[i32]) -> Pairs {
        let all = [moving, staying].concat();
        // Sorting takes about so many comparisons for each process.
        if moving.len() > all.len().max(2).ilog2() as usize {
            return Pairs::among(&all);
        }
        let pairs = moving
            .iter()
            .flat_map(|one| all.iter().map(move |other| (*one, *other)));
        let pairs = pairs.filter(|(one, other)| one != other);
        Pairs(
            pairs
                .filter_map(|(one, other)| Some((one, other, between(one, other)?)))
                .collect(),
        )
    }

    /// Compares all these processes, given by their PIDs on this machine. kcmp(2) returns an order, so not every pair
    /// needs a comparison.
    fn among(hosts: &[i32]) -> Pairs {
        let of_kind = |(kind, words)| {
            let equal = equal_pairs(hosts, |one, other| inspect::sharing_order((one, other), kind).ok());
            equal.into_iter().map(move |(one, other)| (one, other, words))
        };
        Pairs(KINDS.into_iter().flat_map(of_kind).collect())
    }

    /// The process with which this one shares something, and what they share.
    pub(crate) fn partner(&self, host: i32) -> Option<(i32, &'static str)> {
        let other = |(a, b, what): &(i32, i32, &'static str)| match (*a == host, *b == host) {
            (true, _) => Some((*b, *what)),
            (_, true) => Some((*a, *what)),
            _ => None,
        };
        self.0.iter().find_map(other)
    }
}

/// Those of these processes that share something with another one.
pub(crate) fn sharers(hosts: &[i32]) -> Vec<i32> {
    Pairs::among(hosts)
        .0
        .into_iter()
        .flat_map(|(one, other, _)| [one, other])
        .collect()
}

/// The neighbours that are equal when `hosts` are sorted by `order`. It returns `None` if one of the two has ended.
///
/// The place of a process changes when it ends or executes another program, and then a search that compares with it can
/// go wrong. So all neighbours are compared at the end, and those out of order are sorted in again.
fn equal_pairs(hosts: &[i32], order: impl Fn(i32, i32) -> Option<Ordering>) -> Vec<(i32, i32)> {
    /// Each process ends once. Only one that executes programs all the time could need more.
    const MAX_PASSES: u32 = 100;
    let mut sorted: Vec<i32> = Vec::with_capacity(hosts.len());
    let mut unsorted = hosts.to_vec();
    let mut equal = Vec::new();
    for _ in 0..MAX_PASSES {
        for host in unsorted.drain(..).filter(|host| order(*host, *host).is_some()) {
            let place = sorted.binary_search_by(|other| order(*other, host).unwrap_or(Ordering::Less));
            sorted.insert(place.unwrap_or_else(|at| at), host);
        }
        equal.clear();
        for pair in sorted.windows(2) {
            match order(pair[0], pair[1]) {
                Some(Ordering::Less) => {}
                Some(Ordering::Equal) => equal.push((pair[0], pair[1])),
                Some(Ordering::Greater) | None => unsorted.extend(pair),
            }
        }
        if unsorted.is_empty() {
            break;
        }
        unsorted.dedup();
        sorted.retain(|host| !unsorted.contains(host));
    }
    equal
}

/// What two processes share, if anything.
pub(crate) fn between(one: i32, other: i32) -> Option<&'static str> {
    KINDS
        .iter()
        .find(|(kind, _)| shares(one, other, *kind))
        .map(|(_, what)| *what)
}

fn shares(one: i32, other: i32, kind: Sharing) -> bool {
    inspect::shares((one, other), kind).unwrap_or(false)
}

/// The obstacle for such a process.
pub fn refused(pid: Pid, other: Pid, what: &str) -> Obstacle {
    obstacle(
        pid,
        "sharing",
        format_args!("process {pid}"),
        format!("it shares {what} with process {other}"),
        "such processes cannot be moved yet, not even together; keep them on this node",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::{Cell, RefCell};

    /// Twenty processes, of which 5 and 15 share something. At each comparison in turn, one that lies between them ends:
    /// it is like all that have ended, and then there is none.
    #[test]
    fn a_pair_is_found_whoever_ends_meanwhile() {
        let hosts: Vec<i32> = (0..20).collect();
        let is_sharer = |host: &i32| host % 10 == 5;
        let first_key = |host: &i32| Some(if is_sharer(host) { 105 } else { host * 7 % 20 * 10 });
        for victim in hosts.iter().copied().filter(|host| !is_sharer(host)) {
            for moment in 0..200 {
                let keys = RefCell::new(hosts.iter().map(first_key).collect::<Vec<_>>());
                let made = Cell::new(0);
                let equal = equal_pairs(&hosts, |one, other| {
                    made.set(made.get() + 1);
                    let mut keys = keys.borrow_mut();
                    match made.get() {
                        n if n == moment => keys[victim as usize] = Some(0),
                        n if n == moment + 3 => keys[victim as usize] = None,
                        _ => {}
                    }
                    Some(keys[one as usize]?.cmp(&keys[other as usize]?))
                });
                let found = equal.iter().any(|pair| matches!(pair, (5, 15) | (15, 5)));
                assert!(found, "{victim} ended at comparison {moment}: {equal:?}");
            }
        }
    }
}
