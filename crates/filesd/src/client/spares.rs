//! Keeps the openings of installed files after their handles are closed, so that the next open(2) needs no call.
//!
//! Such an opening is a *spare*. It keeps its lease, and serves one handle at a time.

use dunlin_files::wire::Grant;
use std::collections::HashMap;

/// The flags of open(2), and the user whom the server has charged for the opening.
pub(super) type Purpose = (u32, u32);

#[derive(Default)]
pub(super) struct Spares {
    /// By node.
    all: HashMap<u64, Openings>,
    unused: Vec<u64>,
}

#[derive(Default)]
struct Openings {
    /// Those that become spares, by number.
    in_use: HashMap<u64, (Purpose, Grant)>,
    spare: Vec<(u64, (Purpose, Grant))>,
}

/// How many spares one node may have.
const MOST: usize = 8;

impl Spares {
    /// A new opening may become a spare.
    pub fn add(&mut self, node: u64, opening: u64, purpose: Purpose, grant: Grant) {
        self.all
            .entry(node)
            .or_default()
            .in_use
            .insert(opening, (purpose, grant));
    }

    /// A spare, with the grant that it has come with.
    pub fn take(&mut self, node: u64, purpose: Purpose) -> Option<(u64, Grant)> {
        let Openings { in_use, spare } = self.all.get_mut(&node)?;
        let (opening, terms) = spare.swap_remove(spare.iter().position(|(_, terms)| terms.0 == purpose)?);
        in_use.insert(opening, terms);
        Some((opening, terms.1))
    }

    /// The handle of an opening is closed. Returns whether the opening stays.
    pub fn keep(&mut self, node: u64, opening: u64) -> bool {
        self.all.get_mut(&node).is_some_and(|Openings { in_use, spare }| {
            let kept = in_use.remove_entry(&opening).filter(|_| spare.len() < MOST);
            spare.extend(kept);
            kept.is_some()
        })
    }

    /// An opening gets a lock, or may go to another node. So it must end with its handle.
    pub fn withdraw(&mut self, node: u64, opening: u64) {
        self.all.entry(node).and_modify(|it| _ = it.in_use.remove(&opening));
    }

    /// A node has changed, or the kernel has forgotten it.
    pub fn distrust(&mut self, node: u64) {
        let spare = self.all.remove(&node).unwrap_or_default().spare;
        self.unused.extend(spare.iter().map(|(opening, _)| opening));
    }

    /// Ends a period.
    pub fn end(&mut self) {
        let all = self.all.drain().flat_map(|(_, it)| it.spare);
        self.unused.extend(all.map(|(opening, _)| opening));
    }

    /// The openings to be closed.
    pub fn take_unused(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.unused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_files::wire::Stamp;

    #[test]
    fn an_opening_serves_one_handle_at_a_time_and_is_closed_once() {
        let (mut spares, grant) = (
            Spares::default(),
            Grant::of_nothing(Stamp {
                follower: 1,
                changes: 0,
            }),
        );
        (10..14).for_each(|opening| spares.add(7, opening, (0, 0), grant));
        spares.withdraw(7, 11);
        assert_eq!([10, 11, 99].map(|it| spares.keep(7, it)), [true, false, false]);
        let taken = [(0, 1), (1, 0), (0, 0), (0, 0)].map(|it| Some(spares.take(7, it)?.0));
        assert_eq!(taken, [None, None, Some(10), None]);
        assert!(spares.keep(7, 10) && spares.keep(7, 12));
        spares.distrust(7);
        assert!(!spares.keep(7, 13) && spares.take(7, (0, 0)).is_none());
        spares.end();
        assert_eq!(spares.take_unused(), [10, 12]);
    }
}
