//! Chooses the pages that a tree requests while its freeze still lasts. The source and the link are idle then.
//!
//! They are installed like any others, as far as the page maps lack them. So a wrong choice only costs time.

use dunlin_cluster::page_map::{PAGE, SHARED, Want};
use dunlin_proto::ids::ImageId;

/// The most requests and pages for the private memory of one process.
const MOST: (usize, usize) = (48, 512);
/// A longer run of stale pages is a hole or a buffer.
const LONGEST_RUN: u64 = 128;

/// Requests for the short runs of `stale`, which are first addresses and numbers of pages. `ends` are those of the mappings,
/// ascending. No request reaches beyond one, because the image may serve nothing there.
pub(super) fn wants(image: ImageId, ends: &[u64], stale: &[(u64, u64)]) -> Vec<Want> {
    let short = stale
        .iter()
        .filter(|(start, pages)| *pages <= LONGEST_RUN && *start < SHARED && start.is_multiple_of(PAGE));
    let pages = short.flat_map(|&(start, pages)| (0..pages).map(move |page| start + page * PAGE));
    let (mut wants, mut reach) = (Vec::<Want>::new(), 0..0);
    for source in pages.take(MOST.1) {
        if let Some(want) = wants.last_mut().filter(|_| reach.contains(&source)) {
            want.pages |= 1 << ((source - want.source) / PAGE);
        } else if let Some(&end) = ends.get(ends.partition_point(|end| *end <= source)) {
            reach = source..end.min(source + 64 * PAGE);
            wants.push(Want {
                image,
                source,
                pages: 1,
            });
        }
    }
    wants.truncate(MOST.0);
    wants
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::ids::Slot;

    #[test]
    fn short_runs_of_one_mapping_share_a_request() {
        let image = ImageId {
            holder: Slot(1),
            nonce: 1,
        };
        let stale = [(1, 2), (5, 1), (20, 1), (83, 2), (100, 500), (u64::MAX / PAGE, 9)]
            .map(|(page, pages)| (page * PAGE, pages));
        let found = wants(image, &[10 * PAGE, 1000 * PAGE], &stale);
        let found = Vec::from_iter(found.iter().map(|want| (want.source / PAGE, want.pages)));
        assert_eq!(found, [(1, 0b10011), (20, 1 | 1 << 63), (84, 1)]);
    }
}
