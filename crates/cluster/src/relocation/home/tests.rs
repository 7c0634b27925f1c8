//! Every transition of the home's machine, with its exact actions.

use super::*;
use crate::table::{Place, Row, Whereabouts};
use dunlin_proto::ids::Incarnation;
use dunlin_proto::relocation::{Claim, Ending, EntryChange, LeaseRefusal, Member, Notice};

const HERE: Slot = Slot(1);
const S: Slot = Slot(2);
const D: Slot = Slot(3);
/// The home of a thread that moves with the process.
const X: Slot = Slot(4);
const ROOT: Pid = Pid(105);
const ID: MoveId = MoveId { source: S, nonce: 7 };
const OTHER: MoveId = MoveId { source: S, nonce: 8 };
const T: Now = Now::from_secs(100);
const M: Modulus = Modulus(8);

/// ROOT has moved to S once.
fn news() -> EntryChange {
    EntryChange {
        pid: ROOT,
        incarnation: arrived(),
        node: S,
        ids: vec![],
        homes: [HERE].into(),
    }
}

/// A home that knows this.
fn home() -> Home {
    let mut home = Home::restore(T, M, HERE, Ledger::default());
    home.handle(T, HomeEvent::Learn(vec![news()]));
    assert!(drain(&mut home).contains(&HomeAction::Reserve(vec![ROOT])));
    home
}

fn arrived() -> Incarnation {
    Incarnation(0).after_commit()
}

fn claims() -> Vec<Claim> {
    vec![Claim {
        pid: ROOT,
        incarnation: arrived(),
    }]
}

fn members() -> Vec<Member> {
    vec![Member {
        pid: ROOT,
        incarnation: arrived(),
        ids: vec![Pid(113), Pid(108)],
        images: vec![],
        homes: [HERE, X].into(),
    }]
}

fn entries() -> Vec<EntryChange> {
    crate::relocation::entries_after_commit(&members(), D)
}

fn drain(home: &mut Home) -> Vec<HomeAction> {
    std::iter::from_fn(|| home.poll_action()).collect()
}

fn on(home: &mut Home, event: HomeEvent) -> Vec<HomeAction> {
    home.handle(T, event);
    drain(home)
}

fn s_says(home: &mut Home, move_id: MoveId, body: SourceToHome) -> Vec<HomeAction> {
    on(home, HomeEvent::FromSource(S, move_id, body))
}

fn d_says(home: &mut Home, body: DestinationToHome) -> Vec<HomeAction> {
    on(home, HomeEvent::FromDestination(D, ID, body))
}

fn to_s(move_id: MoveId, body: HomeToSource) -> HomeAction {
    let msg = MoveMsg::HomeToSource(move_id, body);
    HomeAction::Send { to: S, msg }
}

fn to_d(body: HomeToDestination) -> HomeAction {
    let msg = MoveMsg::HomeToDestination(ID, body);
    HomeAction::Send { to: D, msg }
}

fn lease(claims: Vec<Claim>) -> SourceToHome {
    SourceToHome::Lease { destination: D, claims }
}

fn commit() -> DestinationToHome {
    DestinationToHome::Commit { members: members() }
}

fn record(stage: Stage) -> MoveRecord {
    MoveRecord {
        move_id: ID,
        destination: D,
        claims: claims(),
        stage,
    }
}

fn committed_stage(source_knows: bool, destination_done: bool, untold: &[Slot]) -> Stage {
    Stage::Committed {
        entries: entries(),
        source_knows,
        destination_done,
        untold: untold.iter().copied().collect(),
    }
}

fn row(home: &Home) -> Durable {
    Durable::Row(Row::Entry(ROOT, home.table().entry(ROOT).unwrap().clone()))
}

fn raised() -> Vec<Claim> {
    vec![Claim {
        pid: ROOT,
        incarnation: arrived().after_abort(),
    }]
}

