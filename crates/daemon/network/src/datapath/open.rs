//! Opens the datapath of a node: takes over the one that an earlier daemon has left running, or makes it.
//!
//! The tables and the devices are never made again while their nest lives, so packets flow on when daemons change. A daemon
//! of another build replaces only the programs.

use crate::datapath::announce::News;
use crate::datapath::attached::Attached;
use crate::datapath::away::AwayPorts;
use crate::datapath::devices::{self, Names};
use crate::datapath::output::{self, Lobby};
use crate::datapath::outside::Outside;
use crate::datapath::park::Park;
use crate::datapath::wireguard::WireGuard;
use crate::datapath::{Datapath, EdgeError, Inner, holds, kernel, machine};
use dunlin_cluster::slices::Slices;
use dunlin_nest::Nest;
use dunlin_nest::store::Store;
use dunlin_peers::config::{NetworkConfig, NodeConfig, Tunnel};
use dunlin_peers::members::Membership;
use dunlin_peers::timers::Trigger;
use dunlin_proto::endpoint::Inside;
use dunlin_proto::ids::Slot;
use dunlin_sys::links::{Changes, Device};
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace;
use dunlin_sys::sockdiag::SockDiag;
use dunlin_sys::steer::{self, NOWHERE, Programs, Tables};
use dunlin_sys::tap::Tap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex, OnceLock};

impl Datapath {
    /// Opens the datapath of a nest, or makes it.
    pub fn open(config: &NodeConfig, members: &Arc<Membership>, nest: &Nest) -> Result<Datapath, EdgeError> {
        let path = format!("/proc/{}/ns/net", nest.init_pid());
        let namespace = std::fs::File::open(&path).map_err(kernel("opening", &path))?;
        Datapath::join(config, members, namespace.as_fd(), Arc::new(nest.clone()))
    }

    /// Like [`Datapath::open`], for any network namespace. The calling thread must be in the machine's network namespace.
    pub fn join(
        config: &NodeConfig,
        members: &Arc<Membership>,
        nest: BorrowedFd<'_>,
        store: Arc<dyn Store>,
    ) -> Result<Datapath, EdgeError> {
        let Some(network) = &config.network else {
            return Ok(Datapath::none());
        };
        let failed = |what| kernel(what, &"the nest's network");
        let names = Names::of(config);
        let link = devices::underlay(config.listen.ip()).map_err(failed("finding the link of"))?;
        let changes = Changes::open().map_err(failed("watching the devices of"))?;
        let outside = Outside::load(config, network).map_err(failed("reading the outside address of"))?;
        let found = Attached::take_up(store.clone(), network).map_err(failed("taking up"))?;
        let is_new = found.is_none();
        let (tables, attached) = match found {
            Some(found) => found,
            None => make(config, network, &names, nest, &link, store.clone()).map_err(failed("making"))?,
        };
        let mtu = devices::nest_mtu(network, &link, config.listen.ip());
        if devices::named(&names.nest).map_err(failed("resizing"))?.mtu != mtu {
            devices::resize(&names, nest, network, mtu).map_err(failed("resizing"))?;
        }
        let wireguard = WireGuard::open(config, network, store.clone(), &tables).map_err(failed("encrypting"))?;
        wireguard.set_up(&link, &members.table());
        if network.trusted_link && (is_new || network.tunnel == Tunnel::Never) {
            devices::remove_tunnel(&names).map_err(failed("removing the tunnel of"))?;
        }
        let tunnel = match devices::named(&names.tunnel) {
            Err(_) if network.trusted_link && network.tunnel == Tunnel::Always => {
                let made = devices::make_tunnel(&names, config.listen.port(), &link);
                Some(made.map_err(failed("making the tunnel of"))?)
            }
            found => found.ok(),
        };
        let settings = settings(config, network, &names, nest).map_err(failed("configuring"))?;
        let diag = namespace::in_network(nest, SockDiag::open).map_err(failed("looking into"))?;
        let away = namespace::in_network(nest, AwayPorts::open).map_err(failed("reserving ports of"))?;
        let park = attached.park().map_err(failed("taking up"))?;
        let lobby = Lobby::new(attached.lobby().map_err(failed("taking up"))?, &tables);
        let listed = tables.set_localhost_ports(network.localhost_ports.iter().map(|port| port.get()));
        listed.map_err(failed("configuring"))?;
        let inner = Arc::new(Inner {
            own: Slot(config.slot),
            inside: Inside {
                v4: network.inside,
                v6: network.inside6,
            },
            slices: Slices::new(network.first_port, config.modulus).expect("checked when it was read"),
            store,
            config: config.clone(),
            network: network.clone(),
            tunnel: Mutex::new(tunnel),
            wireguard,
            attached: Mutex::new(attached),
            paths: Mutex::default(),
            members: members.clone(),
            outside: Mutex::new(outside),
            settings,
            names,
            link: Mutex::new(link),
            tables,
            park: Mutex::new(Park::new(Tap::from_fd(park))),
            lobby,
            all_alive: Default::default(),
            strays: Mutex::default(),
            hold_ended: Trigger::default(),
            path_changed: Trigger::default(),
            role_changed: Trigger::default(),
            hook: super::hook::Hook::default(),
            news: News::default(),
            diag: Mutex::new(diag),
            undecided: Mutex::default(),
            has_resigned: false.into(),
            away,
            porter: OnceLock::new(),
            on_duty: Mutex::default(),
            private: Mutex::default(),
        });
        inner.check_outside().map_err(failed("configuring"))?;
        inner.follow_machine().map_err(failed("steering"))?;
        inner.follow_register().map_err(failed("steering"))?;
        let renewed = lock(&inner.attached).renew(&inner.tables, &inner.names, nest);
        renewed.map_err(failed("steering"))?;
        machine::watch(&inner, changes).map_err(failed("serving"))?;
        holds::watch_strays(&inner).map_err(failed("serving"))?;
        let datapath = Datapath(Some(inner), None);
        datapath
            .follow_sleepers()
            .map_err(io::Error::other)
            .map_err(failed("steering"))?;
        Ok(datapath)
    }

