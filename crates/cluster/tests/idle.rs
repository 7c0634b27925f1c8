//! Counts what the nodes of an idle cluster receive: the beats of their leases, and the news of their loads.

#[allow(dead_code)] // the other simulations use the rest
#[path = "simulation/rng.rs"]
mod rng;

use dunlin_cluster::balance::Balancer;
use dunlin_cluster::lease::{BEAT_EVERY, LEASE, Leases, Plan};
use dunlin_proto::ids::Slot;
use dunlin_proto::load::NodeLoad;
use std::net::SocketAddr;

const VOTERS: usize = 5;
const SECONDS: u32 = 15;
const IDLE: NodeLoad = NodeLoad {
    capacity: 8000,
    wanted: 0,
    memory_bytes: 1 << 34,
    used_bytes: 1 << 30,
};

/// The messages a second that the busiest voter gets, the same for the other nodes, and the most loads in a message.
fn traffic(count: u16) -> (u32, u32, usize) {
    let living: Vec<Slot> = (0..count).map(Slot).collect();
    let address = |slot: &Slot| (*slot, SocketAddr::from(([0; 4], slot.0)));
    let voters = living[..VOTERS].iter().map(address).collect();
    let plan = Plan {
        view: 1,
        leased_since: 1,
        voters,
        living,
    };
    let mut leases = Vec::from_iter(plan.living.iter().map(|slot| Leases::new(*slot, 1)));
    leases.iter_mut().for_each(|node| node.adopt(LEASE, plan.clone()));
    let mut balancers = Vec::from_iter(plan.living.iter().map(|slot| Balancer::new(*slot, slot.0.into())));
    let (mut received, mut most_loads, mut rng) = (vec![0; leases.len()], 0, rng::Rng::new(1));
    for time in (0..)
        .map(|beat| BEAT_EVERY * beat)
        .take_while(|time| time.as_secs() < SECONDS.into())
    {
        let now = LEASE + time;
        for from in 0..leases.len() {
            let mut partners = Vec::new();
            for (voter, beat) in leases[from].tick(now) {
                let answer = leases[usize::from(voter.port())].receive(now, beat).unwrap();
                assert_eq!(leases[from].receive(now, answer), None);
                partners.push(voter.port().into());
            }
            assert!(leases[from].is_held(now));
            if time.subsec_nanos() == 0 {
                let to = (from + 1 + rng.below(u64::from(count) - 1) as usize) % leases.len();
                let news = balancers[from].news(now, IDLE);
                most_loads = most_loads.max(news.len());
                news.into_iter()
                    .for_each(|(about, at, load)| balancers[to].learn(about, at, load));
                partners.push(to);
            }
            received[from] += partners.len() as u32;
            partners.into_iter().for_each(|to| received[to] += 1);
        }
    }
    let [voter, other] = [&received[..VOTERS], &received[VOTERS..]].map(|some| some.iter().max().unwrap() / SECONDS);
    println!(
        "{count} nodes: a voter gets {voter} messages a second, another node {other}; news has {most_loads} loads"
    );
    (voter, other, most_loads)
}

#[test]
fn only_the_traffic_of_voters_grows_with_the_cluster() {
    let ((_, few, few_loads), (voter, many, many_loads)) = (traffic(32), traffic(1000));
    assert!(many <= few + 1 && many_loads <= few_loads);
    assert!(voter <= 5 * 1000 + many);
}
