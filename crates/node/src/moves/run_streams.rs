//! The standard streams of runs, as the mover needs them.

use crate::peers::{PeerError, Peers};
use crate::streams::runs::Runs;
use crate::streams::runs::requests::{GetTerminal, InputHere, TerminalIs};
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamRef, TtyState};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

/// What the mover does with the standard streams of runs.
pub trait Streams: Send + Sync {
    /// The run and stream that a descriptor belongs to. `None` if it belongs to no run. The stream is 0, 1 or 2, or 3
    /// for the terminal.
    fn identify(&self, fd: BorrowedFd<'_>) -> Option<(RunId, u8)>;
    /// Opens a stream on this node for a process that arrives.
    fn open(&self, run: RunId, stream: u8) -> io::Result<OwnedFd>;
    /// The run to which the controlling terminal of a process belongs, and the settings of that terminal. `None` if it
    /// is not that of a run.
    fn terminal(&self, pid: Pid) -> io::Result<Option<(RunId, TtyState)>>;
    /// The processes on this node that the terminal of a run signals: the leader of its session, and its foreground
    /// process group.
    fn in_front(&self, run: RunId) -> io::Result<Vec<Pid>>;
    /// Sets the settings of a run's terminal on this node.
    fn set_terminal(&self, run: RunId, state: &TtyState) -> io::Result<()>;
    /// Returns when everything that was written to a stream on this node has reached the run's origin. The writers must
    /// be frozen.
    fn settle(&self, run: RunId, stream: u8) -> io::Result<()>;
    /// Holds back the input of the runs that have this first process, because it is about to be captured.
    fn hold_input(&self, pid: Pid);
    /// Lets the input go to the process again, because it was not moved.
    fn release_input(&self, pid: Pid);
    /// Sends the input after a process that has moved to another node. `streams` are those that it used.
    fn departed(&self, pid: Pid, streams: &[(RunId, u8)], to: Slot);
    /// Tells the origins of its streams that a process has arrived.
    fn arrived(&self, pid: Pid, streams: &[(RunId, u8)]);
}

/// Implements [`Streams`] with the runs and relays of this node.
pub struct RunStreams {
    /// The runs and relays of this node.
    pub runs: Arc<Runs>,
    /// The connections to the origins of other nodes' runs.
    pub peers: Arc<Peers>,
}

impl RunStreams {
    /// Sets the terminal here to the settings that the origin has.
    fn as_at_origin(&self, run: RunId) -> io::Result<()> {
        let state = self.peers.ask(run.origin, &GetTerminal { run });
        match state {
            Ok(Some(state)) => self.runs.set_terminal(run, &state),
            Ok(None) | Err(PeerError::Away(_)) => Ok(()),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Tells the origin in the background that the process is here. Input comes here when the last node has returned
    /// what was not read there.
    fn tell_origin(&self, run: RunId, pid: Pid) {
        let peers = self.peers.clone();
        let tell = move || {
            for _ in 0..TELLINGS {
                match peers.ask(run.origin, &InputHere { run, pid }) {
                    Ok(true) | Err(PeerError::Away(_)) => return,
                    Ok(false) | Err(_) => thread::sleep(TELL_AGAIN_AFTER),
                }
            }
            tracing::warn!(
                "the origin of the run of process {pid}, {}, does not send its input here",
                run.origin
            );
        };
        if let Err(e) = thread::Builder::new().name("run arrived".into()).spawn(tell) {
            tracing::error!("no thread to tell the origin of a run that process {pid} is here: {e}");
        }
    }
}

impl Streams for RunStreams {
    fn identify(&self, fd: BorrowedFd<'_>) -> Option<(RunId, u8)> {
        let stream = self.runs.identify(fd).unwrap_or_else(|e| {
            tracing::warn!("a descriptor could not be looked at: {e}");
            None
        })?;
        Some((stream.run, stream.stream.number()))
    }

    fn open(&self, run: RunId, stream: u8) -> io::Result<OwnedFd> {
        let stream = stream_ref(run, stream)?;
        let is_new = !self.runs.has(stream);
        let near = self.runs.open_remote(stream)?;
        if stream.stream == StreamKind::Tty && is_new {
            // Do this before a process has it as the controlling terminal. Otherwise the process would get a SIGWINCH
            // because the size changes.
            self.as_at_origin(run)?;
        }
        Ok(near)
    }

    fn terminal(&self, pid: Pid) -> io::Result<Option<(RunId, TtyState)>> {
        self.runs.terminal_of(pid)
    }

    fn in_front(&self, run: RunId) -> io::Result<Vec<Pid>> {
        self.runs.in_front(run)
    }

    fn set_terminal(&self, run: RunId, state: &TtyState) -> io::Result<()> {
        self.runs.set_terminal(run, state)
    }

    fn settle(&self, run: RunId, stream: u8) -> io::Result<()> {
        let Some(state) = self.runs.settle(stream_ref(run, stream)?)? else {
            return Ok(());
        };
        match self.peers.ask(run.origin, &TerminalIs { run, state }) {
            Ok(()) | Err(PeerError::Away(_)) => Ok(()),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn hold_input(&self, pid: Pid) {
        for run in self.runs.led_by(pid) {
            if let Err(e) = self.runs.hold_input(run) {
                tracing::warn!("a key that was pressed as process {pid} was captured may be lost: {e}");
            }
        }
    }

    fn release_input(&self, pid: Pid) {
        for run in self.runs.led_by(pid) {
            self.runs.release_input(run);
        }
    }

    fn departed(&self, pid: Pid, streams: &[(RunId, u8)], to: Slot) {
        let used = runs_of(streams);
        for run in self.runs.led_by(pid) {
            // If the process does not use the run's streams any more, others here may do so.
            if !used.contains(&run) {
                self.runs.release_input(run);
            } else if let Err(e) = self.runs.departed(run, to) {
                tracing::warn!("the input of process {pid} follows it late: {e}");
            }
        }
    }

    fn arrived(&self, pid: Pid, streams: &[(RunId, u8)]) {
        for run in runs_of(streams) {
            self.tell_origin(run, pid);
        }
    }
}

fn runs_of(streams: &[(RunId, u8)]) -> BTreeSet<RunId> {
    streams.iter().map(|(run, _)| *run).collect()
}

fn stream_ref(run: RunId, number: u8) -> io::Result<StreamRef> {
    let stream = StreamKind::from_number(number);
    let stream =
        stream.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("a run has no stream {number}")))?;
    Ok(StreamRef { run, stream })
}

/// The pause between attempts to tell the origin that a process is here, and how many attempts are made.
const TELL_AGAIN_AFTER: Duration = Duration::from_millis(100);

const TELLINGS: u32 = 100;
