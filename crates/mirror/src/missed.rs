//! Remembers where the last standby may differ, so that only those regions are compared when it returns.

use crate::image::LARGEST;
use crate::wire::BATCH;
use dunlin_proto::ids::Slot;
use std::collections::BTreeMap;
use std::ops::Range;

const REGION: u64 = LARGEST as u64;

#[derive(Default)]
pub(crate) struct Missed {
    /// The node and the term of a copy that differs only in `regions`.
    copy: Option<(Slot, u64)>,
    /// By their numbers, each with the first flush that covers its last write.
    regions: BTreeMap<u64, u64>,
}

impl Missed {
    pub fn note(&mut self, written: Range<u64>, next_flush: u64) {
        let regions = written.start / REGION..written.end.div_ceil(REGION);
        self.regions.extend(regions.map(|region| (region, next_flush)));
    }

    /// This copy is whole, and has all writes before this flush.
    pub fn confirm(&mut self, copy: (Slot, u64), flush: u64) {
        self.copy = Some(copy);
        self.regions.retain(|_, covering| *covering > flush);
    }

    /// A node begins to follow in a new `term`, with a copy of its `last_term`. Returns the batches that must be compared.
    pub fn begin(&mut self, node: Slot, [last_term, term]: [u64; 2], bytes: u64) -> Vec<Range<u64>> {
        self.copy = (self.copy == Some((node, last_term))).then_some((node, term));
        if self.copy.is_none() {
            let starts = (0..bytes).step_by(BATCH as usize);
            return starts.map(|start| start..bytes.min(start + BATCH)).collect();
        }
        let mut batches = Vec::<Range<u64>>::new();
        for start in self.regions.keys().map(|region| region * REGION) {
            match batches.last_mut() {
                Some(last) if last.end == start && last.end - last.start < BATCH => last.end += REGION,
                _ => batches.push(start..start + REGION),
            }
        }
        batches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: Slot = Slot(2);
    const BYTES: u64 = 20 * REGION;

    fn compared(missed: &mut Missed, node: Slot, terms: [u64; 2]) -> Vec<u64> {
        let batches = missed.begin(node, terms, BYTES).into_iter();
        let starts = batches.flat_map(|batch| batch.step_by(LARGEST));
        starts.map(|start| start / REGION).collect()
    }

    #[test]
    fn a_returning_copy_is_compared_only_where_no_flush_has_confirmed_a_write() {
        let mut missed = Missed::default();
        missed.note(0..4096, 1);
        missed.note(3 * REGION - 4096..3 * REGION + 4096, 2);
        missed.confirm((NODE, 5), 1);
        assert_eq!(compared(&mut missed, NODE, [5, 6]), [2, 3]);
        assert_eq!(compared(&mut missed, NODE, [6, 7]), [2, 3]);
    }

    #[test]
    fn any_other_copy_is_compared_whole_until_it_has_confirmed_a_flush() {
        for (node, last_term) in [(Slot(3), 5), (NODE, 4), (NODE, 6)] {
            let mut missed = Missed::default();
            missed.confirm((NODE, 5), 1);
            assert_eq!(compared(&mut missed, node, [last_term, 7]), Vec::from_iter(0..20));
            assert_eq!(compared(&mut missed, node, [7, 8]).len(), 20);
        }
    }
}
