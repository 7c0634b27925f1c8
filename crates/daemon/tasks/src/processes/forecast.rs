//! Forecasts the freeze of a move, without stopping the processes.
//!
//! A freeze is mostly system calls, and their number grows with what the processes have. So its work is counted in *units*,
//! each as dear as one reading of a status in /proc. The time of a unit comes from recent moves of a similar size. Without
//! those, such readings are timed now, and the link's time is added.

use dunlin_peers::speed::Speed;
use dunlin_proto::control::PauseForecast;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, sizes, socket_inode};
use std::collections::{BTreeSet, VecDeque};
use std::os::unix::ffi::OsStrExt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How many moves are remembered, and for how long.
const REMEMBERED: (usize, Duration) = (64, Duration::from_secs(600));
/// The median of so many of them counts.
const LATEST: usize = 5;
/// Moves are similar if their work differs by less than this factor.
const SIMILAR: f64 = 2.0;
/// The essence, the commit and the steering of packets each wait for another node.
const ROUND_TRIPS: u32 = 3;

/// What processes have that a freeze must handle.
#[derive(Debug, Clone, Copy, Default)]
pub struct Extent {
    processes: u64,
    threads: u64,
    descriptors: u64,
    sockets: u64,
    mappings: u64,
    /// The memory whose page tables are scanned, because it was sent ahead.
    tracked_bytes: u64,
}

impl Extent {
    /// A process that ends meanwhile has nothing.
    pub fn of(processes: &[ProcDir], is_sent_ahead: bool) -> Extent {
        let (mut all, mut sockets) = (Extent::default(), BTreeSet::new());
        for process in processes {
            let bytes = |name| process.bytes(name).unwrap_or_default();
            let numbers = process.numbers("fd").unwrap_or_default();
            if let Ok(table) = process.descriptors() {
                let links = numbers.iter().filter_map(|number| table.link(*number).ok());
                sockets.extend(links.filter_map(|link| socket_inode(link.as_os_str().as_bytes())));
            }
            all.processes += 1;
            all.threads += process.threads().map_or(0, |it| it.len() as u64);
            all.descriptors += numbers.len() as u64;
            all.mappings += bytes("maps").split_inclusive(|byte| *byte == b'\n').count() as u64;
            if is_sent_ahead {
                let status = String::from_utf8_lossy(&bytes("status")).into_owned();
                all.tracked_bytes += sizes(&status, "RssAnon:").sum::<u64>();
            }
        }
        all.sockets = sockets.len() as u64;
        all
    }

    /// The kinds of work, with their units. The weights are fitted to measured freezes.
    fn work(&self) -> [(String, f64); 7] {
        let part = |count: u64, one: &str, more: &str, units: f64| {
            (
                format!("{count} {}", if count == 1 { one } else { more }),
                count as f64 * units,
            )
        };
        [
            ("the commit".into(), 120.0),
            part(self.processes, "process", "processes", 40.0),
            part(self.threads, "thread", "threads", 8.0),
            part(self.descriptors, "descriptor", "descriptors", 0.25),
            part(self.sockets, "socket", "sockets", 3.5),
            part(self.mappings, "mapping", "mappings", 0.1),
            part(self.tracked_bytes >> 20, "MiB of memory", "MiB of memory", 0.3),
        ]
    }

    fn is_sent_ahead(&self) -> bool {
        self.tracked_bytes > 0
    }

    fn units(&self) -> f64 {
        self.work().iter().map(|(_, units)| units).sum()
    }

    /// About so much is sent in the freeze.
    fn essence_bytes(&self) -> u64 {
        self.processes * (16 << 10) + self.threads * (4 << 10) + self.sockets * 512
    }
}

struct Measured {
    at: Instant,
    root: Pid,
    to: Slot,
    units: f64,
    is_sent_ahead: bool,
    freeze: Duration,
    /// How much longer the pause was.
    stall: Duration,
}

/// Knows the latest freezes of this node.
#[derive(Default)]
pub struct Forecaster(Mutex<VecDeque<Measured>>);

impl Forecaster {
    /// Notes a move whose freeze has waited for no pages, and the waits for pages after it.
    pub fn learn(&self, root: Pid, extent: &Extent, to: Slot, freeze: Duration, stall: Duration) {
        let mut all = lock(&self.0);
        all.push_front(Measured {
            at: Instant::now(),
            root,
            to,
            units: extent.units(),
            is_sent_ahead: extent.is_sent_ahead(),
            freeze,
            stall,
        });
        all.truncate(REMEMBERED.0);
    }

