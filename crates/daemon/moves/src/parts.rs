//! What takes part in a move, beside the processes and their private memory.
//!
//! A [`Part`] makes one object for each side of a move, which holds its state. The stages call these objects in the order
//! of [`Parts::new`], and name none of them. Each method does nothing by default.

mod adjustments;
mod catalog;
mod files;
mod localhost;
mod locks;
mod own_files;
mod relays;
mod segments;
pub(super) mod sockets;
pub(super) mod streams;
mod terminals;
mod volumes;

use crate::error::ArrivalError;
use crate::payload::FrozenProcess;
use crate::records::{Left, WaitingProcess};
use crate::router::Router;
use crate::{Asker, Needs};
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_network::datapath::private::Belongings;
use dunlin_peers::RequestHandlers;
use dunlin_process::descriptors::socket::FrozenSocket;
use dunlin_process::descriptors::{Common, Files};
use dunlin_process::error::CaptureError;
use dunlin_process::image::{Essence, Lineage, Plan as ProcessPlan};
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::ids::MoveId;
use dunlin_storage::roots::Root;
use dunlin_tasks::Tasks;
use dunlin_tasks::surrogates::tasks::KnownRelatives;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// All parts of a node.
pub(super) struct Parts(Vec<Box<dyn Part>>);

impl Parts {
    /// The order matters:
    ///
    /// - Volumes begin their last round first, and their offers are withdrawn before anything else of an abort.
    /// - Files are written back before the others prepare, because that may take long.
    /// - Streams are settled before the packets of sockets are held, because that may wait for another node.
    /// - Connections over loopback are held before the listeners empty their queues, and get routes before sockets connect.
    /// - Sockets follow the commit before locks, which may wait long for the other side.
    /// - Sockets are after streams and relays, so that they are checked while those are [captured](capture).
    pub(super) fn new(tasks: &Arc<Tasks>, needs: &Needs, router: &Arc<Router>) -> Parts {
        Parts(vec![
            Box::new(volumes::VolumesPart::new(tasks, needs)),
            Box::new(files::FilesPart(tasks.clone())),
            Box::new(own_files::OwnFilesPart(needs.own_files.clone())),
            Box::new(catalog::CatalogPart::new(tasks, needs)),
            Box::new(streams::StreamsPart::new(needs)),
            Box::new(terminals::TerminalsPart::new(tasks)),
            Box::new(relays::RelaysPart::new(needs)),
            Box::new(localhost::LocalhostPart(needs.relays.clone())),
            Box::new(sockets::SocketsPart::new(tasks, needs)),
            Box::new(adjustments::AdjustmentsPart::new(tasks, needs)),
            Box::new(locks::LocksPart::new(tasks, router)),
            Box::new(segments::SegmentsPart::new(needs)),
        ])
    }

    pub(super) fn serve_peers(&self, handlers: &mut RequestHandlers) {
        self.0.iter().for_each(|part| part.serve_peers(handlers));
    }

    pub(super) fn start(&self) -> io::Result<()> {
        self.0.iter().try_for_each(|part| part.start())
    }

    pub(super) fn tidy(&self) {
        self.0.iter().for_each(|part| part.tidy());
    }

    pub(super) fn at_source(&self, plan: &Plan) -> SourceParts {
        let is_sleep = plan.destination == plan.move_id.source;
        self.of(is_sleep).map(|part| part.at_source(plan)).collect()
    }

    pub(super) fn at_destination(&self, id: MoveId, is_sleep: bool) -> Vec<Box<dyn DestinationPart>> {
        self.of(is_sleep).map(|part| part.at_destination(id)).collect()
    }

    fn of(&self, is_sleep: bool) -> impl Iterator<Item = &dyn Part> {
        self.0
            .iter()
            .map(Box::as_ref)
            .filter(move |part| !is_sleep || part.sleeps())
    }
}

/// One kind of state that follows processes.
trait Part: Send + Sync {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart>;

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart>;

    /// Whether it takes part when a program sleeps and wakes. A program with the state of another part is refused.
    fn sleeps(&self) -> bool {
        false
    }

    /// Registers the requests that its two sides send each other.
    fn serve_peers(&self, _: &mut RequestHandlers) {}

    /// Readies the nest, before this daemon starts or takes in any program.
    fn start(&self) -> io::Result<()> {
        Ok(())
    }

