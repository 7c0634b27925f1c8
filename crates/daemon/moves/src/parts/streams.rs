//! The streams and terminals of runs in a move. Their bytes are settled in the freeze, and the keys follow the first process.

use crate::Needs;
use crate::error::{ArrivalError, during, other};
use crate::parts::{Capture, DestinationPart, Part, Rebuilt, SourcePart};
use crate::payload::FrozenProcess;
use crate::records::WaitingProcess;
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_cluster::relocation::source::Plan;
use dunlin_process::error::CaptureError;
use dunlin_process::hint::Hint;
use dunlin_process::image::Lineage;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::steps;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{MoveId, Pid, RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamRef, TtyState};
use dunlin_relays::streams::{Streams, Terminals, role_of};
use dunlin_tasks::surrogates::tasks::KnownRelatives;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

/// Also answers what the capture and the restore ask about streams.
#[derive(Clone)]
pub(crate) struct StreamsPart {
    streams: Arc<Streams>,
    terminals: Arc<Terminals>,
    /// The processes of one move that may be the first of a run with a terminal.
    with_terminals: BTreeSet<Pid>,
    /// The source of that move.
    source: Option<Slot>,
}

impl StreamsPart {
    pub(crate) fn new(needs: &Needs) -> StreamsPart {
        StreamsPart {
            streams: needs.streams.clone(),
            terminals: needs.terminals.clone(),
            with_terminals: BTreeSet::new(),
            source: None,
        }
    }

    /// The run and the number of the stream that a descriptor belongs to.
    pub(crate) fn identify(&self, fd: BorrowedFd<'_>) -> Option<(RunId, u8)> {
        let found = self.streams.identify(fd).or_else(|| self.terminals.identify(fd))?;
        Some((found.run, found.stream.number()))
    }

    /// The run and the settings of a process's controlling terminal.
    pub(crate) fn terminal(&self, pid: Pid) -> io::Result<Option<(RunId, TtyState)>> {
        self.terminals.of_process(pid)
    }

    /// Opens a stream on this node for a process that arrives.
    pub(crate) fn open(&self, run: RunId, number: u8) -> io::Result<OwnedFd> {
        match StreamKind::from_number(number).ok_or(io::ErrorKind::InvalidData)? {
            StreamKind::Tty => self.terminals.open(run, None),
            stream => self.streams.open(StreamRef { run, stream }, role_of(stream)),
        }
    }

    pub(crate) fn terminals(&self) -> &Terminals {
        &self.terminals
    }

    fn take_keys(&self) {
        self.with_terminals
            .iter()
            .for_each(|pid| self.terminals.take_keys(*pid, self.source));
    }

    /// The obstacles of terminals. Keys reach only one node, so the leader of a session and the foreground processes of
    /// its terminal have to move together.
    pub(crate) fn torn_terminals(
        &self,
        sources: &[Source],
        process_set: &[(Pid, i32)],
        may_stay: impl Fn(Pid) -> bool,
    ) -> Vec<Obstacle> {
        let terminals = sources.iter().filter_map(|source| source.plan.image.lineage.terminal);
        let runs: BTreeSet<RunId> = terminals.map(|(run, _)| run).collect();
        let mut obstacles = Vec::new();
        for run in runs {
            let front = self.terminals.in_front(run).unwrap_or_default();

            let moves = |pid: &&Pid| process_set.iter().any(|(member, _)| member == *pid);
            let stays = front.iter().find(|pid| !moves(pid) && may_stay(**pid));
            if let (Some(moving), Some(stays)) = (front.iter().find(moves), stays) {
                obstacles.push(obstacle(
                    *moving,
                    "terminal",
                    format_args!("terminal of process {moving}"),
                    format!("process {stays} is in front of it, too, and would stay: keys can come to one node only"),
                    Hint::TreeOr(
                        "move the shell with all that it runs (--tree)",
                        "put the program in the background (Ctrl-Z, bg)",
                    ),
                ));
            }
        }
        obstacles
    }
}

