//! Encrypts and authenticates the packets between the nests, by the kernel's WireGuard (docs/design/wireguard.md).
//!
//! The WireGuard device is alone in a network namespace, which init keeps. The tunnel device on the machine sends into that
//! namespace, and WireGuard's own socket is on the machine again. So packets flow without a daemon.

use crate::datapath::devices::{self, Names};
use dunlin_nest::store::Store;
use dunlin_nest::{Record, Shelf};
use dunlin_peers::config::{NetworkConfig, NodeConfig};
use dunlin_peers::failure::failure;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, Members, NodeKey};
use dunlin_sys::links::Device;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::{in_network, new_network};
use dunlin_sys::steer::{self, Tables};
use dunlin_sys::wireguard::{self, Control, PublicKey};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};

/// The key of the record. There is one namespace.
const KEY: &str = "namespace";

/// How a node protects the packets between the nests. It tells its peers with each probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Protection {
    /// Not at all, because it has `trusted_link = true`.
    Unwanted,
    /// By WireGuard, with this key.
    Key(PublicKey),
    /// It cannot, so it passes none.
    Lacking(Failure),
}

/// With this record, init keeps the descriptor of the namespace.
#[derive(Debug, Serialize, Deserialize)]
struct Kept {
    /// The key that the node had when the device got its own. Both are renewed together.
    node_key: Option<NodeKey>,
}

impl Record for Kept {
    const KIND: &'static str = "wireguard";
    const VERSION: u16 = 1;
}

/// The WireGuard of a node.
pub(super) struct WireGuard {
    node: String,
    own: Slot,
    listen: SocketAddr,
    names: Names,
    shelf: Shelf<Kept>,
    state: Mutex<State>,
}

enum State {
    Unwanted,
    /// The kernel has no WireGuard. It is not asked again, because each question starts modprobe(8).
    Unsupported,
    /// Why the last attempt to set it up has failed. The port may belong to a nest that is just ending.
    Down(String),
    Up(Running),
}

struct Running {
    namespace: OwnedFd,
    control: Control,
    kept: Kept,
    keys: wireguard::Keys,
}

/// The address of a node within WireGuard. It exists only in those namespaces, so it collides with none.
pub(super) fn address_of(node: Slot) -> Ipv4Addr {
    steer::machine(node.0)
}

impl WireGuard {
    /// Closes the ways of an earlier daemon that had another `trusted_link`. [`WireGuard::set_up`] does the rest.
    pub(super) fn open(
        config: &NodeConfig,
        network: &NetworkConfig,
        store: Arc<dyn Store>,
        tables: &Tables,
    ) -> io::Result<WireGuard> {
        let names = Names::of(config);
        let shelf = Shelf::<Kept>::of(store);
        let found = shelf.get(KEY)?;
        // A record that cannot be read would keep the port.
        shelf.forget_unread()?;
        if found.is_some() == network.trusted_link {
            tables.forget_hops()?;
            devices::remove_tunnel(&names)?;
        }
        if let Some(found) = found.filter(|_| network.trusted_link) {
            for namespace in &found.fds {
                devices::remove_wireguard(namespace.as_fd())?;
            }
            shelf.forget(KEY)?;
        }
        let state = match network.trusted_link {
            true => State::Unwanted,
            false if wireguard::is_available() => State::Down("it is not set up yet".into()),
            false => State::Unsupported,
        };
        Ok(WireGuard {
            node: config.name.clone(),
            own: Slot(config.slot),
            listen: config.listen,
            names,
            shelf,
            state: Mutex::new(state),
        })
    }

    /// Takes up or makes the devices that are missing. Returns whether the tunnel device may be a new one. A failure shows in
    /// [`WireGuard::protection`].
    pub(super) fn set_up(&self, link: &Device, members: &Members) -> bool {
        let mut state = lock(&self.state);
        match &*state {
            State::Unwanted | State::Unsupported => return false,
            State::Up(_) if devices::named(&self.names.tunnel).is_ok() => return false,
            State::Up(_) | State::Down(_) => {}
        }
        *state = match self.start(link, members) {
            Ok(running) => State::Up(running),
            Err(error) => State::Down(error.to_string()),
        };
        matches!(*state, State::Up(_))
    }

    fn start(&self, link: &Device, members: &Members) -> io::Result<Running> {
        let found = self.shelf.get(KEY)?;
        let found = found.and_then(|mut found| Some((found.fds.pop()?, found.record)));
        let (namespace, kept) = match found {
            Some(found) => found,
            None => self.make(members)?,
        };
        let control = in_network(namespace.as_fd(), || Control::open(devices::WIREGUARD))?;
        control.listen(self.listen.port())?;
        let mtu = devices::wireguard_mtu(link, self.listen.ip());
        devices::ready_wireguard(&self.names, namespace.as_fd(), address_of(self.own), mtu)?;
        Ok(Running {
            keys: control.keys()?,
            namespace,
            control,
            kept,
        })
    }