fn aborted(raised: Vec<Claim>) -> HomeToSource {
    HomeToSource::Outcome(Outcome::Aborted { raised })
}

const COMMITTED: HomeToSource = HomeToSource::Outcome(Outcome::Committed);

fn leased() -> Home {
    let mut home = home();
    let actions = s_says(&mut home, ID, lease(claims()));
    let persist = HomeAction::Persist(vec![Durable::Move(record(Stage::Leased)), row(&home)]);
    assert_eq!(actions, [persist, to_s(ID, HomeToSource::Leased)]);
    let place = Place::Moving {
        move_id: ID,
        from: S,
        to: D,
    };
    assert_eq!(home.table().whereabouts(ROOT), Whereabouts::Known(place));
    home
}

fn committed() -> Home {
    let mut home = leased();
    let actions = d_says(&mut home, commit());
    let stage = committed_stage(false, false, &[X]);
    let changed = HomeToHome::EntriesChangedFor {
        home: X,
        entries: entries(),
    };
    let expected = [
        HomeAction::Persist(vec![Durable::Move(record(stage)), row(&home)]),
        HomeAction::Reserve(vec![Pid(113)]),
        to_d(HomeToDestination::Granted),
        to_s(ID, COMMITTED),
        HomeAction::Send {
            to: X,
            msg: MoveMsg::HomeToHome(ID, changed),
        },
    ];
    assert_eq!(actions, expected);
    assert_eq!(home.table().whereabouts(ROOT), Whereabouts::Known(Place::At(D)));
    home
}

fn aborted_home() -> Home {
    let mut home = leased();
    let actions = s_says(&mut home, ID, SourceToHome::Abort);
    let stage = Stage::Aborted { raised: raised() };
    let expected = [
        HomeAction::Persist(vec![Durable::Move(record(stage)), row(&home)]),
        to_d(HomeToDestination::Denied),
        to_s(ID, aborted(raised())),
    ];
    assert_eq!(actions, expected);
    assert_eq!(home.table().whereabouts(ROOT), Whereabouts::Known(Place::At(S)));
    home
}

#[test]
fn the_first_to_ask_decides_for_ever() {
    let mut home = committed();
    for _ in 0..3 {
        assert_eq!(s_says(&mut home, ID, SourceToHome::Abort), [to_s(ID, COMMITTED)]);
        assert_eq!(s_says(&mut home, ID, lease(claims())), [to_s(ID, COMMITTED)]);
        assert_eq!(d_says(&mut home, commit()), [to_d(HomeToDestination::Granted)]);
    }
    let mut home = aborted_home();
    for _ in 0..3 {
        assert_eq!(d_says(&mut home, commit()), [to_d(HomeToDestination::Denied)]);
        assert_eq!(
            s_says(&mut home, ID, SourceToHome::Abort),
            [to_s(ID, aborted(raised()))]
        );
        assert_eq!(s_says(&mut home, ID, lease(claims())), [to_s(ID, aborted(raised()))]);
    }
}

