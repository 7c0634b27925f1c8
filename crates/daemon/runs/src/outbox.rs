//! Passes the output of a run to its caller or its log, in one order.
//!
//! One thread empties the queue into a [`Drain`]. Putting something in never waits for the drain; a source that can
//! wait asks [`Outbox::wait_for_room`] first. Nothing goes out before [`Outbox::release`]. After [`Outbox::finish`],
//! everything that was put in goes out, and then the last reply. After [`Outbox::close`], or an error of the drain,
//! nothing does.
//!
//! A log needs neither the queue nor the thread, because its bytes must not be in the daemon's memory only.

use super::PIECE_BYTES;
use super::logs::Log;
use dunlin_peers::watcher::reopen;
use dunlin_proto::control::Reply;
use dunlin_proto::stream::StreamKind;
use dunlin_sys::mutex::{IgnorePoison, lock};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, SpliceFlags, pipe_with, splice};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// How much output is queued before its writers have to wait.
const WINDOW_BYTES: u64 = 256 << 10;

/// The destination of a run's output.
pub trait Drain: Send {
    /// Passes one reply on. This may block. It is not called again after an error.
    fn put(&mut self, reply: Reply) -> io::Result<()>;
}

#[derive(Default)]
enum Phase {
    #[default]
    Open,
    /// Nothing more comes in. After the queue this reply goes out, if there is one.
    Finishing(Option<Reply>),
    Closed,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Reply>,
    bytes: u64,
    /// The run has not started, so nothing goes out yet.
    held: bool,
    input_taken: u64,
    phase: Phase,
}

/// The queue of one run.
#[derive(Default)]
pub struct Outbox {
    /// Locked before the state, and while a pipe is read.
    log: Mutex<Option<Log>>,
    stage: Option<OwnedFd>,
    state: Mutex<State>,
    changed: Condvar,
}

impl Outbox {
    /// The outbox of a run without a caller.
    pub fn of_log(log: Log) -> io::Result<Arc<Outbox>> {
        let (reading, _writing) = pipe_with(PipeFlags::CLOEXEC)?;
        Ok(Arc::new(Outbox {
            log: Mutex::new(Some(log)),
            stage: Some(reopen(reading, OFlags::RDWR | OFlags::NONBLOCK)?),
            ..Outbox::default()
        }))
    }

    /// Starts the thread that empties the queue. It calls `broken` if the drain fails while the run's first process
    /// lives. Afterwards the caller may go away without harm, and `open_log` gives the log for the rest.
    pub fn start(
        drain: Box<dyn Drain>,
        open_log: impl FnOnce() -> io::Result<Log> + Send + 'static,
        broken: impl FnOnce() + Send + 'static,
    ) -> io::Result<Arc<Outbox>> {
        let outbox = Arc::<Outbox>::default();
        lock(&outbox.state).held = true;
        let emptied = outbox.clone();
        dunlin_sys::threads::spawn("run output", move || {
            if let Err(e) = emptied.empty(drain, open_log) {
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

    /// Takes a piece of output out of a pipe, and returns its length.
    pub fn take(&self, stream: StreamKind, pipe: &OwnedFd) -> io::Result<usize> {
        let mut log = lock(&self.log);
        let Some(stage) = &self.stage else {
            return self.pass_on(&mut log, stream, pipe);
        };
        let staged = match splice(pipe, None, stage, None, PIECE_BYTES, SpliceFlags::NONBLOCK) {
            Err(Errno::AGAIN | Errno::INTR) => 0,
            staged => staged?,
        };
        let mut left = staged;
        while left > 0
            && let moved @ 1.. = self.pass_on(&mut log, stream, stage)?
        {
            left = left.saturating_sub(moved);
        }
        Ok(staged)
    }

    /// The pipe through which output goes to the log. splice(2) holds the lock of its pipe while it waits for the disk, and a
    /// program's write must not wait for that.
    pub fn stage(&self) -> Option<BorrowedFd<'_>> {
        self.stage.as_ref().map(AsFd::as_fd)
    }

    /// Logs what a killed daemon has left in its stage.
    pub fn empty_stage(&self, stage: &OwnedFd) -> io::Result<()> {
        let mut log = lock(&self.log);
        while self.pass_on(&mut log, StreamKind::Stdout, stage)? > 0 {}
        Ok(())
    }

    fn pass_on(&self, log: &mut Option<Log>, stream: StreamKind, pipe: &OwnedFd) -> io::Result<usize> {
        if let Some(moved) = log.as_mut().and_then(|log| log.splice(pipe)) {
            return Ok(moved);
        }
        let mut bytes = Vec::with_capacity(PIECE_BYTES);
        let read = match rustix::io::read(pipe, rustix::buffer::spare_capacity(&mut bytes)) {
            Ok(0) | Err(Errno::AGAIN | Errno::INTR) => return Ok(0),
            read => read?,
        };
        bytes.shrink_to_fit();
        let stream = if stream == StreamKind::Stderr { 2 } else { 1 };
        match log {
            Some(log) => log.append(&bytes),
            None => self.say(Reply::Output { stream, bytes }),
        }
        Ok(read)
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
        let mut log = lock(&self.log);
        let mut state = lock(&self.state);
        if matches!(state.phase, Phase::Open) {
            state.phase = log.take().map_or(Phase::Finishing(last), |_| Phase::Closed);
        }
        self.changed.notify_all();
    }

    /// Drops everything that is queued, and all that comes.
    pub fn close(&self) {
        let mut log = lock(&self.log);
        *log = None;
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

    /// Writes a reply that the caller has not taken, and all that follows it, to a log.
    fn turn_to(&self, mut log: Log, refused: Reply) {
        let (mut place, mut state) = (lock(&self.log), lock(&self.state));
        for reply in [refused].into_iter().chain(state.queue.drain(..)) {
            if let Reply::Output { bytes, .. } = reply {
                log.append(&bytes);
            }
        }
        state.bytes = 0;
        match state.phase {
            Phase::Open => *place = Some(log),
            Phase::Finishing(_) | Phase::Closed => state.phase = Phase::Closed,
        }
        self.changed.notify_all();
    }

    fn empty(&self, mut drain: Box<dyn Drain>, open_log: impl FnOnce() -> io::Result<Log>) -> io::Result<()> {
        let mut has_exited = false;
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
                        return if has_exited { Ok(()) } else { done };
                    }
                    Phase::Closed => return Ok(()),
                }
                state = self.wait(state);
            };
            drop(state);
            let length = output_bytes(&item);
            has_exited |= matches!(item, Reply::Exited(_));
            if !has_exited {
                drain.put(item)?;
            } else if drain.put(item.clone()).is_err() {
                return open_log().map(|log| self.turn_to(log, item));
            }
            let mut state = lock(&self.state);
            state.bytes = state.bytes.saturating_sub(length);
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
