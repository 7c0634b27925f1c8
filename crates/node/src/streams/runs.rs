//! The runs of this node, which are programs started by `dunlin run`, and the relays for streams of other nodes' runs.
//!
//! PID 1 of the nest has a copy of the daemon's end of every stream. So programs get no SIGPIPE when a daemon dies, and
//! the next daemon restores the streams. A run whose caller was lost with the daemon goes on, and its output goes to a
//! log.
//!
//! The caller is told of the end of the run's first process after everything that this process wrote. The streams stay
//! open for as long as any process uses them.
//!
//! A move calls [`Runs::identify`] for each descriptor at the source, and [`Runs::open_remote`] at the destination. At
//! the source it calls [`Runs::settle`] for each stream after its writers are frozen, and after the commit
//! [`Runs::departed`] if the run's first process has moved. The origin stores the settings of a terminal in the
//! meantime.

mod background;
mod following;
mod record;
pub mod requests;
mod restoring;
mod revival;
#[cfg(test)]
mod tests;

use crate::processes::NestProc;
use crate::streams::logs::Logs;
use crate::streams::origin::{News, Streams};
use crate::streams::outbox::{Drain, Outbox};
use crate::streams::relay::{Dial, Relay};
use crate::streams::terminal;
use background::Background;
use dunlin_nest::Shelf;
use dunlin_nest::store::Store;
use dunlin_proto::control::{ExitStatus, Reply, WindowSize};
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamOpen, StreamRef};
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use record::{RelayRecord, RunRecord, Sort, run_key};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

pub use revival::NestMark;

/// What the standard streams of a run are connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wiring {
    /// Three pipes.
    Pipes,
    /// A terminal of this size.
    Terminal(WindowSize),
    /// `/dev/null` for input, and one pipe for both outputs, which go to a log.
    Detached,
}

/// The owner of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

/// A run at its origin.
pub struct Run {
    id: RunId,
    pid: Arc<OnceLock<Pid>>,
    owner: Owner,
    sort: Sort,
    streams: Arc<Streams>,
    abandoned: AtomicBool,
    /// The first process has ended. Others may still use the streams.
    ended: AtomicBool,
    /// Whether the nest may have a record of this run. `false` forbids new ones.
    recorded: Mutex<bool>,
}

impl Run {
    /// The PID of the first process. `None` before it is started.
    pub fn pid(&self) -> Option<Pid> {
        self.pid.get().copied()
    }

    /// The user and group that the program runs as.
    pub fn owner(&self) -> Owner {
        self.owner
    }

    /// Whether the run has a terminal.
    pub fn has_terminal(&self) -> bool {
        self.sort == Sort::Terminal
    }

    /// The run's streams.
    pub fn streams(&self) -> &Arc<Streams> {
        &self.streams
    }
}

#[derive(Default)]
struct State {
    runs: BTreeMap<u64, Arc<Run>>,
    relays: BTreeMap<u64, Arc<Relay>>,
}

/// Makes a new terminal in the nest and returns its master.
pub type OpenTerminal = Box<dyn Fn() -> io::Result<OwnedFd> + Send + Sync>;

/// All runs and relays of a node.
pub struct Runs {
    own: Slot,
    mark: NestMark,
    /// Held while a run of an earlier nest is revived, so that its relays find the same one.
    reviving: Mutex<()>,
    kept: Shelf<RunRecord>,
    relay_records: Shelf<RelayRecord>,
    /// Makes a new terminal in the nest and returns its master.
    terminal: OpenTerminal,
    dial: Box<dyn Fn(StreamOpen) -> Result<Channel, crate::peers::PeerError> + Send + Sync>,
    logs: Arc<Logs>,
    proc: NestProc,
    state: Mutex<State>,
    myself: Weak<Runs>,
}

impl Runs {
    /// Makes an empty registry. `dial` connects a stream to its run's origin.
    pub fn new(
        own: Slot,
        mark: NestMark,
        store: Arc<dyn Store>,
        terminal: OpenTerminal,
        logs: Arc<Logs>,
        proc: NestProc,
        dial: impl Fn(StreamOpen) -> Result<Channel, crate::peers::PeerError> + Send + Sync + 'static,
    ) -> Arc<Runs> {
        let (dial, state) = (Box::new(dial), Mutex::default());
        Arc::new_cyclic(|myself| Runs {
            own,
            mark,
            reviving: Mutex::default(),
            kept: Shelf::of(store.clone()),
            relay_records: Shelf::of(store),
            terminal,
            dial,
            logs,
            proc,
            state,
            myself: myself.clone(),
        })
    }

    /// The number of runs of a user.
    pub fn count_of(&self, uid: u32) -> usize {
        lock(&self.state)
            .runs
            .values()
            .filter(|run| run.owner.uid == uid)
            .count()
    }

