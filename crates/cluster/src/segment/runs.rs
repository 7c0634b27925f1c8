//! Runs of neighbouring pages, and a map that has one entry for neighbours with the same value.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// The most pages that one message or one action is about.
pub const LONGEST_RUN: u64 = 32;

/// Neighbouring pages of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRun {
    /// The first page.
    pub start: u64,
    /// The page behind the last.
    pub end: u64,
}

impl PageRun {
    /// A run of one page.
    pub fn one(page: u64) -> PageRun {
        (page..page.saturating_add(1)).into()
    }

    /// The numbers of the pages.
    pub fn pages(self) -> Range<u64> {
        self.start..self.end
    }

    /// How many pages it has.
    pub fn count(self) -> u64 {
        self.end.saturating_sub(self.start)
    }

    /// Cuts it at each multiple of [`LONGEST_RUN`].
    pub(super) fn chunks(mut self) -> impl Iterator<Item = PageRun> {
        let front =
            |rest: PageRun| (rest.start..rest.start + rest.count().min(LONGEST_RUN - rest.start % LONGEST_RUN)).into();
        std::iter::from_fn(move || self.take(front))
    }

    /// Takes off the beginning that `front` chooses. `None` if no page is left.
    pub(super) fn take(&mut self, front: impl FnOnce(PageRun) -> PageRun) -> Option<PageRun> {
        let front = (self.start < self.end).then(|| front(*self))?;
        self.start = front.end;
        Some(front)
    }
}

impl From<Range<u64>> for PageRun {
    fn from(Range { start, end }: Range<u64>) -> PageRun {
        PageRun { start, end }
    }
}

/// A value for some of the pages.
///
/// Each block of [`LONGEST_RUN`] pages has a sorted list of its runs. So a change of one page takes one search of a small
/// tree. A tree of ranges needs several searches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunMap<T>(BTreeMap<u64, Vec<(PageRun, T)>>);

impl<T> Default for RunMap<T> {
    fn default() -> RunMap<T> {
        RunMap(BTreeMap::new())
    }
}

impl<T: Eq + Clone> RunMap<T> {
    /// The value of a page.
    pub fn get(&self, page: u64) -> Option<&T> {
        let list = self.0.get(&(page / LONGEST_RUN))?;
        let (run, value) = list.get(list.partition_point(|(run, _)| run.end <= page))?;
        (run.start <= page).then_some(value)
    }

    /// Gives all pages of a run this value.
    pub fn set(&mut self, run: PageRun, value: T) {
        for (run, value) in run.chunks().zip(std::iter::repeat_n(value, run.chunks().count())) {
            let list = self
                .0
                .entry(run.start / LONGEST_RUN)
                .or_insert_with(|| Vec::with_capacity(1));
            let at = cut(list, run);
            list.insert(at, (run, value));
            for next in [at + 1, at] {
                if let Some([one, other]) = list.get_mut(next.saturating_sub(1)..=next)
                    && (one.0.end, &one.1) == (other.0.start, &other.1)
                {
                    one.0.end = other.0.end;
                    list.remove(next);
                }
            }
        }
    }

    /// Takes the values of a run away.
    pub fn clear(&mut self, run: PageRun) {
        for run in run.chunks() {
            let block = run.start / LONGEST_RUN;
            let Some(list) = self.0.get_mut(&block) else { continue };
            cut(list, run);
            if list.is_empty() {
                self.0.remove(&block);
            }
        }
    }

    /// Replaces the value of each page of a run.
    pub fn update(&mut self, mut run: PageRun, new: impl Fn(Option<&T>) -> Option<T>) {
        while let Some(alike) = run.take(|rest| self.alike(rest)) {
            match new(self.get(alike.start)) {
                Some(value) => self.set(alike, value),
                None => self.clear(alike),
            }
        }
    }