    /// Steers packets to the present gateway, and forgets the sockets of dead nodes.
    pub fn follow_members(&self) -> Result<(), EdgeError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        inner
            .follow_machine()
            .map_err(kernel("configuring", &"the nest's network"))?;
        inner
            .follow_register()
            .map_err(kernel("configuring", &"the private networks"))?;
        self.forget_dead()?;
        self.follow_sleepers()
    }
}

/// Removes what the datapath of a node whose nest is gone has left on the machine.
pub fn remove(config: &NodeConfig) -> io::Result<()> {
    if let Some(network) = &config.network {
        let outside = Outside::load(config, network)?;
        if outside.is_managed(network) {
            devices::take_back(&outside.wanted.addresses)?;
        }
    }
    devices::remove(config)
}

/// Makes the tables and the devices. No program is attached yet.
fn make(
    config: &NodeConfig,
    network: &NetworkConfig,
    names: &Names,
    nest: BorrowedFd<'_>,
    link: &Device,
    store: Arc<dyn Store>,
) -> io::Result<(Tables, Attached)> {
    let tables = Tables::complete(Vec::new(), network.node_addresses)?;
    Programs::of(&tables, network.node_addresses).load_steps()?;
    let mtu = devices::nest_mtu(network, link, config.listen.ip());
    devices::join(names, nest, mtu)?;
    let park = Tap::make(&names.park)?.as_fd().try_clone_to_owned()?;
    devices::ready_park(names)?;
    let lobby = Tap::make(&names.lobby)?.as_fd().try_clone_to_owned()?;
    devices::ready_tap(&names.lobby, output::WAITING_PACKETS)?;
    devices::configure_nest(nest, network, Slot(config.slot), config.modulus, mtu)?;
    devices::join_machine(names, steer::machine(config.slot), network.inside)?;
    Ok((tables, Attached::nothing(store, network, park, lobby)))
}

/// The settings of the programs that steer packets, without those that follow the machine and the members.
fn settings(
    config: &NodeConfig,
    network: &NetworkConfig,
    names: &Names,
    nest: BorrowedFd<'_>,
) -> io::Result<steer::Config> {
    let inner = namespace::in_network(nest, || devices::named(devices::INNER))?;
    let slices = Slices::new(network.first_port, config.modulus).expect("checked when it was read");
    Ok(steer::Config {
        inside: (network.inside, network.inside6),
        outside: (None, None),
        underlay: config.listen.ip(),
        machine: namespace::network_cookie()?,
        nest_if: devices::named(&names.nest)?.index,
        inner_if: inner.index,
        park_if: devices::named(&names.park)?.index,
        outside_if: 0,
        tunnel_if: 0,
        own: config.slot,
        gateway: NOWHERE,
        slice_first: network.first_port,
        slice_width: slices.width(),
        slices: config.modulus,
    })
}
