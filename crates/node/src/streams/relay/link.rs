//! The connection of a relay to the run's origin.

use super::{Leaving, Relay, SETTLE_WITHIN};
use crate::peers::PeerError;
use crate::streams::{PIECE_BYTES, terminal};
use crate::ticker;
use dunlin_proto::frame;
use dunlin_proto::stream::{StreamFrame, StreamKind, StreamOpen, WINDOW_BYTES};
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_transport::Channel;
use std::io::{self, BufReader};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

/// The pause between two attempts to connect to the origin.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// The same while the origin counts as dead.
const RETRY_DEAD_AFTER: Duration = Duration::from_secs(2);
/// How often to check whether an input pipe still has a reader.
const LOOKS_FOR_READERS: Duration = Duration::from_millis(200);

fn unexpected(frame: &StreamFrame) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("unexpected in a stream: {frame:?}"))
}

impl Relay {
    pub(super) fn supervise(self: &Arc<Self>) {
        loop {
            let (received, acked) = {
                let state = lock(&self.state);
                if state.closed {
                    return;
                }
                (state.received, state.acked)
            };
            let open = StreamOpen {
                stream: self.stream,
                relay: self.id,
                received,
                acked,
                takes_recalls: true,
            };
            let ended = match self.dial.dial(open) {
                Ok(stream) => {
                    lock(&self.state).is_orphan = false;
                    self.run_link(stream).err()
                }
                Err(PeerError::Away(_)) => {
                    self.await_return();
                    continue;
                }
                Err(PeerError::Refused { reason, .. }) => {
                    tracing::warn!("a stream of run {:?} is refused by its origin: {reason}", self.stream);
                    return self.close();
                }
                Err(e) => Some(io::Error::other(e)),
            };
            let mut state = lock(&self.state);
            state.link = None;
            if !state.closed {
                tracing::info!("a stream of a run is cut off from its origin, will try again: {ended:?}");
                let wait = self.changed.wait_timeout_while(state, RETRY_AFTER, |s| !s.closed);
                drop(wait.ignore_poison());
            }
        }
    }

    /// The origin is dead. Nobody waits for it, but it may return.
    fn await_return(&self) {
        let mut state = lock(&self.state);
        if !std::mem::replace(&mut state.is_orphan, true) {
            tracing::warn!(
                "the origin of {:?} is dead: output is dropped when {WINDOW_BYTES} bytes wait for it",
                self.stream
            );
        }
        self.changed.notify_all();
        let wait = self
            .changed
            .wait_timeout_while(state, RETRY_DEAD_AFTER, |state| !state.closed);
        drop(wait.ignore_poison());
    }

    fn run_link(self: &Arc<Self>, stream: Channel) -> io::Result<()> {
        let mut from = BufReader::new(stream.clone());
        stream.set_read_timeout(Some(SETTLE_WITHIN))?;
        let resume: StreamFrame = frame::read(&mut from)?;
        stream.set_read_timeout(None)?;
        match resume {
            StreamFrame::Resume { received, top } => {
                lock(&self.state).top = top;
                self.link_up(received, stream)?;
            }
            StreamFrame::Continue {
                received,
                top,
                returned,
            } => {
                let mut state = lock(&self.state);
                (state.top, state.takes_returns) = (top, true);
                drop(state);
                self.returned(returned);
                self.link_up(received, stream)?;
            }
            StreamFrame::Close => {
                self.close();
                return Ok(());
            }
            other => return Err(unexpected(&other)),
        }
        loop {
            if !self.frame(frame::read(&mut from)?)? {
                return Ok(());
            }
        }
    }

    fn link_up(&self, received: u64, mut stream: Channel) -> io::Result<()> {
        let (link, frames) = channel::<StreamFrame>();
        let mut state = lock(&self.state);
        state.acknowledge(received)?;
        for piece in Vec::from(state.unacked.clone()).chunks(PIECE_BYTES) {
            let _ = link.send(StreamFrame::Data(piece.to_vec()));
        }
        state.link = Some(link);
        let taken = state.taken;
        state.send(StreamFrame::Taken(taken));
        if state.flushes > state.flushed {
            let number = state.flushes;
            state.send(StreamFrame::Flush(number));
        }
        if state.leaving.is_some() {
            state.send(StreamFrame::Leave);
        }
        drop(state);
        self.changed.notify_all();
        thread::Builder::new().name("relay sender".into()).spawn(move || {
            for message in frames {
                if frame::write(&mut stream, &message).is_err() {
                    break;
                }
            }
            // This wakes the thread that reads from the connection.
            let _ = stream.shutdown(Shutdown::Both);
        })?;
        Ok(())
    }

