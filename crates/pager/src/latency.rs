//! A histogram of durations that any thread may add to, and its quantiles.

use dunlin_proto::control::Quantiles;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Each power of two is divided into 2^`SUB_BITS` buckets.
const SUB_BITS: u32 = 4;
const BUCKETS: usize = 64 << SUB_BITS;

/// The number of durations in each bucket. The width of a bucket is at most 6 % of its value.
pub(crate) struct Histogram {
    counts: Box<[AtomicU64; BUCKETS]>,
    sum_ns: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Self {
        Histogram {
            counts: Box::new([const { AtomicU64::new(0) }; BUCKETS]),
            sum_ns: AtomicU64::new(0),
        }
    }
}

impl Histogram {
    pub(crate) fn record(&self, took: Duration) {
        let ns = (took.as_nanos() as u64).max(1 << SUB_BITS);
        self.sum_ns.fetch_add(ns, Ordering::Relaxed);
        let exponent = 63 - ns.leading_zeros();
        let sub = (ns >> (exponent - SUB_BITS)) & ((1 << SUB_BITS) - 1);
        self.counts[((exponent as usize) << SUB_BITS) + sub as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_ns.load(Ordering::Relaxed))
    }

    pub(crate) fn quantiles_us(&self) -> Quantiles {
        let counts: Vec<u64> = self.counts.iter().map(|c| c.load(Ordering::Relaxed)).collect();
        let total: u64 = counts.iter().sum();
        let quantile = |q: f64| {
            let rank = ((total as f64 * q).ceil() as u64).max(1);
            let mut seen = 0;
            for (i, count) in counts.iter().enumerate() {
                seen += count;
                if seen >= rank {
                    let (exponent, sub) = ((i >> SUB_BITS) as i32, (i & ((1 << SUB_BITS) - 1)) as f64);
                    // The middle of the bucket.
                    return 2f64.powi(exponent) * (1.0 + (sub + 0.5) / f64::from(1 << SUB_BITS)) / 1000.0;
                }
            }
            0.0
        };
        Quantiles {
            p50: quantile(0.5),
            p99: quantile(0.99),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_close() {
        let histogram = Histogram::default();
        assert_eq!(histogram.quantiles_us(), Quantiles::default());
        (1..=1000).for_each(|us| histogram.record(Duration::from_micros(us)));
        assert_eq!(histogram.sum(), Duration::from_micros(500_500));
        let Quantiles { p50, p99 } = histogram.quantiles_us();
        assert!((470.0..530.0).contains(&p50), "{p50}");
        assert!((930.0..1050.0).contains(&p99), "{p99}");
    }
}
