//! Shared memory that several address spaces show while its pages are on another node.

use crate::rig::{BASE, Holder, LONG, PAGE, adopt_undrained, connector, new_space};
use dunlin_cluster::page_map::{PageMap, SHARED};
use dunlin_pager::server::SharedMemory;
use dunlin_pager::spaces::{Finish, Offered, Pager, SpaceHandle};
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::ClientId;
use dunlin_sys::puppet::Puppet;
use dunlin_sys::rights::Rights;
use dunlin_sys::uffd::{Event, Features, Uffd, Watch};
use std::fs::File;
use std::os::unix::fs::MetadataExt;

const PAGES: u64 = 3000;
const SEED: u64 = 5;

/// A process with shared memory on the source, whose first half was written.
fn source(holder: &Holder) -> (Puppet, ImageId) {
    let puppet = Puppet::new().unwrap();
    let hand = puppet.hand(0);
    hand.map_shared(BASE, PAGES * PAGE).unwrap();
    hand.fill(BASE, PAGES / 2 * PAGE, SEED, 0).unwrap();
    let (image, _unused) = holder.register(&puppet, &[]);
    let link = format!("/proc/{}/map_files/{BASE:x}-{:x}", puppet.pid(), BASE + PAGES * PAGE);
    let file = File::open(link).unwrap();
    assert!(holder.store.set_shared(
        image,
        vec![SharedMemory {
            at: SHARED,
            pages: PAGES,
            file
        }]
    ));
    (puppet, image)
}

/// A process and its child, which show the same empty shared memory, with their userfaultfds.
fn family() -> (Puppet, Uffd, Uffd) {
    let puppet = Puppet::new().unwrap();
    let hand = puppet.hand(0);
    let uffd = Uffd::from_fd(hand.userfaultfd().unwrap()).unwrap();
    uffd.negotiate(Features::CHANGES).unwrap();
    hand.map_shared(BASE, PAGES * PAGE).unwrap();
    uffd.register(BASE, PAGES * PAGE, Watch::MISSING).unwrap();
    let child = std::thread::scope(|scope| {
        scope.spawn(|| hand.fork(1).unwrap());
        let mut events = Vec::new();
        while uffd.read(&mut events).unwrap() == 0 {}
        match events.pop() {
            Some(Event::Fork { child }) => child,
            other => panic!("{other:?}"),
        }
    });
    (puppet, uffd, child)
}

/// Serves a process, which keeps the memory, and its child.
fn adopt(pager: &Pager, holder: &Holder, image: ImageId, uffds: [Uffd; 2]) -> Vec<SpaceHandle> {
    let mut keeper = PageMap::new();
    keeper.add_region(SHARED, PAGES).unwrap();
    keeper.back_with(SHARED, PAGES, image, SHARED).unwrap();
    let maps = [keeper, PageMap::new()];
    let new = uffds.into_iter().zip(maps).map(|(uffd, mut map)| {
        map.add_window(BASE, PAGES, SHARED).unwrap();
        new_space(None, uffd, map, &[holder])
    });
    pager.adopt_all(new.collect()).map_err(|(error, _)| error).unwrap()
}

#[test]
fn a_page_comes_once_and_is_there_for_all() {
    let holder = Holder::new(1);
    let (_source, image) = source(&holder);
    let (puppet, uffd, child) = family();
    let spaces = adopt(&Pager::new(), &holder, image, [uffd, child]);
    assert!(spaces.iter().all(|space| space.progress().pages_total == PAGES));
    let (parent, child) = (puppet.hand(0), puppet.hand(1));
    child.poke(BASE + 700 * PAGE, 1).unwrap();
    assert_eq!(parent.peek(BASE + 700 * PAGE).unwrap(), 1);
    parent.start_verify(BASE, 700 * PAGE, SEED, 0).unwrap();
    let words = 701 * PAGE / 8;
    let rest = child.verify(BASE + 701 * PAGE, (PAGES / 2 - 701) * PAGE, SEED, words);
    assert_eq!(rest.unwrap(), None);
    assert_eq!(parent.finish().unwrap(), -1);
    for space in &spaces {
        assert_eq!(space.wait_finished(LONG), Some(Finish::Drained));
    }
    assert_eq!(parent.peek(BASE + (PAGES - 1) * PAGE).unwrap(), 0);
    let came = spaces.iter().map(|space| space.progress());
    let came: u64 = came.map(|space| space.pages_pushed + space.pages_faulted).sum();
    // A page for which both have waited counts twice.
    assert!((PAGES / 2..PAGES / 2 + 200).contains(&came), "{came}");
}

