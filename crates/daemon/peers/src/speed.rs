//! Measures the round trip and the rate of the link to another node.
//!
//! A device's nominal speed says nothing about switches, tunnels, shapers or virtual devices. So requests of growing size
//! are timed. A daemon that does not know the request reads all of it before it says so, which serves as well.

use crate::{LOOK_WITHIN, Peers, request};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a measurement is used.
const FRESH: Duration = Duration::from_secs(60);
/// The sizes of the first probe and of the largest one.
const PROBE_BYTES: (usize, usize) = (64 << 10, 2 << 20);
/// A probe that takes this long is large enough. Smaller ones have used up a shaper's burst by then.
const LONG_ENOUGH: Duration = Duration::from_millis(4);

/// A request that is only timed.
#[derive(Debug, Serialize, Deserialize)]
pub struct LinkProbe {
    #[serde(with = "dunlin_proto::bytes")]
    padding: Vec<u8>,
}

request!(LinkProbe, "link probe", ());

/// What a link achieves between two daemons, with their encryption.
#[derive(Debug, Clone, Copy)]
pub struct Speed {
    /// The time for an empty request.
    pub round_trip: Duration,
    /// The rate of a large one.
    pub bytes_per_second: f64,
}

impl Speed {
    /// The time from a request until so many bytes have come.
    pub fn time_for(&self, bytes: u64) -> Duration {
        self.round_trip + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second)
    }
}

impl std::fmt::Display for Speed {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "{:.0} Mbit/s", self.bytes_per_second * 8.0 / 1e6)
    }
}

/// The last measurement of each link.
#[derive(Default)]
pub struct Speeds(Mutex<BTreeMap<Slot, (Instant, Speed)>>);

impl Speeds {
    /// The speed of the link to a node. `None` if the node does not answer.
    pub fn to(&self, peers: &Peers, node: Slot) -> Option<Speed> {
        let known = lock(&self.0).get(&node).copied();
        if let Some((_, speed)) = known.filter(|(at, _)| at.elapsed() < FRESH) {
            return Some(speed);
        }
        let speed = measure(|bytes| {
            let probe = LinkProbe {
                padding: vec![0; bytes],
            };
            let sent = Instant::now();
            peers.ask_within(node, &probe, LOOK_WITHIN).ok()?;
            Some(sent.elapsed())
        })?;
        lock(&self.0).insert(node, (Instant::now(), speed));
        Some(speed)
    }
}

/// `probe` tells how long a request with so many bytes takes. Each result is the better of two, because a busy CPU can
/// delay any single one.
fn measure(mut probe: impl FnMut(usize) -> Option<Duration>) -> Option<Speed> {
    // The first request may have to connect.
    let round_trip = probe(0)?.min(probe(0)?).min(probe(0)?);
    let mut sending = |bytes| Some(probe(bytes)?.saturating_sub(round_trip));
    let mut bytes = PROBE_BYTES.0;
    loop {
        let mut took = sending(bytes)?;
        let is_largest = bytes >= PROBE_BYTES.1;
        if took >= LONG_ENOUGH || is_largest {
            took = took.min(sending(bytes)?);
        }
        if took >= LONG_ENOUGH || is_largest {
            return Some(Speed {
                round_trip,
                bytes_per_second: bytes as f64 / took.max(Duration::from_micros(1)).as_secs_f64(),
            });
        }
        bytes *= 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_burst_nor_a_busy_cpu_hides_the_rate() {
        for rate in [1.25e6, 125e6, 1.25e9] {
            let (mut burst, mut count) = (if rate > 1e8 { 256 << 10 } else { 0 }, 0);
            let shaped = |bytes: usize| {
                let free = bytes.min(burst);
                (burst, count) = (burst - free, count + 1);
                let delay = if count == 1 || count == 4 { 0.03 } else { 0.0 };
                Some(Duration::from_secs_f64(2e-4 + delay + (bytes - free) as f64 / rate))
            };
            let speed = measure(shaped).unwrap();
            assert_eq!(speed.round_trip, Duration::from_micros(200));
            assert!((speed.bytes_per_second / rate - 1.0).abs() < 0.01, "{rate}: {speed:?}");
        }
    }
}
