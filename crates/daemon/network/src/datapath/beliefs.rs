//! Reads and corrects what the tables say about single connections. [`dunlin_cluster::steering`] has the rules.

use crate::datapath::{Datapath, EdgeError, Inner, endpoint, kernel, name};
use dunlin_cluster::steering::{Belief, Entry, Finding};
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::steer::{self, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

/// The states of sockets that need the packets of a peer: all but TIME_WAIT, CLOSE and LISTEN.
const CONNECTED: [u8; 9] = [1, 2, 3, 4, 5, 8, 9, 11, 12];

/// Connections that are rebuilt for a move that may still be aborted. While this lives, they do not count as being here.
#[derive(Debug)]
pub struct Undecided(BTreeSet<Endpoint>);

impl Datapath {
    /// Called at the destination of a move before it rebuilds these connections.
    pub fn undecided(&self, connections: BTreeSet<Endpoint>) -> Arc<Undecided> {
        let undecided = Arc::new(Undecided(connections));
        // No socket of a private network counts before it has settled.
        if let Some(inner) = self.0.as_ref().filter(|_| self.1.is_none()) {
            let mut all = lock(&inner.undecided);
            all.retain(|it| it.strong_count() > 0);
            all.push(Arc::downgrade(&undecided));
        }
        undecided
    }

    /// Called at the source of a move: where the other ends of these connections are, if programs of the cluster have them.
    /// They are listed by the port of the end that moves.
    pub fn hints(&self, moving: &BTreeSet<Endpoint>) -> Result<BTreeMap<u16, Vec<(Endpoint, Slot)>>, EdgeError> {
        let mut by_port = BTreeMap::<_, Vec<_>>::new();
        let Some(inner) = &self.0 else { return Ok(by_port) };
        let mut own = lock(&inner.outside).wanted.addresses.clone();
        own.extend([IpAddr::V4(inner.inside.v4), IpAddr::V6(inner.inside.v6)]);
        for end in moving.iter().filter(|end| end.proto == Proto::Tcp) {
            if let Some(peer) = end.peer().filter(|peer| own.contains(&peer.ip())) {
                let other = Endpoint::flow(Proto::Tcp, peer.port(), SocketAddr::new(peer.ip(), end.port));
                let belief = inner.belief(&other).map_err(|error| kernel("finding", &other)(error))?;
                by_port.entry(end.port).or_default().push((other, belief.node()));
            }
        }
        Ok(by_port)
    }

    /// Called at the destination of a move before its sockets send. Nothing has to be undone after an abort.
    pub fn take_hints<'a>(&self, hints: impl Iterator<Item = &'a (Endpoint, Slot)>) -> Result<(), EdgeError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        for (end, node) in hints {
            inner
                .take_hint(end, *node)
                .map_err(|error| kernel("steering", end)(error))?;
        }
        Ok(())
    }
}

impl Inner {
    fn take_hint(&self, end: &Endpoint, node: Slot) -> io::Result<()> {
        let peer = end
            .checked()
            .and_then(|end| end.peer())
            .ok_or(io::ErrorKind::InvalidData)?;
        let local: IpAddr = if peer.is_ipv4() {
            self.inside.v4.into()
        } else {
            self.inside.v6.into()
        };
        let is_here = || {
            let state = || lock(&self.diag).state_of(SocketAddr::new(local, end.port), peer);
            !self.is_undecided(end) && matches!(state(), Ok(Some(state)) if CONNECTED.contains(&state))
        };
        let _turn = self.turn();
        if self.belief(end)?.takes_hint(node, is_here) {
            self.tables.learn(&name(end), node.0)?;
        }
        Ok(())
    }

    fn is_undecided(&self, end: &Endpoint) -> bool {
        lock(&self.undecided)
            .iter()
            .filter_map(Weak::upgrade)
            .any(|it| it.0.contains(end))
    }

