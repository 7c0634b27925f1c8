//! Two nodes that want the same port, and their arbiter.

use super::*;
use dunlin_proto::endpoint::{Family, Proto};

const ONE: Slot = Slot(1);
const TWO: Slot = Slot(2);

fn http() -> Endpoint {
    Endpoint::port(Proto::Tcp, Family::V4, 80)
}

fn bound() -> BTreeSet<Endpoint> {
    [http()].into()
}

fn nothing() -> BTreeSet<Endpoint> {
    BTreeSet::new()
}

#[test]
fn the_first_to_claim_a_port_has_it_until_it_lets_go() {
    let (mut arbiter, now) = (Arbiter::default(), Instant::now());
    assert_eq!(arbiter.claim(ONE, &[http()], now), Verdict::Granted);
    assert_eq!(arbiter.claim(TWO, &[http()], now), Verdict::Taken(ONE));
    assert_eq!(
        arbiter.claim(ONE, &[http()], now),
        Verdict::Granted,
        "to listen on what it has bound"
    );
    arbiter.truth(ONE, &bound(), now);
    assert_eq!(arbiter.claim(TWO, &[http()], now), Verdict::Taken(ONE));
    arbiter.truth(ONE, &nothing(), now);
    assert_eq!(arbiter.claim(TWO, &[http()], now), Verdict::Granted);
    assert_eq!(arbiter.owner(&http()), Some(TWO));
}

#[test]
fn a_socket_of_both_families_claims_both_ports_or_none() {
    let (mut arbiter, now) = (Arbiter::default(), Instant::now());
    let six = Endpoint::port(Proto::Tcp, Family::V6, 80);
    arbiter.claim(ONE, &[six], now);
    assert_eq!(arbiter.claim(TWO, &[http(), six], now), Verdict::Taken(ONE));
    assert_eq!(arbiter.owner(&http()), None);
}

#[test]
fn a_claim_stands_while_the_call_may_be_under_way() {
    let (mut arbiter, now) = (Arbiter::default(), Instant::now());
    arbiter.claim(ONE, &[http()], now);
    arbiter.truth(ONE, &nothing(), now + CLAIM_STANDS / 2);
    assert_eq!(arbiter.claim(TWO, &[http()], now), Verdict::Taken(ONE));
    arbiter.truth(ONE, &nothing(), now + CLAIM_STANDS);
    assert_eq!(arbiter.owner(&http()), None, "the bind it was made for has failed");
}

#[test]
fn a_report_from_before_a_claim_takes_nothing_away() {
    let (mut arbiter, now) = (Arbiter::default(), Instant::now());
    arbiter.claim(ONE, &[http()], now);
    arbiter.truth(ONE, &bound(), now);
    let again = now + 2 * CLAIM_STANDS;
    arbiter.claim(ONE, &[http()], again);
    arbiter.truth(ONE, &nothing(), now + CLAIM_STANDS);
    assert_eq!(arbiter.owner(&http()), Some(ONE), "it was closed, and is bound again");
}

#[test]
fn an_arbiter_without_memory_learns_from_reports() {
    let (mut arbiter, now) = (Arbiter::default(), Instant::now());
    arbiter.truth(TWO, &bound(), now);
    assert_eq!(arbiter.claim(ONE, &[http()], now), Verdict::Taken(TWO));
}

#[test]
fn a_port_that_moves_is_on_both_nodes_for_a_moment_and_never_free() {
    let (mut arbiter, now) = (Arbiter::default(), Instant::now());
    arbiter.truth(ONE, &bound(), now);
    arbiter.truth(TWO, &bound(), now);
    assert_eq!(arbiter.contested().next(), Some((http(), ONE, &[TWO].into())));
    arbiter.truth(ONE, &nothing(), now);
    assert_eq!(arbiter.owner(&http()), Some(TWO));
    assert_eq!(arbiter.contested().count(), 0);
    arbiter.truth(ONE, &bound(), now);
    arbiter.truth(ONE, &nothing(), now);
    assert_eq!(
        arbiter.contested().count(),
        0,
        "who lets go of what it does not hold changes nothing"
    );
    assert_eq!(arbiter.owner(&http()), Some(TWO));
}

#[test]
fn a_port_that_moves_at_once_is_not_granted_to_the_node_that_it_has_left() {
    for order in [[ONE, TWO], [TWO, ONE]] {
        let (mut arbiter, now) = (Arbiter::default(), Instant::now());
        arbiter.claim(ONE, &[http()], now);
        for node in order {
            arbiter.truth(node, &if node == TWO { bound() } else { nothing() }, now);
        }
        assert_eq!(arbiter.claim(ONE, &[http()], now), Verdict::Taken(TWO), "{order:?}");
    }
}

#[test]
fn a_report_that_a_later_one_has_overtaken_takes_nothing_away() {
    let (mut arbiter, now) = (Arbiter::default(), Instant::now());
    let later = now + Duration::from_millis(1);
    arbiter.truth(TWO, &bound(), now);
    arbiter.truth(ONE, &bound(), later);
    arbiter.truth(TWO, &nothing(), later);
    arbiter.truth(ONE, &nothing(), now);
    assert_eq!(arbiter.owner(&http()), Some(ONE));
}

#[test]
fn a_lost_node_holds_nothing() {
    let (mut arbiter, now) = (Arbiter::default(), Instant::now());
    arbiter.claim(ONE, &[http()], now);
    arbiter.lost(ONE);
    assert_eq!(arbiter.claim(TWO, &[http()], now), Verdict::Granted);
}

#[test]
fn a_claim_ends_when_its_call_is_over_and_the_port_is_closed() {
    let (mut arbiter, now) = (Arbiter::default(), Instant::now());
    let later = now + Duration::from_millis(1);
    arbiter.claim(ONE, &[http()], later);
    arbiter.closed(ONE, &[http()], now);
    arbiter.closed(TWO, &[http()], later);
    assert_eq!(arbiter.owner(&http()), Some(ONE), "neither says anything of this claim");
    arbiter.closed(ONE, &[http()], later);
    assert_eq!(arbiter.claim(TWO, &[http()], later), Verdict::Granted);
}
