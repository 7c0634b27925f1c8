//! Divides the escorts among users.
//!
//! A free place goes to whoever asks, so a single user can have all. When none is free, the user who has the most gives
//! one up to a user who has fewer. Users who all want more thus end with equal shares (max-min fairness).

use std::collections::BTreeMap;

/// The most threads that are to have an escort at one time.
const MAX_ESCORTS: usize = 256;

/// An order for the escort of a thread.
#[derive(Debug, Clone, Copy)]
pub(super) struct Holder {
    pub user: u32,
    /// Whether the order is over. Its escort may be stalled for any time, so it counts only against its own user.
    pub is_over: bool,
}

/// Where a new order finds its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Free,
    /// An order of this user must end for it.
    TakenFrom(u32),
}

/// The place for one more order of `user`, if there is one.
pub(super) fn place_for(user: u32, holders: impl IntoIterator<Item = Holder>) -> Option<Place> {
    let (mut places, mut own_orders) = (BTreeMap::<u32, usize>::new(), 0);
    for holder in holders {
        *places.entry(holder.user).or_default() += usize::from(!holder.is_over);
        own_orders += usize::from(holder.user == user);
    }
    if own_orders >= MAX_ESCORTS {
        return None;
    }
    if places.values().sum::<usize>() < MAX_ESCORTS {
        return Some(Place::Free);
    }
    let own = places.get(&user).copied().unwrap_or(0);
    let (richest, most) = places.into_iter().max_by_key(|(_, count)| *count)?;
    // With a difference of one, two users would take a place from each other for ever.
    (most > own + 1).then_some(Place::TakenFrom(richest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn orders(user: u32, is_over: bool, count: usize) -> Vec<Holder> {
        vec![Holder { user, is_over }; count]
    }

    /// Each user in turn asks until it is refused. Returns how many places each has then.
    fn shares_of(users: &[u32]) -> Vec<usize> {
        let mut holders: Vec<Holder> = Vec::new();
        for user in users {
            while let Some(place) = place_for(*user, holders.clone()) {
                if let Place::TakenFrom(other) = place {
                    holders.remove(holders.iter().position(|holder| holder.user == other).unwrap());
                }
                holders.extend(orders(*user, false, 1));
            }
        }
        let share = |user: &u32| holders.iter().filter(|holder| holder.user == *user).count();
        users.iter().map(share).collect()
    }

    #[test]
    fn a_single_user_gets_all_places() {
        assert_eq!(shares_of(&[7]), [MAX_ESCORTS]);
    }

    #[test]
    fn users_who_want_more_get_equal_shares() {
        assert_eq!(shares_of(&[7, 8]), [MAX_ESCORTS / 2; 2]);
        assert_eq!(shares_of(&[7, 8, 9, 0]), [MAX_ESCORTS / 4; 4]);
    }

    #[test]
    fn a_place_is_taken_only_from_the_user_who_has_the_most() {
        let holders = [orders(7, false, MAX_ESCORTS - 3), orders(8, false, 3)].concat();
        assert_eq!(place_for(9, holders.clone()), Some(Place::TakenFrom(7)));
        assert_eq!(place_for(7, holders), None);
    }

    #[test]
    fn the_odd_place_stays_where_it_is() {
        let half = MAX_ESCORTS / 2;
        let holders = [orders(7, false, half), orders(8, false, half - 1), orders(9, false, 1)].concat();
        assert_eq!(place_for(8, holders), None);
    }

    #[test]
    fn stalled_escorts_count_only_against_their_user() {
        let holders = orders(7, true, MAX_ESCORTS);
        assert_eq!(place_for(7, holders.clone()), None);
        assert_eq!(place_for(8, holders), Some(Place::Free));
    }
}