#[test]
fn a_commit_is_forgotten_when_all_know() {
    let mut home = committed();
    let update = |s, d, x: &[Slot]| HomeAction::Persist(vec![Durable::Move(record(committed_stage(s, d, x)))]);
    assert_eq!(
        s_says(&mut home, ID, SourceToHome::OutcomeNoted),
        [update(true, false, &[X])]
    );
    assert_eq!(s_says(&mut home, ID, SourceToHome::OutcomeNoted), []);
    let noted = to_d(HomeToDestination::ResumedNoted);
    assert_eq!(
        d_says(&mut home, DestinationToHome::Resumed),
        [update(true, true, &[X]), noted.clone()]
    );
    assert_eq!(
        d_says(&mut home, DestinationToHome::Resumed),
        std::slice::from_ref(&noted)
    );
    // A duplicate of the request must not make a second copy.
    assert_eq!(d_says(&mut home, commit()), [to_d(HomeToDestination::Denied)]);
    let forgotten = HomeAction::Persist(vec![Durable::MoveForgotten(ID)]);
    // X is also the heir of a dead home, which has heard other news.
    let other = HomeEvent::FromHome(X, ID, HomeToHome::EntriesNotedFor { home: Slot(9) });
    assert_eq!(on(&mut home, other), []);
    let event = HomeEvent::FromHome(X, ID, HomeToHome::EntriesNotedFor { home: X });
    assert_eq!(on(&mut home, event), [forgotten]);
    assert_eq!(home.next_timeout(), None);
    // From now on abort is presumed. Both sides already know better.
    assert_eq!(d_says(&mut home, commit()), [to_d(HomeToDestination::Denied)]);
    assert_eq!(d_says(&mut home, DestinationToHome::Resumed), [noted]);
    assert_eq!(s_says(&mut home, ID, SourceToHome::Abort), [to_s(ID, aborted(vec![]))]);
    assert_eq!(home.table().whereabouts(ROOT), Whereabouts::Known(Place::At(D)));
}

#[test]
fn an_abort_is_forgotten_when_the_source_knows() {
    let mut home = aborted_home();
    let forgotten = HomeAction::Persist(vec![Durable::MoveForgotten(ID)]);
    assert_eq!(s_says(&mut home, ID, SourceToHome::OutcomeNoted), [forgotten]);
    assert_eq!(d_says(&mut home, commit()), [to_d(HomeToDestination::Denied)]);
    // A late duplicate of the request for the lease has an old incarnation.
    let why = LeaseRefusal::Incarnation {
        pid: ROOT,
        actual: arrived().after_abort(),
    };
    let refused = to_s(ID, HomeToSource::LeaseRefused(why));
    assert_eq!(s_says(&mut home, ID, lease(claims())), [refused]);
}

#[test]
fn leases_are_refused_for_a_reason() {
    let pid = ROOT;
    let with = |pid, incarnation| vec![Claim { pid, incarnation }];
    let unknown = Pid(121);
    let cases = [
        (home(), lease(vec![]), LeaseRefusal::Invalid),
        (home(), lease([claims(), claims()].concat()), LeaseRefusal::Invalid),
        (
            home(),
            SourceToHome::Lease {
                destination: S,
                claims: claims(),
            },
            LeaseRefusal::Invalid,
        ),
        (home(), lease(with(Pid(106), arrived())), LeaseRefusal::NotHome),
        (
            home(),
            lease(with(unknown, arrived())),
            LeaseRefusal::Unknown { pid: unknown },
        ),
        (
            home(),
            lease(with(pid, Incarnation(0))),
            LeaseRefusal::Incarnation { pid, actual: arrived() },
        ),
        (leased(), lease(claims()), LeaseRefusal::Busy { pid, move_id: ID }),
        (committed(), lease(claims()), LeaseRefusal::NotThere { pid, at: D }),
    ];
    for (mut home, body, why) in cases {
        assert_eq!(
            s_says(&mut home, OTHER, body),
            [to_s(OTHER, HomeToSource::LeaseRefused(why))]
        );
    }
    // Only the source itself may ask.
    assert_eq!(on(&mut home(), HomeEvent::FromSource(D, ID, lease(claims()))), []);
}

#[test]
fn there_is_a_bound_on_open_moves() {
    let mut home = Home::restore(T, M, HERE, Ledger::default());
    for nonce in 0..=MAX_MOVES as u64 {
        let move_id = MoveId { source: HERE, nonce };
        let claim = Claim {
            pid: Pid(105 + 8 * nonce as i32),
            incarnation: Incarnation(0),
        };
        home.handle(T, HomeEvent::FromSource(HERE, move_id, lease(vec![claim])));
        let refused = MoveMsg::HomeToSource(move_id, HomeToSource::LeaseRefused(LeaseRefusal::TooManyMoves));
        let is_refused = drain(&mut home).contains(&HomeAction::Send { to: HERE, msg: refused });
        assert_eq!(is_refused, nonce == MAX_MOVES as u64);
    }
}

