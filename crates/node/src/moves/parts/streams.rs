//! The streams and terminals of runs in a move. No other file of a move calls [`Streams`].

use crate::moves::Needs;
use crate::moves::error::{ArrivalError, during, other};
use crate::moves::parts::{Capture, DestinationPart, Part, Rebuilt, SourcePart};
use crate::moves::payload::FrozenProcess;
use crate::moves::records::{Left, WaitingProcess};
use crate::moves::run_streams::Streams;
use crate::surrogates::registry::Hidden;
use crate::surrogates::tasks::KnownRelatives;
use dunlin_cluster::relocation::source::Plan;
use dunlin_process::capture::Source;
use dunlin_process::capture::freeze::Frozen;
use dunlin_process::error::CaptureError;
use dunlin_process::image::Lineage;
use dunlin_process::obstacle::obstacle;
use dunlin_process::steps;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{MoveId, Pid, RunId, Slot};
use dunlin_proto::stream::{StreamKind, TtyState};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

/// Also answers what the capture and the restore ask about streams.
pub(crate) struct StreamsPart(Arc<dyn Streams>);

impl StreamsPart {
    pub(crate) fn new(needs: &Needs) -> StreamsPart {
        StreamsPart(needs.streams.clone())
    }

    /// See [`Streams::identify`].
    pub(crate) fn identify(&self, fd: BorrowedFd<'_>) -> Option<(RunId, u8)> {
        self.0.identify(fd)
    }

    /// See [`Streams::terminal`].
    pub(crate) fn terminal(&self, pid: Pid) -> io::Result<Option<(RunId, TtyState)>> {
        self.0.terminal(pid)
    }

    /// See [`Streams::open`].
    pub(crate) fn open(&self, run: RunId, stream: u8) -> io::Result<OwnedFd> {
        self.0.open(run, stream)
    }

    /// The obstacles of terminals. Keys reach only one node, so the leader of a session and the foreground processes of
    /// its terminal have to move together.
    pub(crate) fn torn_terminals(&self, sources: &[Source], party: &[(Pid, i32)], hidden: &Hidden) -> Vec<Obstacle> {
        let terminals = sources.iter().filter_map(|source| source.plan.image.lineage.terminal);
        let runs: BTreeSet<RunId> = terminals.map(|(run, _)| run).collect();
        let mut obstacles = Vec::new();
        for run in runs {
            let mut front = self.0.in_front(run).unwrap_or_default();
            front.retain(|pid| hidden.kind(*pid).is_none());
            let moves = |pid: &&Pid| party.iter().any(|(member, _)| member == *pid);
            let stays = front.iter().find(|pid| !moves(pid));
            if let (Some(moving), Some(stays)) = (front.iter().find(moves), stays) {
                obstacles.push(obstacle(
                    *moving,
                    "terminal",
                    format_args!("terminal of process {moving}"),
                    format!("process {stays} is in front of it, too, and would stay: keys can come to one node only"),
                    "move the shell with all that it runs (--tree), or put the program in the background (Ctrl-Z, bg)",
                ));
            }
        }
        obstacles
    }
}

impl Part for StreamsPart {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(AtSource {
            streams: self.0.clone(),
            to: plan.destination,
            held: BTreeSet::new(),
        })
    }

    fn at_destination(&self, _: MoveId) -> Box<dyn DestinationPart> {
        Box::new(AtDestination {
            streams: self.0.clone(),
            used: Vec::new(),
        })
    }
}

struct AtSource {
    streams: Arc<dyn Streams>,
    to: Slot,
    /// The processes whose input is held back.
    held: BTreeSet<Pid>,
}

impl AtSource {
    fn settle<'a>(&self, sources: impl Iterator<Item = &'a Source>) -> io::Result<()> {
        let mut all = sources.flat_map(Source::streams);
        all.try_for_each(|(run, stream)| self.streams.settle(run, stream))
    }
}

impl SourcePart for AtSource {
    fn hold(&mut self, running: &[Source]) -> Result<(), CaptureError> {
        for source in running {
            self.held.insert(source.pid);
            self.streams.hold_input(source.pid);
        }
        Ok(self.settle(running.iter())?)
    }

    /// A child that has ended while its tree was stopped does not move.
    fn freeze(&mut self, stopped: &[Frozen]) -> Result<(), CaptureError> {
        let stopped: BTreeSet<Pid> = stopped.iter().map(|frozen| frozen.source.pid).collect();
        self.held
            .difference(&stopped)
            .for_each(|pid| self.streams.release_input(*pid));
        self.held = stopped;
        Ok(())
    }

    fn capture(&mut self, stopped: &mut [Frozen], rest: Capture<'_>) -> Result<Vec<FrozenProcess>, CaptureError> {
        self.settle(stopped.iter().rev().map(|frozen| &frozen.source))?;
        steps::mark("streams");
        let mut processes = rest(stopped)?;
        for lineage in processes.iter_mut().map(|process| &mut process.essence.lineage) {
            if lineage.terminal.is_some() {
                lineage.terminal = self.streams.terminal(lineage.pid)?;
            }
        }
        Ok(processes)
    }

    fn thawed(&mut self) {
        self.held.iter().for_each(|pid| self.streams.release_input(*pid));
    }

    fn left(&mut self, left: &Left) {
        self.streams.departed(left.pid, &left.streams, self.to);
    }
}

struct AtDestination {
    streams: Arc<dyn Streams>,
    /// The streams of each process.
    used: Vec<(Pid, Vec<(RunId, u8)>)>,
}

impl DestinationPart for AtDestination {
    fn place(&mut self, lineage: &Lineage, relatives: &mut KnownRelatives) -> Result<(), ArrivalError> {
        if let Some((run, _)) = lineage.terminal
            && !relatives.has_terminal(lineage.sid)
        {
            let terminal = self.streams.open(run, StreamKind::Tty.number());
            relatives.add_terminal(lineage.sid, terminal.map_err(during("its terminal"))?);
        }
        Ok(())
    }

    fn complete(&mut self, process: &Rebuilt<'_>, _: &mut WaitingProcess) -> Result<(), ArrivalError> {
        let lineage = &process.essence.lineage;
        self.used.push((lineage.pid, process.files.streams()));
        // The settings of the terminal are known where the leader of its session is.
        if let Some((run, state)) = lineage.terminal.filter(|_| lineage.sid == lineage.pid) {
            let set = self.streams.set_terminal(run, &state);
            set.map_err(|error| ArrivalError::Terminal(lineage.pid, error))?;
            process.blank.set_foreground(state.foreground).map_err(other)?;
        }
        Ok(())
    }

    fn settled(&mut self) {
        self.used
            .iter()
            .for_each(|(pid, used)| self.streams.arrived(*pid, used));
    }
}
