//! Decides who holds a new loan, and what becomes of a loan. See docs/design/lending.md. `tests/lending` simulates it.

use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

/// A node with less room, in bytes, gets no new loan.
pub const LEAST_ROOM: u64 = 8 << 20;

/// The two other nodes with the most room, or one of them twice.
pub fn holders(rooms: impl IntoIterator<Item = (Slot, u64)>) -> Option<[Slot; 2]> {
    let mut all = Vec::from_iter(rooms.into_iter().filter(|it| it.1 >= LEAST_ROOM));
    all.sort_by_key(|it| Reverse(it.1));
    Some([all.first()?.0, all.get(1).or(all.first())?.0])
}

/// What a holder wants to become of its loans.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HolderWish {
    /// They may stay.
    Keep,
    /// They should leave, unless their pages would lose a holder. It is drained, or the node of the borrower.
    Return,
    /// They must leave. It is short of memory, or shuts down.
    Insist,
}

/// What a borrower knows of one holder of a loan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holding {
    /// It has the loan.
    Has {
        /// The pages of the loan, including those that have returned to their programs.
        pages: u64,
        /// Whether it would be rid of them.
        wish: HolderWish,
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
    /// It fetches only the pages that it can keep. Those in their place would have too few holders.
    ReturnsIfKept,
    /// It ends the programs that have pages in the loan.
    Lost,
}

/// `used` is the number of its pages that programs here still lack. `lenders` is the number of other nodes with room.
/// `wanted` is the least number of holders that the run accepts.
pub fn fate(holders: &[Holding], used: u64, lenders: usize, wanted: usize) -> Fate {
    let copies = holders.iter().filter(|it| **it != Holding::Gone).count();
    let wish = |holding: &Holding| match *holding {
        Holding::Has { pages, wish } if used < pages / 2 => wish.max(HolderWish::Return),
        Holding::Has { wish, .. } => wish,
        Holding::Gone | Holding::Unknown => HolderWish::Keep,
    };
    match holders.iter().map(wish).max().unwrap_or(HolderWish::Keep) {
        _ if copies == 0 => Fate::Lost,
        _ if copies == 1 && lenders >= 2 => Fate::Returns,
        HolderWish::Keep => Fate::Stays,
        HolderWish::Return if lenders < wanted.min(copies) => Fate::ReturnsIfKept,
        HolderWish::Return | HolderWish::Insist => Fate::Returns,
    }
}

#[cfg(test)]
mod tests {
    use super::Holding::{Gone, Has, Unknown};
    use super::*;

    #[test]
    fn a_loan_is_lost_only_with_all_holders_and_returns_for_a_better_place() {
        let has = |wants_back| Has {
            pages: 100,
            wish: if wants_back {
                HolderWish::Return
            } else {
                HolderWish::Keep
            },
        };
        for (holders, used, lenders, expected) in [
            (&[has(false), has(false)][..], 50, 5, Fate::Stays),
            (&[has(false), has(false)], 49, 1, Fate::Returns),
            (&[has(false), has(true)], 100, 1, Fate::Returns),
            (&[has(false), Unknown], 100, 5, Fate::Stays),
            (&[has(false), Gone], 100, 2, Fate::Returns),
            (&[has(false), Gone], 100, 1, Fate::Stays),
            (&[has(false)], 100, 2, Fate::Returns),
            (&[Unknown, Gone], 100, 0, Fate::Stays),
            (&[Gone, Gone], 100, 5, Fate::Lost),
        ] {
            assert_eq!(
                fate(holders, used, lenders, 1),
                expected,
                "{holders:?}, {used}, {lenders}"
            );
        }
    }

    #[test]
    fn only_need_takes_a_holder_from_a_run_that_wants_two() {
        let has = |wish| Has { pages: 100, wish };
        for (holders, used, lenders, expected) in [
            ([has(HolderWish::Keep), has(HolderWish::Return)], 100, 2, Fate::Returns),
            (
                [has(HolderWish::Keep), has(HolderWish::Return)],
                100,
                1,
                Fate::ReturnsIfKept,
            ),
            (
                [has(HolderWish::Keep), has(HolderWish::Keep)],
                49,
                1,
                Fate::ReturnsIfKept,
            ),
            ([has(HolderWish::Keep), has(HolderWish::Insist)], 100, 1, Fate::Returns),
            ([has(HolderWish::Return), Gone], 100, 1, Fate::Returns),
            ([has(HolderWish::Return), Gone], 100, 0, Fate::ReturnsIfKept),
        ] {
            assert_eq!(
                fate(&holders, used, lenders, 2),
                expected,
                "{holders:?}, {used}, {lenders}"
            );
        }
    }
}
