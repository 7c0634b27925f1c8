//! Finds out whether the link limits the bulk to a node, and keeps its queue short while programs fault.
//!
//! A *probe* sends as fast as it can. The link is the limit if bytes keep waiting in the socket, although the peer has room.

use dunlin_sys::socket::tcp::Backlog;
use std::time::{Duration, Instant};

/// The least duration of a probe, and its least number of replies.
const PROBE: (Duration, u32) = (Duration::from_millis(40), 4);
/// How long the result of a probe holds.
const VALID_FOR: Duration = Duration::from_secs(2);
/// After a pause of this length, the rate of earlier probes holds for so long. A probe would send much of a short burst plainly.
const BURST: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(250));
/// A backlog above this is more than a delayed acknowledgement explains.
const QUEUED_BYTES: u32 = 96 << 10;
/// A peer with a smaller window is the limit itself.
pub(super) const OPEN_WINDOW_BYTES: u32 = 32 << 10;
/// Above so many bytes a second, the queue is short anyway, and few CPUs compress as fast.
const FAST: f64 = 320e6;
/// A lower rate is not used for bursts. Its own pacing would look like a pause, and it would never be probed again.
const LEAST_KEPT: f64 = 8e6;
/// The share of the link that is used while programs fault.
const SHARE: f64 = 0.9;
/// How long the bulk is paced after a fault.
const CALM_AFTER: Duration = Duration::from_millis(200);
/// How much of a late wake-up is made up for.
const SLACK: Duration = Duration::from_micros(500);
/// Faults delay a piece by at most so many times its own duration. So the bulk always ends.
const MAX_YIELD: u64 = 3;

/// The link as the bulk connections to one node see it. `urgent` is always the number of bytes that the node has sent for faults.
pub(super) struct Uplink {
    written: u64,
    state: State,
    urgent: u64,
    /// Until when pieces are paced, and when the link will have sent the last one.
    paced: Option<(Instant, Instant)>,
    /// The highest rate of all probes, in bytes a second.
    best_rate: f64,
    last_reply: Option<Instant>,
}

enum State {
    /// No backlog was seen.
    Free,
    Probing {
        began: Instant,
        delivered: u64,
        replies: u32,
        /// How many of the replies found no backlog.
        unhindered: u32,
    },
    Slow {
        bytes_per_second: f64,
        until: Instant,
    },
}

impl Uplink {
    pub(super) fn new(urgent: u64) -> Uplink {
        Uplink {
            written: 0,
            state: State::Free,
            urgent,
            paced: None,
            best_rate: 0.0,
            last_reply: None,
        }
    }

    pub(super) fn is_slow(&self) -> bool {
        matches!(self.state, State::Slow { .. })
    }

    pub(super) fn is_paced(&self) -> bool {
        self.paced.is_some()
    }

    /// Must be called before each reply.
    pub(super) fn observe(&mut self, now: Instant, backlog: Backlog, urgent: u64) {
        let is_hindered = backlog.bytes > QUEUED_BYTES && backlog.window_bytes >= OPEN_WINDOW_BYTES;
        let total = (self.written + urgent).saturating_sub(backlog.bytes.into());
        let has_paused = self.last_reply.replace(now).is_some_and(|at| now - at > BURST.0);
        let ends_soon = !matches!(self.state, State::Slow { until, .. } if until > now + BURST.1);
        if has_paused && backlog.bytes == 0 && ends_soon && (LEAST_KEPT..FAST).contains(&self.best_rate) {
            self.state = State::Slow {
                bytes_per_second: self.best_rate,
                until: now + BURST.1,
            };
        }
        match &mut self.state {
            State::Free if is_hindered => {
                self.state = State::Probing {
                    began: now,
                    delivered: total,
                    replies: 0,
                    unhindered: 0,
                }
            }
            State::Probing {
                began,
                delivered,
                replies,
                unhindered,
            } => {
                (*replies, *unhindered) = (*replies + 1, *unhindered + u32::from(!is_hindered));
                let took = now - *began;
                if took >= PROBE.0 && *replies >= PROBE.1 {
                    let bytes_per_second = total.saturating_sub(*delivered) as f64 / took.as_secs_f64();
                    // Without a backlog at its end, the probe may include a pause of the client.
                    self.state =
                        match is_hindered && *unhindered * 4 < *replies && (1.0..FAST).contains(&bytes_per_second) {
                            true => State::Slow {
                                bytes_per_second,
                                until: now + VALID_FOR,
                            },
                            false => State::Free,
                        };
                    if self.is_slow() || bytes_per_second >= FAST {
                        self.best_rate = self.best_rate.max(bytes_per_second);
                    }
                }
            }
            State::Slow { until, .. } if *until < now => self.state = State::Free,
            State::Free | State::Slow { .. } => {}
        }
        self.paced.take_if(|(until, _)| *until < now);
        match self.state {
            State::Slow { .. } if self.is_paced() => return,
            State::Slow { .. } if urgent > self.urgent => {
                self.paced = Some((now + CALM_AFTER, now + self.time_for(backlog.bytes.into())));
            }
            State::Slow { .. } | State::Free | State::Probing { .. } => self.paced = None,
        }
        self.urgent = urgent;
    }