#[test]
fn a_commit_of_something_else_is_an_abort() {
    let mut root_is_not_first = members();
    root_is_not_first.insert(
        0,
        Member {
            pid: Pid(106),
            ..members().remove(0)
        },
    );
    let twice = [members(), members()].concat();
    let mut stale = members();
    stale[0].incarnation = Incarnation(0);
    for bad in [vec![], root_is_not_first, twice, stale] {
        let mut home = leased();
        let actions = d_says(&mut home, DestinationToHome::Commit { members: bad });
        assert!(actions.contains(&to_d(HomeToDestination::Denied)));
        assert!(actions.contains(&to_s(ID, aborted(raised()))));
    }
    // A request from a node that is not the destination is denied and decides nothing.
    let mut home = leased();
    let actions = on(&mut home, HomeEvent::FromDestination(X, ID, commit()));
    let msg = MoveMsg::HomeToDestination(ID, HomeToDestination::Denied);
    assert_eq!(actions, [HomeAction::Send { to: X, msg }]);
    assert!(d_says(&mut home, commit()).contains(&to_d(HomeToDestination::Granted)));
}

#[test]
fn what_was_forked_since_the_lease_comes_along() {
    let mut home = Home::restore(T, M, S, Ledger::default());
    let claim = |pid| Claim {
        pid: Pid(pid),
        incarnation: Incarnation(0),
    };
    // The home is S here. Process 106 ended before the freeze; process 122 was forked after the lease.
    s_says(&mut home, ID, lease(vec![claim(114), claim(106)]));
    let member = |pid| home.table().member(Pid(pid), vec![], vec![]);
    let members = vec![member(114), member(122)];
    assert!(d_says(&mut home, DestinationToHome::Commit { members }).contains(&to_d(HomeToDestination::Granted)));
    let at = |pid| home.table().whereabouts(Pid(pid));
    assert_eq!([at(114), at(122)], [Whereabouts::Known(Place::At(D)); 2]);
    assert_eq!(at(106), Whereabouts::Known(Place::At(S)));
}

#[test]
fn a_destination_that_lost_its_copy_is_told_what_that_means() {
    let mut home = leased();
    let actions = d_says(&mut home, DestinationToHome::Gone);
    assert!(actions.contains(&to_s(ID, aborted(raised()))));
    let noted = |committed| to_d(HomeToDestination::GoneNoted { committed });
    assert_eq!(actions.last(), Some(&noted(false)));

    let mut home = committed();
    assert_eq!(d_says(&mut home, DestinationToHome::Gone), [noted(true)]);
    assert_eq!(
        d_says(&mut home, DestinationToHome::Gone),
        [noted(true)],
        "until it has taken over"
    );
    let mut unknown = Home::restore(T, M, HERE, Ledger::default());
    assert_eq!(d_says(&mut unknown, DestinationToHome::Gone), [noted(false)]);
}

#[test]
fn everyone_is_reminded() {
    let mut home = leased();
    home.handle(home.next_timeout().unwrap(), HomeEvent::Tick);
    assert_eq!(drain(&mut home), [to_s(ID, HomeToSource::StillMoving)]);
    let mut home = committed();
    home.handle(home.next_timeout().unwrap(), HomeEvent::Tick);
    let actions = drain(&mut home);
    assert_eq!(actions[..2], [to_d(HomeToDestination::Granted), to_s(ID, COMMITTED)]);
    assert_eq!(actions.len(), 3);
}

