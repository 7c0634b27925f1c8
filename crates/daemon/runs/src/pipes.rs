//! The pipes of one run at its origin, and the threads that copy between them and the run's caller or log.
//!
//! Programs have the *near* ends, and the daemon has the *far* ends. A process on another node has its near end through
//! a relay, and a terminal through its console. So the kernel tells when a pipe has no user left.

use super::PIECE_BYTES;
use super::outbox::Outbox;
use dunlin_peers::watcher::{Watcher, readiness, reopen};
use dunlin_proto::stream::StreamKind;
use dunlin_sys::mutex::lock;
use rustix::event::PollFlags;
use rustix::fs::{OFlags, fcntl_setfl, fstat};
use rustix::io::{Errno, ioctl_fionread};
use rustix::pipe::{PipeFlags, pipe_with};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};

/// An event that the owner of a run's pipes has to handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum News {
    /// The input has ended. Copies of its writing end must be closed, so that the program sees the end.
    InputEnded,
    /// The run's first process has ended, and no process can write any more.
    Unused,
}

struct Pipe {
    inode: u64,
    /// The far end. After the end of the input it is a near end, by which unread bytes can still be reached.
    end: Arc<OwnedFd>,
    /// A near end that keeps the pipe in use. The outputs have one until the run's first process has ended.
    kept: Option<OwnedFd>,
}

#[derive(Default)]
struct State {
    /// Empty after the pipes were closed.
    pipes: BTreeMap<StreamKind, Pipe>,
    /// Input that has not fitted into its pipe.
    input: VecDeque<u8>,
    has_input_ended: bool,
}

/// The pipes of a run.
pub struct Pipes {
    outbox: Arc<Outbox>,
    state: Mutex<State>,
    /// Whether output is read. Locked from the reading until the output is in the outbox.
    reading: Mutex<bool>,
    outputs_watcher: Watcher,
    input_watcher: Watcher,
}

impl Pipes {
    /// Has no pipe yet.
    pub(super) fn new(outbox: Arc<Outbox>) -> io::Result<Arc<Pipes>> {
        Ok(Arc::new(Pipes {
            outbox,
            state: Mutex::default(),
            reading: Mutex::new(true),
            outputs_watcher: Watcher::new(None::<OwnedFd>)?,
            input_watcher: Watcher::new(None::<OwnedFd>)?,
        }))
    }

    /// Adds a new pipe, and returns its near end.
    pub(super) fn add(&self, stream: StreamKind) -> io::Result<OwnedFd> {
        let (near, far) = match pipe_with(PipeFlags::CLOEXEC)? {
            (reading, writing) if stream == StreamKind::Stdin => (reading, writing),
            (reading, writing) => (writing, reading),
        };
        self.adopt(stream, far).map(|()| near)
    }

    /// Adds a pipe by one of [`Pipes::ends`].
    pub(super) fn adopt(&self, stream: StreamKind, end: OwnedFd) -> io::Result<()> {
        fcntl_setfl(&end, OFlags::NONBLOCK)?;
        match stream {
            StreamKind::Stdin => self.input_watcher.add(&end)?,
            _ => self.outputs_watcher.add(&end)?,
        }
        let pipe = Pipe {
            inode: fstat(&end)?.st_ino,
            kept: Some(near_end(stream, &end)?),
            end: Arc::new(end),
        };
        lock(&self.state).pipes.insert(stream, pipe);
        Ok(())
    }

    /// Starts to copy. All pipes must have been added.
    pub(super) fn start(self: &Arc<Self>, tell: impl Fn(News) + Clone + Send + 'static) -> io::Result<()> {
        let spawn = |name: &str, copy: fn(&Pipes) -> io::Result<()>, news: News| {
            let (pipes, tell) = (self.clone(), tell.clone());
            dunlin_sys::threads::spawn(name, move || {
                if let Err(error) = copy(&pipes) {
                    tracing::warn!(%error, "a pipe of a run has failed");
                }
                tell(news);
            })
        };
        if self.end(StreamKind::Stdin).is_some() {
            spawn("run in", Pipes::write_input, News::InputEnded)?;
        }
        spawn("run out", Pipes::read_outputs, News::Unused).map(drop)
    }

    /// The queue of the run's output.
    pub fn outbox(&self) -> &Arc<Outbox> {
        &self.outbox
    }

    /// What a later daemon needs of each pipe.
    pub(super) fn ends(&self) -> Vec<(StreamKind, Arc<OwnedFd>)> {
        let state = lock(&self.state);
        state
            .pipes
            .iter()
            .map(|(stream, pipe)| (*stream, pipe.end.clone()))
            .collect()
    }

    fn end(&self, stream: StreamKind) -> Option<Arc<OwnedFd>> {
        Some(lock(&self.state).pipes.get(&stream)?.end.clone())
    }

