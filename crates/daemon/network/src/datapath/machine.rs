//! Follows the machine's devices and addresses, which may come, go and be made anew at any time.

use crate::datapath::attached::MAX_DEVICES;
use crate::datapath::{Inner, devices};
use dunlin_peers::timers;
use dunlin_sys::links::{self, Changes, Device};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::machine::port_range;
use dunlin_sys::steer::{self, NOWHERE, Program, Site};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

/// How often the machine is looked at when the kernel tells of no change. Its settings may have changed.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The pause after each look. Changes come in bursts.
const PAUSE: Duration = Duration::from_millis(50);
/// How many addresses of the machine fit into their table, beside that of the resolver.
const MAX_ADDRESSES: usize = 4095;

/// Starts the thread that follows the changes, in the calling thread's network namespace.
pub(super) fn watch(inner: &Arc<Inner>, changes: Changes) -> io::Result<()> {
    let inner = Arc::downgrade(inner);
    timers::spawn("devices", move || {
        loop {
            let waited = changes.wait(LOOK_EVERY);
            let Some(inner) = inner.upgrade() else { return };
            if let Err(error) = waited.and_then(|()| inner.follow_machine()) {
                tracing::warn!(%error, "the nest's network does not follow the devices of the machine");
            }
            drop(inner);
            thread::sleep(PAUSE);
        }
    })
}

impl Inner {
    /// Brings the settings and the attachments of the programs in line with the machine, the members and the outside
    /// address.
    pub(super) fn follow_machine(&self) -> io::Result<()> {
        let configured = self.configure();
        self.role_changed.fire();
        configured
    }

    fn configure(&self) -> io::Result<()> {
        let mut attached = lock(&self.attached);
        let all = links::devices()?;
        let listen = self.config.listen.ip().to_canonical();
        // While no device has the address, the old one is as good as any.
        if let Some(found) = all.iter().find(|device| device.addresses.contains(&listen)) {
            *lock(&self.link) = found.clone();
        }
        let link = lock(&self.link).clone();
        let tunnel = all.iter().find(|device| device.name == self.names.tunnel);
        *lock(&self.tunnel) = tunnel.cloned();
        let (outside, members) = (lock(&self.outside).clone(), self.members.table());
        let gateways = outside.gateways(&members);
        let outside_device = self.outside_device(&outside, &all);
        let outside_device = outside_device.filter(|_| gateways.contain(&self.config.name));

        let is_own = |address: &IpAddr| is_reachable(address) && !outside.wanted.addresses.contains(address);
        let has_own = |device: &&Device| self.network.node_addresses && device.addresses.iter().any(is_own);
        let mut covered: Vec<&Device> = all.iter().filter(|d| d.index == link.index && d.is_framed).collect();
        covered.extend(outside_device);
        if self.network.node_addresses {
            // What the machine sends to one of its own addresses comes by the loopback device.
            covered.extend(all.iter().filter(|device| device.name == "lo"));
            covered.extend(all.iter().filter(has_own).take(MAX_DEVICES - 4));
            let own = covered.iter().flat_map(|device| &device.addresses);
            let own: Vec<IpAddr> = own.copied().filter(is_own).take(MAX_ADDRESSES).collect();
            self.tables.set_addresses(&own, crate::names::machines_server())?;
            let mut routes = links::routes6(&all)?;
            routes.retain(|route| own.contains(&route.source.into()));
            self.tables.set_routes(&routes)?;
            devices::let_route(&self.names)?;
        }
        let outside_if = outside_device.map_or(0, |device| device.index);
        let mut addresses = outside.wanted.addresses.clone();
        addresses.extend(covered.iter().flat_map(|device| &device.addresses).take(MAX_ADDRESSES));
        self.lobby.follow(&self.tables, outside_if, &addresses)?;
        let lobby = all.iter().find(|device| device.name == self.names.lobby);
        let (spare_first, spare_count) = spare_ports(port_range()?);
        self.tables.set_site(&Site {
            link_if: link.index,
            daemon_port: self.config.listen.port(),
            spare_first,
            spare_count,
            lobby_if: lobby.map_or(0, |device| device.index),
        })?;
        let settings = steer::Config {
            outside: outside.by_family(),
            outside_if,
            tunnel_if: tunnel.map_or(0, |device| device.index),
            gateway: gateways.present(&members).map_or(NOWHERE, |slot| slot.0),
            ..self.settings.clone()
        };
        if !self.tables.is_configured(&settings)? {
            // The settings also say whether the table of flows has entries.
            let _turn = self.turn();
            self.tables.configure(&settings)?;
        }
        let program = |device: &Device| match device.is_framed {
            true => Program::DeviceIn,
            false => Program::BareIn,
        };
        let mut wanted: BTreeMap<u32, Program> = covered.iter().map(|d| (d.index, program(d))).collect();
        wanted.extend(tunnel.map(|device| (device.index, Program::TunnelIn)));
        attached.cover(&self.tables, &wanted)?;
        self.set_hops()
    }

    /// Makes the tunnel device if there is none.
    pub(super) fn open_tunnel(&self) -> io::Result<()> {
        let attached = lock(&self.attached);
        if lock(&self.tunnel).is_some() {
            return Ok(());
        }
        let link = lock(&self.link).clone();
        let made = devices::make_tunnel(&self.names, self.config.listen.port(), &link);
        // A device whose port another program has cannot be brought up.
        let made = made.or_else(|error| devices::remove_tunnel(&self.names).and(Err(error)))?;
        *lock(&self.tunnel) = Some(made);
        drop(attached);
        self.follow_machine()
    }
}

/// Whether an address of the machine is one by which other hosts know it.
fn is_reachable(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(four) => !four.is_loopback() && !four.is_link_local(),
        IpAddr::V6(six) => !six.is_loopback() && !six.is_unicast_link_local(),
    }
}

/// The first and the number of the ports that the machine does not give out by itself. If those are too few, all ports
/// serve, and the machine's sockets come first where two connections meet.
fn spare_ports((low, high): (u16, u16)) -> (u16, u16) {
    const ENOUGH: u16 = 2048;
    const UNPRIVILEGED: u16 = 1024;
    if u16::MAX - high >= ENOUGH {
        (high + 1, u16::MAX - high)
    } else if low >= UNPRIVILEGED + ENOUGH {
        (UNPRIVILEGED, low - UNPRIVILEGED)
    } else {
        (UNPRIVILEGED, u16::MAX - UNPRIVILEGED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_leave_from_ports_that_the_machine_does_not_give_out() {
        assert_eq!(spare_ports((32768, 60999)), (61000, 4536));
        assert_eq!(spare_ports((10000, 65535)), (1024, 8976));
        assert_eq!(spare_ports((1024, 65535)), (1024, 64511));
    }
}