#[test]
fn pages_that_a_process_drops_from_its_table_are_still_fetched() {
    let holder = Holder::slow(1, std::time::Duration::from_millis(1));
    let (_source, image) = source(&holder);
    let (puppet, uffd, child) = family();
    let spaces = adopt(&Pager::new(), &holder, image, [uffd, child]);
    let parent = puppet.hand(0);
    const MADV_DONTNEED: i32 = 4;
    parent.advise(BASE, PAGES * PAGE, MADV_DONTNEED).unwrap();
    assert_eq!(parent.verify(BASE, PAGES / 2 * PAGE, SEED, 0).unwrap(), None);
    for space in &spaces {
        assert_eq!(space.wait_finished(LONG), Some(Finish::Drained));
    }
}

#[test]
fn memory_outlives_the_process_whose_map_kept_it() {
    let holder = Holder::slow(1, std::time::Duration::from_millis(1));
    let (_source, image) = source(&holder);
    let (puppet, uffd, child) = family();
    let spaces = adopt(&Pager::new(), &holder, image, [uffd, child]);
    puppet.hand(0).exit().unwrap();
    assert_eq!(spaces[0].wait_finished(LONG), Some(Finish::Gone));
    assert!(spaces[1].progress().pages_left > 0, "too fast to test anything");
    assert_eq!(puppet.hand(1).verify(BASE, PAGES / 2 * PAGE, SEED, 0).unwrap(), None);
    assert_eq!(spaces[1].wait_finished(LONG), Some(Finish::Drained));
}

#[test]
fn a_moved_and_an_enlarged_window_show_the_same_memory() {
    let holder = Holder::slow(1, std::time::Duration::from_millis(1));
    let (_source, image) = source(&holder);
    let (puppet, uffd, child) = family();
    let spaces = adopt(&Pager::new(), &holder, image, [uffd, child]);
    let (parent, other) = (puppet.hand(0), BASE + (1 << 32));
    parent
        .remap(BASE, PAGES * PAGE, PAGES * PAGE, Some(other), false)
        .unwrap();
    assert_eq!(parent.verify(other, 900 * PAGE, SEED, 0).unwrap(), None);
    // It forgets all but the first page, and finds the rest again when it enlarges the window.
    parent.unmap(other + PAGE, (PAGES - 1) * PAGE).unwrap();
    parent.remap(other, PAGE, 1500 * PAGE, None, false).unwrap();
    assert_eq!(parent.verify(other, 1500 * PAGE, SEED, 0).unwrap(), None);
    for space in &spaces {
        assert_eq!(space.wait_finished(LONG), Some(Finish::Drained));
    }
}

#[test]
fn what_a_program_lacks_of_shared_memory_is_named_by_its_own_addresses() {
    let holder = Holder::new(1);
    let (_source, image) = source(&holder);
    let (puppet, uffd, child) = family();
    holder.set_down(true);
    let spaces = adopt(&Pager::new(), &holder, image, [uffd, child]);
    assert_eq!(spaces[1].pages_elsewhere().get(&image), Some(&PAGES));
    assert_eq!(spaces[1].give_up(), [(image, BASE, PAGES)]);
    let ended = puppet.hand(1).peek(BASE).unwrap_err();
    assert!(ended.to_string().contains("wait status 7"), "{ended}");
}

/// The pages that no mapping shows would be lost.
#[test]
fn memory_that_cannot_be_opened_is_not_adopted() {
    let ((puppet, uffd, _child), mut map) = (family(), PageMap::new());
    map.add_window(BASE, PAGES, SHARED).unwrap();
    let new = new_space(Some(&puppet), uffd, map, &[]);
    // The links in `/proc/PID/map_files` need a capability.
    let rights = Rights {
        user: 0,
        group: 0,
        groups: Vec::new(),
        capabilities: 0,
    };
    let (error, spaces) = rights
        .lend(|| Pager::new().adopt_all(vec![new]).err())
        .unwrap()
        .unwrap();
    assert_eq!((error.kind(), spaces.len()), (std::io::ErrorKind::PermissionDenied, 1));
}

