//! Finds, signals and logs programs, wherever they have moved. [`locator`] finds a process, [`signals`] reaches it, and
//! [`catalog`] and [`names`] know the programs that `dunlin run` has started, the *runs*. [`ending`] ends one as a whole.
//!
//! [`Runs`] has those that were started on this node, which makes it their *origin*.
//!
//! Init has a copy of the daemon's end of every pipe. So programs get no SIGPIPE when a daemon dies, and the next daemon
//! restores the pipes. A run whose caller was lost with the daemon goes on, and its output goes to a log.
//!
//! The caller is told of the end of the run's first process after everything that this process wrote. The pipes stay
//! open for as long as any process uses them. `relays::streams` brings them to other nodes.

pub mod catalog;
pub mod consoles;
pub mod ending;
mod forgetting;
mod lifecycle;
pub mod locator;
pub mod logs;
mod names;
pub mod outbox;
mod pipes;
mod record;
mod restoring;
mod revival;
pub mod signals;
#[cfg(test)]
mod tests;

use consoles::{Consoles, idle_pipe};
use dunlin_nest::Shelf;
use dunlin_nest::store::Store;
use dunlin_peers::failure::log;
use dunlin_process::relaying::Inode;
use dunlin_process::terminal;
use dunlin_proto::control::{ExitStatus, Reply, WindowSize};
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamRef};
use dunlin_sys::mutex::lock;
use dunlin_sys::stall::{StallError, Subject, Task};
use logs::{Logs, Piece};
use outbox::{Drain, Outbox};
use pipes::{News, Pipes};
use record::{RunRecord, Sort, run_key};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

pub use lifecycle::RunsSubsystem;
pub use revival::NestMark;

/// The size limit of one piece of a stream.
pub const PIECE_BYTES: usize = 64 << 10;
/// What a program has left in the background can hold the lock of its pipes.
const END_RUN: Task = Task::within("end of run", Duration::from_secs(2));

/// What the standard streams of a run are connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wiring {
    /// Three pipes.
    Pipes,
    /// A terminal of this size.
    Terminal(WindowSize),
    /// One pipe for all output, which goes to a log. The program has a terminal of this size, or `/dev/null` for input.
    Detached(Option<WindowSize>),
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
    /// Otherwise its output goes to a log.
    has_caller: bool,
    /// See [`RunRecord::fostered`].
    fostered: Option<(Slot, u64)>,
    pipes: Arc<Pipes>,
    abandoned: AtomicBool,
    /// The first process has ended. Others may still use the streams.
    ended: AtomicBool,
    /// Whether the nest may have a record of this run. `false` forbids new ones.
    recorded: Mutex<bool>,
}

impl Run {
    /// Its name in the cluster.
    pub fn id(&self) -> RunId {
        self.id
    }

    /// The PID of the first process. `None` before it is started.
    pub fn pid(&self) -> Option<Pid> {
        self.pid.get().copied()
    }

    /// The user and group that the program runs as.
    pub fn owner(&self) -> Owner {
        self.owner
    }

    /// Whether the run has a terminal for its caller.
    pub fn has_terminal(&self) -> bool {
        self.sort == Sort::Terminal
    }

    /// Whether it was started with `-d`.
    pub fn is_detached(&self) -> bool {
        self.sort == Sort::Detached
    }

    /// The run's pipes.
    pub fn pipes(&self) -> &Pipes {
        &self.pipes
    }
}

/// All runs of a node.
pub struct Runs {
    own: Slot,
    mark: NestMark,
    /// Held while a run of an earlier nest is revived, so that its relays find the same one.
    reviving: Mutex<()>,
    kept: Shelf<RunRecord>,
    consoles: Arc<Consoles>,
    logs: Arc<Logs>,
    runs: Mutex<BTreeMap<u64, Arc<Run>>>,
    myself: Weak<Runs>,
}

impl Runs {
    /// Makes an empty registry.
    pub fn new(
        own: Slot,
        mark: NestMark,
        store: Arc<dyn Store>,
        consoles: Arc<Consoles>,
        logs: Arc<Logs>,
    ) -> Arc<Runs> {
        Arc::new_cyclic(|myself| Runs {
            own,
            mark,
            reviving: Mutex::default(),
            kept: Shelf::of(store),
            consoles,
            logs,
            runs: Mutex::default(),
            myself: myself.clone(),
        })
    }