    pub(super) fn belief(&self, end: &Endpoint) -> io::Result<Belief> {
        let name = name(end);
        let (learned, placed) = (self.tables.get_learned(&name)?, self.tables.get(&name)?);
        Ok(self.belief_from(&name, learned, placed, self.tables.get(&port_of(&name))?))
    }

    fn belief_from(
        &self,
        name: &Name,
        learned: Option<steer::Entry>,
        placed: Option<steer::Entry>,
        port: Option<steer::Entry>,
    ) -> Belief {
        Belief {
            // Each datagram renews its learned entry, which comes last.
            learned: learned.filter(|_| name.proto == Proto::Tcp.number()).map(rule_entry),
            placed: placed.map(rule_entry),
            listener: port.map(|entry| Slot(entry.hop)),
            slice: self.slices.node(name.port),
            own: self.own,
        }
    }

    /// The beliefs that a survey checks.
    pub(super) fn surveyed(&self) -> io::Result<BTreeMap<Endpoint, Belief>> {
        let placed: BTreeMap<Name, steer::Entry> = self.tables.entries()?.into_iter().collect();
        let mut all = BTreeMap::new();
        let mut note = |name: &Name, learned| {
            let belief = self.belief_from(
                name,
                learned,
                placed.get(name).copied(),
                placed.get(&port_of(name)).copied(),
            );
            if belief.is_surveyed() {
                all.extend(endpoint(name).map(|end| (end, belief)));
            }
        };
        placed
            .keys()
            .filter(|name| name.peer.is_some())
            .for_each(|name| note(name, None));
        self.tables.for_each_learned(|name, entry| {
            // Most entries are of connections that have ended, and the next SYN replaces them.
            if entry.seen == 0 || placed.contains_key(&name) {
                note(&name, Some(entry));
            }
        })?;
        Ok(all)
    }

    /// Corrects a belief, unless it has changed since it was read.
    pub(super) fn correct(&self, end: &Endpoint, old: &Belief, finding: Finding) -> io::Result<()> {
        let _turn = self.turn();
        if self.belief(end)? != *old {
            return Ok(());
        }
        tracing::debug!(%end, believed = %old.node(), ?finding, "a survey corrects an entry");
        let (name, new) = (name(end), old.corrected(finding));
        match (new.placed, new.learned) {
            (Some(placed), _) => self
                .tables
                .set(&name, &super::entry(None, placed.node, false, placed.epoch)),
            (None, Some(learned)) => self.tables.learn(&name, learned.node.0),
            (None, None) => self.remove(end).map_err(io::Error::other),
        }
    }

    /// Whether this node has each of these connections, or holds its packets. `None` if its SYN may wait here.
    pub(super) fn has(&self, ends: &[Endpoint]) -> io::Result<Vec<Option<bool>>> {
        let mut open = BTreeSet::new();
        for proto in [Proto::Tcp, Proto::Udp] {
            let sockets = lock(&self.diag).list_both(proto.number(), &CONNECTED)?;
            open.extend(
                sockets
                    .iter()
                    .map(|it| Endpoint::flow(proto, it.local.port(), it.remote)),
            );
        }
        open.extend(self.private_ends(&CONNECTED)?);
        let is_held = |name: &Name| self.tables.get(name).map(|entry| entry.is_some_and(|it| it.hold));
        let has = |end: &Endpoint| -> io::Result<Option<bool>> {
            let has_it = open.contains(end) && !self.is_undecided(end) || is_held(&name(end))?;
            Ok((has_it || !is_held(&port_of(&name(end)))?).then_some(has_it))
        };
        ends.iter().map(has).collect()
    }
}

fn port_of(name: &Name) -> Name {
    Name { peer: None, ..*name }
}

/// What the rules need of an entry.
pub(super) fn rule_entry(entry: steer::Entry) -> Entry {
    Entry {
        node: Slot(entry.hop),
        epoch: entry.epoch,
        is_held: entry.hold,
    }
}