    /// Whether the run's first process runs and its caller is there.
    pub fn is_live(&self, run: &Run) -> bool {
        let is_over = run.abandoned.load(Ordering::Acquire) || run.ended.load(Ordering::Acquire);
        !is_over && lock(&self.state).runs.contains_key(&run.id.nonce)
    }

    /// Makes the streams of a run, and calls `spawn` with descriptors 0, 1 and 2 to start the program.
    ///
    /// `drain` gets the news of the start, and then the output. The output of a detached run goes to its log instead.
    /// `lost` is called if the drain fails. After an error, the program was not started.
    pub fn start<E: From<io::Error>>(
        &self,
        owner: Owner,
        wiring: Wiring,
        drain: Option<Box<dyn Drain>>,
        lost: impl FnOnce() + Send + 'static,
        spawn: impl FnOnce([OwnedFd; 3]) -> Result<Pid, E>,
    ) -> Result<Arc<Run>, E> {
        let id = RunId {
            origin: self.own,
            nonce: self.mark.put_on(dunlin_sys::random()),
        };
        let log = if wiring == Wiring::Detached {
            Some(self.logs.create(id.nonce, owner.uid, owner.gid)?)
        } else {
            None
        };
        let is_logged = log.is_some();
        let pid = Arc::new(OnceLock::new());
        let drain = match (log, drain) {
            (Some(log), _) => Box::new(log) as Box<dyn Drain>,
            (None, Some(drain)) => Box::new(Background::new(drain, self.logs.clone(), id, pid.clone(), owner)),
            (None, None) => return Err(io::Error::other("a run that is not detached needs a caller").into()),
        };
        let streams = self.streams(id, Outbox::start(drain, lost)?);
        let sort = match wiring {
            Wiring::Pipes => Sort::Pipes,
            Wiring::Terminal(_) => Sort::Terminal,
            Wiring::Detached => Sort::Detached,
        };
        let run = Arc::new(Run {
            id,
            pid,
            owner,
            sort,
            streams,
            abandoned: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            recorded: Mutex::new(true),
        });
        lock(&self.state).runs.insert(id.nonce, run.clone());
        let started = self.wire(&run, wiring).map_err(E::from).and_then(spawn);
        match started {
            Ok(pid) => {
                assert!(run.pid.set(pid).is_ok(), "a run is started once");
                run.streams.set_top(pid);
                // The program runs, so an error from now on must not make the start fail.
                let named = if is_logged {
                    self.logs.name(id.nonce, pid)
                } else {
                    Ok(())
                };
                if let Err(e) = named.and_then(|()| self.keep(&run)) {
                    tracing::warn!("run {pid} will not survive this daemon: {e}");
                }
                let started = (wiring != Wiring::Detached).then_some(Reply::Started { pid });
                run.streams.outbox().release(started);
                Ok(run)
            }
            Err(e) => {
                self.logs.discard(id.nonce);
                self.end(&run, None);
                Err(e)
            }
        }
    }

    /// Makes the descriptors 0, 1 and 2 of the program.
    fn wire(&self, run: &Arc<Run>, wiring: Wiring) -> io::Result<[OwnedFd; 3]> {
        let streams = &run.streams;
        match wiring {
            Wiring::Pipes => Ok([
                streams.add_pipe(StreamKind::Stdin)?,
                streams.add_pipe(StreamKind::Stdout)?,
                streams.add_pipe(StreamKind::Stderr)?,
            ]),
            Wiring::Detached => {
                let out = streams.add_pipe(StreamKind::Stdout)?;
                Ok([std::fs::File::open("/dev/null")?.into(), out.try_clone()?, out])
            }
            Wiring::Terminal(size) => {
                let master = (self.terminal)()?;
                terminal::resize(&master, size)?;
                let slave = terminal::slave(master.as_fd())?;
                std::os::unix::fs::fchown(&slave, Some(run.owner.uid), None)?;
                streams.adopt(StreamKind::Tty, master)?;
                Ok([slave.try_clone()?, slave.try_clone()?, slave])
            }
        }
    }

    /// The run whose first process this is, if that has not ended.
    pub fn of(&self, pid: Pid) -> Option<Arc<Run>> {
        let is_it = |r: &&Arc<Run>| r.pid() == Some(pid) && !r.ended.load(Ordering::Acquire);
        lock(&self.state).runs.values().find(is_it).cloned()
    }

