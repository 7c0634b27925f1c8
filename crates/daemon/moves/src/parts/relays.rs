//! Relayed descriptors in a move: on both nodes, their bytes keep their order with the writes to segments. The callers
//! of unix listeners wait at their origins during the freeze, and the bytes of named pipes beside them.

use crate::Needs;
use crate::error::{ArrivalError, during};
use crate::parts::{Capture, Captured, DestinationPart, Part, Rebuilt, SourcePart};
use crate::payload::FrozenProcess;
use crate::records::{Left, WaitingProcess};
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_peers::failure::log;
use dunlin_process::error::CaptureError;
use dunlin_proto::ids::MoveId;
use dunlin_relays::{HeldAcceptors, HeldDatagrams, Relays, WithheldBytes};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) struct RelaysPart {
    relays: Arc<Relays>,
    /// Whether a move to this node may have left withheld bytes.
    needs_tidying: AtomicBool,
}

impl RelaysPart {
    pub(super) fn new(needs: &Needs) -> RelaysPart {
        RelaysPart {
            relays: needs.relays.clone(),
            needs_tidying: AtomicBool::new(true),
        }
    }
}

impl Part for RelaysPart {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(Leaving {
            relays: self.relays.clone(),
            acceptors: HeldAcceptors::default(),
            datagrams: HeldDatagrams::default(),
            withheld: WithheldBytes::leaving(&self.relays, plan.move_id),
            hosts: Vec::new(),
        })
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        self.needs_tidying.store(true, Ordering::SeqCst);
        Box::new(Arriving {
            relays: self.relays.clone(),
            withheld: WithheldBytes::arriving(&self.relays, id),
        })
    }

    fn tidy(&self) {
        if self.needs_tidying.swap(false, Ordering::SeqCst) {
            let discarded = WithheldBytes::discard_arrived(&self.relays);
            log("discarding the bytes of aborted moves", discarded);
        }
    }
}

struct Leaving {
    relays: Arc<Relays>,
    acceptors: HeldAcceptors,
    datagrams: HeldDatagrams,
    withheld: WithheldBytes,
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

    fn parked(&mut self, stopped: &[Frozen], _: &mut Captured) -> Result<(), CaptureError> {
        for Source { host, plan, .. } in stopped.iter().map(|it| &it.source) {
            if !self.withheld.take_out(*host, &plan.image.files)? {
                return Err(CaptureError::Changed("another process has just read its named pipe"));
            }
        }
        Ok(())
    }

    fn recover(&mut self, _: &[Left]) {
        self.withheld.recover();
    }

    fn abort(&mut self) {
        log("putting back the bytes of named pipes", self.withheld.deliver());
        (self.acceptors, self.datagrams) = Default::default();
        self.relays.note_stay(&std::mem::take(&mut self.hosts));
    }

    fn commit(&mut self, _: &[Frozen]) {
        self.acceptors.leave();
        self.datagrams.leave(&self.relays);
        log("discarding the bytes of named pipes", self.withheld.discard());
    }
}

struct Arriving {
    relays: Arc<Relays>,
    withheld: WithheldBytes,
}

impl DestinationPart for Arriving {
    fn complete(&mut self, process: &Rebuilt<'_>, _: &mut WaitingProcess) -> Result<(), ArrivalError> {
        let (tracee, files) = (&process.blank.tracee, process.blank.files());
        self.relays.note_writer(tracee.pid, files);
        let withheld = self.withheld.take_in(tracee.host, process.files);
        withheld.map_err(during("the bytes of its named pipes"))?;
        let joined = self.relays.join_fifos((tracee.pid, tracee.host), files);
        joined.map_err(during("its named pipes"))?;
        let ordered = self.relays.order_by_segments(files, process.blank.space());
        ordered.map_err(during("its relayed descriptors"))
    }

    fn recover(&mut self, _: &WaitingProcess) {
        self.withheld.recover();
    }

    fn commit(&mut self, blanks: &[Blank]) {
        log("delivering the bytes of named pipes", self.withheld.deliver());
        for blank in blanks {
            self.relays.open_acceptors(blank.tracee.host, blank.files());
        }
    }
}
