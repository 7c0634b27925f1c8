//! The terminals of detached runs. They need no origin, so that it can be drained. See docs/design/relays.md.

use super::{Terminals, stream_of};
use crate::streams::requests::{ConsoleSetup, GetConsole, TakeTyped};
use dunlin_peers::LOOK_WITHIN;
use dunlin_peers::failure::log;
use dunlin_process::terminal;
use dunlin_proto::control::{RunRow, Typing};
use dunlin_proto::ids::{RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamRef, TtyState};
use dunlin_sys::mutex::lock;
use rustix::io::Errno;
use std::io;

impl Terminals {
    /// The row of a run, if that is detached.
    pub(super) fn detached(&self, run: RunId) -> Option<RunRow> {
        self.streams.catalog.get(run).filter(|row| row.is_detached)
    }

    pub(super) fn screen_of(&self, run: RunId) -> StreamRef {
        let stream = StreamKind::Stdout;
        self.detached(run).map_or(stream_of(run), |_| StreamRef { run, stream })
    }

    /// Asks the origin, and then the other nodes. This node knows afterwards whether the run is detached.
    pub(super) fn find_setup(&self, run: RunId) -> io::Result<ConsoleSetup> {
        let mut found = self.ask(run, &GetConsole { run });
        if !matches!(found, Ok(Some(_))) {
            let mut answers = self.peers.ask_others(&GetConsole { run }, LOOK_WITHIN).into_iter();
            found = answers
                .find_map(|(_, answer)| answer.ok()?)
                .map_or(found, |setup| Ok(Some(setup)));
        }
        let setup = found?.unwrap_or_default();
        setup
            .detached
            .iter()
            .for_each(|row| self.streams.catalog.add(row, false));
        Ok(setup)
    }

    /// Takes the keys that wait at the source of the last move, which a new daemon does not know.
    pub(super) fn typed_ahead(&self, run: RunId, source: Option<Slot>) -> Vec<u8> {
        let nodes = source.map_or_else(
            || [self.peers.others(), vec![self.peers.own()]].concat(),
            |node| vec![node],
        );
        let answers = self.peers.ask_each(&nodes, &TakeTyped { run }, LOOK_WITHIN);
        answers
            .into_iter()
            .filter_map(|(_, keys)| keys.ok())
            .flatten()
            .collect()
    }

    /// The keys that were typed ahead into the terminal of a frozen run.
    pub fn waiting_keys(&self, run: RunId) -> Vec<u8> {
        lock(&self.left)
            .get(&run)
            .map(|(_, keys)| keys.clone())
            .unwrap_or_default()
    }

    /// Has them wait for a run that wakes. This daemon may not be the one that has taken them.
    pub fn keep_keys(&self, run: RunId, state: TtyState, keys: Vec<u8>) {
        lock(&self.left).insert(run, (state, keys));
    }

    /// A console lasts while a surrogate leads its session. It must not keep the log open on this node meanwhile.
    pub(super) fn release_screens(&self) {
        for console in self.consoles.all() {
            let is_left = || {
                self.consoles
                    .in_front(&console)
                    .is_ok_and(|all| all.iter().all(|pid| self.hidden.kind(*pid).is_some()))
            };
            if !console.has_keys() && self.detached(console.run).is_some() {
                log("releasing the log of a terminal", console.release_screen(is_left));
            }
        }
    }

    /// Returns how many keys the terminal has taken, or `None` during a move. Fails with `NotFound` if there is no terminal.
    pub fn type_in(&self, run: RunId, typing: &Typing) -> io::Result<Option<usize>> {
        let console = self.consoles.of(run).ok_or(io::ErrorKind::NotFound)?;
        let _turn = lock(&console.turn);
        if !console.has_keys() {
            return Ok(None);
        }
        typing
            .size
            .into_iter()
            .try_for_each(|size| terminal::resize(&console.master, size))?;
        match rustix::io::write(&console.master, &typing.keys) {
            Err(Errno::AGAIN) => Ok(Some(0)),
            written => Ok(Some(written?)),
        }
    }
}