    /// A beginning of a run whose pages all have the same value, or all none.
    pub fn alike(&self, run: PageRun) -> PageRun {
        let first = (run.count() > 1).then(|| self.overlapping(run).next());
        match first.flatten() {
            Some((found, _)) if found.start > run.start => (run.start..found.start).into(),
            Some((found, _)) => (run.start..run.end.min(found.end)).into(),
            None => run,
        }
    }

    /// Whether each page of a run has a value.
    pub fn covers(&self, mut run: PageRun) -> bool {
        std::iter::from_fn(|| run.take(|rest| self.alike(rest))).all(|alike| self.get(alike.start).is_some())
    }

    /// The values that pages of a run have.
    pub fn within(&self, run: PageRun) -> impl Iterator<Item = &T> {
        self.overlapping(run).map(|(_, value)| value)
    }

    fn overlapping(&self, run: PageRun) -> impl Iterator<Item = &(PageRun, T)> {
        let later = self.0.range(run.start / LONGEST_RUN..).flat_map(|(_, list)| list);
        later
            .skip_while(move |(it, _)| it.end <= run.start)
            .take_while(move |(it, _)| it.start < run.end)
    }

    /// All runs with their values, in ascending order. None is longer than [`LONGEST_RUN`].
    pub fn iter(&self) -> impl Iterator<Item = (PageRun, &T)> {
        self.0.values().flatten().map(|(run, value)| (*run, value))
    }

    /// Copies of the runs whose values pass a test.
    pub fn select(&self, test: impl Fn(&T) -> bool) -> Vec<(PageRun, T)> {
        let found = self.iter().filter(|(_, value)| test(value));
        found.map(|(run, value)| (run, value.clone())).collect()
    }

    /// How many pages have a value.
    pub fn count(&self) -> u64 {
        self.iter().map(|(run, _)| run.count()).sum()
    }
}

impl<T: Eq + Clone> FromIterator<(PageRun, T)> for RunMap<T> {
    fn from_iter<I: IntoIterator<Item = (PageRun, T)>>(all: I) -> RunMap<T> {
        let mut map = RunMap::default();
        all.into_iter().for_each(|(run, value)| map.set(run, value));
        map
    }
}

/// Takes the pages of a run out of a sorted list. Returns the index at which they were.
fn cut<T: Clone>(list: &mut Vec<(PageRun, T)>, run: PageRun) -> usize {
    let [first, behind] = [run.start, run.end].map(|border| {
        let at = list.partition_point(|(it, _)| it.end <= border);
        let Some((it, value)) = list.get_mut(at).filter(|(it, _)| it.start < border) else {
            return at;
        };
        let rest = ((border..it.end).into(), value.clone());
        it.end = border;
        list.insert(at + 1, rest);
        at + 1
    });
    list.drain(first..behind);
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_map_is_an_array_with_the_fewest_runs() {
        let (mut map, mut array) = (RunMap::default(), [None; 200]);
        for step in 0..5000usize {
            let (start, count) = (step * 7919 % 127, step * step % 71 / (1 + step % 9));
            let (run, value) = (
                PageRun::from(start as u64..(start + count) as u64),
                (step * 13 % 17 % 4).checked_sub(1),
            );
            let pages = &mut array[start..start + count];
            assert_eq!(map.covers(run), pages.iter().all(Option::is_some));
            assert!(
                pages[..map.alike(run).count() as usize]
                    .iter()
                    .all(|it| *it == pages[0])
            );
            match value {
                _ if step % 2 == 0 => map.update(run, |_| value),
                Some(value) => map.set(run, value),
                None => map.clear(run),
            }
            pages.fill(value);
            assert!((0..200).map(|page| map.get(page).copied()).eq(array), "step {step}");
            let runs = array
                .chunks(LONGEST_RUN as usize)
                .flat_map(|block| block.chunk_by(Option::eq));
            assert_eq!(map.iter().count(), runs.filter(|run| run[0].is_some()).count());
        }
    }
}
