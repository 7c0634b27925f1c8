//! Starts the private network of a container, with its published ports.

use super::{Ports, Taken, bound};
use dunlin_cluster::register::Amendment;
use dunlin_peers::timers;
use dunlin_proto::containers::ContainerId;
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::networks::{Links, PrivateNetwork, PublishedPort};
use dunlin_proto::problem::Problem;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::time::Duration;

/// How long a node that is no voter may take to get the result of a vote.
const ADOPTED_WITHIN: Duration = Duration::from_secs(5);

/// The private network of a container in its checkpoint. The register forgets it with the container's files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedNetwork {
    pub(crate) name: String,
    pub(crate) entry: PrivateNetwork,
    pub(crate) address: Ipv4Addr,
}

impl Ports {
    /// Connects the new namespace of a container's first process, which has this PID on the machine. After an error, no
    /// port is taken.
    pub fn connect(
        &self,
        tasks: &Tasks,
        host: i32,
        (name, id): (&str, ContainerId),
        ports: &[PublishedPort],
        links: &Links,
    ) -> io::Result<()> {
        let _turn = lock(&self.connecting);
        let address = self.enter(tasks, (name, &id.directory()), ports, links)?;
        let network = File::open(ProcDir::process(host).path("ns/net"))?;
        let opened = self.datapath.join_private(network.as_fd(), address)?.open_private(host);
        self.look_soon();
        opened.map_err(io::Error::other)
    }

    /// Takes the address and the ports for a container that is about to be restored.
    pub fn reenter(&self, tasks: &Tasks, SavedNetwork { name, entry, address }: &SavedNetwork) -> io::Result<()> {
        let _turn = lock(&self.connecting);
        if self.enter(tasks, (name, &entry.container), &entry.ports, &entry.links)? == *address {
            return Ok(());
        }
        let what = format!("its address {address} is another container's, or of another cluster");
        Err(Problem::new(what, "`dunlin rm` frees the address of a container that has ended").into())
    }

    /// Tells the other nodes of a restored container, as the source of a move would. `host` is its first process.
    pub fn reopen(&self, host: i32) -> io::Result<()> {
        let own = self.datapath.of_member(host)?.ok_or(io::ErrorKind::NotFound)?;
        let opened = own.open_private(host);
        self.look_soon();
        opened.map_err(io::Error::other)
    }

    /// Claims the ports, and has the register name the network of the container at this path. Returns its address.
    fn enter(
        &self,
        tasks: &Tasks,
        (name, container): (&str, &str),
        ports: &[PublishedPort],
        links: &Links,
    ) -> io::Result<Ipv4Addr> {
        self.datapath.drop_absent().map_err(io::Error::other)?;
        let bound = bound::look(&self.datapath).map_err(io::Error::other)?;
        for port in ports.iter().map(PublishedPort::endpoint) {
            self.claim_whole(port, bound.contains(&port)).map_err(|Taken(node)| {
                Problem::new(
                    format!("{port} is taken by a program on {}", self.peers.name(node)),
                    "`dunlin ps --programs` shows which; stop that, or publish another port",
                )
            })?;
        }
        let number = || {
            let table = self.peers.members.table();
            let entry = table.register.networks.get(name);
            entry
                .filter(|it| it.container == container && it.ports == ports && it.links == *links)
                .map(|it| it.number)
        };
        if number().is_none() {
            let voted = tasks.consensus.amend(Amendment::Connect(
                name.into(),
                container.into(),
                ports.into(),
                links.clone(),
            ));
            voted.map_err(|failure| Problem {
                what: failure.message,
                hint: failure.hint,
            })?;
        }
        let number = timers::retry(ADOPTED_WITHIN, Duration::from_millis(5), number, Option::is_none);
        let address = number.and_then(|it| self.datapath.private_address(it));
        Ok(address.ok_or_else(|| Problem::new("the cluster has given it no address", "try again"))?)
    }

    /// Claims a port that no socket may share, also not a connection.
    fn claim_whole(&self, port: Endpoint, is_bound: bool) -> Result<(), Taken> {
        if is_bound || self.is_connected(&[port]).unwrap_or(false) {
            return Err(Taken(self.peers.own()));
        }
        self.connected_elsewhere(&[port])
            .map_or_else(|| self.claim(&[port], false), |node| Err(Taken(node)))
    }
}
