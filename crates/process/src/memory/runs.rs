//! Lists of runs of pages.

use dunlin_sys::PAGE;

/// The first address of a run of pages, and their number.
pub type Run = (u64, u64);

/// Whether a list from a peer has whole pages, in ascending order and without overlaps.
pub fn are_sound(runs: &[Run]) -> bool {
    let next = |end: u64, &(start, pages): &Run| {
        start
            .checked_add(pages.checked_mul(PAGE)?)
            .filter(|_| end <= start && start.is_multiple_of(PAGE))
    };
    runs.iter().try_fold(0, next).is_some()
}

/// Whether one of the runs has an address in this range.
pub fn overlaps(runs: &[Run], start: u64, end: u64) -> bool {
    let at = runs.partition_point(|(first, pages)| first + pages * PAGE <= start);
    runs.get(at).is_some_and(|(first, _)| *first < end)
}

/// The address of each page.
pub fn addresses(runs: &[Run]) -> impl Iterator<Item = u64> {
    runs.iter()
        .flat_map(|&(start, pages)| (0..pages).map(move |page| start + page * PAGE))
}

/// The runs of the pages at these ascending addresses.
pub fn joined(addresses: impl IntoIterator<Item = u64>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for address in addresses {
        match runs.last_mut() {
            Some((start, pages)) if address - *start == *pages * PAGE => *pages += 1,
            _ => runs.push((address, 1)),
        }
    }
    runs
}

/// The pages that are in both lists.
pub fn both(one: &[Run], other: &[Run]) -> Vec<Run> {
    without(one, &without(one, other))
}

/// The pages of `all` that are not in `some`. Both lists must be in ascending order and without overlaps.
pub fn without(all: &[Run], some: &[Run]) -> Vec<Run> {
    let mut rest = Vec::new();
    for &(start, pages) in all {
        let (mut at, end) = (start, start + pages * PAGE);
        let first = some.partition_point(|(s, n)| s + n * PAGE <= start);
        for &(s, n) in some[first..].iter().take_while(|(s, _)| *s < end) {
            if s > at {
                rest.push((at, (s - at) / PAGE));
            }
            at = at.max(s + n * PAGE);
        }
        if at < end {
            rest.push((at, (end - at) / PAGE));
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_are_not_clean_are_stale() {
        let all = [(0, 10), (20 * PAGE, 10), (40 * PAGE, 1)];
        assert_eq!(without(&all, &[]), all);
        let clean = [(0, 2), (5 * PAGE, 1), (19 * PAGE, 2), (28 * PAGE, 20)];
        let stale = [(2 * PAGE, 3), (6 * PAGE, 4), (21 * PAGE, 7)];
        assert_eq!(without(&all, &clean), stale);
        assert_eq!(without(&all, &all), []);
        assert_eq!(
            both(&all, &clean[2..]),
            [(20 * PAGE, 1), (28 * PAGE, 2), (40 * PAGE, 1)]
        );
    }

    #[test]
    fn a_list_of_a_peer_is_checked() {
        assert!(are_sound(&[(0, 2), (2 * PAGE, 1)]));
        assert!(
            [(PAGE, 1), (2 * PAGE + 1, 1), (2 * PAGE, u64::MAX / PAGE)]
                .iter()
                .all(|run| !are_sound(&[(0, 2), *run]))
        );
    }
}
