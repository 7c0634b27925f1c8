//! Measures how much the processes of a memory write, before one of them leaves the others.
//!
//! Pages are read again and again and compared, which disturbs no program. That does not tell which process has written a
//! page, and it counts many writes between two reads as one.

use super::Candidate;
use dunlin_sys::{PAGE, PAGE_BYTES};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// How many pages of a memory are read. Half are its first pages, where most locks are; the others are spread evenly.
const SAMPLED_PAGES: u64 = 2048;
/// How many memories are sampled.
const MAX_MEMORIES: usize = 16;
const ROUNDS: u32 = 10;
const PAUSE: Duration = Duration::from_millis(10);

/// How much is written. The true figures may be higher.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct WriteRate {
    /// How many changes of a page were seen in a second.
    pub pages_per_second: f64,
    /// How many pages changed again and again.
    pub hot_pages: usize,
}

impl WriteRate {
    /// Watches these memories for about 100 ms.
    pub fn measure(candidates: &[Candidate]) -> WriteRate {
        let files = candidates.iter().filter_map(
            |Candidate {
                 mapped: (host, place), ..
             }| place.open(*host).ok(),
        );
        let files: Vec<_> = files.take(MAX_MEMORIES).collect();
        let mut samples = Vec::new();
        for file in &files {
            let (pages, half) = (
                file.metadata().map_or(0, |meta| meta.len()).div_ceil(PAGE),
                SAMPLED_PAGES / 2,
            );
            let spread = (half..pages).step_by((pages / half).max(1) as usize);
            samples.extend(
                (0..half.min(pages))
                    .chain(spread)
                    .map(|page| (file, page * PAGE, [0; PAGE_BYTES], 0)),
            );
        }
        let started = Instant::now();
        for round in 0..=ROUNDS {
            for (file, offset, before, changes) in &mut samples {
                let mut now = [0; PAGE_BYTES];
                if file.read_at(&mut now, *offset).is_ok() && now != *before {
                    (*before, *changes) = (now, *changes + round.min(1));
                }
            }
            std::thread::sleep(PAUSE);
        }
        let changes = samples.iter().map(|(.., changes)| *changes);
        WriteRate {
            pages_per_second: f64::from(changes.clone().sum::<u32>()) / started.elapsed().as_secs_f64(),
            hot_pages: changes.filter(|changes| *changes >= ROUNDS / 3).count(),
        }
    }
}