    /// Removes what earlier moves have left. It is called about once a second, while no process arrives.
    fn tidy(&self) {}
}

pub(super) type SourceParts = Vec<Box<dyn SourcePart>>;

/// A part of one move at its source. The methods are in the order of their calls. Until the commit, an abort may follow
/// any of them, also one that has failed.
pub(super) trait SourcePart {
    /// The destination has accepted these processes, and gets their plans next.
    fn accepted(&mut self, _: &[&Source], _: Asker, _is_tree: bool) -> Result<(), CaptureError> {
        Ok(())
    }

    /// Memory has gone ahead, and the freeze is next. Returns how much the part will add to it, if a forecast cannot know that.
    fn last_round(&mut self) -> Result<Duration, CaptureError> {
        Ok(Duration::ZERO)
    }

    /// The destination is ready. Does slow work before the freeze, and returns how many files the freeze will open.
    fn prepare(&mut self, _: &Outlook<'_>) -> Result<usize, CaptureError> {
        Ok(0)
    }

    /// These processes are stopped next: holds back what is on its way to them. For a tree that is stopped first, this is
    /// also called before `prepare`, once for each round.
    fn hold(&mut self, _running: &[Source]) -> Result<(), CaptureError> {
        Ok(())
    }

    /// The same for processes that join a tree whose other members have stopped.
    fn join(&mut self, running: &[Source]) -> Result<(), CaptureError> {
        self.hold(running)
    }

    /// All processes have stopped. Their last signals are not passed on yet.
    fn freeze(&mut self, _: &[Frozen]) -> Result<(), CaptureError> {
        Ok(())
    }

    /// Calls `rest`, which captures the processes and brings their plans up to date. A part may work before it, beside it
    /// and after it.
    fn capture(&mut self, stopped: &mut [Frozen], rest: Capture<'_>) -> Result<Vec<FrozenProcess>, CaptureError> {
        rest(stopped)
    }

    /// All are captured, and the user may move them. A part may add to their states.
    fn captured(&mut self, _: &Stopped<'_, '_>, _: &mut [FrozenProcess]) -> Result<(), CaptureError> {
        Ok(())
    }

    /// The processes are parked, and wait even if this daemon dies. So a part may change what they must not see.
    fn parked(&mut self, _: &[Frozen], _: &mut Captured) -> Result<(), CaptureError> {
        Ok(())
    }

    /// The move has their records, and the destination is rebuilding them. So a part may change what only `recover` undoes.
    fn recorded(&mut self, _verifies: bool) -> Result<(), CaptureError> {
        Ok(())
    }

    /// In place of all of the above: an earlier daemon has begun the move, and left these records.
    fn recover(&mut self, _: &[Left]) {}

    /// The move is given up, and the processes continue next.
    fn abort(&mut self) {}

    /// They continue. This call goes through the list backwards.
    fn thawed(&mut self) {}

    /// Whether the destination waits for `commit` or `resumed`. Otherwise the source lets it have the CPUs first.
    fn is_awaited(&self, _: &[Frozen]) -> bool {
        false
    }

    /// The processes belong to the destination, and are still whole here. The slice is empty after `recover`.
    fn commit(&mut self, _: &[Frozen]) {}

    /// The process with this PID on the machine loses its mappings next.
    fn leaves(&mut self, _host: i32) {}

    /// The processes run at the destination.
    fn resumed(&mut self) {}
}

/// The processes of a move just before its freeze.
pub(super) struct Outlook<'a> {
    pub(super) examined: Vec<&'a Source>,
    pub(super) file_root: Option<&'a Arc<Root>>,
    /// They do not run if they were stopped before they were examined.
    pub(super) are_running: bool,
    /// Tells that they have no other children by now.
    pub(super) is_complete: &'a dyn Fn() -> bool,
}

/// The processes of a move in its freeze.
pub(super) struct Stopped<'a, 'b> {
    pub(super) processes: &'a [Frozen],
    pub(super) around: &'a Surroundings<'b>,
    /// The daemon's descriptors of the descriptions that wait in their unix sockets, each after its key.
    pub(super) in_flight: &'a [(u64, std::os::fd::OwnedFd)],
}

