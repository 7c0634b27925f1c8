//! The terminals of runs on this node. See docs/design/relays.md.
//!
//! A run with a terminal has two pipes at its origin: the *keys* and the *screen*. Each node where the run has processes
//! has a *console*: a pseudo-terminal, and a thread that splices between its master and these pipes. Only the console of
//! the run's first process reads the keys.

use dunlin_nest::store::Store;
use dunlin_nest::{Entry, Record, Shelf};
use dunlin_peers::timers;
use dunlin_peers::watcher::{Watcher, readiness, reopen};
use dunlin_process::terminal;
use dunlin_proto::ids::{Pid, RunId};
use dunlin_proto::stream::TtyState;
use dunlin_sys::mutex::lock;
use dunlin_sys::pipe_size::{MAX_PIPE_BYTES, resize};
use dunlin_tasks::processes::NestProc;
use rustix::event::PollFlags;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl, fstat};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_getpipe_size, pipe_with, splice};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// More than a terminal holds. What is beyond was written during a drain.
const MAX_DRAIN_BYTES: usize = 128 << 10;
/// The pauses between the checks whether a session still has a terminal that no process has open.
const SESSION_PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_secs(5));

/// Makes a new terminal in the nest and returns its master.
pub type OpenMaster = Box<dyn Fn() -> io::Result<OwnedFd> + Send + Sync>;

/// What init keeps of a console. The descriptors are the master, the screen, and the keys if it reads them.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ConsoleRecord {
    run: RunId,
    first: Option<Pid>,
}

impl Record for ConsoleRecord {
    const KIND: &'static str = "console";
    const VERSION: u16 = 1;
}

/// The terminal of one run on this node.
pub struct Console {
    /// The run whose terminal this is.
    pub run: RunId,
    /// The master side of the terminal.
    pub master: OwnedFd,
    /// The device numbers of the devpts file system, and of the terminal.
    pub device: (u64, u64),
    /// Locked while bytes are spliced, and while the record is changed.
    state: Mutex<State>,
    /// Locked while the keys are fetched or given up.
    pub turn: Mutex<()>,
    watcher: Watcher,
    shelf: Shelf<ConsoleRecord>,
}

struct State {
    screen: OwnedFd,
    first: Option<Pid>,
    keys: Option<OwnedFd>,
    has_ended: bool,
}

/// All consoles of a node.
pub struct Consoles {
    open_master: OpenMaster,
    proc: NestProc,
    store: Arc<dyn Store>,
    all: Mutex<BTreeMap<RunId, Arc<Console>>>,
}

impl Consoles {
    /// Has no console yet.
    pub fn new(open_master: OpenMaster, proc: NestProc, store: Arc<dyn Store>) -> Arc<Consoles> {
        let all = Mutex::default();
        Arc::new(Consoles {
            open_master,
            proc,
            store,
            all,
        })
    }

    /// Takes over the consoles of an earlier daemon, except those that were just made anew.
    pub(super) fn restore(self: &Arc<Self>) -> io::Result<()> {
        for Entry { record, fds, .. } in Shelf::<ConsoleRecord>::of(self.store.clone()).all()? {
            let mut fds = fds.into_iter();
            if let (None, Some(master), Some(screen)) = (self.of(record.run), fds.next(), fds.next()) {
                self.add(record.run, record.first, [master, screen], fds.next())?;
            }
        }
        Ok(())
    }

    /// Makes a terminal that belongs to this user. Returns its master and its slave.
    pub fn new_terminal(&self, owner: u32) -> io::Result<(OwnedFd, OwnedFd)> {
        let master = (self.open_master)()?;
        let slave = terminal::slave(master.as_fd())?;
        std::os::unix::fs::fchown(&slave, Some(owner), None)?;
        Ok((master, slave))
    }

