//! Sends the large frames for one node one after the other.
//!
//! Several connections that burst at once overflow the queue of a link. A connection that loses its first packet there
//! waits 200 ms or more.

use dunlin_sys::mutex::{lock, lock_after};
use dunlin_sys::socket::tcp::unacknowledged;
use dunlin_transport::Channel;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// A frame beyond this size is large. The next one begins when the peer has acknowledged all but this much of it.
const SMALL: usize = 96 << 10;
/// How long a frame waits for one whose connection may have broken.
const PATIENCE: Duration = Duration::from_secs(1);
/// The kernel does not signal an acknowledgement.
const LOOK_EVERY: Duration = Duration::from_micros(200);

#[derive(Default)]
pub(crate) struct Outlet {
    /// How many large frames are being sent.
    sending: Mutex<usize>,
    changed: Condvar,
}

impl Outlet {
    /// Sends a frame that is encoded already.
    pub fn send(&self, channel: &mut Channel, frame: &[u8]) -> io::Result<()> {
        if frame.len() <= SMALL {
            return channel.write_all(frame).and_then(|()| channel.flush());
        }
        *lock_after(&self.sending, &self.changed, PATIENCE, |count| *count > 0) += 1;
        let sent = channel.write_all(frame).and_then(|()| channel.flush());
        let deadline = Instant::now() + PATIENCE;
        let is_under_way = || unacknowledged(channel.as_fd()).is_ok_and(|bytes| bytes as usize > SMALL);
        while sent.is_ok() && is_under_way() && Instant::now() < deadline {
            std::thread::sleep(LOOK_EVERY);
        }
        *lock(&self.sending) -= 1;
        self.changed.notify_one();
        sent
    }
}