/// What the freeze has captured.
#[derive(Default)]
pub(super) struct Captured {
    pub(super) processes: Vec<FrozenProcess>,
    pub(super) sockets: Vec<FrozenSocket>,
    pub(super) network: Option<Belongings>,
}

/// Captures stopped processes, and returns their states in the same order.
type Capture<'a> = &'a mut dyn FnMut(&mut [Frozen]) -> Result<Vec<FrozenProcess>, CaptureError>;

/// Calls `processes` within the [`SourcePart::capture`] of all parts. The last part begins first, and ends last.
pub(super) fn capture(
    parts: &mut [Box<dyn SourcePart>],
    stopped: &mut [Frozen],
    processes: Capture<'_>,
) -> Result<Vec<FrozenProcess>, CaptureError> {
    match parts.split_last_mut() {
        Some((last, others)) => last.capture(stopped, &mut |stopped| capture(others, stopped, processes)),
        None => processes(stopped),
    }
}

/// A part of one move at its destination. The methods are in the order of their calls. An abort drops it, after the
/// blanks.
pub(super) trait DestinationPart {
    /// The task of a process is made next, and those of its relatives. The process still runs at the source.
    ///
    /// For a latecomer, the order is `expect`, `freeze`, `place`, `prepare` and `prepared`. The last two see no descriptors.
    fn place(&mut self, _: &Lineage, _: &mut KnownRelatives) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// The files of a process are looked up next. That may happen more than once.
    fn expect(&mut self, _: &ProcessPlan, _: &mut Common) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// All tasks exist. Makes what the blank of one process will take from `Common`.
    fn prepare(&mut self, _: &ProcessPlan, _: &mut Common) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// That blank has what its plan names.
    fn prepared(&mut self, _: &mut Blank) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// All blanks are prepared, and have the descriptors that they share.
    fn connected(&mut self, _: &[Blank]) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// The state of the freeze has come, and no blank has any of it yet.
    fn freeze(&mut self, _: &mut Sent<'_>, _: &mut Common) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// All blanks have their descriptors, mappings and threads. Their pages are not served yet.
    fn loaded(&mut self, _: &[Blank]) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// For `--verify`: says what differs from the state that has come.
    fn verify(&self) -> Result<(), String> {
        Ok(())
    }

    /// This blank equals its original. Fits it to this node.
    fn adapt(&mut self, _: &mut Blank, _: &Essence, _: Option<&Root>) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// That is done for all of them.
    fn adapted(&mut self, _: &[Blank], _: Option<&Root>) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// All blanks have their state and their children. Finishes one of them, and adds to its record what `recover` needs.
    fn complete(&mut self, _: &Rebuilt<'_>, _: &mut WaitingProcess) -> Result<(), ArrivalError> {
        Ok(())
    }

    /// The move is committed, and its hidden files get their names next. It also comes before `recover`.
    fn decided(&mut self) {}

    /// In place of all of the above: an earlier daemon has rebuilt this process, and the move is committed.
    fn recover(&mut self, _: &WaitingProcess) {}

    /// The processes belong to this node, their pages are served, and none runs yet. The slice is empty after `recover`.
    fn commit(&mut self, _: &[Blank]) {}

    /// All parts have committed. This is not called after `recover`.
    fn committed(&mut self, _: Option<&Root>) {}

    /// They have just begun to run. Anything slow would delay their first page faults.
    fn running(&mut self) {}

    /// Whether the processes miss something until the source knows that they run. Then `settled` follows at once.
    fn is_awaited(&self) -> bool {
        false
    }

    /// They have run for a moment. The source is told next.
    fn settled(&mut self) {}
}

/// What the source has sent in the freeze.
pub(super) struct Sent<'a> {
    pub(super) file_root: Option<&'a Root>,
    /// The first process also brings what all have in common.
    pub(super) first: Option<&'a FrozenProcess>,
    /// The essence of each process, with its earlier plan.
    pub(super) processes: Vec<(&'a ProcessPlan, &'a Essence)>,
    pub(super) sockets: Vec<FrozenSocket>,
    pub(super) network: Option<Belongings>,
}

/// A blank that has the state of its process.
pub(super) struct Rebuilt<'a> {
    pub(super) blank: &'a Blank,
    pub(super) essence: &'a Essence,
    /// Its descriptors in the freeze.
    pub(super) files: &'a Files,
}
