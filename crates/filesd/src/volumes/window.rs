//! Keeps the bytes of a copy out of the link's queue.
//!
//! TCP alone fills that queue until it overflows. A client whose packet is lost there waits 200 ms. So little more is under
//! way than the link holds. That is more than it has delivered so far, and so the rate grows until the link is the limit.

use dunlin_sys::socket::tcp::{least_round_trip, unacknowledged};
use dunlin_transport::Channel;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

const PIECE: usize = 64 << 10;
/// The link has work for this time while the sender reads, compresses or waits for a CPU.
const RESERVE: Duration = Duration::from_millis(1);
const MEASURE_FOR: Duration = Duration::from_millis(10);
/// The kernel does not signal an acknowledgement.
const FIRST_PAUSE: Duration = Duration::from_micros(200);
/// After this time a piece is written nevertheless, so that the socket's errors and deadlines count.
const LONGEST_WAIT: Duration = Duration::from_millis(200);
/// Few CPUs compress more bytes a second.
const FAST: f64 = 320e6;
/// So many bytes show whether the link is that fast.
const PROBE: u64 = 8 << 20;

pub(super) struct Window {
    written: u64,
    /// When the present measurement began, and the bytes that were delivered by then.
    since: (Instant, u64),
    /// The most bytes a second so far.
    rate: f64,
    bytes: u64,
}

impl Window {
    pub fn new() -> Window {
        Window {
            written: 0,
            since: (Instant::now(), 0),
            rate: 0.0,
            bytes: PIECE as u64,
        }
    }

    pub fn is_slow(&self) -> bool {
        self.written > PROBE && self.rate < FAST
    }

    pub fn write(&mut self, channel: &mut Channel, bytes: &[u8]) -> io::Result<()> {
        for piece in bytes.chunks(PIECE) {
            let began = Instant::now();
            while self.is_full(channel)? && began.elapsed() < LONGEST_WAIT {
                std::thread::sleep(FIRST_PAUSE.max(began.elapsed() / 4));
            }
            channel.write_all(piece).and_then(|()| channel.flush())?;
            self.written += piece.len() as u64;
        }
        Ok(())
    }

    fn is_full(&mut self, channel: &Channel) -> io::Result<bool> {
        let (under_way, took) = (u64::from(unacknowledged(channel.as_fd())?), self.since.0.elapsed());
        if took >= MEASURE_FOR {
            let delivered = self.written.saturating_sub(under_way);
            self.rate = self
                .rate
                .max(delivered.saturating_sub(self.since.1) as f64 / took.as_secs_f64());
            self.since = (Instant::now(), delivered);
            let time = least_round_trip(channel.as_fd())?.mul_f64(1.5) + RESERVE;
            self.bytes = (PIECE as u64).max((self.rate * time.as_secs_f64()) as u64);
        }
        Ok(under_way > self.bytes)
    }
}