    /// Notes bytes that are about to be sent. Returns how long to wait first.
    pub(super) fn admit(&mut self, now: Instant, bytes: usize, urgent: u64) -> Duration {
        self.written += bytes as u64;
        let (Some((until, free_at)), State::Slow { until: valid_until, .. }) = (self.paced, &self.state) else {
            return Duration::ZERO;
        };
        let for_faults = urgent.saturating_sub(std::mem::replace(&mut self.urgent, urgent));
        let start = free_at.max(now - SLACK) + self.time_for(for_faults.min(MAX_YIELD * bytes as u64));
        let until = if for_faults > 0 { now + CALM_AFTER } else { until };
        self.paced = Some((until, start + self.time_for(bytes as u64)));
        // A probe across a broken link finds a rate near 0.
        start.min(until).min(*valid_until).saturating_duration_since(now)
    }

    /// How long a slow link takes for so many bytes.
    pub(super) fn time_for(&self, bytes: u64) -> Duration {
        match self.state {
            State::Slow { bytes_per_second, .. } => Duration::from_secs_f64(bytes as f64 / (bytes_per_second * SHARE)),
            State::Free | State::Probing { .. } => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends replies for a simulated second, with at most two in the socket. Each piece is followed by `fault_bytes`.
    /// Returns the uplink, the used share of the link, and the last backlog.
    fn simulate(rate: f64, window_bytes: u32, fault_bytes: u64) -> (Uplink, f64, u32) {
        const PIECE: usize = 32 << 10;
        let (began, time_for) = (Instant::now(), |bytes: u64| {
            Duration::from_secs_f64(bytes as f64 / rate)
        });
        let (mut uplink, mut now, mut empty_at, mut urgent, mut bytes) = (Uplink::new(0), began, began, 0, 0);
        while now - began < Duration::from_secs(1) {
            now = now.max(empty_at - time_for(256 << 10));
            bytes = (empty_at.saturating_duration_since(now).as_secs_f64() * rate) as u32;
            uplink.observe(now, Backlog { bytes, window_bytes }, urgent);
            for _ in 0..8 {
                now += uplink.admit(now, PIECE, urgent);
                urgent += fault_bytes;
                empty_at = empty_at.max(now) + time_for(PIECE as u64 + fault_bytes);
            }
        }
        let share = time_for(uplink.written + urgent).div_duration_f64(empty_at - began);
        (uplink, share, bytes)
    }

    #[test]
    fn a_burst_after_a_pause_needs_no_probe() {
        for (rate, is_slow) in [(125e6, true), (1250e6, false)] {
            let (mut uplink, ..) = simulate(rate, 1 << 20, 0);
            let later = Instant::now() + 5 * VALID_FOR;
            let idle = Backlog {
                bytes: 0,
                window_bytes: 1 << 20,
            };
            uplink.observe(later, idle, 0);
            assert_eq!(uplink.is_slow(), is_slow);
            (1..=11).for_each(|step| uplink.observe(later + BURST.1 / 10 * step, idle, 0));
            assert!(!uplink.is_slow());
        }
    }

    #[test]
    fn only_faults_on_a_slow_link_hold_the_bulk_back() {
        for rate in [12.5e6, 125e6] {
            let (uplink, share, _) = simulate(rate, 1 << 20, 0);
            assert!(uplink.is_slow() && share > 0.99, "{share}");
            let (uplink, share, backlog) = simulate(rate, 1 << 20, 8192);
            assert!(uplink.is_paced() && (0.88..0.93).contains(&share), "{share}");
            assert!(backlog <= 48 << 10, "{backlog}");
        }
        // A fast link, and a peer that does not keep up.
        for (rate, window_bytes) in [(1250e6, 1 << 20), (125e6, 0)] {
            let (uplink, share, _) = simulate(rate, window_bytes, 8192);
            assert!(!uplink.is_slow() && share > 0.99, "{share}");
        }
    }
}
