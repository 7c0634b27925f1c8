//! Gives the outside address to the present gateway.
//!
//! A new gateway first asks all nodes for their open ports and their connections with the world, because it would reset a packet
//! for a socket that it does not know. It then takes the address, and tells the neighbours on the link. Until then the world's
//! packets reach nobody, and TCP sends them again.
//!
//! A gateway that is cut off from the other nodes gives the address up when it loses its lease, which is before another one
//! takes it. One that is relieved while it lives keeps the address until the next has it. Both steer packets meanwhile.
//! With a [`hook`], the next one has it only when that has succeeded.

use crate::datapath::announce::SocketUpdate;
use crate::datapath::{Datapath, Inner, OLDEST, devices, hook, name, output, outside, paths};
use dunlin_cluster::sleep;
use dunlin_nest::Nest;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::events::{Events, What};
use dunlin_peers::failure::nest_failure;
use dunlin_peers::timers::{self, Next, Timer};
use dunlin_peers::{LOOK_WITHIN, Peers, RequestHandlers, request};
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_sys::links::{self, Device};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

/// How often a possible gateway looks at the fence. Init reports only the changes that a lost lease causes.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long the next gateway may take to say whether it has the address.
const ANSWER_WITHIN: Duration = Duration::from_millis(200);
/// How often the neighbours are told, and the pause in between. One frame may be lost.
const ANNOUNCEMENTS: u32 = 3;
const ANNOUNCE_EVERY: Duration = Duration::from_millis(100);
/// How long a living gateway waits for the next one. It is less than the time between the end of a lease and a death.
const RELIEVED_WITHIN: Duration = Duration::from_millis(1500);

/// Asks a node for its ports, and for its connections with the world.
#[derive(Debug, Serialize, Deserialize)]
struct ListFlows;

request!(ListFlows, "flows", (SocketUpdate, Vec<Endpoint>));

/// Asks a node whether it has the outside address.
#[derive(Debug, Serialize, Deserialize)]
struct HasAddress;

request!(HasAddress, "has outside address", bool);

/// Registers the requests about the gateway, the output rules and the paths between the nests.
pub fn serve_peers(datapath: &Datapath, handlers: &mut RequestHandlers) {
    if let Some(inner) = &datapath.0 {
        outside::serve_peers(inner, handlers);
        hook::serve_peers(inner, handlers);
        output::serve_peers(inner, handlers);
        paths::serve_peers(inner, handlers);
        handlers.add(inner, |inner, _, HasAddress| {
            let setting = lock(&inner.outside).wanted.clone();
            Ok(inner.hook.is_done(&setting) && Datapath(Some(inner.clone()), None).has_outside_address())
        });
        handlers.add(inner, |inner, _, ListFlows| {
            let flows = flows(&Datapath(Some(inner.clone()), None)).map_err(nest_failure)?;
            Ok((SocketUpdate::whole(inner), flows))
        });
    }
}

/// The TCP connections of this nest with the world.
pub fn flows(datapath: &Datapath) -> io::Result<Vec<Endpoint>> {
    let inside = datapath.inside();
    let is_inside = |ip: IpAddr| inside.is_some_and(|inside| ip == inside.v4 || ip == inside.v6);
    let connections = datapath.connections().map_err(io::Error::other)?.into_iter();
    let outside = connections.filter(|socket| {
        let (local, remote) = (socket.local.ip().to_canonical(), socket.remote.ip().to_canonical());
        is_inside(local) && !is_inside(remote) && !datapath.is_private(remote) && !remote.is_loopback()
    });
    let flow = |socket: dunlin_sys::sockdiag::InetSocket| {
        let mut remote = socket.remote;
        remote.set_ip(remote.ip().to_canonical());
        Endpoint::flow(Proto::Tcp, socket.local.port(), remote)
    };
    Ok(outside.map(flow).collect())
}

/// Starts the timer that takes and gives up the outside address, and the one that probes the paths to the other nests.
/// Also begins to serve the lobby.
pub fn start(
    config: &NodeConfig,
    datapath: &Datapath,
    nest: &Nest,
    peers: &Arc<Peers>,
    events: &Arc<Events>,
) -> io::Result<()> {
    let Some(inner) = &datapath.0 else { return Ok(()) };
    output::start(inner, peers)?;
    paths::start(inner, peers)?;
    let timer = Timer::new("gateway").woken_by(&inner.role_changed);
    let (name, inner, nest, events) = (config.name.clone(), inner.clone(), nest.clone(), events.clone());
    timer.start(peers, move |peers| {
        inner
            .follow_gateway(&name, &nest, peers, &events)
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "the outside address is not where it should be");
                Next::Within(LOOK_EVERY)
            })
    })
}

