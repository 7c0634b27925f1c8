//! New connections over loopback in a move. They wait during the freeze, and find their servers afterwards.

use crate::parts::sockets::owner;
use crate::parts::{DestinationPart, Outlook, Part, SourcePart};
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_network::sockets::endpoints::is_v6_only;
use dunlin_process::error::CaptureError;
use dunlin_process::sockets_network::is_in_nest;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_relays::Relays;
use dunlin_relays::localhost::{Arrival, Departure, addresses_of};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

pub(super) struct LocalhostPart(pub(super) Arc<Relays>);

impl Part for LocalhostPart {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(AtSource {
            departure: Departure::new(self.0.clone(), plan.move_id, plan.destination),
            served: BTreeMap::new(),
            sessions: BTreeSet::new(),
            is_prepared: false,
        })
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        Box::new(Arrival::new(self.0.clone(), id))
    }
}

struct AtSource {
    departure: Departure,
    /// With the owners of the listeners.
    served: BTreeMap<SocketAddr, u32>,
    sessions: BTreeSet<Pid>,
    is_prepared: bool,
}

impl AtSource {
    fn note(&mut self, running: &[Source]) {
        for source in running {
            let plan = &source.plan;
            if plan.image.traits.own_network().is_none() {
                self.sessions.insert(plan.image.lineage.sid);
            }
            let sockets = owner(source).sockets().map(|(.., socket)| socket);
            for socket in sockets.filter(|socket| socket.listening && is_in_nest(plan, socket)) {
                let addresses = socket
                    .local
                    .into_iter()
                    .flat_map(|it| addresses_of(it, is_v6_only(socket)));
                self.served.extend(addresses.map(|it| (it, socket.owner.0)));
            }
        }
    }
}

impl SourcePart for AtSource {
    fn prepare(&mut self, _: &Outlook<'_>) -> Result<usize, CaptureError> {
        self.is_prepared = true;
        Ok(0)
    }

    fn hold(&mut self, running: &[Source]) -> Result<(), CaptureError> {
        self.note(running);
        let is_held = self.departure.hold(&self.served, &self.sessions, self.is_prepared)?;
        is_held.then_some(()).ok_or(CaptureError::Changed(
            "a connection to 127.0.0.1 is on its way between two nodes",
        ))
    }

    fn join(&mut self, running: &[Source]) -> Result<(), CaptureError> {
        let before = (self.served.len(), self.sessions.len());
        self.note(running);
        match before == (self.served.len(), self.sessions.len()) {
            true => Ok(()),
            false => self.hold(&[]),
        }
    }

    fn abort(&mut self) {
        self.departure.finish();
    }

    fn commit(&mut self, _: &[Frozen]) {
        self.departure.commit();
    }

    fn resumed(&mut self) {
        self.departure.finish();
    }
}

impl DestinationPart for Arrival {
    fn commit(&mut self, _: &[Blank]) {
        Arrival::commit(self);
    }
}