    /// The number of runs of a user.
    pub fn count_of(&self, uid: u32) -> usize {
        lock(&self.runs).values().filter(|run| run.owner.uid == uid).count()
    }

    /// Whether the run's first process runs and its caller is there.
    pub fn is_live(&self, run: &Run) -> bool {
        let is_over = run.abandoned.load(Ordering::Acquire) || run.ended.load(Ordering::Acquire);
        !is_over && lock(&self.runs).contains_key(&run.id.nonce)
    }

    /// An id for [`Runs::start`].
    pub fn new_id(&self) -> RunId {
        RunId {
            origin: self.own,
            nonce: self.mark.put_on(dunlin_sys::random()),
        }
    }

    /// Makes the streams of a run, and calls `spawn` with descriptors 0, 1 and 2 to start the program.
    ///
    /// `drain` gets the news of the start, and then the output. The output of a detached run goes to its log instead.
    /// `lost` is called if the drain fails. After an error, the program was not started.
    pub fn start<E: From<io::Error>>(
        &self,
        id: RunId,
        owner: Owner,
        wiring: Wiring,
        drain: Option<Box<dyn Drain>>,
        lost: impl FnOnce() + Send + 'static,
        spawn: impl FnOnce([OwnedFd; 3]) -> Result<Pid, E>,
    ) -> Result<Arc<Run>, E> {
        let log = if matches!(wiring, Wiring::Detached(_)) {
            Some(self.logs.create(id.nonce, owner.uid, owner.gid)?)
        } else {
            None
        };
        let is_logged = log.is_some();
        let pid = Arc::new(OnceLock::new());
        let (logs, started) = (self.logs.clone(), pid.clone());
        let open_log = move || {
            let (pid, nonce, since_ms) = (*started.get().ok_or(io::ErrorKind::NotFound)?, id.nonce, 0);
            logs.resume(Piece { pid, nonce, since_ms }, owner.uid)
        };
        let outbox = match (log, drain) {
            (Some(log), _) => Outbox::of_log(log)?,
            (None, Some(drain)) => Outbox::start(drain, open_log, lost)?,
            (None, None) => return Err(io::Error::other("a run that is not detached needs a caller").into()),
        };
        let pipes = Pipes::new(outbox)?;
        let sort = match wiring {
            Wiring::Pipes => Sort::Pipes,
            Wiring::Terminal(_) => Sort::Terminal,
            Wiring::Detached(_) => Sort::Detached,
        };
        let run = Arc::new(Run {
            id,
            pid,
            owner,
            sort,
            has_caller: !is_logged,
            fostered: None,
            pipes,
            abandoned: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            recorded: Mutex::new(true),
        });
        lock(&self.runs).insert(id.nonce, run.clone());
        let wired = self
            .wire(&run, wiring)
            .and_then(|stdio| self.copy(&run).map(|()| stdio));
        match wired.map_err(E::from).and_then(spawn) {
            Ok(pid) => {
                assert!(run.pid.set(pid).is_ok(), "a run is started once");
                // The program runs, so an error from now on must not make the start fail.
                let named = if is_logged {
                    self.logs.name(id.nonce, pid)
                } else {
                    Ok(())
                };
                let named = named.and(self.consoles.of(id).map_or(Ok(()), |console| console.set_first(pid)));
                if let Err(e) = named.and_then(|()| self.keep(&run)) {
                    tracing::warn!("run {pid} will not survive this daemon: {e}");
                }
                let started = (!is_logged).then_some(Reply::Started { pid });
                run.pipes.outbox().release(started);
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
        let pipes = &run.pipes;
        // Only the owner of a pipe can open it again, as by /dev/stdout.
        let owned = |stream: StreamKind| -> io::Result<OwnedFd> {
            let near = pipes.add(stream)?;
            std::os::unix::fs::fchown(&near, Some(run.owner.uid), Some(run.owner.gid))?;
            Ok(near)
        };
        match wiring {
            Wiring::Pipes => Ok([
                owned(StreamKind::Stdin)?,
                owned(StreamKind::Stdout)?,
                owned(StreamKind::Stderr)?,
            ]),
            Wiring::Detached(None) => {
                let out = owned(StreamKind::Stdout)?;
                Ok([std::fs::File::open("/dev/null")?.into(), out.try_clone()?, out])
            }
            Wiring::Terminal(size) | Wiring::Detached(Some(size)) => {
                let (master, slave) = self.consoles.new_terminal(run.owner.uid)?;
                terminal::resize(&master, size)?;
                if run.is_detached() {
                    self.consoles.add(
                        run.id,
                        None,
                        [master, pipes.add(StreamKind::Stdout)?],
                        Some(idle_pipe()?),
                    )?;
                } else {
                    self.add_console(run.id, pipes, master)?;
                }
                Ok([slave.try_clone()?, slave.try_clone()?, slave])
            }
        }
    }

    /// Gives a run the two pipes of a terminal, and a console that reads the keys.
    fn add_console(&self, run: RunId, pipes: &Pipes, master: OwnedFd) -> io::Result<()> {
        let (keys, screen) = (pipes.add(StreamKind::Stdin)?, pipes.add(StreamKind::Stdout)?);
        self.consoles.add(run, None, [master, screen], Some(keys)).map(drop)
    }

    /// The pipe of a run here that has this inode number.
    pub fn stream_of(&self, inode: u64) -> Option<StreamRef> {
        lock(&self.runs).values().find_map(|run| {
            let (stream, _) = run.pipes.inodes().into_iter().find(|(_, its)| *its == inode)?;
            Some(StreamRef { run: run.id, stream })
        })
    }

    /// The same for the pipe of a program, whose user may have made it with the number of another user's.
    pub fn stream_of_pipe(&self, pipe: Inode) -> Option<StreamRef> {
        let is_it = |end: &OwnedFd| Inode::of(end).is_ok_and(|it| it == pipe);
        let stream = self.stream_of(pipe.number)?;
        let ends = self.run(stream.run)?.pipes.ends();
        ends.iter().any(|(_, end)| is_it(end)).then_some(stream)
    }

    /// Empties the output pipes of a run here, because a move or an exit waits for room in them. An enlarged pipe would fill
    /// up again if the run's caller does not read.
    pub fn make_room(&self, id: RunId) {
        if let Some(run) = self.run(id).filter(|run| !run.pipes.outbox().is_overfull()) {
            run.pipes.drain();
        }
    }

    /// The run whose first process this is, if that has not ended.
    pub fn of(&self, pid: Pid) -> Option<Arc<Run>> {
        let is_it = |r: &&Arc<Run>| r.pid() == Some(pid) && !r.ended.load(Ordering::Acquire);
        lock(&self.runs).values().find(is_it).cloned()
    }

    /// Tells the caller that the run's first process has ended, after everything that it wrote. The run is over when no
    /// process uses its streams.
    pub fn ended(self: &Arc<Self>, pid: Pid, status: ExitStatus) {
        let Some(run) = self.of(pid) else { return };
        let (this, theirs) = (self.clone(), run.clone());
        match END_RUN.run(Subject::Object(run.id.nonce), move || {
            this.tell_end(theirs, pid, status)
        }) {
            Ok(()) | Err(StallError::Late | StallError::Refused) => {}
            Err(StallError::NoThread(_)) => self.tell_end(run, pid, status),
        }
    }

    fn tell_end(&self, run: Arc<Run>, pid: Pid, status: ExitStatus) {
        if let Some(console) = self.consoles.of(run.id) {
            log("passing on the last output of a terminal", console.drain());
        }
        run.pipes.drain();
        // `end` waits for this lock, so its last reply cannot come before the status.
        let recorded = lock(&run.recorded);
        if run.ended.swap(true, Ordering::AcqRel) {
            return;
        }
        run.pipes.outbox().say(Reply::Exited(status));
        drop(recorded);
        run.pipes.end_input();
        if let Err(e) = self.keep(&run) {
            tracing::warn!("what run {pid} left in the background will not survive this daemon: {e}");
        }
        run.pipes.release();
        if run.abandoned.load(Ordering::Acquire) {
            self.end(&run, None);
        }
    }

    /// The runs whose output goes from pipes to a log.
    pub fn logged(&self) -> Vec<Arc<Run>> {
        let runs = lock(&self.runs);
        runs.values()
            .filter(|run| !run.has_caller && !run.has_terminal())
            .cloned()
            .collect()
    }

    /// Lets a spread run end here with the last user of its pipes, although its first process lives on.
    pub fn let_go(&self, run: &Run) {
        if !run.ended.swap(true, Ordering::AcqRel) {
            log("recording a spread run", self.keep(run));
        }
        run.pipes.release();
    }

    /// Closes the streams of a run, because its caller has gone. The run exists until its first process ends.
    pub fn abandon(&self, run: &Run) {
        run.abandoned.store(true, Ordering::Release);
        run.pipes.outbox().close();
        run.pipes.close();
        self.unrecord(run);
        if run.ended.load(Ordering::Acquire) {
            self.end(run, None);
        }
    }

    /// Closes the output of what an ended program has left in the background. The caller still gets the exit status.
    pub fn close_output(&self, run: &Run) {
        self.end(run, Some(Reply::Done));
    }

    fn end(&self, run: &Run, last: Option<Reply>) {
        run.pipes.close();
        // A fostered run with the same key may follow at once.
        self.unrecord(run);
        lock(&self.runs).remove(&run.id.nonce);
        run.pipes.outbox().finish(last);
    }

    fn unrecord(&self, run: &Run) {
        let mut recorded = lock(&run.recorded);
        if std::mem::take(&mut *recorded) {
            log("forgetting a run", self.kept.forget(run_key(run.id)));
        }
    }

    /// A run of this node that is not over.
    pub fn run(&self, id: RunId) -> Option<Arc<Run>> {
        self.by_nonce(id.nonce).filter(|run| run.id == id)
    }

    /// The same for the run of a log.
    pub fn by_nonce(&self, nonce: u64) -> Option<Arc<Run>> {
        lock(&self.runs).get(&nonce).cloned()
    }

    /// Stores the run and the daemon's ends of its streams in the nest. It is called again when the input has ended,
    /// because a stored writing end would hide that from the program.
    fn keep(&self, run: &Run) -> io::Result<()> {
        let Some(pid) = run.pid() else { return Ok(()) };
        let recorded = lock(&run.recorded);
        if !*recorded {
            return Ok(());
        }
        let (streams, fds): (Vec<_>, Vec<_>) = run.pipes.ends().into_iter().unzip();
        let fds: Vec<_> = fds
            .iter()
            .map(|fd| fd.as_fd())
            .chain(run.pipes.outbox().stage())
            .collect();
        let record = RunRecord {
            pid,
            ended: run.ended.load(Ordering::Acquire),
            uid: run.owner.uid,
            gid: run.owner.gid,
            sort: run.sort,
            streams,
            fostered: run.fostered,
        };
        self.kept.keep(run_key(run.id), &record, &fds)
    }

    /// Starts the threads of a registered run that has all its pipes.
    fn copy(&self, run: &Run) -> io::Result<()> {
        let (runs, id) = (self.myself.clone(), run.id);
        run.pipes.start(move |news| {
            let Some(runs) = runs.upgrade() else { return };
            let Some(run) = runs.run(id) else { return };
            match news {
                News::InputEnded => log("showing the end of a run's input", runs.keep(&run)),
                // An abandoned run exists until its first process ends.
                News::Unused if !run.ended.load(Ordering::Acquire) => {}
                News::Unused => runs.end(&run, Some(Reply::Done)),
            }
        })
    }

    /// Reads what the pipes have now, because they end with the nest. Takes at most `within`.
    pub fn read_rest(&self, within: Duration) {
        Task::within("last output", within).each(self.by_subject(), |run| run.pipes.drain());
    }

    /// All runs, each with the subject of a task that may stall on its pipes.
    fn by_subject(&self) -> Vec<(Subject, Arc<Run>)> {
        let named = |run: &Arc<Run>| (Subject::OfUser(run.owner.uid, run.id.nonce), run.clone());
        lock(&self.runs).values().map(named).collect()
    }

    /// Reads no more output, because the daemon ends. Waits until what was read has gone out, at most for `within`.
    pub fn finish(&self, within: Duration) {
        let runs = self.by_subject();
        Task::within("stop output", within).each(runs.clone(), |run| run.pipes.stop());
        let deadline = Instant::now() + within;
        for (_, run) in runs {
            run.pipes
                .outbox()
                .wait_closed(deadline.saturating_duration_since(Instant::now()));
        }
    }
}