/// The streams that a process has open, and its controlling terminal.
fn streams_of(source: &Source) -> impl Iterator<Item = StreamRef> + use<> {
    let terminal = source
        .plan
        .image
        .lineage
        .terminal
        .map(|(run, _)| (run, StreamKind::Tty.number()));
    let all: BTreeSet<_> = source.streams().into_iter().chain(terminal).collect();
    all.into_iter()
        .filter_map(|(run, number)| StreamKind::from_number(number).map(|stream| StreamRef { run, stream }))
}

fn is_terminal(stream: &StreamRef) -> bool {
    stream.stream == StreamKind::Tty
}

impl Part for StreamsPart {
    fn sleeps(&self) -> bool {
        true
    }

    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        let source = Some(plan.move_id.source);
        Box::new(StreamsPart { source, ..self.clone() })
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        let source = Some(id.source);
        Box::new(StreamsPart { source, ..self.clone() })
    }
}

impl SourcePart for StreamsPart {
    /// Output that is settled now does not lengthen the freeze.
    fn hold(&mut self, running: &[Source]) -> Result<(), CaptureError> {
        let mut outputs: BTreeSet<StreamRef> = running.iter().flat_map(streams_of).collect();
        outputs.retain(|stream| matches!(stream.stream, StreamKind::Stdout | StreamKind::Stderr));
        self.streams.settle(&outputs)?;
        for source in running
            .iter()
            .filter(|source| streams_of(source).any(|stream| is_terminal(&stream)))
        {
            self.with_terminals.insert(source.pid);
            self.terminals.give_up_keys(source.pid)?;
        }
        Ok(())
    }

    fn capture(&mut self, stopped: &mut [Frozen], rest: Capture<'_>) -> Result<Vec<FrozenProcess>, CaptureError> {
        let used: BTreeSet<StreamRef> = stopped.iter().flat_map(|frozen| streams_of(&frozen.source)).collect();
        let (terminals, pipes): (BTreeSet<_>, BTreeSet<_>) = used.into_iter().partition(is_terminal);
        let settle = |terminal: &StreamRef| self.terminals.settle(terminal.run, &self.with_terminals);
        if let Err(error) = self
            .streams
            .settle(&pipes)
            .and_then(|()| terminals.iter().try_for_each(settle))
        {
            let pid = stopped.first().map_or(Pid(0), |frozen| frozen.source.pid);
            let found = obstacle(pid, "descriptor", "standard streams", error.to_string(), "try again");
            return Err(CaptureError::Obstacles(vec![passing(found)]));
        }
        steps::mark("streams");
        let mut processes = rest(stopped)?;
        for lineage in processes.iter_mut().map(|process| &mut process.essence.lineage) {
            if lineage.terminal.is_some() {
                lineage.terminal = self.terminal(lineage.pid)?;
            }
        }
        Ok(processes)
    }

    fn thawed(&mut self) {
        self.take_keys();
    }
}

impl DestinationPart for StreamsPart {
    fn place(&mut self, lineage: &Lineage, relatives: &mut KnownRelatives) -> Result<(), ArrivalError> {
        if let Some((run, state)) = lineage.terminal
            && !relatives.has_terminal(lineage.sid)
        {
            let terminal = self.terminals.open(run, Some(state));
            relatives.add_terminal(lineage.sid, terminal.map_err(during("its terminal"))?);
        }
        Ok(())
    }

    fn complete(&mut self, process: &Rebuilt<'_>, _: &mut WaitingProcess) -> Result<(), ArrivalError> {
        let lineage = &process.essence.lineage;
        self.with_terminals.insert(lineage.pid);
        // The settings of the terminal are known where the leader of its session is.
        if let Some((run, state)) = lineage.terminal.filter(|_| lineage.sid == lineage.pid) {
            let set = self.terminals.set(run, &state);
            set.map_err(|error| ArrivalError::Terminal(lineage.pid, error))?;
            process.blank.set_foreground(state.foreground).map_err(other)?;
        }
        Ok(())
    }

    fn settled(&mut self) {
        self.take_keys();
    }
}
