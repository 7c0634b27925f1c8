//! Brings the terminal of a run to the nodes of its processes, and its keys to the node of its first process.
//!
//! The console of the first process gives the keys up before the freeze. Whichever node has that process afterwards
//! takes them. The settings, and the keys that were typed ahead, wait at the origin meanwhile. A [`detached`] run differs.

mod detached;

use super::Streams;
use super::requests::{ConsoleSetup, GetConsole, Resize, TakeTyped, TerminalIs};
use crate::Relays;
use dunlin_peers::failure::log;
use dunlin_peers::timers;
use dunlin_peers::{LOOK_WITHIN, PeerError, Peers, Request, RequestHandlers};
use dunlin_process::relaying::Role;
use dunlin_process::terminal;
use dunlin_proto::control::WindowSize;
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamRef, TtyState};
use dunlin_runs::Runs;
use dunlin_runs::consoles::{Console, Consoles, idle_pipe};
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::surrogates::registry::HiddenTasks;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How often a console without keys checks whether its first process runs here. A daemon may die in a move.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How many keys wait at the origin. A terminal holds fewer.
const MAX_TYPED_BYTES: usize = 128 << 10;

/// The terminals of runs, as moves need them.
pub struct Terminals {
    peers: Arc<Peers>,
    runs: Arc<Runs>,
    streams: Arc<Streams>,
    relays: Arc<Relays>,
    consoles: Arc<Consoles>,
    /// Whether a process runs its program on this node, and no move has it.
    is_settled_here: Box<dyn Fn(Pid) -> bool + Send + Sync>,
    hidden: Arc<HiddenTasks>,
    /// Held while a console is added. Two moves may bring processes of one run.
    adding: Mutex<()>,
    /// What [`TerminalIs`] has told of the runs of this node.
    left: Mutex<BTreeMap<RunId, (TtyState, Vec<u8>)>>,
}

fn stream_of(run: RunId) -> StreamRef {
    let stream = StreamKind::Tty;
    StreamRef { run, stream }
}

impl Terminals {
    /// Takes no keys by itself before [`Terminals::start`].
    pub(super) fn new(
        tasks: &Tasks,
        runs: Arc<Runs>,
        streams: Arc<Streams>,
        relays: Arc<Relays>,
        consoles: Arc<Consoles>,
    ) -> Arc<Terminals> {
        let (nest, hidden, busy) = (tasks.nest.clone(), tasks.hidden.clone(), tasks.busy.clone());
        let is_settled_here = move |pid| {
            let is_moving = lock(&busy).contains_key(&pid);
            !is_moving && hidden.kind(pid).is_none() && nest.host_pid(pid).is_ok_and(|host| host.is_some())
        };
        Arc::new(Terminals {
            peers: tasks.peers.clone(),
            runs,
            streams,
            relays,
            consoles,
            is_settled_here: Box::new(is_settled_here),
            hidden: tasks.hidden.clone(),
            adding: Mutex::default(),
            left: Mutex::default(),
        })
    }