    /// A figure of each of the latest similar moves that has one.
    fn similar(
        &self,
        extent: &Extent,
        to: Option<Slot>,
        figure: impl Fn(&Measured) -> Option<Duration>,
    ) -> Vec<Duration> {
        let units = extent.units();
        let is_similar = |earlier: &&Measured| {
            earlier.at.elapsed() < REMEMBERED.1
                && to.is_none_or(|to| to == earlier.to)
                && (1.0 / SIMILAR..SIMILAR).contains(&(earlier.units / units))
        };
        let all = lock(&self.0);
        all.iter().filter(is_similar).filter_map(figure).take(LATEST).collect()
    }

    /// The waits for pages after a freeze, if this program has sent its memory in the same way before. They depend on what it
    /// does, so those of other programs tell nothing.
    pub fn stall(&self, root: Pid, extent: &Extent, to: Option<Slot>) -> Option<Duration> {
        let is_alike = |earlier: &Measured| earlier.root == root && earlier.is_sent_ahead == extent.is_sent_ahead();
        let stall_of = |earlier: &Measured| is_alike(earlier).then_some(earlier.stall);
        median(self.similar(extent, to, stall_of))
    }

    /// The freeze of a move over this link, or to any node.
    pub fn freeze(&self, extent: &Extent, link: Option<(Slot, Speed)>) -> PauseForecast {
        let unit_of = |earlier: &Measured| Some(earlier.freeze.div_f64(earlier.units));
        let earlier = self.similar(extent, link.map(|(to, _)| to), unit_of);
        let mut forecast = PauseForecast {
            parts: Vec::new(),
            earlier_moves: earlier.len() as u32,
        };
        if let Some((_, speed)) = link.filter(|_| earlier.is_empty()) {
            let took = speed.round_trip * (ROUND_TRIPS - 1) + speed.time_for(extent.essence_bytes());
            forecast.add("the link", took);
        }
        let unit = median(earlier).or_else(time_unit).unwrap_or_default();
        for (what, units) in extent.work() {
            forecast.add(what, unit.mul_f64(units));
        }
        forecast
    }
}

/// The time of a unit on this machine. A batch is long enough to wait for a busy CPU, as a freeze would.
fn time_unit() -> Option<Duration> {
    const READINGS: u32 = 200;
    /// The plan of a drain asks once for each program.
    const HOLDS_FOR: Duration = Duration::from_secs(1);
    static LAST: Mutex<Option<(Instant, Duration)>> = Mutex::new(None);
    let mut last = lock(&LAST);
    if let Some((_, unit)) = last.filter(|(at, _)| at.elapsed() < HOLDS_FOR) {
        return Some(unit);
    }
    let batch = |_| {
        let began = Instant::now();
        (0..READINGS).for_each(|_| drop(ProcDir::own().status()));
        began.elapsed() / READINGS
    };
    let unit = median((0..3).map(batch).collect())?;
    *last = Some((Instant::now(), unit));
    Some(unit)
}

fn median(mut all: Vec<Duration>) -> Option<Duration> {
    all.sort_unstable();
    all.get(all.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_moves_to_the_same_node_decide_and_an_outlier_does_not() {
        let tree = |processes| Extent {
            processes,
            ..Extent::default()
        };
        let forecaster = Forecaster::default();
        for (processes, to, ms) in [(50, 2, 80), (50, 2, 900), (50, 2, 70), (50, 3, 5000), (1, 2, 3000)] {
            let freeze = Duration::from_millis(ms);
            forecaster.learn(Pid(65), &tree(processes), Slot(to), freeze, freeze / 10);
        }
        let speed = Speed {
            round_trip: Duration::from_secs(100),
            bytes_per_second: 1e8,
        };
        let of = |processes| forecaster.freeze(&tree(processes), Some((Slot(2), speed)));
        assert_eq!((of(50).pause_ms().round(), of(50).earlier_moves), (80.0, 3));
        assert!((110.0..121.0).contains(&of(75).pause_ms()));
        assert_eq!((&*of(500).parts[0].0, of(500).earlier_moves), ("the link", 0));
        let stall = |processes| forecaster.stall(Pid(65), &tree(processes), Some(Slot(2)));
        assert_eq!(forecaster.stall(Pid(129), &tree(50), Some(Slot(2))), None);
        assert_eq!((stall(50), stall(500)), (Some(Duration::from_millis(8)), None));
    }
}
