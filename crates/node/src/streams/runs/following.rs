//! What a move needs of runs: it recognises their streams among descriptors, opens them on the new node, and sends
//! input after its program.
//!
//! At the origin of a run, its own pipes and terminal are used. On any other node, those of a relay are.

use crate::streams::port::{Identity, Port};
use crate::streams::relay::Relay;
use crate::streams::runs::record::RelayRecord;
use crate::streams::runs::{RelayDial, Runs, gone};
use crate::streams::terminal;
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamOpen, StreamRef, TtyState};
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

impl Runs {
    /// The run and stream that a descriptor belongs to. `None` if it belongs to no run.
    pub fn identify(&self, fd: BorrowedFd<'_>) -> io::Result<Option<StreamRef>> {
        let Some(identity) = Identity::of(fd)? else {
            return Ok(None);
        };
        let state = lock(&self.state);
        let local = state.runs.values().find_map(|r| {
            let stream = r.streams.identify(identity)?;
            Some(StreamRef { run: r.id, stream })
        });
        let remote = || {
            state
                .relays
                .values()
                .find(|r| r.port().identity() == identity)
                .map(|r| r.stream())
        };
        Ok(local.or_else(remote))
    }

    /// Opens a stream for a process that arrives: the run's own pipe or terminal at its origin, else that of a relay.
    /// Its open file description is new, and the mover has to set flags and position. If the stream has ended at its
    /// origin, the other end of the descriptor is closed.
    pub fn open_remote(&self, stream: StreamRef) -> io::Result<OwnedFd> {
        if stream.run.origin == self.own {
            let run = self.run_of(stream)?;
            return match run.and_then(|r| r.streams.port(stream.stream)) {
                Some(port) => port.near(),
                None => self.open_ended(stream.stream),
            };
        }
        if let Some(relay) = self.relay(|r| r.stream() == stream)
            && let Some(near) = relay.near()?
        {
            return Ok(near);
        }
        let far = if stream.stream == StreamKind::Tty {
            Some((self.terminal)()?)
        } else {
            None
        };
        let (relay, near) = self.start_relay(stream, far)?;
        // Wait before the process leaves its old node. Otherwise nobody might use the stream for a moment, and it would
        // end.
        relay.await_origin();
        let Some(far) = relay.port().far() else {
            return self.open_ended(stream.stream);
        };
        self.relay_records
            .keep(relay.id(), &RelayRecord { stream }, &[far.as_fd()])?;
        Ok(near)
    }

    /// Opens a stream that has ended, because the run's caller has gone or its daemon was replaced twice: an input at
    /// its end, an output without a reader, or a terminal that was hung up.
    fn open_ended(&self, stream: StreamKind) -> io::Result<OwnedFd> {
        let (read, write) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
        match stream {
            StreamKind::Stdin => Ok(read),
            StreamKind::Stdout | StreamKind::Stderr => Ok(write),
            StreamKind::Tty => terminal::slave((self.terminal)()?.as_fd()),
        }
    }

    pub(crate) fn start_relay(&self, stream: StreamRef, far: Option<OwnedFd>) -> io::Result<(Arc<Relay>, OwnedFd)> {
        let dial = Arc::new(RelayDial(self.myself.clone()));
        let (relay, near) = Relay::start(stream, dunlin_sys::random(), far, dial)?;
        lock(&self.state).relays.insert(relay.id(), relay.clone());
        Ok((relay, near))
    }

    /// Returns when everything that was written to the stream on this node is in the run's output. The writers must be
    /// frozen. For a terminal, returns its settings.
    pub fn settle(&self, stream: StreamRef) -> io::Result<Option<TtyState>> {
        let port = if stream.run.origin == self.own {
            let run = self.run(stream.run);
            let Some(port) = run.and_then(|r| r.streams.port(stream.stream)) else {
                return Ok(None);
            };
            port.drain();
            port
        } else {
            let relay = self.relay(|r| r.stream() == stream).ok_or_else(|| gone(stream))?;
            relay.settle()?;
            relay.port().clone()
        };
        match (stream.stream, port.identity()) {
            (StreamKind::Tty, Identity::Terminal(_, number)) => {
                let master = port.far().ok_or_else(|| gone(stream))?;
                let foreground = self.proc.foreground_group(number)?;
                Ok(Some(TtyState {
                    foreground,
                    ..terminal::state(&master)?
                }))
            }
            (StreamKind::Tty | StreamKind::Stdin | StreamKind::Stdout | StreamKind::Stderr, _) => Ok(None),
        }
    }

    /// Waits until everything that processes here have written to runs of other nodes has arrived. Call it before the
    /// end of a process is reported.
    pub fn settle_relays(&self) {
        self.settle_those(|_| true);
    }

    pub(super) fn settle_those(&self, which: impl Fn(&Relay) -> bool) {
        let relays: Vec<_> = lock(&self.state)
            .relays
            .values()
            .filter(|r| which(r))
            .cloned()
            .collect();
        for relay in relays {
            if let Err(e) = relay.settle() {
                tracing::warn!("the output of a run may be late: {e}");
            }
        }
    }

    /// The runs that have this first process, and whose input comes to this node.
    pub fn led_by(&self, pid: Pid) -> BTreeSet<RunId> {
        let state = lock(&self.state);
        let own = state
            .runs
            .values()
            .filter(|run| run.pid() == Some(pid))
            .map(|run| run.id);
        let relays = state.relays.values().filter(|relay| relay.top() == Some(pid));
        own.chain(relays.map(|relay| relay.stream().run)).collect()
    }

