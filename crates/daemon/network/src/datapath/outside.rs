//! The outside address of the cluster, and the nodes that may have it.
//!
//! The configuration names them at first. `dunlin gateway set` replaces that on all nodes: each stores the setting on its
//! disk, and a node that was away gets it with its first probe. Of two settings, the one with the higher number holds.

use crate::datapath::{Datapath, Inner, devices, hook};
use dunlin_peers::config::{Gateways, NetworkConfig, NodeConfig};
use dunlin_peers::failure::{failure, invalid, nest_failure};
use dunlin_peers::members;
use dunlin_peers::timers;
use dunlin_peers::{PeerError, Peers, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind, OutsideRequest};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_sys::links::{self, Device};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

/// The file in `disk_dir` with the setting of `dunlin gateway set`.
pub const FILE: &str = "outside.toml";
/// How long a node may take to check or to adopt a setting, and the gateway to take the address.
const SET_WITHIN: Duration = Duration::from_secs(8);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A setting of the outside address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outside {
    /// Raised with each command; 0 for what the configuration says.
    number: u64,
    /// The node that got the command. It decides between two of the same number.
    by: Slot,
    /// The addresses, the nodes and the device.
    pub wanted: OutsideRequest,
}

impl Outside {
    /// The setting that holds on a node.
    pub fn load(config: &NodeConfig, network: &NetworkConfig) -> io::Result<Outside> {
        let wanted = OutsideRequest {
            addresses: network.outside_addresses(),
            gateways: network.gateway.names().to_vec(),
            device: network.outside_device.clone(),
            hook: None,
        };
        let (number, by) = (0, Slot(0));
        Ok(members::read_optional(&config.disk_dir.join(FILE))?.unwrap_or(Outside { number, by, wanted }))
    }

    /// Whether a command has replaced what the configuration says.
    pub fn is_commanded(&self) -> bool {
        self.number > 0
    }

    /// Whether dunlin gives the address to the gateway's device.
    pub fn is_managed(&self, network: &NetworkConfig) -> bool {
        self.is_commanded() || network.manages_outside()
    }

    /// The nodes that may be the gateway.
    pub(super) fn gateways(&self, members: &Members) -> Gateways {
        let OutsideRequest {
            addresses, gateways, ..
        } = &self.wanted;
        match self.is_commanded() && gateways.is_empty() && !addresses.is_empty() {
            true => members.nodes.iter().map(|node| node.name.clone()).collect(),
            false => gateways.iter().cloned().collect(),
        }
    }

    pub(super) fn by_family(&self) -> (Option<Ipv4Addr>, Option<Ipv6Addr>) {
        let mut both = (None, None);
        for address in &self.wanted.addresses {
            match address {
                IpAddr::V4(four) => both.0 = Some(*four),
                IpAddr::V6(six) => both.1 = Some(*six),
            }
        }
        both
    }
}

/// Asks a node whether it could follow a setting. The reply is the one that it has.
#[derive(Debug, Serialize, Deserialize)]
struct CheckOutside {
    wanted: OutsideRequest,
}

request!(CheckOutside, "check outside", Outside);

/// Tells a node a setting. The reply comes when it is in effect there.
#[derive(Debug, Serialize, Deserialize)]
struct OutsideUpdate {
    outside: Outside,
}

request!(OutsideUpdate, "outside", ());

pub(super) fn serve_peers(inner: &Arc<Inner>, handlers: &mut RequestHandlers) {
    handlers.add(inner, |inner, _, CheckOutside { wanted }| {
        inner.check(&wanted)?;
        Ok(lock(&inner.outside).clone())
    });
    handlers.add(inner, |inner, _, OutsideUpdate { outside }| {
        inner.adopt(&outside).map_err(nest_failure)?;
        inner.await_address(&outside)
    });
}

/// Changes the setting on all living nodes. Nothing is changed unless all of them answer and could follow it.
pub fn set(datapath: &Datapath, peers: &Peers, wanted: &OutsideRequest) -> Result<(), Failure> {
    datapath
        .inner()
        .map_err(|error| failure(FailureKind::Invalid, error.to_string(), None))?;
    let mut nodes = peers.others();
    nodes.push(peers.own());
    let explain = |slot, error, hint: &str| match error {
        PeerError::Failed(failure) => failure,
        error => {
            let message = format!("node {} does not take the setting: {error}", peers.name(slot));
            failure(FailureKind::Unreachable, message, Some(hint))
        }
    };
    let (wanted, mut number) = (wanted.clone(), 0);
    let check = CheckOutside { wanted };
    for (slot, answer) in peers.ask_each(&nodes, &check, SET_WITHIN) {
        let hint = "nothing was changed; every living node must answer, and have this version of dunlin";
        number = number.max(answer.map_err(|error| explain(slot, error, hint))?.number);
    }
    let outside = Outside {
        number: number.saturating_add(1),
        by: peers.own(),
        wanted: check.wanted,
    };
    for (slot, answer) in peers.ask_each(&nodes, &OutsideUpdate { outside }, 2 * SET_WITHIN) {
        answer.map_err(|error| explain(slot, error, "it learns the setting from the others when it is back"))?;
    }
    Ok(())
}

impl Datapath {
    /// The present gateway.
    pub fn gateway(&self) -> Option<Slot> {
        let inner = self.0.as_ref()?;
        let members = inner.members.table();
        lock(&inner.outside).gateways(&members).present(&members)
    }

    /// Whether a drain of this node would pass the outside address on.
    pub fn has_spare_gateway(&self) -> bool {
        self.0.as_ref().is_some_and(|inner| {
            let members = inner.members.table();
            let gateways = lock(&inner.outside).gateways(&members);
            let mut others = members.nodes.iter().filter(|node| node.name != inner.config.name);
            others.any(|node| gateways.contain(&node.name) && dunlin_cluster::services::is_open(&members, node.slot))
        })
    }

