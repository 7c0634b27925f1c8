//! The small files of the runs that a drain moves. [`crate::own_files`] does the work.

use super::{DestinationPart, Outlook, Part, Sent, SourcePart, Stopped};
use crate::Asker;
use crate::error::ArrivalError;
use crate::own_files::{OwnFiles, Parcel, Receiver, Sender};
use crate::payload::FrozenProcess;
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_peers::RequestHandlers;
use dunlin_process::descriptors::Common;
use dunlin_process::error::CaptureError;
use dunlin_process::image::Plan as ProcessPlan;
use dunlin_process::steps;
use dunlin_proto::ids::MoveId;
use dunlin_sys::mutex::lock;
use std::io;
use std::sync::{Arc, Mutex};

pub(super) struct OwnFilesPart(pub(super) Arc<OwnFiles>);

struct AtSource {
    own: Arc<OwnFiles>,
    plan: Plan,
    /// Only a drain has one.
    sender: Option<Sender>,
}

struct AtDestination {
    own: Arc<OwnFiles>,
    id: MoveId,
    receiver: Arc<Mutex<Receiver>>,
}

impl Part for OwnFilesPart {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(AtSource {
            own: self.0.clone(),
            plan: *plan,
            sender: None,
        })
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        Box::new(AtDestination {
            own: self.0.clone(),
            id,
            receiver: self.0.expect(id),
        })
    }

    fn serve_peers(&self, handlers: &mut RequestHandlers) {
        self.0.serve_peers(handlers);
    }

    fn start(&self) -> io::Result<()> {
        self.0.record();
        Ok(())
    }
}

impl SourcePart for AtSource {
    fn accepted(&mut self, sources: &[&Source], asker: Asker, is_tree: bool) -> Result<(), CaptureError> {
        self.own.note_leaving(sources.iter().map(|source| &source.plan))?;
        let parcel = Parcel::of(&self.own, sources, asker, is_tree);
        if parcel.is_none() {
            let plans = sources.iter().map(|source| &source.plan);
            self.own.introduce_services(plans, self.plan.destination)?;
        }
        self.sender = parcel.map(|it| Sender::new(it, self.plan.move_id, self.plan.destination));
        self.sender.iter_mut().try_for_each(|it| it.begin(sources))
    }

    fn prepare(&mut self, outlook: &Outlook<'_>) -> Result<usize, CaptureError> {
        self.sender
            .iter_mut()
            .try_for_each(|it| it.refresh(&outlook.examined))?;
        Ok(0)
    }

    fn freeze(&mut self, _: &[Frozen]) -> Result<(), CaptureError> {
        self.sender.iter().for_each(Sender::freeze);
        Ok(())
    }

    fn captured(&mut self, stopped: &Stopped<'_, '_>, _: &mut [FrozenProcess]) -> Result<(), CaptureError> {
        if let Some(sender) = &mut self.sender {
            sender.finish(&Vec::from_iter(stopped.processes.iter().map(|it| &it.source)))?;
            steps::mark("the files of its run");
        }
        Ok(())
    }

    fn resumed(&mut self) {
        self.sender.take().iter().for_each(Sender::commit);
    }
}

impl DestinationPart for AtDestination {
    fn prepare(&mut self, plan: &ProcessPlan, common: &mut Common) -> Result<(), ArrivalError> {
        self.own.note_arriving(plan)?;
        if common.copies.is_empty() {
            common.copies = lock(&self.receiver).copies();
        }
        Ok(())
    }

    fn freeze(&mut self, _: &mut Sent<'_>, common: &mut Common) -> Result<(), ArrivalError> {
        // A wake receives none, and has found its own.
        let received = lock(&self.receiver).copies();
        if !received.is_empty() {
            common.copies = received;
        }
        Ok(())
    }

    fn commit(&mut self, _: &[Blank]) {
        lock(&self.receiver).commit(&self.own);
    }
}

impl Drop for AtDestination {
    fn drop(&mut self) {
        self.own.end(self.id);
    }
}
