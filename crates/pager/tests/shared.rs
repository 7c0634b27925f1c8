//! Shared memory that several address spaces show while its pages are on another node.

use crate::rig::{BASE, Holder, LONG, PAGE, new_space};
use dunlin_cluster::page_map::{PageMap, SHARED};
use dunlin_pager::server::SharedMemory;
use dunlin_pager::spaces::{Finish, Pager, SpaceHandle};
use dunlin_proto::ids::ImageId;
use dunlin_sys::puppet::Puppet;
use dunlin_sys::rights::Rights;
use dunlin_sys::uffd::{Event, Features, Uffd, Watch};
use std::fs::File;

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