    /// The addresses by which the world reaches the gateway.
    pub fn outside_addresses(&self) -> Vec<IpAddr> {
        let of = |inner: &Arc<Inner>| lock(&inner.outside).wanted.addresses.clone();
        self.0.as_ref().map(of).unwrap_or_default()
    }
}

impl Inner {
    /// The device to the world: the named one. After a command that names none, it is the one that has the address, or leads
    /// to it, or else the link between the nodes.
    pub(super) fn outside_device<'a>(&self, outside: &Outside, all: &'a [Device]) -> Option<&'a Device> {
        if let Some(name) = &outside.wanted.device {
            return all.iter().find(|device| device.name == *name);
        }
        let address = *outside.wanted.addresses.first().filter(|_| outside.is_commanded())?;
        let having = |address: IpAddr| all.iter().find(|device| device.addresses.contains(&address));
        having(address)
            .or_else(|| having(links::source_towards(address)?))
            .or_else(|| having(self.config.listen.ip().to_canonical()))
    }

    /// Tells what keeps the configured gateway from working. A missing device is an error.
    pub(super) fn check_outside(&self) -> io::Result<()> {
        let outside = lock(&self.outside).clone();
        let name = self.network.outside_device_of(&self.config.name);
        let Some(name) = name.filter(|_| !outside.is_commanded()) else {
            return Ok(());
        };
        let unanswered = self.network.unanswered(&devices::named(name)?.addresses);
        for address in unanswered.iter().filter(|_| !outside.is_managed(&self.network)) {
            tracing::warn!(
                "nobody answers for the outside address {address}: {name} does not have it; hint: ip address add {address} dev {name}"
            );
        }
        Ok(())
    }

    /// Checks that this node could follow a setting, and that it would take nothing from the machine.
    fn check(&self, wanted: &OutsideRequest) -> Result<(), Failure> {
        let (node, all) = (&self.config.name, links::devices().map_err(nest_failure)?);
        let present = lock(&self.outside).wanted.addresses.clone();
        const FREE: &str = "choose a free address of the nodes' network: it moves between the gateways";
        for (at, address) in wanted.addresses.iter().enumerate() {
            let is_special = match address {
                IpAddr::V4(a) => a.is_broadcast() || a.is_link_local() || *a == self.inside.v4,
                IpAddr::V6(a) => a.is_unicast_link_local() || a.to_ipv4_mapped().is_some() || *a == self.inside.v6,
            };
            if is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast() {
                return invalid(format!("{address} cannot be an outside address"), FREE);
            }
            if wanted.addresses[..at].iter().any(|a| a.is_ipv4() == address.is_ipv4()) {
                let message = format!("{address} is a second address of its family");
                return invalid(message, "give at most one of IPv4 and one of IPv6");
            }
            let is_used = all.iter().any(|device| device.addresses.contains(address)) && !present.contains(address);
            let table = self.members.table();
            let member = table.all().find(|member| member.address.ip() == *address);
            if let Some(owner) = member.map(|member| &member.name).or(is_used.then_some(node)) {
                return invalid(format!("{address} is an address of node {owner}"), FREE);
            }
        }
        let may_be_gateway = wanted.gateways.is_empty() || wanted.gateways.contains(node);
        if let Some(path) = wanted.hook.as_ref().filter(|_| may_be_gateway)
            && let Err(error) = hook::check(path.as_ref())
        {
            let message = format!("node {node} cannot run the hook {path}: {error}");
            return invalid(
                message,
                "each gateway needs it, as a program that belongs to root, in directories of root",
            );
        }
        match &wanted.device {
            Some(name) if may_be_gateway && !all.iter().any(|device| device.name == *name) => invalid(
                format!("node {node} has no network device {name:?}"),
                "leave out --device, or name the nodes that have it by --nodes",
            ),
            Some(_) | None => Ok(()),
        }
    }

    /// Follows a setting if it is newer than this node's.
    pub(super) fn adopt(&self, new: &Outside) -> io::Result<()> {
        let mut present = lock(&self.outside);
        if !new.is_commanded() || (new.number, new.by) <= (present.number, present.by) {
            return Ok(());
        }
        if present.is_managed(&self.network) {
            let may_keep = new.gateways(&self.members.table()).contain(&self.config.name);
            let stays = may_keep && new.wanted.device == present.wanted.device;
            let mut old = present.wanted.addresses.clone();
            old.retain(|address| !stays || !new.wanted.addresses.contains(address));
            devices::take_back(&old)?;
        }
        members::write(&self.config.disk_dir.join(FILE), new)?;
        *present = new.clone();
        drop(present);
        self.follow_machine()
    }

    /// Waits until this node has the addresses, if it is the gateway.
    fn await_address(&self, outside: &Outside) -> Result<(), Failure> {
        let members = self.members.table();
        if outside.gateways(&members).present(&members) != Some(self.own) {
            return Ok(());
        }
        let lacking = || -> io::Result<Option<&IpAddr>> {
            let all = links::devices()?;
            let has = |address: &IpAddr| all.iter().any(|device| device.addresses.contains(address));
            Ok(outside.wanted.addresses.iter().find(|address| !has(address)))
        };
        let lacking = timers::retry(SET_WITHIN, LOOK_EVERY, lacking, |found| matches!(found, Ok(Some(_))));
        let Some(lacking) = lacking.map_err(nest_failure)? else {
            return Ok(());
        };
        let message = format!("the setting holds, but node {} has not got {lacking}", self.config.name);
        Err(failure(FailureKind::Other, message, Some("its daemon's log tells why")))
    }
}
