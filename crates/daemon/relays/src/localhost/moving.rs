//! Holds the new connections over loopback that concern a move, and changes the routes at its commit.

use super::forwarding::begin;
use super::routes::{MOST_OF_A_NODE, ServerRoute};
use crate::{CHECK_EVERY, Relays};
use dunlin_peers::failure::{log, nest_failure};
use dunlin_peers::watcher::readiness;
use dunlin_peers::{RequestHandlers, request, timers};
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_sys::localhost::{Callee, LocalCall};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a hold waits for the callers that have no relay yet.
const RELAYED_WITHIN: Duration = Duration::from_millis(500);

/// What each move to this node has announced.
pub(super) type Arrivals = Mutex<BTreeMap<MoveId, Option<ExpectCallers>>>;

/// Comes just before a freeze. The reply is `false` while callers there are on their way to the arriving servers.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExpectCallers {
    by: MoveId,
    /// Where the arriving processes listen.
    served: BTreeSet<SocketAddr>,
    /// The other servers that they call.
    routes: Vec<ServerRoute>,
    calls: Vec<LocalCall>,
}

request!(ExpectCallers, "localhost-expect", bool);

/// Tells the new routes of servers that have left the calling node, which may be switched off next.
#[derive(Debug, Serialize, Deserialize)]
struct ServersMoved(Vec<ServerRoute>);

request!(ServersMoved, "localhost-moved", ());

pub(super) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, request| {
        expect(relays, from, request).map_err(nest_failure)
    });
    handlers.add(relays, |relays, node, ServersMoved(all)| {
        for new in all
            .into_iter()
            .take(MOST_OF_A_NODE)
            .filter(|it| it.node != relays.peers.own())
        {
            lock(&relays.localhost.routes).follow(ServerRoute { node, ..new }, new.node);
        }
        Ok(())
    });
}

fn expect(relays: &Arc<Relays>, from: Slot, mut request: ExpectCallers) -> io::Result<bool> {
    request.routes.truncate(MOST_OF_A_NODE);
    request
        .routes
        .retain(|it| it.address.ip().is_loopback() && it.node != relays.peers.own());
    if !request.routes.is_empty() {
        begin(relays)?;
    }
    if let Some(record) = &relays.localhost.calls {
        request
            .calls
            .iter()
            .take(MOST_OF_A_NODE)
            .try_for_each(|it| record.add(it))?;
    }
    let (mut arrivals, mut routes) = (lock(&relays.localhost.arrivals), lock(&relays.localhost.routes));
    let arrival = arrivals.get_mut(&request.by).filter(|_| request.by.source == from);
    let request = arrival
        .ok_or_else(|| io::Error::other("the move is over"))?
        .insert(request);
    let forwarded = BTreeSet::from_iter(request.served.iter().copied().filter(|it| routes.open(*it).is_some()));
    routes.hold(request.by, &forwarded);
    drop((arrivals, routes));
    Ok(await_relays(relays, &forwarded))
}

/// Returns whether all callers of these held addresses have their relays.
fn await_relays(relays: &Relays, held: &BTreeSet<SocketAddr>) -> bool {
    held.is_empty()
        || timers::wait_until(RELAYED_WITHIN, RELAYED_WITHIN / 1000, || {
            let routes = lock(&relays.localhost.routes);
            let mut queue = routes.diverter.iter().flat_map(|it| readiness(it.listener()));
            queue.all(|it| it.is_empty()) && routes.pending.iter().all(|it| !held.contains(&it.0))
        })
}

/// One move at its source.
pub struct Departure {
    relays: Arc<Relays>,
    by: MoveId,
    to: Slot,
    /// The routes that the commit opens.
    servers: Vec<ServerRoute>,
    is_committed: bool,
}

impl Departure {
    /// Holds nothing yet.
    pub fn new(relays: Arc<Relays>, by: MoveId, to: Slot) -> Departure {
        Departure {
            relays,
            by,
            to,
            servers: Vec::new(),
            is_committed: false,
        }
    }