    /// Makes the namespace with a device that has a key, and has init keep it.
    fn make(&self, members: &Members) -> io::Result<(OwnedFd, Kept)> {
        let namespace = new_network()?;
        devices::make_wireguard(namespace.as_fd())?;
        in_network(namespace.as_fd(), || Control::open(devices::WIREGUARD)?.renew_key())?;
        let kept = self.record_for(members);
        self.shelf.keep(KEY, &kept, &[namespace.as_fd()])?;
        Ok((namespace, kept))
    }

    fn record_for(&self, members: &Members) -> Kept {
        let own = members.nodes.iter().find(|node| node.slot == self.own);
        Kept {
            node_key: own.map(|node| node.key),
        }
    }

    /// What the peers must know.
    pub(super) fn protection(&self) -> Protection {
        let lacking = |message, hint| Protection::Lacking(failure(FailureKind::Other, message, Some(hint)));
        let node = &self.node;
        match &*lock(&self.state) {
            State::Unwanted => Protection::Unwanted,
            State::Up(running) => Protection::Key(running.keys.own),
            State::Unsupported => lacking(
                format!("the kernel of {node} has no WireGuard"),
                "give it the module wireguard; or, if no stranger can read or send on the link, set `trusted_link = true` in \
                 [network] on all nodes; then restart the daemons",
            ),
            State::Down(why) => lacking(
                format!(
                    "node {node} cannot set up WireGuard at UDP port {}: {why}",
                    self.listen.port()
                ),
                "it needs that port, and the module vxlan",
            ),
        }
    }

    /// Gives a node's address to the key that it has told, and to no other. Returns whether that is a change.
    pub(super) fn meet(&self, node: &ClusterNode, protection: &Protection) -> io::Result<bool> {
        let State::Up(running) = &mut *lock(&self.state) else {
            return Ok(false);
        };
        let address = address_of(node.slot);
        let told = match protection {
            Protection::Key(key) => Some(*key),
            Protection::Unwanted | Protection::Lacking(_) => None,
        };
        running.remove_peers(|key, holds| holds == Some(address) && Some(key) != told)?;
        let Some(key) = told else { return Ok(false) };
        // WireGuard follows a peer to wherever its packets come from. This leads it back to the member's address.
        let endpoint = SocketAddr::new(node.address.ip().to_canonical(), node.address.port());
        running.control.add_peer(key, endpoint, address)?;
        Ok(running.keys.peers.insert(key, Some(address)) != Some(Some(address)))
    }

    /// Shuts out the nodes that are no members, and takes a new key if this node has one. Returns whether it has done the latter.
    pub(super) fn follow(&self, members: &Members) -> io::Result<bool> {
        let State::Up(running) = &mut *lock(&self.state) else {
            return Ok(false);
        };
        let is_member = |address| members.nodes.iter().any(|node| address_of(node.slot) == address);
        running.remove_peers(|_, address| !address.is_some_and(is_member))?;
        let kept = self.record_for(members);
        if kept.node_key == running.kept.node_key {
            return Ok(false);
        }
        running.control.renew_key()?;
        running.keys = running.control.keys()?;
        self.shelf.keep(KEY, &kept, &[running.namespace.as_fd()])?;
        running.kept = kept;
        Ok(true)
    }

    /// Sends a datagram to the tunnel device of a node.
    pub(super) fn send(&self, to: Slot, datagram: &[u8]) -> io::Result<()> {
        let State::Up(running) = &*lock(&self.state) else {
            return Err(io::ErrorKind::NetworkDown.into());
        };
        let socket = in_network(running.namespace.as_fd(), || UdpSocket::bind((address_of(self.own), 0)))?;
        socket.send_to(datagram, (address_of(to), devices::INNER_TUNNEL_PORT))?;
        Ok(())
    }
}

impl Running {
    /// `is_unwanted` gets the key and the address of each peer.
    fn remove_peers(&mut self, is_unwanted: impl Fn(PublicKey, Option<Ipv4Addr>) -> bool) -> io::Result<()> {
        let peers = self.keys.peers.iter();
        let unwanted = peers.filter(|(key, address)| is_unwanted(**key, **address));
        for key in Vec::from_iter(unwanted.map(|(key, _)| *key)) {
            self.control.remove_peer(key)?;
            self.keys.peers.remove(&key);
        }
        Ok(())
    }
}
