//! Programs run while their pages arrive from elsewhere, on the real kernel.

use crate::rig::*;
use dunlin_pager::spaces::{Finish, Pager};
use dunlin_proto::pages::ClientId;
use dunlin_sys::puppet::pattern;
use std::time::Instant;

#[test]
fn every_page_arrives_and_then_nothing_is_left_behind() {
    every_page_arrives_from(&Holder::new(1));
}

#[test]
fn every_page_arrives_over_encrypted_connections() {
    every_page_arrives_from(&Holder::encrypted(1));
}

fn every_page_arrives_from(holder: &Holder) {
    let regions = [(BASE, 1000), (BASE + 0x100_0000, 3), (BASE + 0x200_0000, 4096)];
    let source = filled(&regions, 7);
    let (image, unused) = holder.register(&source, &regions);
    let (program, uffd) = watched(&regions);
    let space = adopt(&Pager::new(), &program, uffd, map_of(&regions, image), &[holder]);
    let hand = program.hand(0);
    for (start, pages) in regions {
        assert_eq!(hand.verify(start, pages * PAGE, 7, 0).unwrap(), None);
    }
    assert_eq!(space.wait_finished(LONG), Some(Finish::Drained));
    let progress = space.progress();
    eprintln!("{progress:?}");
    assert_eq!(progress.pages_faulted + progress.pages_pushed, 1000 + 3 + 4096);
    assert_eq!(progress.pages_left, 0);
    // The claim is released, and the program's memory is ordinary memory again.
    assert_eq!(unused.recv_timeout(LONG).unwrap(), image);
    assert!(holder.store.status().is_empty());
    hand.advise(BASE, PAGE, 4).unwrap();
    assert_eq!(hand.peek(BASE).unwrap(), 0);
}

#[test]
fn random_access_sees_the_right_bytes() {
    let regions = [(BASE, 2000)];
    let source = filled(&regions, 3);
    let holder = Holder::new(1);
    let (image, _unused) = holder.register(&source, &regions);
    let (program, uffd) = watched(&regions);
    let space = adopt(&Pager::new(), &program, uffd, map_of(&regions, image), &[&holder]);
    let hand = program.hand(0);
    for i in 0..500u64 {
        let page = i * 1237 % 2000;
        assert_eq!(
            hand.peek(BASE + page * PAGE).unwrap(),
            pattern(3, page * 512),
            "page {page}"
        );
    }
    assert_eq!(space.wait_finished(LONG), Some(Finish::Drained));
    eprintln!("{:?}", space.progress());
}

#[test]
fn what_the_source_never_had_is_zeros() {
    let regions = [(BASE, 512)];
    let source = filled(&[], 0);
    source.hand(0).map(BASE, 512 * PAGE).unwrap();
    for page in (0..512).step_by(7) {
        source.hand(0).poke(BASE + page * PAGE, page + 1).unwrap();
    }
    let holder = Holder::new(1);
    let (image, _unused) = holder.register(&source, &regions);
    let (program, uffd) = watched(&regions);
    let space = adopt(&Pager::new(), &program, uffd, map_of(&regions, image), &[&holder]);
    for page in 0..512 {
        let expected = if page % 7 == 0 { page + 1 } else { 0 };
        assert_eq!(
            program.hand(0).peek(BASE + page * PAGE).unwrap(),
            expected,
            "page {page}"
        );
    }
    assert_eq!(space.wait_finished(LONG), Some(Finish::Drained));
    let progress = space.progress();
    // Pages without content are not transferred.
    assert_eq!(progress.pages_faulted + progress.pages_pushed, 512 / 7 + 1);
}

#[test]
fn a_pager_on_standby_connects_early_and_drains_when_it_is_told() {
    let (regions, holder) = ([(BASE, 4096)], Holder::new(1));
    let (source, connect) = (filled(&regions, 3), connector(&[&holder]));
    let (image, unused) = holder.register(&source, &regions);
    let standby = Pager::new().stand_by(ClientId(7), vec![image], connect).unwrap();
    let deadline = Instant::now() + LONG;
    while holder.store.status()[0].clients != [ClientId(7)] {
        assert!(Instant::now() < deadline, "the image is not claimed");
        std::thread::yield_now();
    }
    let (program, uffd) = watched(&regions);
    let space = adopt_undrained(standby, &program, uffd, map_of(&regions, image), &holder);
    for page in [3000, 2000, 1000] {
        program.hand(0).peek(BASE + page * PAGE).unwrap();
    }
    assert!(holder.store.status()[0].pages_sent < 64, "a bulk request was answered");
    space.post_copy_from(Instant::now());
    assert_eq!(unused.recv_timeout(LONG).unwrap(), image);
    assert_eq!(program.hand(0).verify(BASE, 4096 * PAGE, 3, 0).unwrap(), None);
}

#[test]
fn pages_that_were_requested_on_standby_arrive_before_post_copy() {
    let (regions, holder) = ([(BASE, 100)], Holder::encrypted(1));
    let (source, connect) = (filled(&regions, 3), connector(&[&holder]));
    let (image, _unused) = holder.register(&source, &regions);
    let standby = Pager::new().stand_by(ClientId(7), vec![image], connect).unwrap();
    standby.ask_for_stale(image, &[BASE + 100 * PAGE], &regions);
    let ((program, uffd), mut map) = (watched(&regions), map_of(&regions, image));
    map.settle(BASE + 99 * PAGE, 1);
    let space = adopt_undrained(standby, &program, uffd, map, &holder);
    assert_eq!(space.wait_finished(LONG), Some(Finish::Drained));
    assert_eq!(program.hand(0).verify(BASE, 99 * PAGE, 3, 0).unwrap(), None);
    assert_eq!(
        program.hand(0).peek(BASE + 99 * PAGE).unwrap(),
        0,
        "the map did not lack it"
    );
}