    /// Starts a console. It ends when no process has the terminal, so the caller must have a slave of a new one.
    pub fn add(
        self: &Arc<Self>,
        run: RunId,
        first: Option<Pid>,
        [master, screen]: [OwnedFd; 2],
        keys: Option<OwnedFd>,
    ) -> io::Result<Arc<Console>> {
        fcntl_setfl(&master, OFlags::NONBLOCK)?;
        let slave = fstat(terminal::slave(master.as_fd())?)?;
        let console = Arc::new(Console {
            run,
            device: (slave.st_dev, slave.st_rdev),
            watcher: Watcher::new([&master, &screen].into_iter().chain(&keys))?,
            master,
            state: Mutex::new(State {
                screen,
                first,
                keys,
                has_ended: false,
            }),
            turn: Mutex::default(),
            shelf: Shelf::of(self.store.clone()),
        });
        console.keep(&lock(&console.state))?;
        lock(&self.all).insert(run, console.clone());
        let (consoles, served) = (self.clone(), console.clone());
        let thread = std::thread::Builder::new().name("console".into());
        thread.spawn(move || consoles.serve(&served))?;
        Ok(console)
    }

    /// The console of a run.
    pub fn of(&self, run: RunId) -> Option<Arc<Console>> {
        lock(&self.all).get(&run).cloned()
    }

    /// The terminals of all runs on this node.
    pub fn all(&self) -> Vec<Arc<Console>> {
        lock(&self.all).values().cloned().collect()
    }

    /// The run to which the controlling terminal of a process belongs, and the settings of that terminal. `None` if it
    /// has none, or not that of a run.
    pub fn of_process(&self, pid: Pid) -> io::Result<Option<(RunId, TtyState)>> {
        let Some((number, foreground)) = self.proc.terminal(pid)? else {
            return Ok(None);
        };
        let Some(console) = self.all().into_iter().find(|console| console.device.1 == number) else {
            return Ok(None);
        };
        let mut state = terminal::state(&console.master)?;
        state.foreground = Some(foreground).filter(|group| *group > 0);
        Ok(Some((console.run, state)))
    }

    /// The processes that a console signals: the leader of its session, and its foreground process group.
    pub fn in_front(&self, console: &Console) -> io::Result<Vec<Pid>> {
        self.proc.in_front(console.device.1)
    }

    fn serve(&self, console: &Arc<Console>) {
        if let Err(error) = self.copy(console) {
            tracing::warn!(%error, "the terminal of a run hangs up");
        }
        lock(&console.state).has_ended = true;
        dunlin_peers::failure::log("forgetting a terminal", console.shelf.forget(console.key()));
        lock(&self.all).retain(|_, other| !Arc::ptr_eq(other, console));
    }

    /// Returns when the screen has no reader, or no process has the terminal.
    fn copy(&self, console: &Console) -> io::Result<()> {
        let pauses = || timers::backoff(SESSION_PAUSES.0, SESSION_PAUSES.1);
        let mut idle = pauses();
        while !readiness(&lock(&console.state).screen)?.contains(PollFlags::ERR) {
            let mut state = lock(&console.state);
            let typed = state.keys.as_ref().map_or(Ok(0), |keys| pass(keys, &console.master))?;
            let pause = match pass(&console.master, &state.screen) {
                Ok(shown) => {
                    idle = pauses();
                    if shown + typed > 0 {
                        continue;
                    }
                    None
                }
                // No process has the slave open. A member of its session can still open /dev/tty.
                Err(Errno::IO) if self.in_front(console)?.is_empty() => {
                    state.has_ended = true;
                    break;
                }
                Err(Errno::IO) => idle.next(),
                Err(Errno::PIPE) => break,
                Err(error) => return Err(error.into()),
            };
            drop(state);
            console.watcher.wait(pause);
        }
        Ok(())
    }
}

impl Console {
    /// The record's key. An ending console and a new one of the same run have different terminals.
    fn key(&self) -> u64 {
        self.device.1
    }

    fn keep(&self, state: &State) -> io::Result<()> {
        let (run, first) = (self.run, state.first);
        let fds = [&self.master, &state.screen].into_iter().chain(&state.keys);
        let fds: Vec<BorrowedFd<'_>> = fds.map(AsFd::as_fd).collect();
        match state.has_ended {
            true => Ok(()),
            false => self.shelf.keep(self.key(), &ConsoleRecord { run, first }, &fds),
        }
    }

