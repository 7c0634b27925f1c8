//! [`NetworkSubsystem`] builds the parts of this crate, and ties them into the life of the daemon.

use crate::SavedNetwork;
use crate::datapath::{Datapath, EdgeError, announce, gateway, hook};
use crate::names;
use crate::ports::{self, Ports};
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::failure;
use dunlin_peers::timers;
use dunlin_proto::containers::{ContainerId, ContainerOptions};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::networks::{Links, MAX_PUBLISHED, PublishedPort};
use dunlin_proto::problem::Problem;
use dunlin_sys::links;
use dunlin_sys::sockdiag::{CLOSED, LISTENING};
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Handler;
use dunlin_tasks::lifecycle::{Dependency, Evacuation, Inquiry, OpenObject, Phase, RemoteObjects, Subsystem};
use dunlin_tasks::processes::NestProc;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long the next gateway may take to get the outside address, and how often the devices here are listed meanwhile.
const GATEWAY_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Brings each packet to its socket.
pub struct NetworkSubsystem {
    tasks: Arc<Tasks>,
    /// Steers packets into the nest and out of it.
    pub datapath: Datapath,
    /// `None` if the nest has no network.
    ports: Option<Arc<Ports>>,
    before_listen: ports::notified::BeforeListen,
}

impl NetworkSubsystem {
    /// Begins to report the ports that programs have bound.
    pub fn new(
        tasks: &Arc<Tasks>,
        datapath: Datapath,
        before_listen: ports::notified::BeforeListen,
    ) -> io::Result<Arc<NetworkSubsystem>> {
        let gateways = tasks.config.network.as_ref().map(|network| network.gateway.clone());
        let ports = Ports::start(
            tasks.peers.clone(),
            datapath.clone(),
            gateways.unwrap_or_default(),
            tasks.events.clone(),
            NestProc::open(tasks.nest.root())?,
            tasks.lost_ports.clone(),
        )?;
        let tasks = tasks.clone();
        Ok(Arc::new(NetworkSubsystem {
            tasks,
            datapath,
            ports,
            before_listen,
        }))
    }

    /// The ports at which the cluster reaches programs of this node, by the inode numbers of their sockets.
    pub fn open_ports(&self) -> BTreeMap<u32, (u16, Proto)> {
        let states: [(Proto, &[u8]); 2] = [(Proto::Tcp, &[LISTENING]), (Proto::Udp, &[CLOSED])];
        let ports = announce::ports(&self.datapath, &states).unwrap_or_default();
        let each = ports.into_iter();
        each.flat_map(|(at, inodes)| inodes.into_iter().map(move |inode| (inode, (at.port, at.proto))))
            .collect()
    }

    /// Fails if a new container could not have a private network with these ports. It changes nothing.
    pub fn check_private(&self, ports: &[PublishedPort]) -> Result<(), Problem> {
        if self.ports.is_none() {
            let hint = "a [network] section in each node's configuration gives it one";
            return Err(Problem::new(
                "a private network needs the cluster's network, and it has none",
                hint,
            ));
        }
        let mut seen = BTreeSet::new();
        for port in ports {
            let is_new = seen.insert((port.proto, port.port, 0)) && seen.insert((port.proto, 0, port.target));
            if !is_new || port.port == 0 || port.target == 0 || ports.len() > MAX_PUBLISHED {
                let hint =
                    format!("name up to {MAX_PUBLISHED} ports from 1 to 65535, and each only once on either side");
                return Err(Problem::new(format!("-p {port} cannot be published"), hint));
            }
        }
        let table = self.tasks.peers.members.table();
        let mut known = BTreeSet::from_iter(table.nodes.iter().map(|it| it.address.ip()));
        known.extend(
            links::devices()
                .unwrap_or_default()
                .into_iter()
                .flat_map(|it| it.addresses),
        );
        known.extend(self.datapath.outside_addresses());
        match ports
            .iter()
            .filter_map(|it| it.address)
            .find(|it| !known.contains(&(*it).into()))
        {
            Some(address) => Err(Problem::new(
                format!("the cluster does not have the address {address}"),
                "name 127.0.0.1, the outside address, or an address of the node that gets the command",
            )),
            None => Ok(()),
        }
    }

    /// Gives the new namespace of a container its private network. `host` is the PID on the machine of its first process.
    pub fn connect(
        &self,
        host: i32,
        container: (&str, ContainerId),
        ports: &[PublishedPort],
        links: &Links,
    ) -> io::Result<()> {
        self.own_ports()?.connect(&self.tasks, host, container, ports, links)
    }

    /// The private network of the container at this path, if it has one.
    pub fn save(&self, container: &str) -> Option<SavedNetwork> {
        let table = self.tasks.peers.members.table();
        let mut all = table.register.networks.iter();
        let (name, entry) = all.find(|(_, entry)| entry.container == container)?;
        Some(SavedNetwork {
            name: name.clone(),
            entry: entry.clone(),
            address: self.datapath.private_address(entry.number)?,
        })
    }

    /// Takes the address and the ports for a container that is about to be restored.
    pub fn reenter(&self, saved: &SavedNetwork) -> io::Result<()> {
        self.own_ports()?.reenter(&self.tasks, saved)
    }

    /// Opens the network of a container that was restored. `host` is the PID on the machine of its first process.
    pub fn reopen(&self, host: i32) -> io::Result<()> {
        self.own_ports()?.reopen(host)
    }