    fn outputs(&self) -> impl Iterator<Item = (StreamKind, Arc<OwnedFd>)> {
        self.ends()
            .into_iter()
            .filter(|(stream, _)| *stream != StreamKind::Stdin)
    }

    /// The inode number of each pipe.
    pub fn inodes(&self) -> Vec<(StreamKind, u64)> {
        let state = lock(&self.state);
        state.pipes.iter().map(|(stream, pipe)| (*stream, pipe.inode)).collect()
    }

    /// Opens another near end, with a description of its own. `None` if the run does not have this pipe, or is over.
    pub fn open(&self, stream: StreamKind) -> io::Result<Option<OwnedFd>> {
        // The lock keeps the run from ending as unused at the same time.
        let state = lock(&self.state);
        state
            .pipes
            .get(&stream)
            .map(|pipe| near_end(stream, &pipe.end))
            .transpose()
    }

    /// Queues input from the run's caller. This never blocks.
    pub fn input(&self, bytes: &[u8]) {
        lock(&self.state).input.extend(bytes);
        self.input_watcher.wake();
    }

    /// Ends the input after what is queued.
    pub fn end_input(&self) {
        lock(&self.state).has_input_ended = true;
        self.input_watcher.wake();
    }

    /// Puts all that has been written into the outbox. This does not wait for the reader of the run's output.
    pub fn drain(&self) {
        let reading = lock(&self.reading);
        for (stream, far) in self.outputs().filter(|_| *reading) {
            let mut left = ioctl_fionread(&far).unwrap_or(0);
            while left > 0
                && let Ok(read @ 1..) = self.outbox.take(stream, &far)
            {
                left = left.saturating_sub(read as u64);
            }
        }
    }

    /// Leaves further output in the pipes, for the next daemon. What was read still goes out.
    pub(super) fn stop(&self) {
        *lock(&self.reading) = false;
        self.outbox.finish(None);
    }

    /// Lets the outputs end with their last user, on any node, because the run's first process has ended.
    pub(super) fn release(&self) {
        let mut state = lock(&self.state);
        let outputs = state
            .pipes
            .iter_mut()
            .filter(|(stream, _)| **stream != StreamKind::Stdin);
        let kept: Vec<_> = outputs.map(|(_, pipe)| pipe.kept.take()).collect();
        // Closing waits for the lock of the pipe, which a program may hold.
        drop((state, kept));
    }

    /// Closes the far ends. Writers then get SIGPIPE, readers see the end, and a terminal hangs up.
    pub(super) fn close(&self) {
        let pipes = std::mem::take(&mut lock(&self.state).pipes);
        drop(pipes);
        self.outputs_watcher.wake();
        self.input_watcher.wake();
    }

    /// Returns when no process can write any more.
    fn read_outputs(&self) -> io::Result<()> {
        loop {
            self.outbox.wait_for_room();
            let reading = lock(&self.reading);
            let reads = self
                .outputs()
                .filter(|_| *reading)
                .map(|(stream, far)| self.outbox.take(stream, &far));
            let read: usize = reads.sum::<io::Result<usize>>()?;
            drop(reading);
            if read > 0 {
                continue;
            }
            let mut state = lock(&self.state);
            let is_over = |pipe: &Pipe| readiness(&pipe.end).is_ok_and(|ready| ready == PollFlags::HUP);
            if state
                .pipes
                .iter()
                .all(|(stream, pipe)| *stream == StreamKind::Stdin || is_over(pipe))
            {
                state.pipes.retain(|stream, _| *stream == StreamKind::Stdin);
                return Ok(());
            }
            drop(state);
            self.outputs_watcher.wait(None);
        }
    }

    /// Returns when the input has ended, and the daemon has closed its writing end.
    fn write_input(&self) -> io::Result<()> {
        while let Some(far) = self.end(StreamKind::Stdin) {
            let mut state = lock(&self.state);
            if state.input.is_empty() && state.has_input_ended {
                if let Some(pipe) = state.pipes.get_mut(&StreamKind::Stdin) {
                    pipe.end = pipe.kept.take().map_or(far.clone(), Arc::new);
                }
                drop(state);
                break;
            }
            let front = state.input.as_slices().0;
            let piece = front[..front.len().min(PIECE_BYTES)].to_vec();
            drop(state);
            match (!piece.is_empty()).then(|| rustix::io::write(&far, &piece)) {
                Some(Ok(written)) => {
                    lock(&self.state).input.drain(..written);
                    self.outbox.input_taken(written);
                }
                None | Some(Err(Errno::AGAIN | Errno::PIPE)) => _ = self.input_watcher.wait(None),
                Some(Err(error)) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Opens a blocking near end by any end of the same pipe.
fn near_end(stream: StreamKind, end: impl AsFd) -> io::Result<OwnedFd> {
    let access = match stream {
        StreamKind::Stdin => OFlags::RDONLY,
        _ => OFlags::WRONLY,
    };
    reopen(end, access)
}
