//! Simulates one thread on each node that writes the same pages in a loop. Nothing fails.

use crate::rng::Rng;
use dunlin_cluster::segment::{
    Access, Body, Manager, ManagerAction, Member, MemberAction, Now, Origin, PageMsg, RunMap,
};
use dunlin_proto::ids::Slot;
use std::collections::BTreeMap;

/// A thread works on each page for so long.
const TICK: Now = Now::from_micros(10);
const TICKS: u32 = 30_000;

/// The part of the time in which each thread runs. A message takes up to twice `micros`.
fn shares(seed: u64, nodes: u16, pages: &[u64], micros: u64) -> Vec<f64> {
    let mut rng = Rng::new(seed);
    let member = |node| {
        Member::restore(
            Now::ZERO,
            999,
            Slot(0),
            node == 0,
            RunMap::default(),
            RunMap::default(),
            |_| true,
        )
    };
    let mut members = Vec::from_iter((0..nodes).map(member));
    let mut manager = Manager::restore(Now::ZERO, Origin::Maker(Slot(0)), RunMap::default());
    let (mut steps, mut waits) = (vec![0; members.len()], vec![false; members.len()]);
    let (mut under_way, mut count) = (BTreeMap::<(Now, u64), (Slot, Slot, PageMsg)>::new(), 0);
    let mut last_arrival = BTreeMap::new();
    for now in (0..TICKS).map(|tick| TICK * tick) {
        while let Some(due) = under_way.first_entry().filter(|it| it.key().0 <= now) {
            match due.remove() {
                (from, _, it) if matches!(it.body, Body::Want(_) | Body::Dropped | Body::Arrived) => {
                    manager.receive(now, from, it)
                }
                (from, to, it) => members[usize::from(to.0)].receive(now, from, it, &mut |_| None),
            }
        }
        let mut sent = Vec::new();
        for (node, member) in members.iter_mut().enumerate() {
            member.tick(now, &mut |_| None);
            let page = pages[steps[node] % pages.len()];
            let has_it = member.access(page) == Some(Access::Write);
            if has_it {
                steps[node] += 1;
            } else if !waits[node] {
                member.fault(now, page, Access::Write);
            }
            waits[node] = !has_it;
            while let Some(action) = member.poll_action() {
                if let MemberAction::Send(to, message) | MemberAction::SendPage(to, message) = action {
                    sent.push((Slot(node as u16), to, message));
                }
            }
        }
        while let Some(action) = manager.poll_action() {
            if let ManagerAction::Send(to, message) = action {
                sent.push((Slot(0), to, message));
            }
        }
        for (from, to, message) in sent {
            let delay = if from == to { 0 } else { micros + rng.below(micros) };
            let last = last_arrival.entry((from, to)).or_insert(now);
            (*last, count) = ((now + Now::from_micros(delay)).max(*last), count + 1);
            under_way.insert((*last, count), (from, to, message));
        }
    }
    steps.iter().map(|it| *it as f64 / f64::from(TICKS)).collect()
}

#[test]
fn nodes_that_write_the_same_pages_all_get_on() {
    for (nodes, micros) in [(2, 40), (2, 100), (3, 50), (2, 400)] {
        for (pages, apart) in [(1, 1), (2, 9), (4, 1), (4, 9), (8, 1), (8, 9)] {
            let pages = Vec::from_iter((0..pages).map(|it| it * apart));
            let shares = shares(pages.len() as u64, nodes, &pages, micros);
            let what = format!("{nodes} nodes, {micros} µs, pages {pages:?}: {shares:.2?}");
            // A fair share without any wait would be 1 / nodes.
            assert!(shares.iter().all(|it| it * f64::from(nodes) > 0.25), "{what}");
        }
    }
}
