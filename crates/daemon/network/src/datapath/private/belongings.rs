//! Carries what the tables know of a private network's connections along with a move.

use super::Scope;
use crate::datapath::{Datapath, EdgeError, Inner, endpoint, kernel, monotonic, name};
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::steer::networks::{Mask, Orphan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

/// The states of a connection that its program has closed: FIN_WAIT1, FIN_WAIT2, LAST_ACK and CLOSING.
const ENDING: [u8; 4] = [4, 5, 9, 11];

/// What the freeze sends of a private network, beside its sockets.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Belongings {
    /// The endpoint of each mask, the container's port, and what was seen of the connection.
    masks: Vec<(Endpoint, u16, u8)>,
    /// The connections that end in earlier namespaces, each with its node.
    orphans: Vec<(Endpoint, Slot)>,
    /// See [`Datapath::hints`].
    hints: Vec<(Endpoint, Slot)>,
    /// See [`Datapath::portals`].
    portals: Vec<(Endpoint, Slot)>,
}

impl Datapath {
    /// Called at the source in the freeze, with the endpoints of the sockets and the entries that are held. `None` for the
    /// nest. Nothing has to be undone after an abort.
    pub fn belongings(
        &self,
        own: &BTreeSet<Endpoint>,
        held: &BTreeSet<Endpoint>,
    ) -> Result<Option<Belongings>, EdgeError> {
        let (Some(inner), Some(scope)) = (&self.0, &self.1) else {
            return Ok(None);
        };
        let failed = || kernel("reading the connections of", &scope.address);
        let mut hints = Vec::from_iter(self.hints(held)?.into_values().flatten());
        for end in own.iter().filter(|it| it.proto == Proto::Tcp) {
            if let Some(peer) = end.peer().filter(|it| it.ip() == inner.inside.v4) {
                let other = Endpoint::flow(Proto::Tcp, peer.port(), SocketAddr::from((scope.address, end.port)));
                hints.push((other, inner.belief(&other).map_err(failed())?.node()));
            }
        }
        let masks = inner.tables.private.masks().map_err(failed())?;
        let masks = masks.iter().filter(|it| it.number == scope.number);
        let masks =
            masks.filter_map(|it| Some((endpoint(&it.outer).filter(|end| held.contains(end))?, it.inner, it.seen)));
        Ok(Some(Belongings {
            masks: masks.collect(),
            orphans: inner.leave_orphans(scope, own).map_err(failed())?,
            hints,
            portals: self.portals(held)?.into_values().flatten().collect(),
        }))
    }

    /// Called at the destination before its sockets send. Nothing has to be undone after an abort.
    pub fn take_belongings(&self, all: &Belongings) -> Result<(), EdgeError> {
        let (Some(inner), Some(scope)) = (&self.0, &self.1) else {
            return Err(EdgeError::NoNetwork);
        };
        let (tables, number, used) = (&inner.tables.private, scope.number, monotonic());
        let take = || -> io::Result<()> {
            for (end, port, seen) in &all.masks {
                let (outer, inner, seen) = (name(end), *port, *seen);
                tables.set_mask(&Mask {
                    outer,
                    number,
                    inner,
                    seen,
                    used,
                })?;
            }
            // This node knows its own.
            for (end, node) in all.orphans.iter().filter(|it| it.1 != inner.own) {
                let (port, peer) = (end.port, end.peer().ok_or(io::ErrorKind::InvalidData)?);
                tables.set_orphan(&Orphan {
                    number,
                    port,
                    peer,
                    hop: node.0,
                    device: 0,
                    used,
                })?;
            }
            Ok(())
        };
        take().map_err(kernel("taking over the connections of", &scope.address))?;
        self.set_portals(all.portals.iter())?;
        self.take_hints(all.hints.iter())
    }
}

impl Inner {
    /// Lets the connections that no process has any more go on in this namespace. Returns them, and those of earlier moves.
    fn leave_orphans(&self, scope: &Scope, own: &BTreeSet<Endpoint>) -> io::Result<Vec<(Endpoint, Slot)>> {
        let (tables, number, device) = (&self.tables.private, scope.number, scope.device);
        let ending = lock(&scope.diag).list_both(Proto::Tcp.number(), &ENDING)?;
        for socket in ending
            .iter()
            .filter(|it| it.inode == 0 && it.local.ip().to_canonical() == scope.address)
        {
            let (port, peer) = (
                socket.local.port(),
                SocketAddr::new(socket.remote.ip().to_canonical(), socket.remote.port()),
            );
            tables.set_orphan(&Orphan {
                number,
                port,
                peer,
                hop: self.own.0,
                device,
                used: monotonic(),
            })?;
        }
        let mut all = Vec::new();
        for orphan in tables.orphans()?.iter().filter(|it| it.number == number) {
            let end = Endpoint::flow(Proto::Tcp, orphan.port, orphan.peer);
            // A socket that has the same ports now is a later connection.
            let is_replaced = orphan.device != device && own.contains(&end);
            all.extend((!is_replaced).then_some((end, Slot(orphan.hop))));
        }
        Ok(all)
    }
}