impl Inner {
    /// Takes the outside address if this node, which has this name, is the gateway. Otherwise gives it up.
    fn follow_gateway(self: &Arc<Self>, name: &str, nest: &Nest, peers: &Peers, events: &Events) -> io::Result<Next> {
        let outside = lock(&self.outside).clone();
        let members = peers.members.table();
        let gateways = outside.gateways(&members);
        if !outside.is_managed(&self.network) || !gateways.contain(name) {
            self.hook.end();
            return Ok(Next::Idle);
        }
        let all = links::devices()?;
        // The daemon has said so when the device went.
        let Some(device) = self.outside_device(&outside, &all) else {
            return Ok(Next::Within(LOOK_EVERY));
        };
        let can_have = |address: &&IpAddr| address.is_ipv4() || links::has_ipv6(&device.name);
        let addresses = outside.wanted.addresses.iter().filter(can_have);
        let (has, lacks): (Vec<IpAddr>, Vec<IpAddr>) = addresses.partition(|a| device.addresses.contains(a));
        let is_relieved = peers.members.is_removed() || (gateways.are_several() && nest.is_fenced()?);
        if gateways.present(&members) != Some(peers.own()) || is_relieved {
            self.hook.end();
            let is_in_order = !has.is_empty() && !is_relieved && members.is_living(peers.own());
            if let Some(next) = gateways.present(&members).filter(|_| is_in_order) {
                let has_it = || peers.ask_within(next, &HasAddress, ANSWER_WITHIN);
                if outside.wanted.hook.is_none() {
                    timers::wait_until(RELIEVED_WITHIN, ANNOUNCE_EVERY, || has_it().unwrap_or(true));
                } else if !has_it().unwrap_or(false) {
                    return Ok(Next::Within(LOOK_EVERY));
                }
            }
            for address in has {
                devices::give_up(&device.name, address)?;
                events.record(&What::NoGateway);
            }
        } else if !lacks.is_empty() {
            self.learn_sockets(peers);
            let present = lock(&self.outside);
            // Whoever has changed the setting meanwhile has taken its addresses back already.
            if *present != outside || self.has_resigned.load(Ordering::SeqCst) {
                return Ok(Next::Within(LOOK_EVERY));
            }
            lacks
                .iter()
                .try_for_each(|address| devices::take(&device.name, *address))?;
            drop(present);
            events.record(&What::Gateway);
            self.hook.advance(&outside.wanted, name);
            announce(device, &lacks)?;
        } else {
            self.hook.advance(&outside.wanted, name);
        }
        Ok(Next::Within(LOOK_EVERY))
    }

    /// Asks each node for its open ports and its connections with the world. After a reboot, this node may have heard of neither.
    fn learn_sockets(self: &Arc<Self>, peers: &Peers) {
        let datapath = Datapath(Some(self.clone()), None);
        for (node, answer) in peers.ask_others(&ListFlows, LOOK_WITHIN) {
            let (ports, flows) = match answer {
                Ok(both) => both,
                Err(error) => {
                    tracing::warn!(%error, "connections of this node may break");
                    continue;
                }
            };
            if let Err(error) = ports.enter(&datapath, peers, node) {
                tracing::warn!(%error, "clients of this node's ports may be refused");
            }
            for flow in flows.into_iter().filter_map(Endpoint::checked) {
                if let Err(error) = datapath.assign(flow, node, OLDEST) {
                    return tracing::warn!(%error, "connections may break");
                }
            }
        }
    }
}

/// Tells the neighbours on a link that this device has addresses that another one had.
fn announce(device: &Device, addresses: &[IpAddr]) -> io::Result<()> {
    for turn in 0..ANNOUNCEMENTS {
        if turn > 0 {
            thread::sleep(ANNOUNCE_EVERY);
        }
        addresses
            .iter()
            .try_for_each(|address| links::announce(device, *address))?;
    }
    Ok(())
}

impl Datapath {
    /// Has a gateway give up the outside address, or take it again, because this node has lost or regained its lease.
    pub fn follow_lease(&self) {
        self.0.iter().for_each(|inner| inner.role_changed.fire());
    }

    /// Gives the outside address up for good, because the nest is about to end. The machine itself would reset the clients.
    pub fn resign(&self) -> io::Result<()> {
        let Some(inner) = &self.0 else { return Ok(()) };
        let outside = lock(&inner.outside);
        inner.has_resigned.store(true, Ordering::SeqCst);
        match outside.is_managed(&inner.network) {
            true => devices::take_back(&outside.wanted.addresses),
            false => Ok(()),
        }
    }

    /// Whether a device of this machine has an outside address that dunlin can take away.
    pub fn has_outside_address(&self) -> bool {
        let Some(inner) = &self.0 else { return false };
        let outside = lock(&inner.outside).clone();
        let own = links::devices()
            .unwrap_or_default()
            .into_iter()
            .flat_map(|device| device.addresses);
        outside.is_managed(&inner.network) && own.into_iter().any(|it| outside.wanted.addresses.contains(&it))
    }

    /// Removes what is known of the sockets of dead nodes, unless they sleep. A node that returns tells of its sockets again.
    pub(crate) fn forget_dead(&self) -> Result<(), super::EdgeError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        let members = inner.members.table();
        let are_all_alive = members.nodes.iter().all(|node| !node.is_away);
        let all_alive = are_all_alive.then(|| Vec::from_iter(members.nodes.iter().map(|node| node.slot)));
        // Each vote comes here, also that of a volume in a freeze.
        if are_all_alive && *lock(&inner.all_alive) == all_alive {
            return Ok(());
        }
        *lock(&inner.all_alive) = None;
        let is_dead = |entry: &super::Entry| !members.is_living(entry.node) && entry.node != inner.own && !entry.held;
        let sleeps =
            |entry: &super::Entry| sleep::node_of_endpoint(&members.register, &entry.endpoint) == Some(entry.node);
        for entry in self
            .entries()?
            .into_iter()
            .filter(|entry| is_dead(entry) && !sleeps(entry))
        {
            tracing::debug!(name = ?name(&entry.endpoint), node = %entry.node, "a socket has gone with its node");
            self.forget(entry.endpoint, entry.node)?;
        }
        inner.forget_dead_portals(&members)?;
        *lock(&inner.all_alive) = all_alive;
        Ok(())
    }
}