    /// Starts the checks. The moves and the consoles must have been restored.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        timers::every("terminals", self, CHECK_EVERY, |terminals| {
            terminals.take_keys_if(&terminals.is_settled_here, None);
            terminals.release_screens();
            lock(&terminals.left).retain(|run, (_, keys)| match terminals.detached(*run) {
                Some(row) => row.end.is_none() && !keys.is_empty(),
                None => terminals.runs.run(*run).is_some(),
            });
        })
    }

    /// Registers the requests of other nodes.
    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |terminals, _, TerminalIs { run, state, typed }| {
            let mut left = lock(&terminals.left);
            let mut keys = left.remove(&run).map(|(_, keys)| keys).unwrap_or_default();
            keys.extend(typed);
            keys.truncate(MAX_TYPED_BYTES);
            left.insert(run, (state, keys));
            Ok(())
        });
        handlers.add(self, |terminals, _, TakeTyped { run }| {
            let mut left = lock(&terminals.left);
            Ok(left
                .get_mut(&run)
                .map(|(_, keys)| std::mem::take(keys))
                .unwrap_or_default())
        });
        handlers.add(self, |terminals, _, GetConsole { run }| {
            let left = lock(&terminals.left).get(&run).map(|(state, _)| *state);
            let here = || terminal::state(&terminals.consoles.of(run)?.master).ok();
            if let Some(row) = terminals.detached(run) {
                return Ok(Some(ConsoleSetup {
                    first: Some(row.pid),
                    owner: row.uid,
                    state: here(),
                    detached: Some(row),
                }));
            }
            Ok(terminals.runs.run(run).map(|run| ConsoleSetup {
                first: run.pid(),
                owner: run.owner().uid,
                state: left.or_else(here),
                detached: None,
            }))
        });
        handlers.add(self, |terminals, _, Resize { run, size }| {
            if let Some(console) = terminals.consoles.of(run) {
                log("resizing a terminal", terminal::resize(&console.master, size));
            }
            Ok(())
        });
    }

    /// Asks the origin of a run. Nothing waits for one that is dead. Each node answers itself for a detached run.
    fn ask<R: Request<Reply: Default>>(&self, run: RunId, request: &R) -> io::Result<R::Reply> {
        let node = self.detached(run).map_or(run.origin, |_| self.peers.own());
        match self.peers.ask_within(node, request, LOOK_WITHIN) {
            Err(PeerError::Away(_) | PeerError::Unknown(_)) => Ok(R::Reply::default()),
            reply => reply.map_err(io::Error::other),
        }
    }

    /// The terminal that a descriptor is a slave of.
    pub fn identify(&self, fd: BorrowedFd<'_>) -> Option<StreamRef> {
        let stat = rustix::fs::fstat(fd).ok()?;
        let mut all = self.devices().into_iter();
        all.find_map(|(device, run)| (device == (stat.st_dev, stat.st_rdev)).then(|| stream_of(run)))
    }

    /// The device numbers of each console and of its file system, and its run.
    pub fn devices(&self) -> Vec<((u64, u64), RunId)> {
        let all = self.consoles.all().into_iter();
        all.map(|console| (console.device, console.run)).collect()
    }

    /// Opens the terminal of a run for a process that arrives. If the run is over, the terminal hangs up.
    /// `state` is how the process knows the terminal.
    pub fn open(&self, run: RunId, state: Option<TtyState>) -> io::Result<OwnedFd> {
        let screen = || self.streams.open(self.screen_of(run), Role::Writer);
        let existing = || {
            let Some(console) = self.consoles.of(run) else {
                return Ok(None);
            };
            let slave = console.open()?;
            console.renew_screen(screen).map(|()| slave)
        };
        if let Some(slave) = existing()? {
            return Ok(slave);
        }
        let mut setup = self.find_setup(run)?;
        setup.state = state.filter(|_| setup.detached.is_some()).or(setup.state);
        let screen = screen()?;
        let (master, slave) = self.consoles.new_terminal(setup.owner)?;
        // A process that has the terminal already would get SIGWINCH.
        setup
            .state
            .iter()
            .try_for_each(|state| terminal::set_state(&master, state))?;
        let _adding = lock(&self.adding);
        if let Some(slave) = existing()? {
            return Ok(slave);
        }
        self.consoles.add(run, setup.first, [master, screen], None)?;
        Ok(slave)
    }

    /// The run to which the controlling terminal of a process belongs, and the settings of that terminal.
    pub fn of_process(&self, pid: Pid) -> io::Result<Option<(RunId, TtyState)>> {
        self.consoles.of_process(pid)
    }

    /// The processes here that the terminal of a run signals: the leader of its session, and its foreground group.
    pub fn in_front(&self, run: RunId) -> io::Result<Vec<Pid>> {
        let console = self.consoles.of(run);
        console.map_or(Ok(Vec::new()), |console| self.consoles.in_front(&console))
    }

    /// Sets the settings of a run's terminal on this node.
    pub fn set(&self, run: RunId, state: &TtyState) -> io::Result<()> {
        terminal::set_state(&self.consoles.of(run).ok_or(io::ErrorKind::NotFound)?.master, state)
    }

    /// Sets the size of the terminal of a run of this node, wherever it is used.
    pub fn resize(&self, run: RunId, size: WindowSize) {
        if let Some((state, _)) = lock(&self.left).get_mut(&run) {
            state.size = size;
        }
        let mut nodes = self.streams.nodes_of(run);
        nodes.push(run.origin);
        self.peers.ask_each(&nodes, &Resize { run, size }, LOOK_WITHIN);
    }

    /// Ends the keys of the consoles of this first process, because it is about to be captured. After the capture, a key
    /// like Ctrl-C would act on a copy that does not run any more. The last keys have had their effect on return.
    pub fn give_up_keys(&self, pid: Pid) -> io::Result<()> {
        for console in self
            .consoles
            .all()
            .iter()
            .filter(|console| console.first() == Some(pid))
        {
            let _turn = lock(&console.turn);
            let _keys = console.set_keys(None)?;
            self.drain_one(console)?;
            self.streams.settle(&BTreeSet::from([self.screen_of(console.run)]))?;
            terminal::settle_keys(console.master.as_fd())?;
        }
        Ok(())
    }

    /// Sends the origin all that was written to a terminal, and its settings. If the run's first process is among the
    /// `frozen` ones, the keys that it has not read go along.
    pub fn settle(&self, run: RunId, frozen: &BTreeSet<Pid>) -> io::Result<()> {
        let Some(console) = self.consoles.of(run) else {
            return Ok(());
        };
        self.drain_one(&console)?;
        let screen = self.screen_of(run);
        self.relays.settle_streams(|its, role| its == screen && role.writes())?;
        let state = terminal::state(&console.master)?;
        let typed = match console.first().is_some_and(|first| frozen.contains(&first)) {
            true => terminal::take_unread(console.master.as_fd())?,
            false => Vec::new(),
        };
        let request = TerminalIs { run, state, typed };
        self.ask(run, &request)
            .inspect_err(|_| retype(&console, &request.typed))
    }

    /// Moves what programs have written to terminals into the pipes. Call it before the end of a process is reported.
    pub fn drain(&self) {
        for console in self.consoles.all() {
            log("passing on the output of a terminal", self.drain_one(&console));
        }
    }

    fn drain_one(&self, console: &Console) -> io::Result<()> {
        self.runs.make_room(console.run);
        console.drain()
    }

    /// Lets the consoles of a first process read the keys, because its move `from` a node has ended here.
    pub fn take_keys(&self, pid: Pid, from: Option<Slot>) {
        self.take_keys_if(|first| first == pid, from);
    }

    fn take_keys_if(&self, is_here: impl Fn(Pid) -> bool, from: Option<Slot>) {
        for console in self.consoles.all() {
            let is_due = || !console.has_keys() && console.first().is_some_and(&is_here);
            if let Some(_turn) = is_due().then(|| lock(&console.turn)).filter(|_| is_due())
                && let Err(error) = self.fetch_keys(&console, from)
            {
                tracing::info!(%error, "the keys of a terminal wait at the origin of its run");
            }
        }
    }

    fn fetch_keys(&self, console: &Console, from: Option<Slot>) -> io::Result<()> {
        let run = console.run;
        if self.detached(run).is_some() {
            retype(console, &self.typed_ahead(run, from));
            return console.set_keys(Some(idle_pipe()?)).map(drop);
        }
        retype(console, &self.ask(run, &TakeTyped { run })?);
        let keys = self.streams.open(stream_of(run), Role::Reader)?;
        console.set_keys(Some(keys)).map(drop)
    }
}

/// Types keys into a terminal that was empty.
fn retype(console: &Console, keys: &[u8]) {
    if !keys.is_empty() && rustix::io::write(&console.master, keys) != Ok(keys.len()) {
        tracing::warn!("keys that were typed ahead do not fit into the terminal");
    }
}