#[test]
fn an_end_is_told_on_and_noted() {
    let mut home = committed();
    let incarnation = arrived().after_commit();
    let ending = Ending::Lost;
    let notice = Notice::Ended {
        pid: ROOT,
        incarnation,
        ending,
    };
    let noted = HomeAction::Send {
        to: D,
        msg: MoveMsg::Noted(notice),
    };
    let expected = [
        HomeAction::EndSurrogate(ROOT, D, ending),
        HomeAction::Release(vec![ROOT, Pid(113)]),
        HomeAction::Persist(vec![Durable::Row(Row::Grave(ROOT, incarnation.ended()))]),
        noted.clone(),
    ];
    assert_eq!(on(&mut home, HomeEvent::Ended(D, ROOT, incarnation, ending)), expected);
    assert_eq!(on(&mut home, HomeEvent::Ended(D, ROOT, incarnation, ending)), [noted]);
}

#[test]
fn another_home_takes_the_news_and_notes_it() {
    let mut home = Home::restore(T, M, X, Ledger::default());
    let changed = HomeToHome::EntriesChangedFor {
        home: X,
        entries: entries(),
    };
    let actions = on(&mut home, HomeEvent::FromHome(HERE, ID, changed.clone()));
    let noted = HomeAction::Send {
        to: HERE,
        msg: MoveMsg::HomeToHome(ID, HomeToHome::EntriesNotedFor { home: X }),
    };
    let expected = [
        HomeAction::Persist(vec![row(&home)]),
        HomeAction::Reserve(vec![Pid(108)]),
        noted.clone(),
    ];
    assert_eq!(actions, expected);
    assert_eq!(on(&mut home, HomeEvent::FromHome(HERE, ID, changed)), [noted]);
}

/// The ledger after all batches, where only the first `cut` records of the last batch survived.
fn ledger(batches: &[Vec<Durable>], cut: usize) -> Ledger {
    let mut ledger = Ledger::default();
    for (i, batch) in batches.iter().enumerate() {
        let upto = if i + 1 == batches.len() { cut } else { batch.len() };
        batch[..upto].iter().cloned().for_each(|durable| ledger.apply(durable));
    }
    ledger
}

#[test]
fn a_decision_of_which_only_the_record_survived_is_whole() {
    let mut home = Home::restore(T, M, HERE, Ledger::default());
    let mut batches = Vec::new();
    let mut run = |home: &mut Home, event| {
        home.handle(T, event);
        for action in drain(home) {
            if let HomeAction::Persist(batch) = action {
                batches.push(batch);
            }
        }
        batches.clone()
    };
    run(&mut home, HomeEvent::Learn(vec![news()]));
    let at_lease = run(&mut home, HomeEvent::FromSource(S, ID, lease(claims())));
    let at_commit = run(&mut home, HomeEvent::FromDestination(D, ID, commit()));
    for (batches, place) in [
        (
            at_lease,
            Place::Moving {
                move_id: ID,
                from: S,
                to: D,
            },
        ),
        (at_commit, Place::At(D)),
    ] {
        let before = Home::restore(T, M, HERE, ledger(&batches, 0));
        assert_ne!(before.table().whereabouts(ROOT), Whereabouts::Known(place));
        for cut in 1..=batches.last().unwrap().len() {
            let restored = Home::restore(T, M, HERE, ledger(&batches, cut));
            assert_eq!(
                restored.table().whereabouts(ROOT),
                Whereabouts::Known(place),
                "cut at {cut}"
            );
        }
    }
}

/// A node dies, and no other one knows the processes that it had.
fn lose(home: &mut Home, node: Slot) -> Vec<HomeAction> {
    let mut actions = on(home, HomeEvent::NodeLost(node));
    while home.has_lost() {
        actions.extend(on(home, HomeEvent::Asked { is_audit: false }));
    }
    actions
}

#[test]
fn a_process_that_has_left_a_dead_node_lives() {
    let mut home = committed();
    on(&mut home, HomeEvent::NodeLost(D));
    on(&mut home, HomeEvent::Asked { is_audit: false });
    // The dead node alone knew of this move.
    let moved = EntryChange {
        node: X,
        incarnation: entries()[0].incarnation.after_commit(),
        ..entries()[0].clone()
    };
    let recollection = Recollection {
        entries: vec![moved],
        ..Recollection::default()
    };
    on(&mut home, HomeEvent::Recalled(X, recollection));
    assert!(!home.has_lost());
    assert_eq!(home.table().whereabouts(ROOT), Whereabouts::Known(Place::At(X)));
}

