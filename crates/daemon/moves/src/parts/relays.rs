//! Relayed descriptors in a move: on both nodes, their bytes keep their order with the writes to segments. The callers
//! of unix listeners wait at their origins during the freeze.

use crate::Needs;
use crate::error::{ArrivalError, during};
use crate::parts::{Capture, DestinationPart, Part, Rebuilt, SourcePart};
use crate::payload::FrozenProcess;
use crate::records::WaitingProcess;
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_process::error::CaptureError;
use dunlin_proto::ids::MoveId;
use dunlin_relays::{HeldAcceptors, HeldDatagrams, Relays};
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct RelaysPart(Arc<Relays>);

impl RelaysPart {
    pub(super) fn new(needs: &Needs) -> RelaysPart {
        RelaysPart(needs.relays.clone())
    }
}

impl Part for RelaysPart {
    fn at_source(&self, _: &Plan) -> Box<dyn SourcePart> {
        Box::new(Leaving {
            relays: self.0.clone(),
            acceptors: HeldAcceptors::default(),
            datagrams: HeldDatagrams::default(),
            hosts: Vec::new(),
        })
    }

    fn at_destination(&self, _: MoveId) -> Box<dyn DestinationPart> {
        Box::new(self.clone())
    }
}

struct Leaving {
    relays: Arc<Relays>,
    acceptors: HeldAcceptors,
    datagrams: HeldDatagrams,
    /// The PIDs of the stopped processes on this machine.
    hosts: Vec<i32>,
}

impl SourcePart for Leaving {
    fn hold(&mut self, running: &[Source]) -> Result<(), CaptureError> {
        let descriptions = running.iter().flat_map(|source| &source.plan.image.files.descriptions);
        let listeners = Vec::from_iter(descriptions.filter_map(|it| it.acceptor()));
        self.acceptors.add(
            &self.relays,
            &listeners,
            &Vec::from_iter(running.iter().map(|source| source.host)),
        );
        Ok(())
    }

    fn capture(&mut self, stopped: &mut [Frozen], rest: Capture<'_>) -> Result<Vec<FrozenProcess>, CaptureError> {
        self.hosts = stopped.iter().map(|it| it.source.host).collect();
        for Source { host, plan, .. } in stopped.iter().map(|it| &it.source) {
            self.datagrams.add(&self.relays, *host, &plan.image.files);
        }
        let processes = rest(stopped)?;
        // Processes that stay may share their proxies, and their memory may just have become a segment.
        for Source { pid, plan, .. } in stopped.iter().map(|it| &it.source) {
            self.relays.order_by_segments(&plan.image.files, &plan.image.space)?;
            self.relays.note_writer(*pid, &plan.image.files);
        }
        Ok(processes)
    }

    fn abort(&mut self) {
        (self.acceptors, self.datagrams) = Default::default();
        self.relays.note_stay(&std::mem::take(&mut self.hosts));
    }

    fn commit(&mut self, _: &[Frozen]) {
        self.acceptors.leave();
        self.datagrams.leave(&self.relays);
    }
}

impl DestinationPart for RelaysPart {
    fn complete(&mut self, process: &Rebuilt<'_>, _: &mut WaitingProcess) -> Result<(), ArrivalError> {
        let tracee = &process.blank.tracee;
        self.0.note_writer(tracee.pid, process.blank.files());
        self.0
            .join_fifos((tracee.pid, tracee.host), process.blank.files())
            .map_err(during("its named pipes"))?;
        let ordered = self.0.order_by_segments(process.blank.files(), process.blank.space());
        ordered.map_err(during("its relayed descriptors"))
    }

    fn commit(&mut self, blanks: &[Blank]) {
        for blank in blanks {
            self.0.open_acceptors(blank.tracee.host, blank.files());
        }
    }
}
