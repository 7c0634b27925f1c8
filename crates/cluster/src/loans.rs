//! Decides who holds a new loan, and what becomes of a loan. See docs/design/lending.md. `tests/lending` simulates it.

use dunlin_proto::ids::Slot;
use std::cmp::Reverse;

/// A node with less room, in bytes, gets no new loan.
pub const LEAST_ROOM: u64 = 8 << 20;

/// The two other nodes with the most room, or one of them twice.
pub fn holders(rooms: impl IntoIterator<Item = (Slot, u64)>) -> Option<[Slot; 2]> {
    let mut all = Vec::from_iter(rooms.into_iter().filter(|it| it.1 >= LEAST_ROOM));
    all.sort_by_key(|it| Reverse(it.1));
    Some([all.first()?.0, all.get(1).or(all.first())?.0])
}

/// What a borrower knows of one holder of a loan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holding {
    /// It has the loan.
    Has {
        /// The pages of the loan, including those that have returned to their programs.
        pages: u64,
        /// Whether it is drained, short of memory, or the node of the borrower.
        wants_back: bool,
    },
    /// It is dead, or has rebooted.
    Gone,
    /// It does not answer.
    Unknown,
}

/// What the borrower does about a loan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// Nothing.
    Stays,
    /// It fetches the pages as far as it has room, and lends others in their place.
    Returns,
    /// It ends the programs that have pages in the loan.
    Lost,
}

/// `used` is the number of its pages that programs here still lack. `lenders` is the number of other nodes with room.
pub fn fate(holders: &[Holding], used: u64, lenders: usize) -> Fate {
    let copies = holders.iter().filter(|it| **it != Holding::Gone).count();
    let is_unwanted =
        |it: &Holding| matches!(*it, Holding::Has { pages, wants_back } if wants_back || used < pages / 2);
    match copies {
        0 => Fate::Lost,
        1 if lenders >= 2 => Fate::Returns,
        _ if holders.iter().any(is_unwanted) => Fate::Returns,
        _ => Fate::Stays,
    }
}

#[cfg(test)]
mod tests {
    use super::Holding::{Gone, Has, Unknown};
    use super::*;

    #[test]
    fn a_loan_is_lost_only_with_all_holders_and_returns_for_a_better_place() {
        let has = |wants_back| Has { pages: 100, wants_back };
        for (holders, used, lenders, expected) in [
            (&[has(false), has(false)][..], 50, 5, Fate::Stays),
            (&[has(false), has(false)], 49, 0, Fate::Returns),
            (&[has(false), has(true)], 100, 0, Fate::Returns),
            (&[has(false), Unknown], 100, 5, Fate::Stays),
            (&[has(false), Gone], 100, 2, Fate::Returns),
            (&[has(false), Gone], 100, 1, Fate::Stays),
            (&[has(false)], 100, 2, Fate::Returns),
            (&[Unknown, Gone], 100, 0, Fate::Stays),
            (&[Gone, Gone], 100, 5, Fate::Lost),
        ] {
            assert_eq!(fate(holders, used, lenders), expected, "{holders:?}, {used}, {lenders}");
        }
    }
}