    /// Holds back the input of a run, because its first process is about to be captured here. After the capture, a key
    /// like Ctrl-C would act on a copy that does not run any more.
    pub fn hold_input(&self, run: RunId) -> io::Result<()> {
        self.input_port(run).map_or(Ok(()), |port| port.hold_input())
    }

    /// Lets the input go to the program again, because it was not moved.
    pub fn release_input(&self, run: RunId) {
        if let Some(port) = self.input_port(run) {
            port.release_input();
        }
    }

    fn input_port(&self, run: RunId) -> Option<Arc<Port>> {
        match run.origin == self.own {
            true => self.run(run)?.streams.input_port(),
            false => self
                .relay(|r| r.stream().run == run && r.stream().stream.takes_input())
                .map(|r| r.port().clone()),
        }
    }

    /// Sends the input after the run's first process, which has moved from this node to `to`.
    pub fn departed(&self, run: RunId, to: Slot) -> io::Result<()> {
        if run.origin == self.own {
            return self.run(run).map_or(Ok(()), |r| r.streams.leave_here(to));
        }
        match self.relay(|r| r.stream().run == run && r.stream().stream.takes_input()) {
            Some(relay) => relay.leave(to),
            None => Ok(()),
        }
    }

    /// The pipes and terminals here that carry streams of other nodes' runs, each with the run's origin.
    pub fn relayed(&self) -> Vec<(Identity, Slot)> {
        let state = lock(&self.state);
        let relays = state.relays.values();
        relays.map(|r| (r.port().identity(), r.stream().run.origin)).collect()
    }

    /// Whether this stream is open on this node.
    pub fn has(&self, stream: StreamRef) -> bool {
        stream.run.origin == self.own || self.relay(|r| r.stream() == stream).is_some()
    }

    /// The run to which the controlling terminal of a process belongs, and the settings of that terminal. `None` if it
    /// has none, or not that of a run.
    pub fn terminal_of(&self, pid: Pid) -> io::Result<Option<(RunId, TtyState)>> {
        let Some((number, foreground)) = self.proc.terminal(pid)? else {
            return Ok(None);
        };
        let is_it = |port: &Port| matches!(port.identity(), Identity::Terminal(_, it) if it == number);
        let state = lock(&self.state);
        let own = || {
            let mut runs = state.runs.values();
            runs.find_map(|run| Some((run.id, run.streams.port(StreamKind::Tty).filter(|port| is_it(port))?)))
        };
        let relayed = || {
            let relay = state.relays.values().find(|relay| is_it(relay.port()))?;
            Some((relay.stream().run, relay.port().clone()))
        };
        let Some((run, port)) = own().or_else(relayed) else {
            return Ok(None);
        };
        drop(state);
        let Some(master) = port.far() else { return Ok(None) };
        let state = TtyState {
            foreground: Some(foreground).filter(|group| *group > 0),
            ..terminal::state(&master)?
        };
        Ok(Some((run, state)))
    }

    /// The processes on this node that a run's terminal signals: the leader of its session, and its foreground process
    /// group.
    pub fn in_front(&self, run: RunId) -> io::Result<Vec<Pid>> {
        match self.terminal_port(run).map(|port| port.identity()) {
            Some(Identity::Terminal(_, number)) => self.proc.in_front(number),
            _ => Ok(Vec::new()),
        }
    }

    fn terminal_port(&self, run: RunId) -> Option<Arc<Port>> {
        let stream = StreamRef {
            run,
            stream: StreamKind::Tty,
        };
        match run.origin == self.own {
            true => self.run(run)?.streams.port(StreamKind::Tty),
            false => self.relay(|r| r.stream() == stream).map(|r| r.port().clone()),
        }
    }

    /// Sets the settings of a run's terminal on this node.
    pub fn set_terminal(&self, run: RunId, state: &TtyState) -> io::Result<()> {
        let stream = StreamRef {
            run,
            stream: StreamKind::Tty,
        };
        let master = self
            .terminal_port(run)
            .and_then(|p| p.far())
            .ok_or_else(|| gone(stream))?;
        terminal::set_state(&master, state)
    }

    /// At a run's origin: the settings of its terminal on the node that used it last.
    pub fn terminal(&self, run: RunId) -> Option<TtyState> {
        let streams = self.run(run)?.streams.clone();
        let here = || terminal::state(streams.port(StreamKind::Tty)?.far()?).ok();
        streams.tty().or_else(here)
    }

    /// At a run's origin: stores the settings of its terminal from another node.
    pub fn terminal_is(&self, run: RunId, state: TtyState) {
        if let Some(run) = self.run(run) {
            run.streams.set_tty(state);
        }
    }

    /// The run's first process, which its input follows. `None` if it is not known here.
    pub fn top(&self, run: RunId) -> Option<Pid> {
        if run.origin == self.own {
            return self.run(run)?.pid();
        }
        self.relay(|r| r.stream().run == run && r.top().is_some())?.top()
    }

    /// At a run's origin: sends the input to `node` if `pid`, which runs there, is the run's first process. Returns
    /// `false` if unread input must first come back from another node.
    pub fn is_at(&self, run: RunId, pid: Pid, node: Slot) -> bool {
        self.run(run)
            .is_none_or(|r| r.pid() != Some(pid) || r.streams.is_at(node))
    }

    /// Serves the connection of another node's relay until it ends.
    pub fn serve(&self, from: Slot, open: StreamOpen, mut stream: Channel) -> io::Result<()> {
        match self.run_of(open.stream)? {
            Some(run) => run.streams.serve(from, open, stream),
            None => dunlin_proto::frame::write(&mut stream, &dunlin_proto::stream::StreamFrame::Close),
        }
    }
}
