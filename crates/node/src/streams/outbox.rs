//! Queues the output of a run for its caller or its log, in one order.
//!
//! One thread empties the queue into a [`Drain`]. Putting something in never waits for the drain; a source that can
//! wait asks [`Outbox::wait_for_room`] first. Nothing goes out before [`Outbox::release`]. After [`Outbox::finish`],
//! everything that was put in goes out, and then the last reply. After [`Outbox::close`], or an error of the drain,
//! nothing does.

use dunlin_proto::control::Reply;
use dunlin_proto::stream::{StreamKind, WINDOW_BYTES};
use dunlin_sys::mutex::{IgnorePoison, lock};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

/// The destination of a run's output.
pub trait Drain: Send {
    /// Passes one reply on. This may block. It is not called again after an error.
    fn put(&mut self, reply: Reply) -> io::Result<()>;
}

/// Called when output has been passed on, with the number of bytes.
pub type Credit = Arc<dyn Fn(usize) + Send + Sync>;

enum Item {
    Say(Reply),
    Output {
        stream: u8,
        bytes: Vec<u8>,
        credit: Option<Credit>,
    },
    InputTaken(u32),
}

enum Phase {
    Open,
    /// Nothing more comes in. After the queue this reply goes out, if there is one.
    Finishing(Option<Reply>),
    Closed,
}

struct State {
    queue: VecDeque<Item>,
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
            state.queue.push_front(Item::Say(first));
        }
        self.changed.notify_all();
    }

    /// The total number of input bytes that the caller is told were taken, including what is still queued.
    pub fn total_input_taken(&self) -> u64 {
        lock(&self.state).input_taken
    }

    /// Waits until less than a window of output is queued. Returns `false` if the queue is closed.
    pub fn wait_for_room(&self) -> bool {
        let mut state = lock(&self.state);
        while state.bytes >= WINDOW_BYTES && matches!(state.phase, Phase::Open) {
            state = self.wait(state);
        }
        !matches!(state.phase, Phase::Closed)
    }

    /// Queues output. `credit` is called when it has been passed on, or dropped because nobody reads it.
    pub fn put(&self, stream: StreamKind, bytes: &[u8], credit: Option<Credit>) {
        let stream = if stream == StreamKind::Stderr { 2 } else { 1 };
        let mut state = lock(&self.state);
        if matches!(state.phase, Phase::Open) {
            state.bytes += bytes.len() as u64;
            state.queue.push_back(Item::Output {
                stream,
                bytes: bytes.to_vec(),
                credit,
            });
            self.changed.notify_all();
        } else {
            drop(state);
            // Nobody reads it. For the writer that is the same as if it had been read.
            if let Some(credit) = credit {
                credit(bytes.len());
            }
        }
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
            Some(Item::InputTaken(more)) => *more = more.saturating_add(bytes),
            Some(Item::Output { .. } | Item::Say(_)) | None => state.queue.push_back(Item::InputTaken(bytes)),
        }
        self.changed.notify_all();
    }

    /// Queues a reply behind the output.
    pub fn say(&self, reply: Reply) {
        let mut state = lock(&self.state);
        if matches!(state.phase, Phase::Open) {
            state.queue.push_back(Item::Say(reply));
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
        let forgotten = std::mem::take(&mut state.queue);
        self.changed.notify_all();
        drop(state);
        for item in forgotten {
            if let Item::Output {
                bytes,
                credit: Some(credit),
                ..
            } = item
            {
                credit(bytes.len());
            }
        }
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
            match item {
                Item::Say(reply) => drain.put(reply)?,
                Item::InputTaken(bytes) => drain.put(Reply::InputTaken { bytes })?,
                Item::Output { stream, bytes, credit } => {
                    let length = bytes.len();
                    let put = drain.put(Reply::Output { stream, bytes });
                    if let Some(credit) = credit {
                        credit(length);
                    }
                    let mut state = lock(&self.state);
                    state.bytes = state.bytes.saturating_sub(length as u64);
                    state.passed += length as u64;
                    drop(state);
                    self.changed.notify_all();
                    put?;
                }
            }
        }
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        self.changed.wait(state).ignore_poison()
    }
}