    /// Acts on one frame. Returns `false` if the relay has ended.
    pub(super) fn frame(self: &Arc<Self>, message: StreamFrame) -> io::Result<bool> {
        match message {
            StreamFrame::Data(bytes) => {
                lock(&self.state).received += bytes.len() as u64;
                self.port().input(&bytes);
            }
            StreamFrame::End => self.port().end_input(),
            StreamFrame::Taken(total) => lock(&self.state).acknowledge(total)?,
            StreamFrame::Flushed(number) => {
                let mut state = lock(&self.state);
                state.flushed = state.flushed.max(number);
                drop(state);
                self.returned(number);
            }
            StreamFrame::Left => self.give_back()?,
            StreamFrame::Recall { to } => {
                lock(&self.state).leaving.get_or_insert(Leaving { to, unread: None });
                self.give_back()?;
            }
            StreamFrame::Resize(size) => {
                if let Some(far) = self.port().far() {
                    terminal::resize(&far, size)?;
                }
            }
            StreamFrame::Release => {
                lock(&self.state).released = true;
                self.port().let_go();
            }
            StreamFrame::Close => {
                self.close();
                return Ok(false);
            }
            StreamFrame::Resume { .. }
            | StreamFrame::Continue { .. }
            | StreamFrame::Return { .. }
            | StreamFrame::Flush(_)
            | StreamFrame::Leave
            | StreamFrame::Unread { .. }
            | StreamFrame::Unused => return Err(unexpected(&message)),
        }
        self.changed.notify_all();
        Ok(!lock(&self.state).closed)
    }

    /// The origin sends no more input. Sends back what was not read.
    fn give_back(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        let Some(leaving) = &state.leaving else {
            return Err(unexpected(&StreamFrame::Left));
        };
        let to = leaving.to;
        let bytes = match &leaving.unread {
            // It was sent over an earlier connection, which broke.
            Some((bytes, _)) => bytes.clone(),
            None => {
                drop(state);
                let unread = self.port().take_unread()?.bytes;
                state = lock(&self.state);
                // What goes back counts as taken. The origin counts in the same way.
                state.taken = state.received;
                unread
            }
        };
        state.flushes += 1;
        let number = state.flushes;
        if let Some(leaving) = &mut state.leaving {
            leaving.unread = Some((bytes.clone(), number));
        }
        let unread = match state.takes_returns {
            true => StreamFrame::Return { to, bytes, number },
            false => StreamFrame::Unread { to, bytes },
        };
        state.send(unread);
        state.send(StreamFrame::Flush(number));
        Ok(())
    }

    /// The origin has the unread input of this flush and of earlier ones.
    fn returned(self: &Arc<Self>, number: u64) {
        let mut state = lock(&self.state);
        let unread = state.leaving.as_ref().and_then(|l| l.unread.as_ref());
        if unread.is_some_and(|(_, flush)| *flush <= number) {
            state.leaving = None;
            drop(state);
            self.input_has_left();
            self.changed.notify_all();
        }
    }

    /// Other processes may still use the terminal or the pipe, like a child that stayed here. The input may come back
    /// with one of them. So the relay ends only when nobody uses the stream.
    fn input_has_left(self: &Arc<Self>) {
        self.port().release_input();
        self.port().let_go();
        if self.stream.stream == StreamKind::Stdin && !std::mem::replace(&mut lock(&self.state).is_watched, true) {
            let watch = |relay: &Arc<Relay>| relay.close_if_unused();
            if let Err(e) = ticker::repeat("relay unused", self, LOOKS_FOR_READERS, watch) {
                tracing::warn!("a stream of a run stays open: {e}");
            }
        }
    }

    /// Closes the input if no process here has it open, and it holds nothing that others may want. Returns the pause
    /// before the next look, if one is needed.
    fn close_if_unused(&self) -> Option<Duration> {
        // The lock keeps processes that arrive from opening the input at the same time.
        let mut state = lock(&self.state);
        match self.port().retire() {
            _ if state.closed => {}
            Ok(false) => return Some(LOOKS_FOR_READERS),
            Ok(true) => {
                state.unused = true;
                drop(state);
                self.close();
            }
            Err(e) => tracing::warn!("cannot tell whether a stream of a run is used, so it stays open: {e}"),
        }
        None
    }
}