#[test]
fn only_pages_that_differ_from_the_stock_are_sent() {
    const MADV_REMOVE: i32 = 9;
    let (holder, pager) = (Holder::encrypted(1), Pager::new());
    let ((original, image), connect) = (source(&holder), connector(&[&holder]));
    let offered = Offered {
        memory: 7,
        at: SHARED,
        pages: PAGES,
    };
    let fetched = |image, number| loop {
        let round = pager
            .stocks()
            .round(image, &[offered], number, connect.clone())
            .unwrap();
        if round.is_over {
            return round.pages_fetched;
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
    };
    let write = |pages: &[u64], word| {
        for page in pages {
            original.hand(0).poke(BASE + page * PAGE + 4088, word).unwrap();
        }
    };
    assert_eq!(fetched(image, 0), PAGES / 2);
    write(&[0, 63, 64, 2000], 1);
    write(&[2001], 0);
    assert_eq!(fetched(image, 1), 5);
    assert_eq!(pager.stocks().hot(image.holder, 7), [(0, 1 | 1 << 63), (64, 1)]);
    // Another attempt finds the stock.
    let link = |puppet: &Puppet| format!("/proc/{}/map_files/{BASE:x}-{:x}", puppet.pid(), BASE + PAGES * PAGE);
    let ((again, _unused), file) = (holder.register(&original, &[]), File::open(link(&original)).unwrap());
    holder.store.set_shared(
        again,
        vec![SharedMemory {
            at: SHARED,
            pages: PAGES,
            file,
        }],
    );
    assert_eq!(fetched(again, 0), 0);
    let endless = Offered {
        pages: u64::MAX,
        ..offered
    };
    assert!(
        pager
            .stocks()
            .round(ImageId { nonce: 99, ..image }, &[endless], 0, connect.clone())
            .is_err()
    );

    let changed = [1, 3, 4, 63, 127, 128, 1499, 2999];
    write(&changed, 2);
    for (first, pages) in [(100, 10), (2001, 1)] {
        original
            .hand(0)
            .advise(BASE + first * PAGE, pages * PAGE, MADV_REMOVE)
            .unwrap();
    }
    let ((copy, uffd, _child), mut map) = (family(), PageMap::new());
    map.add_region(SHARED, PAGES).unwrap();
    map.back_with(SHARED, PAGES, again, SHARED).unwrap();
    map.add_window(BASE, PAGES, SHARED).unwrap();
    let mut standby = pager.stand_by(ClientId(1), vec![again], connect.clone()).unwrap();
    standby.add_stock(again, SHARED, pager.stocks().take(again.holder, 7).unwrap());
    let space = adopt_undrained(standby, &copy, uffd, map, &holder);
    // These come by faults, and the others in the bulk.
    assert_eq!(
        copy.hand(0)
            .verify(BASE + 200 * PAGE, 600 * PAGE, SEED, 200 * PAGE / 8)
            .unwrap(),
        None
    );
    space.post_copy_from(std::time::Instant::now());
    assert_eq!(space.wait_finished(LONG), Some(Finish::Drained));
    let content = |puppet| {
        (
            std::fs::metadata(link(puppet)).unwrap().blocks(),
            std::fs::read(link(puppet)).unwrap(),
        )
    };
    assert!(content(&copy) == content(&original));
    let served = holder.store.status().into_iter().find(|it| it.id == again).unwrap();
    assert_eq!(served.pages_sent, changed.len() as u64);
}

#[test]
fn consecutive_holes_are_filled_in_runs_that_end_at_missing_pages() {
    let holder = Holder::new(1);
    let (_original, image) = source(&holder);
    let ((copy, uffd, _child), mut map) = (family(), PageMap::new());
    map.add_region(SHARED, PAGES).unwrap();
    map.back_with(SHARED, PAGES, image, SHARED).unwrap();
    map.settle(SHARED, 300);
    map.add_window(BASE, PAGES, SHARED).unwrap();
    let standby = Pager::new()
        .stand_by(ClientId(1), vec![image], connector(&[&holder]))
        .unwrap();
    let _space = adopt_undrained(standby, &copy, uffd, map, &holder);
    let link = format!("/proc/{}/map_files/{BASE:x}-{:x}", copy.pid(), BASE + PAGES * PAGE);
    for page in 0..290 {
        assert_eq!(copy.hand(0).peek(BASE + page * PAGE).unwrap(), 0);
    }
    assert_eq!(std::fs::metadata(link).unwrap().blocks() * 512, 300 * PAGE);
    assert_eq!(
        copy.hand(0)
            .verify(BASE + 300 * PAGE, 64 * PAGE, SEED, 300 * PAGE / 8)
            .unwrap(),
        None
    );
}
