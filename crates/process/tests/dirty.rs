//! The tracker finds the writes of a running program, and the program never waits for it.

use dunlin_process::memory::dirty::{Content, DirtyError, DirtyTracker};
use dunlin_sys::puppet::Puppet;
use dunlin_sys::uffd::{Features, Uffd, Watch};
use dunlin_sys::vmcopy;

const PAGE: u64 = 4096;
/// The address of the puppets' memory. Nothing else is near it.
const BASE: u64 = 0x3000_0000_0000;

/// A puppet with filled memory in these regions (first address, number of pages).
fn filled(regions: &[(u64, u64)]) -> Puppet {
    let puppet = Puppet::new().unwrap();
    for &(start, pages) in regions {
        puppet.hand(0).map(start, pages * PAGE).unwrap();
        puppet.hand(0).fill(start, pages * PAGE, 1, 0).unwrap();
    }
    puppet
}

fn tracker(puppet: &Puppet) -> DirtyTracker {
    let uffd = Uffd::from_fd(puppet.hand(0).userfaultfd().unwrap()).unwrap();
    DirtyTracker::new(uffd, vmcopy::open_pagemap(puppet.pid()).unwrap(), puppet.pid()).unwrap()
}

/// Shortens the result: first page, number of pages, and whether they were written.
fn short(all: Vec<Content>) -> Vec<(u64, u64, bool)> {
    all.iter()
        .map(|c| ((c.start - BASE) / PAGE, c.pages, c.written))
        .collect()
}

#[test]
fn writes_and_drops_between_collections_are_found() {
    let puppet = filled(&[(BASE, 100)]);
    let hand = puppet.hand(0);
    let region = [(BASE, 100)];
    let mut tracker = tracker(&puppet);
    assert_eq!(short(tracker.collect(&region).unwrap()), [(0, 100, true)]);
    assert_eq!(short(tracker.collect(&region).unwrap()), [(0, 100, false)]);
    hand.poke(BASE + 10 * PAGE, 1).unwrap();
    hand.poke(BASE + 11 * PAGE, 1).unwrap();
    hand.peek(BASE + 12 * PAGE).unwrap();
    // The program does not wait until somebody reads events, because none are requested.
    hand.advise(BASE + 50 * PAGE, 2 * PAGE, 4).unwrap();
    hand.advise(BASE + 60 * PAGE, PAGE, 4).unwrap();
    hand.poke(BASE + 60 * PAGE, 1).unwrap();
    let expected = [
        (0, 10, false),
        (10, 2, true),
        (12, 38, false),
        (52, 8, false),
        (60, 1, true),
        (61, 39, false),
    ];
    assert_eq!(short(tracker.collect(&region).unwrap()), expected);
    assert_eq!(
        short(tracker.collect(&region).unwrap()),
        [(0, 50, false), (52, 48, false)]
    );
    tracker.disarm();
    hand.poke(BASE, 5).unwrap();
}

#[test]
fn new_and_moved_mappings_count_as_written() {
    let puppet = filled(&[(BASE, 16), (BASE + 32 * PAGE, 16)]);
    let hand = puppet.hand(0);
    let mut tracker = tracker(&puppet);
    let both = [(BASE, 16), (BASE + 32 * PAGE, 16)];
    tracker.collect(&both).unwrap();
    hand.remap(BASE, 16 * PAGE, 16 * PAGE, Some(BASE + 64 * PAGE), false)
        .unwrap();
    let moved = [(BASE + 32 * PAGE, 16), (BASE + 64 * PAGE, 16)];
    assert_eq!(
        short(tracker.collect(&moved).unwrap()),
        [(32, 16, false), (64, 16, true)]
    );
    // Make another mapping at the same place.
    hand.unmap(BASE + 32 * PAGE, 16 * PAGE).unwrap();
    hand.map(BASE + 32 * PAGE, 16 * PAGE).unwrap();
    hand.poke(BASE + 33 * PAGE, 1).unwrap();
    assert_eq!(
        short(tracker.collect(&moved).unwrap()),
        [(33, 1, true), (64, 16, false)]
    );
    assert_eq!(
        short(tracker.collect(&moved).unwrap()),
        [(33, 1, false), (64, 16, false)]
    );
    // A region that is gone does not keep the others from being tracked, and is never trusted.
    assert_eq!(short(tracker.collect(&both).unwrap()), [(33, 1, false)]);
    hand.map(BASE, 16 * PAGE).unwrap();
    hand.poke(BASE, 1).unwrap();
    assert_eq!(tracker.unwritten(&both).unwrap(), [(BASE + 33 * PAGE, 1)]);
    assert_eq!(short(tracker.collect(&both).unwrap()), [(0, 1, true), (33, 1, false)]);
    // Regions that were left out in between count as new. A forked child is not tracked and does not disturb the
    // tracking.
    hand.fork(1).unwrap();
    puppet.hand(1).poke(BASE + 33 * PAGE, 2).unwrap();
    assert_eq!(
        short(tracker.collect(&moved).unwrap()),
        [(33, 1, false), (64, 16, true)]
    );
}

