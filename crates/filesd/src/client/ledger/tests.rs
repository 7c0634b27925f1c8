use super::*;

const FILE: u64 = 7;

fn stamp(changes: u64) -> Stamp {
    Stamp { follower: 1, changes }
}

fn tell(ledger: &mut Ledger, changes: u64, nodes: &[u64]) -> Vec<Stale> {
    let (stamp, nodes, room) = (stamp(changes), nodes.to_vec(), 4);
    ledger.receive(&Changes {
        stamp,
        nodes,
        touched: Vec::new(),
        room,
    })
}

fn following() -> Ledger {
    let mut ledger = Ledger::default();
    tell(&mut ledger, 0, &[]);
    ledger
}

#[test]
fn a_grant_holds_only_with_the_present_stamp_and_while_there_is_room() {
    let holds = |ledger: &Ledger, stamp| {
        let grant = Grant::of_nothing(stamp);
        ledger.accept(Some(grant)).is_some()
    };
    let mut ledger = following();
    assert!(holds(&ledger, stamp(0)));
    tell(&mut ledger, 1, &[FILE]);
    assert_eq!([0, 1, 2].map(|it| holds(&ledger, stamp(it))), [false, true, false]);
    assert!(!holds(
        &ledger,
        Stamp {
            follower: 2,
            changes: 1
        }
    ));
    (0..4).for_each(|name| ledger.add_name(2, &[name]));
    assert!(!holds(&ledger, stamp(1)));
    assert_eq!(ledger.end()[0].names.len(), 4);
    assert!(!holds(&ledger, stamp(1)));
}

#[test]
fn the_attributes_of_an_open_file_are_kept_only_under_a_lease() {
    let mut ledger = following();
    assert!(ledger.add_attributes(FILE));
    assert!(ledger.open_direct(FILE, 1, false) && !ledger.add_attributes(FILE));
    assert!(!ledger.open_direct(FILE, 2, false));
    ledger.lease(FILE, 3, 0);
    assert!(ledger.add_attributes(FILE) && !ledger.close(FILE, 2));
    assert!(ledger.close(FILE, 3) && !ledger.add_attributes(FILE));
    assert!(!ledger.close(FILE, 1) && ledger.add_attributes(FILE));
}

#[test]
fn pages_outlast_a_follower_but_not_a_change() {
    let mut ledger = following();
    assert!(!ledger.lease(FILE, 1, 50));
    ledger.emptied(FILE, 1, 50);
    ledger.end();
    assert!(ledger.lacks_lease(FILE, 1));
    tell(&mut ledger, 0, &[]);
    assert!(ledger.lease(FILE, 2, 50) && !ledger.lacks_lease(FILE, 1));
    tell(&mut ledger, 1, &[FILE]);
    ledger.emptied(FILE, 2, 50);
    assert!(ledger.lacks_lease(FILE, 2) && !ledger.lease(FILE, 2, 50));
}

#[test]
fn a_walk_that_may_have_met_an_old_name_is_checked_once() {
    let mut ledger = following();
    tell(&mut ledger, 1, &[2]);
    ledger.confirm();
    assert_eq!(ledger.known_to(100, false), Some(stamp(0)));
    ledger.retries(100);
    assert_eq!(ledger.known_to(100, false), None);
    assert_eq!(ledger.known_to(100, false), Some(stamp(1)));
    for (makes_name, known) in [(true, None), (false, Some(stamp(0)))] {
        ledger.retries(100);
        ledger.misses(100);
        assert_eq!(ledger.known_to(100, makes_name), known);
    }
    tell(&mut ledger, 1, &[]);
    assert_eq!(ledger.known_to(200, false), Some(stamp(1)));
    ledger.retries(200);
    ledger.end();
    ledger.confirm();
    tell(&mut ledger, 0, &[]);
    assert_eq!(ledger.known_to(200, false), None);
}
