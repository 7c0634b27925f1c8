//! The section `[network]` of a node's configuration.

use super::{Gateways, NodeConfig};
use dunlin_cluster::slices::Slices;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

/// The network that programs see, which has the same addresses in every nest (docs/design/datapath.md).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkConfig {
    /// The inside address, which every nest has. Nothing outside of the nests may have it.
    pub inside: Ipv4Addr,
    /// The inside address of IPv6.
    pub inside6: Ipv6Addr,
    /// The ports from this one to 65535 are divided among the nodes. A socket that does not ask for a port gets one
    /// from its node's slice. The value must be the same on every node.
    #[serde(default = "default_first_port")]
    pub first_port: u16,
    /// The gateway, the node through which programs reach the world and are reached. Of several, the first living one is it.
    #[serde(default, skip_serializing_if = "Gateways::is_empty")]
    pub gateway: Gateways,
    /// The outside address, by which the world reaches the programs. The gateway's device must have it in addition to
    /// its own addresses. With several gateways or `node_addresses`, dunlin gives it to the device. The value must be the same on
    /// every node.
    #[serde(default)]
    pub outside: Option<Ipv4Addr>,
    /// The outside address of IPv6.
    #[serde(default)]
    pub outside6: Option<Ipv6Addr>,
    /// On each node that may be the gateway: the name of its network device to the world.
    #[serde(default)]
    pub outside_device: Option<String>,
    /// Whether no stranger can read or send on the link between the nodes. Packets between nests then cross it unencrypted,
    /// and otherwise in WireGuard. The value must be the same on every node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trusted_link: bool,
    /// On a trusted link: whether packets between nests travel in VXLAN, over UDP and IPv4, at the port number of `listen`.
    /// That number, and this value, must be the same on every node.
    #[serde(default)]
    pub tunnel: Tunnel,
    /// Whether programs use the addresses of the machines: clients reach what listens in a nest at the address of any
    /// node, and programs reach what their machine reaches. The value must be the same on every node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub node_addresses: bool,
    /// The TCP ports of this machine's 127.0.0.1 that containers and the programs of other nodes may reach.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub localhost_ports: Vec<NonZeroU16>,
    /// The MTU of packets to the world, in bytes.
    #[serde(default = "default_outside_mtu")]
    pub outside_mtu: u32,
}

/// When packets between nests travel in a tunnel. In the file it is `false`, `true` or `"auto"`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "toml::Value", into = "toml::Value")]
pub enum Tunnel {
    /// The nodes share an Ethernet link.
    #[default]
    Never,
    /// They share none.
    Always,
    /// To each node that frames do not reach.
    Auto,
}

impl TryFrom<toml::Value> for Tunnel {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Tunnel, String> {
        match (value.as_bool(), value.as_str()) {
            (Some(false), _) => Ok(Tunnel::Never),
            (Some(true), _) => Ok(Tunnel::Always),
            (None, Some("auto")) => Ok(Tunnel::Auto),
            (None, _) => Err(format!("`tunnel` is true, false or \"auto\", not {value}")),
        }
    }
}

impl From<Tunnel> for toml::Value {
    fn from(tunnel: Tunnel) -> toml::Value {
        match tunnel {
            Tunnel::Never => false.into(),
            Tunnel::Always => true.into(),
            Tunnel::Auto => "auto".into(),
        }
    }
}

impl NetworkConfig {
    /// The network of a new cluster.
    pub fn founding() -> NetworkConfig {
        NetworkConfig {
            inside: Ipv4Addr::new(10, 177, 0, 1),
            inside6: Ipv6Addr::new(0xfd64, 0x756e, 0x6c69, 0x6e00, 0, 0, 0, 1),
            first_port: default_first_port(),
            gateway: Gateways::default(),
            outside: None,
            outside6: None,
            outside_device: None,
            trusted_link: false,
            tunnel: Tunnel::Auto,
            node_addresses: true,
            localhost_ports: Vec::new(),
            outside_mtu: default_outside_mtu(),
        }
    }

    /// What the network of this configuration lets others reach, for the person who founds or joins a cluster.
    pub fn exposure(&self) -> Option<&'static str> {
        self.node_addresses.then_some(
            "a server that any user starts by `dunlin run` is reachable at every address of every node, unless it listens on \
             localhost only, the machine uses the port itself, or the machine's firewall refuses the client\n\
             programs reach what their machine reaches, as far as its firewall lets their user out\n\
             hint: `node_addresses = false` in the configuration of every node closes both",
        )
    }

    /// Whether dunlin gives the outside address to the gateway's device. Otherwise the machine's owner does.
    pub fn manages_outside(&self) -> bool {
        self.node_addresses || self.gateway.are_several()
    }

    /// The device to the world, if `node` may be the gateway.
    pub fn outside_device_of(&self, node: &str) -> Option<&str> {
        self.outside_device.as_deref().filter(|_| self.gateway.contain(node))
    }

    /// The outside addresses.
    pub fn outside_addresses(&self) -> Vec<IpAddr> {
        let outside = [self.outside.map(IpAddr::V4), self.outside6.map(IpAddr::V6)];
        outside.into_iter().flatten().collect()
    }

    /// The outside addresses that the outside device does not have. Nobody answers ARP requests for them.
    pub fn unanswered(&self, device: &[IpAddr]) -> Vec<IpAddr> {
        let mut outside = self.outside_addresses();
        outside.retain(|address| !device.contains(address));
        outside
    }

    pub(super) fn check(&self, config: &NodeConfig) -> Result<(), String> {
        if Slices::new(self.first_port, config.modulus).is_none() {
            return Err(format!(
                "first_port = {} leaves no ports to give out to {} slots (it is at least 1024)",
                self.first_port, config.modulus
            ));
        }
        if self.tunnel == Tunnel::Always && !config.listen.is_ipv4() {
            return Err("tunnel = true needs an IPv4 address in `listen`".into());
        }
        let special = |a: &IpAddr| a.is_unspecified() || a.is_loopback() || a.is_multicast();
        let mut addresses = vec![IpAddr::V4(self.inside), IpAddr::V6(self.inside6), config.listen.ip()];
        addresses.extend(self.outside_addresses());
        for (i, address) in addresses.iter().enumerate() {
            if special(address) && i != 2 {
                return Err(format!("{address} cannot be an address of a nest or of the cluster"));
            }
            if addresses[..i].contains(address) {
                return Err(format!(
                    "{address} is given twice: the inside, the outside and the listening address differ"
                ));
            }
        }
        Ok(())
    }
}

fn default_first_port() -> u16 {
    20000
}

fn default_outside_mtu() -> u32 {
    1500
}