    /// Tells the caller that the run's first process has ended, after everything that it wrote. The run is over when no
    /// process uses its streams.
    pub fn ended(&self, pid: Pid, status: ExitStatus) {
        let Some(run) = self.of(pid) else { return };
        run.streams.drain();
        if run.ended.swap(true, Ordering::AcqRel) {
            return;
        }
        run.streams.outbox().say(Reply::Exited(status));
        run.streams.end_input();
        if let Err(e) = self.keep(&run) {
            tracing::warn!("what run {pid} left in the background will not survive this daemon: {e}");
        }
        run.streams.release();
    }

    /// Closes the streams of a run, because its caller has gone. The run exists until its first process ends.
    pub fn abandon(&self, run: &Run) {
        run.abandoned.store(true, Ordering::Release);
        run.streams.outbox().close();
        run.streams.close();
        self.unrecord(run);
        if run.ended.load(Ordering::Acquire) {
            self.end(run, None);
        }
    }

    fn end(&self, run: &Run, last: Option<Reply>) {
        run.streams.close();
        lock(&self.state).runs.remove(&run.id.nonce);
        self.unrecord(run);
        run.streams.outbox().finish(last);
    }

    fn unrecord(&self, run: &Run) {
        let mut recorded = lock(&run.recorded);
        if std::mem::take(&mut *recorded) {
            forgotten(self.kept.forget(run_key(run.id)));
        }
    }

    fn run(&self, id: RunId) -> Option<Arc<Run>> {
        lock(&self.state).runs.get(&id.nonce).filter(|r| r.id == id).cloned()
    }

    /// Stores the run and the daemon's ends of its streams in the nest. It is called again when the input has ended,
    /// because a stored writing end would hide that from the program.
    fn keep(&self, run: &Run) -> io::Result<()> {
        let Some(pid) = run.pid() else { return Ok(()) };
        let recorded = lock(&run.recorded);
        if !*recorded {
            return Ok(());
        }
        let all = [
            StreamKind::Stdin,
            StreamKind::Stdout,
            StreamKind::Stderr,
            StreamKind::Tty,
        ];
        let ends = all.iter().filter_map(|s| Some((*s, run.streams.port(*s)?.far()?)));
        let (streams, fds): (Vec<_>, Vec<_>) = ends.unzip();
        let fds: Vec<_> = fds.iter().map(|fd| fd.as_fd()).collect();
        let record = RunRecord {
            pid,
            ended: run.ended.load(Ordering::Acquire),
            uid: run.owner.uid,
            gid: run.owner.gid,
            sort: run.sort,
            streams,
        };
        self.kept.keep(run_key(run.id), &record, &fds)
    }

    fn streams(&self, id: RunId, outbox: Arc<Outbox>) -> Arc<Streams> {
        let runs = self.myself.clone();
        Streams::new(id, outbox, move |news| {
            let Some(runs) = runs.upgrade() else { return };
            let Some(run) = runs.run(id) else { return };
            match news {
                News::InputEnded => {
                    if let Err(e) = runs.keep(&run) {
                        tracing::warn!("the end of a run's input may not be seen: {e}");
                    }
                }
                News::Unused => runs.end(&run, Some(Reply::Done)),
            }
        })
    }

    fn relay(&self, which: impl Fn(&Relay) -> bool) -> Option<Arc<Relay>> {
        lock(&self.state)
            .relays
            .values()
            .find(|r| !r.is_closed() && which(r))
            .cloned()
    }

    /// Waits until the output of all ended runs has gone out, at most for `within`.
    pub fn finish(&self, within: Duration) {
        let runs: Vec<_> = lock(&self.state).runs.values().cloned().collect();
        let deadline = std::time::Instant::now() + within;
        for run in runs {
            run.streams
                .outbox()
                .wait_closed(deadline.saturating_duration_since(std::time::Instant::now()));
        }
    }
}

/// Connects relays to the origins of their runs.
struct RelayDial(Weak<Runs>);

impl Dial for RelayDial {
    fn dial(&self, open: StreamOpen) -> Result<Channel, crate::peers::PeerError> {
        match self.0.upgrade() {
            Some(runs) => (runs.dial)(open),
            None => Err(crate::peers::PeerError::Unknown(open.stream.run.origin)),
        }
    }

    fn input_ended(&self, relay: u64) {
        if let Some(runs) = self.0.upgrade() {
            forgotten(runs.relay_records.forget(relay));
        }
    }

    fn over(&self, _: StreamRef, relay: u64) {
        if let Some(runs) = self.0.upgrade() {
            lock(&runs.state).relays.remove(&relay);
            forgotten(runs.relay_records.forget(relay));
        }
    }
}

fn gone(stream: StreamRef) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("{:?} of a run that is over", stream.stream),
    )
}

fn forgotten(done: io::Result<()>) {
    if let Err(e) = done {
        tracing::warn!("what the nest keeps of a run stays: {e}");
    }
}