    /// Opens the terminal for a process. `None` if the console has ended.
    pub fn open(&self) -> io::Result<Option<OwnedFd>> {
        let state = lock(&self.state);
        let slave = (!state.has_ended).then(|| terminal::slave(self.master.as_fd()));
        slave.transpose()
    }

    /// The run's first process. `None` if it is not known, and then no keys come here.
    pub fn first(&self) -> Option<Pid> {
        lock(&self.state).first
    }

    /// Stores which process is the run's first.
    pub fn set_first(&self, pid: Pid) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.first = Some(pid);
        self.keep(&state)
    }

    /// Whether what the user types comes to this node.
    pub fn has_keys(&self) -> bool {
        lock(&self.state).keys.is_some()
    }

    /// Begins to read this end of the keys, or ends that. Returns the end that it had.
    pub fn set_keys(&self, keys: Option<OwnedFd>) -> io::Result<Option<OwnedFd>> {
        let mut state = lock(&self.state);
        keys.iter().try_for_each(|keys| self.watcher.add(keys))?;
        let before = std::mem::replace(&mut state.keys, keys);
        self.keep(&state).map(|()| before)
    }

    /// Lets go of the screen, if no process has the terminal open and all that was written has gone there.
    pub fn release_screen(&self, may: impl FnOnce() -> bool) -> io::Result<()> {
        let mut state = lock(&self.state);
        let is_unused = readiness(&self.master)? & (PollFlags::HUP | PollFlags::IN) == PollFlags::HUP;
        if is_unused && !is_idle(&state.screen)? && may() {
            state.screen = idle_pipe()?;
            self.keep(&state)?;
        }
        Ok(())
    }

    /// Takes a screen again, if the last one was released. The caller has the terminal open.
    pub fn renew_screen(&self, open: impl FnOnce() -> io::Result<OwnedFd>) -> io::Result<()> {
        if !is_idle(&lock(&self.state).screen)? {
            return Ok(());
        }
        let (screen, mut state) = (open()?, lock(&self.state));
        self.watcher.add(&screen)?;
        state.screen = screen;
        self.keep(&state)
    }

    /// Moves all that programs have written to the screen's pipe, which is enlarged if it is full.
    pub fn drain(&self) -> io::Result<()> {
        let (state, mut drained) = (lock(&self.state), 0);
        while drained < MAX_DRAIN_BYTES {
            let has_room = readiness(&state.screen)?.intersects(PollFlags::OUT | PollFlags::ERR);
            if !has_room && readiness(&self.master)?.contains(PollFlags::IN) {
                let larger = (2 * fcntl_getpipe_size(&state.screen)?).min(MAX_PIPE_BYTES as usize);
                resize(&state.screen, larger)?;
            }
            match pass(&self.master, &state.screen) {
                Ok(0) if has_room || !readiness(&self.master)?.contains(PollFlags::IN) => break,
                Ok(0) => return Err(io::Error::other("nobody reads what it writes to its terminal")),
                Ok(bytes) => drained += bytes,
                Err(Errno::IO | Errno::PIPE) => break,
                Err(error) => return Err(error.into()),
            }
        }
        // Its session may just have ended.
        self.watcher.wake();
        Ok(())
    }
}

/// A pipe that nobody else has. It stands for the keys of a detached run, and for a released screen.
pub fn idle_pipe() -> io::Result<OwnedFd> {
    reopen(&pipe_with(PipeFlags::CLOEXEC)?.0, OFlags::RDWR)
}

fn is_idle(pipe: &OwnedFd) -> io::Result<bool> {
    Ok(fcntl_getfl(pipe)?.contains(OFlags::RDWR))
}

/// Moves bytes in one call, so that a killed daemon loses none. Returns 0 if that would block.
fn pass(from: &OwnedFd, to: &OwnedFd) -> Result<usize, Errno> {
    match splice(from, None, to, None, super::PIECE_BYTES, SpliceFlags::NONBLOCK) {
        Err(Errno::AGAIN | Errno::INTR) => Ok(0),
        moved => moved,
    }
}
