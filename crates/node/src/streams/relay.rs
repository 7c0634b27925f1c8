//! Carries one stream of a run on a node that is not the run's origin: a local pipe or terminal, and a connection to
//! the origin.
//!
//! The relay makes the connection again whenever it breaks. It keeps output until the origin has passed it on, and
//! sends it again over the next connection. If the origin is dead, the program runs on, and output that finds no room is
//! lost. A relay ends when the origin says so, when no process uses the stream and
//! all output has arrived, or when its input has gone to another node.

mod link;

use super::Side;
use super::port::{Hold, Port};
use crate::peers::PeerError;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::stream::{StreamFrame, StreamKind, StreamOpen, StreamRef, WINDOW_BYTES};
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_transport::Channel;
use std::collections::VecDeque;
use std::io::{self};
use std::os::fd::OwnedFd;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

/// How long to wait for the origin while the writers of a stream are frozen.
pub const SETTLE_WITHIN: Duration = Duration::from_secs(2);
/// What relays need of their daemon.
pub trait Dial: Send + Sync {
    /// Opens a connection to the stream's origin.
    fn dial(&self, open: StreamOpen) -> Result<Channel, PeerError>;
    /// The input of a relay has ended. Copies of its far end must be closed, because they would hide the end from the
    /// program.
    fn input_ended(&self, relay: u64);
    /// A relay has ended.
    fn over(&self, stream: StreamRef, relay: u64);
}

#[derive(Default)]
struct State {
    link: Option<Sender<StreamFrame>>,
    /// Output that the origin has not passed on yet. It has passed on `acked` bytes before that.
    unacked: VecDeque<u8>,
    acked: u64,
    received: u64,
    taken: u64,
    flushes: u64,
    flushed: u64,
    leaving: Option<Leaving>,
    /// The origin understands [`StreamFrame::Return`].
    takes_returns: bool,
    /// A thread waits for the last process here to close the input.
    is_watched: bool,
    top: Option<Pid>,
    /// No process here uses the stream, so the relay is ending. A process that arrives now gets a new one.
    unused: bool,
    /// The run's first process has ended.
    released: bool,
    /// The origin counts as dead, so nothing may wait for it.
    is_orphan: bool,
    closed: bool,
}

struct Leaving {
    to: Slot,
    /// The unread input that goes back to the origin, and the number of the flush that acknowledges it. Known when the
    /// origin has said that it sends no more.
    unread: Option<(Vec<u8>, u64)>,
}

/// The local end of a stream whose origin is another node.
pub struct Relay {
    stream: StreamRef,
    id: u64,
    port: OnceLock<Arc<Port>>,
    state: Mutex<State>,
    changed: Condvar,
    dial: Arc<dyn Dial>,
}

/// Passes events of the port to the relay that owns it.
struct RelaySide(Weak<Relay>);

impl Relay {
    /// Starts a relay with a new pipe, or with `far`: a terminal's master, or what the nest kept of an earlier relay.
    /// Also returns a near end. The connection is made in the background.
    pub fn start(
        stream: StreamRef,
        id: u64,
        far: Option<OwnedFd>,
        dial: Arc<dyn Dial>,
    ) -> io::Result<(Arc<Relay>, OwnedFd)> {
        let relay = Arc::new(Relay {
            stream,
            id,
            port: OnceLock::new(),
            state: Mutex::default(),
            changed: Condvar::new(),
            dial,
        });
        let side = Arc::new(RelaySide(Arc::downgrade(&relay)));
        let (port, near) = match far {
            None => Port::pipe(stream.stream, Hold::WhileUsed, side)?,
            Some(far) => {
                let port = Port::adopt(stream.stream, far, Hold::WhileUsed, side)?;
                let near = port.near()?;
                (port, near)
            }
        };
        port.start()?;
        assert!(relay.port.set(port).is_ok(), "a relay's port is set once");
        let supervised = relay.clone();
        thread::Builder::new()
            .name("relay".into())
            .spawn(move || supervised.supervise())?;
        Ok((relay, near))
    }

    /// The stream that this relay carries.
    pub fn stream(&self) -> StreamRef {
        self.stream
    }

    /// The PID of the run's first process, if the origin has sent it.
    pub fn top(&self) -> Option<Pid> {
        lock(&self.state).top
    }

    /// The relay's random number.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Opens another near end for a program that arrives. `None` if the relay is ending.
    pub fn near(&self) -> io::Result<Option<OwnedFd>> {
        // The lock keeps the relay from ending as unused at the same time.
        let state = lock(&self.state);
        if state.closed || state.unused {
            return Ok(None);
        }
        if self.stream.stream == StreamKind::Tty && !state.released {
            self.port().hold()?;
        }
        self.port().near().map(Some)
    }

    /// Waits until the origin knows of this relay, or has said that the run is over. If the origin cannot be reached
    /// within 2 s, it learns of the relay later.
    pub fn await_origin(&self) {
        if let Err(e) = self.wait_until(lock(&self.state), |s| s.link.is_some()) {
            tracing::warn!("a stream of a run is not connected yet: {e}");
        }
    }