    /// Holds the connections to the `served` addresses, which come with their owners, and those to other nodes' servers that
    /// these sessions call. If the destination `is_ready`, it does the same. Returns `false` if the move has to wait.
    pub fn hold(
        &mut self,
        served: &BTreeMap<SocketAddr, u32>,
        sessions: &BTreeSet<Pid>,
        is_ready: bool,
    ) -> io::Result<bool> {
        let (relays, here) = (&self.relays, self.relays.peers.own());
        let mut calls = relays.local_calls()?;
        calls.retain(|it| sessions.contains(&Pid(it.session)));
        let mut routes = Vec::new();
        for call in &calls {
            if let Callee::Tcp(address) = call.callee
                && !served.contains_key(&address)
            {
                let staying = relays.listener_at(address)?.map(|it| ServerRoute {
                    address,
                    node: here,
                    owner: it.uid,
                });
                routes.extend(lock(&relays.localhost.routes).open(address).or(staying));
            }
        }
        let forwarded = BTreeSet::from_iter(routes.iter().filter(|it| it.node != here).map(|it| it.address));
        let request = ExpectCallers {
            by: self.by,
            served: served.keys().copied().collect(),
            routes,
            calls,
        };
        if !served.is_empty() {
            begin(relays)?;
        }
        if is_ready && !(served.is_empty() && request.calls.is_empty()) {
            let route = |(&address, &owner)| ServerRoute {
                address,
                node: self.to,
                owner,
            };
            match relays.peers.ask(self.to, &request) {
                Ok(true) => self.servers = served.iter().map(route).collect(),
                Ok(false) => return Ok(false),
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        let mut routes = lock(&relays.localhost.routes);
        routes.hold(self.by, &(&request.served | &forwarded));
        // The next daemon opens these, if this one dies and the move is committed.
        routes.add(&self.servers, false);
        drop(routes);
        Ok(await_relays(relays, &forwarded))
    }

    /// The servers belong to the destination, where they listen already.
    pub fn commit(&mut self) {
        self.is_committed = true;
        let mut routes = lock(&self.relays.localhost.routes);
        routes.add(&self.servers, true);
        routes.release(self.by);
    }

    /// Ends the hold of an aborted move, or tells the other nodes of a committed one.
    pub fn finish(&mut self) {
        let (relays, servers) = (self.relays.clone(), std::mem::take(&mut self.servers));
        if !self.is_committed {
            let mut routes = lock(&relays.localhost.routes);
            routes.remove(|it| servers.contains(it));
            routes.release(self.by);
        } else if !servers.is_empty() {
            let tell = move || drop(relays.peers.ask_others(&ServersMoved(servers), CHECK_EVERY));
            log("telling where servers have gone", timers::spawn("moved servers", tell));
        }
    }
}

impl Drop for Departure {
    fn drop(&mut self) {
        self.finish();
    }
}

/// One move at its destination.
pub struct Arrival(Arc<Relays>, MoveId);

impl Arrival {
    /// Takes the request of the source from now on.
    pub fn new(relays: Arc<Relays>, by: MoveId) -> Arrival {
        lock(&relays.localhost.arrivals).insert(by, None);
        Arrival(relays, by)
    }

    /// The processes belong to this node. They get the server that this node has for an address, if it has one.
    pub fn commit(&self) {
        let Arrival(relays, by) = self;
        let Some(mut expected) = lock(&relays.localhost.arrivals).remove(by).flatten() else {
            return;
        };
        let mut routes = lock(&relays.localhost.routes);
        let is_free = |address| routes.open(address).is_none() && matches!(relays.listener_at(address), Ok(None));
        expected.routes.retain(|it| is_free(it.address));
        routes.remove(|it| expected.served.contains(&it.address));
        routes.add(&expected.routes, true);
        routes.release(*by);
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        lock(&self.0.localhost.arrivals).remove(&self.1);
        lock(&self.0.localhost.routes).release(self.1);
    }
}