    fn own_ports(&self) -> io::Result<&Ports> {
        let own = self.ports.as_deref();
        own.ok_or_else(|| io::Error::other(EdgeError::NoNetwork))
    }

    /// The lines that dunlin keeps in the `/etc/hosts` of a container.
    pub fn hosts_of(&self, id: ContainerId, options: &ContainerOptions) -> String {
        let table = self.tasks.peers.members.table();
        names::container_hosts(&self.tasks.config, &table, id, options)
    }

    fn is_gateway(&self) -> bool {
        self.datapath.gateway() == Some(self.tasks.peers.own())
    }

    /// The TCP connections with the world, by the inode numbers of their sockets, each with the node through which it goes.
    fn connections(&self, gateway: Option<Slot>) -> io::Result<BTreeMap<u32, (Slot, Dependency)>> {
        let mut ways = BTreeMap::new();
        if !self.datapath.has_portals() && gateway.is_none() {
            return Ok(ways);
        }
        let mut inodes = BTreeMap::new();
        for socket in self.datapath.connections().map_err(io::Error::other)? {
            inodes.insert(
                Endpoint::flow(Proto::Tcp, socket.local.port(), socket.remote),
                socket.inode,
            );
        }
        if let Some(gateway) = gateway {
            let flows = gateway::flows(&self.datapath)?;
            ways.extend(
                flows
                    .iter()
                    .filter_map(|flow| Some((*inodes.get(flow)?, (gateway, Dependency::Gateway)))),
            );
        }
        if self.datapath.has_portals() {
            let portals = self.datapath.portals(&inodes.keys().copied().collect());
            let portals = portals.map_err(io::Error::other)?.into_values().flatten();
            ways.extend(
                portals.filter_map(|(flow, portal)| Some((*inodes.get(&flow)?, (portal, Dependency::Connections)))),
            );
        }
        Ok(ways)
    }
}

impl Subsystem for NetworkSubsystem {
    fn call_handlers(&self) -> io::Result<Vec<Handler>> {
        let handler = |it| ports::notified::handler(it, self.before_listen.clone());
        Ok(Vec::from_iter(self.ports.clone().map(handler)))
    }

    fn serve(&self, handlers: &mut RequestHandlers) {
        announce::serve_peers(&self.datapath, &self.tasks.peers, handlers);
        gateway::serve_peers(&self.datapath, handlers);
        if let Some(ports) = &self.ports {
            ports.serve_peers(handlers);
        }
    }

    fn start(&self) -> io::Result<()> {
        let tasks = &self.tasks;
        announce::start(&self.datapath, &tasks.peers)?;
        gateway::start(&tasks.config, &self.datapath, &tasks.nest, &tasks.peers, &tasks.events)?;
        names::watch(&tasks.nest, Arc::downgrade(tasks), |tasks| {
            furnish_names(tasks, &tasks.peers.members.table());
        })
    }

    fn members_changed(&self, members: &Members) -> io::Result<()> {
        furnish_names(&self.tasks, members);
        let steered = self.datapath.follow_members().map_err(io::Error::other);
        let told = announce::follow_members(&self.datapath, &self.tasks.peers);
        let claimed = self.ports.as_ref().map_or(Ok(()), Ports::follow_members);
        steered.and(told).and(claimed)
    }

    fn remote_objects(&self, inquiry: Inquiry, all: &mut RemoteObjects) {
        match self.connections(self.datapath.gateway().filter(|_| inquiry == Inquiry::Drain)) {
            Ok(ways) => all.extend(
                ways.into_iter()
                    .map(|(inode, way)| (OpenObject::Inode(inode.into()), way)),
            ),
            Err(error) => tracing::warn!(%error, "connections are not listed"),
        }
    }

    fn evacuate(&self, phase: Phase, _: &mut dyn Evacuation) -> Result<(), Failure> {
        let is_relieved = || self.is_gateway() || !self.datapath.has_outside_address();
        if phase != Phase::Roles {
            return Ok(());
        }
        let hook_fault = || self.datapath.hook_fault(&self.tasks.peers);
        let for_hook = hook::RUNS_WITHIN * self.datapath.has_hook().into();
        timers::wait_until(GATEWAY_WITHIN + for_hook, LOOK_EVERY, || {
            is_relieved() || hook_fault().is_some()
        });
        if is_relieved() {
            return Ok(());
        }
        let message = format!("{} still has the outside address", self.tasks.config.name);
        Err(hook_fault().unwrap_or_else(|| failure(FailureKind::Other, message, Some("its daemon's log tells why"))))
    }

    fn warning(&self) -> Option<Problem> {
        let name = &self.tasks.config.name;
        let is_only_one = self.is_gateway() && !self.datapath.has_spare_gateway();
        (is_only_one && !self.datapath.outside_addresses().is_empty()).then(|| {
            Problem::new(
                format!("{name} is the only gateway, so no client comes in while it is off"),
                "`dunlin gateway set ADDRESS` lets any node take the outside address",
            )
        })
    }
}

fn furnish_names(tasks: &Tasks, members: &Members) {
    if let Err(why) = names::furnish(&tasks.config, members, &tasks.nest) {
        tracing::warn!("programs in the nest cannot look up all names: {why}");
    }
}