#[test]
fn writes_made_during_collections_are_in_one_or_the_next() {
    let pages = 2000;
    let puppet = filled(&[(BASE, pages)]);
    let hand = puppet.hand(0);
    let region = [(BASE, pages)];
    let mut tracker = tracker(&puppet);
    let mem = vmcopy::open_mem(puppet.pid()).unwrap();
    let mut copy = vec![0u8; (pages * PAGE) as usize];
    for round in 0..10 {
        std::thread::scope(|scope| {
            scope.spawn(|| hand.fill(BASE, pages * PAGE, 100 + round, 0).unwrap());
            for _ in 0..20 {
                for content in tracker.collect(&region).unwrap().iter().filter(|c| c.written) {
                    let at = (content.start - BASE) as usize;
                    let part = &mut copy[at..at + (content.pages * PAGE) as usize];
                    vmcopy::read(&mem, content.start, part).unwrap();
                }
            }
        });
        for content in tracker.collect(&region).unwrap().iter().filter(|c| c.written) {
            let at = (content.start - BASE) as usize;
            vmcopy::read(&mem, content.start, &mut copy[at..at + (content.pages * PAGE) as usize]).unwrap();
        }
        let mut now = vec![0u8; (pages * PAGE) as usize];
        vmcopy::read(&mem, BASE, &mut now).unwrap();
        assert!(now == copy, "round {round}");
    }
}

#[test]
fn a_space_that_still_drains_is_refused() {
    let puppet = Puppet::new().unwrap();
    let hand = puppet.hand(0);
    let uffd = Uffd::from_fd(hand.userfaultfd().unwrap()).unwrap();
    uffd.negotiate(Features::CHANGES | Features::WP_ASYNC).unwrap();
    hand.map(BASE, 16 * PAGE).unwrap();
    uffd.register(BASE, 16 * PAGE, Watch::MISSING).unwrap();
    let mut tracker = tracker(&puppet);
    assert!(matches!(
        tracker.collect(&[(BASE, 16)]),
        Err(DirtyError::Draining(BASE))
    ));
}

#[test]
fn reserved_memory_costs_no_page_tables() {
    let puppet = Puppet::new().unwrap();
    let hand = puppet.hand(0);
    let pages = 1 << 26;
    hand.map(BASE, pages * PAGE).unwrap();
    hand.poke(BASE + 77 * PAGE, 1).unwrap();
    let mut tracker = tracker(&puppet);
    assert_eq!(short(tracker.collect(&[(BASE, pages)]).unwrap()), [(77, 1, true)]);
    let status = std::fs::read_to_string(format!("/proc/{}/status", puppet.pid())).unwrap();
    let tables = status.lines().find(|l| l.starts_with("VmPTE")).unwrap();
    let kb: u64 = tables.split_whitespace().nth(1).unwrap().parse().unwrap();
    assert!(kb < 1000, "{tables}");
}

#[test]
fn a_mapping_that_has_grown_since_it_was_listed_is_not_split() {
    let puppet = filled(&[(BASE, 100)]);
    let hand = puppet.hand(0);
    let mut tracker = tracker(&puppet);
    tracker.collect(&[(BASE, 60)]).unwrap();
    hand.remap(BASE, 100 * PAGE, 110 * PAGE, None, false).unwrap();
    tracker.disarm();
    hand.remap(BASE, 110 * PAGE, 120 * PAGE, None, false).unwrap();
}

#[test]
fn a_region_that_has_changed_keeps_its_unwritten_pages() {
    let regions = [(BASE, 16), (BASE + 32 * PAGE, 4)];
    let puppet = filled(&regions);
    let (hand, mut tracker) = (puppet.hand(0), tracker(&puppet));
    tracker.collect(&regions).unwrap();
    hand.poke(BASE + PAGE, 2).unwrap();
    hand.advise(BASE + 4 * PAGE, PAGE, 4).unwrap();
    // These pages were not written either, but at another address.
    hand.remap(BASE + 32 * PAGE, 4 * PAGE, 4 * PAGE, Some(BASE + 8 * PAGE), false)
        .unwrap();
    hand.map(BASE + 16 * PAGE, 4 * PAGE).unwrap();
    hand.poke(BASE + 16 * PAGE, 2).unwrap();
    let expected = [(0, 1), (2, 2), (5, 3), (12, 4)].map(|(first, pages)| (BASE + first * PAGE, pages));
    assert_eq!(tracker.unwritten(&[(BASE, 20)]).unwrap(), expected);
}