    /// The local pipe or terminal.
    pub fn port(&self) -> &Arc<Port> {
        self.port.get().expect("set before the relay is returned")
    }

    /// Whether the relay has ended or is ending.
    pub fn is_closed(&self) -> bool {
        let state = lock(&self.state);
        state.closed || state.unused
    }

    /// Returns when everything that was written is in the run's output at the origin. The writers must be frozen. Fails
    /// with `TimedOut` if the origin does not answer.
    pub fn settle(&self) -> io::Result<()> {
        self.port().drain();
        let mut state = lock(&self.state);
        if state.unacked.is_empty() {
            return Ok(());
        }
        state.flushes += 1;
        let number = state.flushes;
        state.send(StreamFrame::Flush(number));
        self.wait_until(state, |s| s.flushed >= number)
    }

    /// Sends the input after the process that reads it, which has moved to the node `to`. Unread input goes back to the
    /// origin, which sends it on. If the origin is slow, this fails with `TimedOut`, and goes on in the background.
    pub fn leave(&self, to: Slot) -> io::Result<()> {
        // The input may be going back already, because the origin has recalled it.
        self.wait_until(lock(&self.state), |s| s.leaving.is_none())?;
        let mut state = lock(&self.state);
        state.leaving = Some(Leaving { to, unread: None });
        state.send(StreamFrame::Leave);
        self.wait_until(state, |s| s.leaving.is_none())
    }

    /// Closes every end without telling the origin, as if the daemon had died.
    #[cfg(test)]
    pub fn cut(&self) {
        lock(&self.state).link = None;
        self.close();
    }

    /// Ends the relay and closes its local end.
    pub fn close(&self) {
        let mut state = lock(&self.state);
        state.send(StreamFrame::Unused);
        let first = !std::mem::replace(&mut state.closed, true);
        state.link = None;
        drop(state);
        self.changed.notify_all();
        if let Some(port) = self.port.get() {
            port.close();
        }
        if first {
            self.dial.over(self.stream, self.id);
        }
    }

    fn wait_until(&self, mut state: MutexGuard<'_, State>, done: impl Fn(&State) -> bool) -> io::Result<()> {
        let deadline = Instant::now() + SETTLE_WITHIN;
        loop {
            if state.closed || state.is_orphan || done(&state) {
                return Ok(());
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let origin = self.stream.run.origin;
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("the run's origin, {origin}, does not answer"),
                ));
            }
            state = self.changed.wait_timeout(state, left).ignore_poison().0;
        }
    }
}

impl State {
    /// Sends a frame if there is a connection. The next connection repeats what must not be lost.
    fn send(&mut self, message: StreamFrame) {
        if self.link.as_ref().is_some_and(|link| link.send(message).is_err()) {
            self.link = None;
        }
    }

    /// Drops output that the origin has passed on: `total` bytes since the start.
    fn acknowledge(&mut self, total: u64) -> io::Result<()> {
        let newly = total.saturating_sub(self.acked);
        if newly > self.unacked.len() as u64 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "more acknowledged than was sent",
            ));
        }
        self.unacked.drain(..newly as usize);
        self.acked += newly;
        Ok(())
    }
}

impl Side for RelaySide {
    fn wait_for_room(&self) -> bool {
        let Some(relay) = self.0.upgrade() else { return false };
        let full = |s: &mut State| !s.closed && !s.is_orphan && s.unacked.len() as u64 >= WINDOW_BYTES;
        let state = relay.changed.wait_while(lock(&relay.state), full).ignore_poison();
        !state.closed
    }

    fn output(&self, _: StreamKind, bytes: &[u8]) {
        let Some(relay) = self.0.upgrade() else { return };
        let mut state = lock(&relay.state);
        if state.is_orphan && state.unacked.len() as u64 >= WINDOW_BYTES {
            return;
        }
        state.unacked.extend(bytes);
        state.send(StreamFrame::Data(bytes.to_vec()));
    }

    fn taken(&self, bytes: usize) {
        let Some(relay) = self.0.upgrade() else { return };
        let mut state = lock(&relay.state);
        state.taken += bytes as u64;
        let taken = state.taken;
        state.send(StreamFrame::Taken(taken));
    }

    fn input_ended(&self) {
        if let Some(relay) = self.0.upgrade() {
            relay.dial.input_ended(relay.id);
        }
    }

    fn unused(&self, port: &Port) -> bool {
        let Some(relay) = self.0.upgrade() else { return false };
        let mut state = lock(&relay.state);
        if port.is_used() {
            return true;
        }
        state.unused = true;
        // Wait until the origin has all output. Then the relay can end.
        let waiting = |s: &mut State| !s.closed && (!s.unacked.is_empty() || s.link.is_none());
        drop(relay.changed.wait_while(state, waiting));
        relay.close();
        false
    }
}