#[test]
fn what_a_lost_node_had_is_lost() {
    let mut home = home();
    assert_eq!(home.table().whereabouts(ROOT), Whereabouts::Known(Place::At(S)));
    let actions = lose(&mut home, S);
    assert!(
        actions.contains(&HomeAction::EndSurrogate(ROOT, S, Ending::Lost)),
        "{actions:?}"
    );
    assert!(actions.contains(&HomeAction::Release(vec![ROOT])), "{actions:?}");
    assert_eq!(lose(&mut home, S), [], "it had nothing more");
}

#[test]
fn a_lost_node_takes_no_decision_with_it() {
    // The destination is lost before the decision: the process runs on at the source.
    let mut undecided = home();
    s_says(&mut undecided, ID, lease(claims()));
    on(&mut undecided, HomeEvent::NodeLost(D));
    assert_eq!(undecided.table().whereabouts(ROOT), Whereabouts::Known(Place::At(S)));
    // It is lost after the commit, with the process.
    let mut committed = home();
    s_says(&mut committed, ID, lease(claims()));
    d_says(&mut committed, DestinationToHome::Commit { members: members() });
    let actions = lose(&mut committed, D);
    assert!(
        actions.contains(&HomeAction::EndSurrogate(ROOT, D, Ending::Lost)),
        "{actions:?}"
    );
    // The source is lost after the commit: the process runs.
    let mut sourceless = home();
    s_says(&mut sourceless, ID, lease(claims()));
    d_says(&mut sourceless, DestinationToHome::Commit { members: members() });
    on(&mut sourceless, HomeEvent::NodeLost(S));
    assert_eq!(sourceless.table().whereabouts(ROOT), Whereabouts::Known(Place::At(D)));
}

#[test]
fn a_home_without_memory_decides_nothing_that_it_may_have_decided() {
    let mut home = Home::restore(T, M, HERE, Ledger::default());
    home.begin_anew();
    assert_eq!(s_says(&mut home, ID, SourceToHome::Abort), []);
    assert_eq!(d_says(&mut home, DestinationToHome::Commit { members: members() }), []);
    let recollection = Recollection {
        entries: entries(),
        committed: vec![ID],
        ..Recollection::default()
    };
    on(&mut home, HomeEvent::Recalled(D, recollection));
    home.complete();
    let committed = to_s(ID, HomeToSource::Outcome(Outcome::Committed));
    assert_eq!(s_says(&mut home, ID, SourceToHome::Abort), [committed]);
    let aborted = to_s(OTHER, HomeToSource::Outcome(Outcome::Aborted { raised: vec![] }));
    assert_eq!(s_says(&mut home, OTHER, SourceToHome::Abort), [aborted]);
    assert_eq!(home.table().whereabouts(ROOT), Whereabouts::Known(Place::At(D)));
}

#[test]
fn an_heir_gives_no_entry_back_to_a_later_nest() {
    let living = |nodes: &[Slot], has_died| HomeEvent::Succeed {
        living: crate::succession::Succession::new(nodes.iter().copied()),
        has_died,
    };
    let mut heir = Home::restore(T, M, S, Ledger::default());
    heir.handle(T, living(&[S, D], true));
    heir.handle(T, HomeEvent::Learn(vec![EntryChange { node: D, ..news() }]));
    heir.handle(T, living(&[HERE, S, D], false));
    assert_eq!(heir.entries_for(HERE).len(), 1);
    heir.handle(T, HomeEvent::NodeLost(HERE));
    assert!(heir.entries_for(HERE).is_empty());
}
