//! Queues the output of a run for its caller or its log, in one order.
//!
//! One thread empties the queue into a [`Drain`]. Putting something in never waits for the drain; a source that can
//! wait asks [`Outbox::wait_for_room`] first. Nothing goes out before [`Outbox::release`]. After [`Outbox::finish`],
//! everything that was put in goes out, and then the last reply. After [`Outbox::close`], or an error of the drain,
//! nothing does.

use dunlin_proto::control::Reply;
use dunlin_proto::stream::StreamKind;
use dunlin_sys::mutex::{IgnorePoison, lock};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

/// The size limit of one piece of a stream.
pub const PIECE_BYTES: usize = 64 << 10;
/// How much output is queued before its writers have to wait.
const WINDOW_BYTES: u64 = 256 << 10;

/// The destination of a run's output.
pub trait Drain: Send {
    /// Passes one reply on. This may block. It is not called again after an error.
    fn put(&mut self, reply: Reply) -> io::Result<()>;
}

enum Phase {
    Open,
    /// Nothing more comes in. After the queue this reply goes out, if there is one.
    Finishing(Option<Reply>),
    Closed,
}

struct State {
    queue: VecDeque<Reply>,
    bytes: u64,
    /// The bytes of output that have gone out since the start.
    passed: u64,
    /// The run has not started, so nothing goes out yet.
    held: bool,
    input_taken: u64,
    phase: Phase,
}

/// The queue of one run.
pub struct Outbox {
    state: Mutex<State>,
    changed: Condvar,
}

impl Outbox {
    /// Starts the thread that empties the queue. It calls `broken` if the drain fails.
    pub fn start(drain: Box<dyn Drain>, broken: impl FnOnce() + Send + 'static) -> io::Result<Arc<Outbox>> {
        let state = State {
            queue: VecDeque::new(),
            bytes: 0,
            passed: 0,
            held: true,
            input_taken: 0,
            phase: Phase::Open,
        };
        let outbox = Arc::new(Outbox {
            state: Mutex::new(state),
            changed: Condvar::new(),
        });
        let emptied = outbox.clone();
        thread::Builder::new().name("run output".into()).spawn(move || {
            if let Err(e) = emptied.empty(drain) {
                tracing::debug!("a run's output is not wanted any more: {e}");
                emptied.close();
                broken();
            }
        })?;
        Ok(outbox)
    }

    /// Lets the output go out, after the reply `first`.
    pub fn release(&self, first: Option<Reply>) {
        let mut state = lock(&self.state);
        state.held = false;
        if let Some(first) = first {
            state.queue.push_front(first);
        }
        self.changed.notify_all();
    }

    /// The total number of input bytes that the caller is told were taken, including what is still queued.
    pub fn total_input_taken(&self) -> u64 {
        lock(&self.state).input_taken
    }

    /// Waits until less than a window of output is queued, or the queue has ended.
    pub fn wait_for_room(&self) {
        let is_full = |state: &mut State| state.bytes >= WINDOW_BYTES && matches!(state.phase, Phase::Open);
        drop(self.changed.wait_while(lock(&self.state), is_full));
    }

    /// Whether so much is queued that not even a move may add more.
    pub fn is_overfull(&self) -> bool {
        lock(&self.state).bytes >= 64 * WINDOW_BYTES
    }

    /// Queues output.
    pub fn put(&self, stream: StreamKind, bytes: &[u8]) {
        let (stream, bytes) = (if stream == StreamKind::Stderr { 2 } else { 1 }, bytes.to_vec());
        self.say(Reply::Output { stream, bytes });
    }

    /// Tells the caller that the program has taken so many bytes of input, so that the caller may send more.
    pub fn input_taken(&self, bytes: usize) {
        let mut state = lock(&self.state);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        if bytes == 0 || !matches!(state.phase, Phase::Open) {
            return;
        }
        state.input_taken += u64::from(bytes);
        match state.queue.back_mut() {
            Some(Reply::InputTaken { bytes: more }) => *more = more.saturating_add(bytes),
            _ => state.queue.push_back(Reply::InputTaken { bytes }),
        }
        self.changed.notify_all();
    }

    /// Queues a reply behind the output.
    pub fn say(&self, reply: Reply) {
        let mut state = lock(&self.state);
        if matches!(state.phase, Phase::Open) {
            state.bytes += output_bytes(&reply);
            state.queue.push_back(reply);
        }
        self.changed.notify_all();
    }

    /// Ends the queue. What is in it still goes out, and then the reply `last`.
    pub fn finish(&self, last: Option<Reply>) {
        let mut state = lock(&self.state);
        if matches!(state.phase, Phase::Open) {
            state.phase = Phase::Finishing(last);
        }
        self.changed.notify_all();
    }

    /// Drops everything that is queued, and all that comes.
    pub fn close(&self) {
        let mut state = lock(&self.state);
        state.phase = Phase::Closed;
        state.bytes = 0;
        state.queue.clear();
        self.changed.notify_all();
    }

    /// Waits until everything has gone out after [`Outbox::finish`]. Returns `false` if that takes longer than
    /// `within`.
    pub fn wait_closed(&self, within: Duration) -> bool {
        let open = |s: &mut State| !matches!(s.phase, Phase::Closed);
        let waited = self.changed.wait_timeout_while(lock(&self.state), within, open);
        !waited.ignore_poison().1.timed_out()
    }

    /// Waits until the output that is queued now has gone out, at most for `within`.
    pub fn flush(&self, within: Duration) {
        let state = lock(&self.state);
        let total = state.passed + state.bytes;
        let is_behind = |s: &mut State| s.passed < total && !matches!(s.phase, Phase::Closed);
        drop(self.changed.wait_timeout_while(state, within, is_behind));
    }

    fn empty(&self, mut drain: Box<dyn Drain>) -> io::Result<()> {
        loop {
            let mut state = lock(&self.state);
            let item = loop {
                // A program may have ended before its start was reported. The start is still reported first.
                if state.held && matches!(state.phase, Phase::Open | Phase::Finishing(Some(_))) {
                    state = self.wait(state);
                    continue;
                }
                if let Some(item) = state.queue.pop_front() {
                    break item;
                }
                match std::mem::replace(&mut state.phase, Phase::Closed) {
                    Phase::Open => state.phase = Phase::Open,
                    Phase::Finishing(last) => {
                        drop(state);
                        let done = last.map_or(Ok(()), |last| drain.put(last));
                        self.changed.notify_all();
                        return done;
                    }
                    Phase::Closed => return Ok(()),
                }
                state = self.wait(state);
            };
            drop(state);
            let length = output_bytes(&item);
            drain.put(item)?;
            let mut state = lock(&self.state);
            state.bytes = state.bytes.saturating_sub(length);
            state.passed += length;
            self.changed.notify_all();
        }
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        self.changed.wait(state).ignore_poison()
    }
}

fn output_bytes(reply: &Reply) -> u64 {
    match reply {
        Reply::Output { bytes, .. } => bytes.len() as u64,
        _ => 0,
    }
}
