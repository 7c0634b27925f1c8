//! Closes the old copies of many connections after their packets were handed over. That takes some 10 µs for each, and the
//! clients need not wait for it.

use std::os::fd::OwnedFd;
use std::sync::mpsc::{Sender, channel};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

/// Fewer connections are closed at once.
const FEW: usize = 128;
/// The longest delay. The timers of an old connection must not make it send a reset.
const LONGEST_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Closer(Sender<()>, JoinHandle<()>);

impl Closer {
    /// Takes connections that are in repair. `None` if they were closed at once.
    pub(super) fn start(connections: Vec<OwnedFd>) -> Option<Closer> {
        if connections.len() < FEW {
            return None;
        }
        let (now, due) = channel();
        let close = move || {
            let _ = due.recv_timeout(LONGEST_DELAY);
            drop(connections);
        };
        Some(Closer(now, Builder::new().name("closer".into()).spawn(close).ok()?))
    }

    /// Closes them now. Afterwards their process can come back.
    pub(super) fn finish(self) {
        drop(self.0);
        let _ = self.1.join();
    }
}
