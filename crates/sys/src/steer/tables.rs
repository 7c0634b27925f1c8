//! The tables that the programs at the edge share.

use super::entries::{
    Config, Counters, Entry, Hop, Name, Site, address, flow_key, parse_flow, parse_port, port_key, u64_at,
};
use super::networks::NetworkTables;
use crate::bpf::Map;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

/// The key of the only element of the tables `config_of` and `site_of`.
const CONFIG_KEY: [u8; 4] = [0; 4];

/// The names of the tables, in the order of [`Tables::fds`]. Those that only portals use come last.
pub(super) const NAMES: [&str; 27] = [
    "networks",
    "published",
    "masks",
    "orphans",
    "stages",
    "config_of",
    "hops",
    "stations",
    "flows",
    "learned",
    "ports",
    "fragments",
    "counters",
    "site_of",
    "probes",
    "called",
    "knocks",
    "pieces",
    "permits",
    "questions",
    "trials",
    "localhost_ports",
    "protected",
    "dialled",
    "portals",
    "addresses",
    "routes",
];

/// The tables that all programs of one edge share.
#[derive(Debug)]
pub struct Tables {
    config: Map,
    hops: Map,
    stations: Map,
    flows: Map,
    learned: Map,
    ports: Map,
    fragments: Map,
    counters: Map,
    site: Map,
    pub(super) probes: Map,
    called: Map,
    knocks: Map,
    pieces: Map,
    pub(super) permits: Map,
    pub(super) questions: Map,
    pub(super) trials: Map,
    pub(super) localhost_ports: Map,
    pub(super) protected: Map,
    dialled: Map,
    pub(super) portals: Map,
    pub(super) addresses: Map,
    pub(super) routes: Map,
    /// Those of private networks.
    pub private: NetworkTables,
    /// The programs that others lead to (bpf/steps.h). It is not among [`Tables::fds`], because only the programs of one
    /// build may share it. The kernel empties it when its last descriptor is closed.
    pub steps: Map,
    /// Whether the programs know that the table `flows` has entries. Before that they do not look into it.
    flows_enabled: AtomicBool,
}

impl Tables {
    /// The descriptors, in the order that [`Tables::complete`] expects.
    pub fn fds(&self) -> Vec<BorrowedFd<'_>> {
        let all = [
            &self.config,
            &self.hops,
            &self.stations,
            &self.flows,
            &self.learned,
            &self.ports,
            &self.fragments,
            &self.counters,
            &self.site,
            &self.probes,
            &self.called,
            &self.knocks,
            &self.pieces,
            &self.permits,
            &self.questions,
            &self.trials,
            &self.localhost_ports,
            &self.protected,
            &self.dialled,
            &self.portals,
            &self.addresses,
            &self.routes,
        ];
        self.private.fds().into_iter().chain(all.map(AsFd::as_fd)).collect()
    }

    /// The number of tables.
    pub const COUNT: usize = NAMES.len();

    /// The number of tables in front of those that only portals use.
    pub const BEFORE_PORTALS: usize = 23;

    pub(super) fn from_fds(fds: Vec<OwnedFd>, steps: Map) -> io::Result<Tables> {
        let mut fds = fds.into_iter();
        let private = NetworkTables::from_fds(&mut fds)?;
        let mut next = || Map::from_fd(fds.next().ok_or(io::ErrorKind::InvalidData)?);
        Ok(Tables {
            config: next()?,
            hops: next()?,
            stations: next()?,
            flows: next()?,
            learned: next()?,
            ports: next()?,
            fragments: next()?,
            counters: next()?,
            site: next()?,
            probes: next()?,
            called: next()?,
            knocks: next()?,
            pieces: next()?,
            permits: next()?,
            questions: next()?,
            trials: next()?,
            localhost_ports: next()?,
            protected: next()?,
            dialled: next()?,
            portals: next()?,
            addresses: next()?,
            routes: next()?,
            private,
            steps,
            flows_enabled: AtomicBool::new(false),
        })
    }

    /// Writes what the programs must know about the machine's network.
    pub fn set_site(&self, site: &Site) -> io::Result<()> {
        let mut value = site.link_if.to_ne_bytes().to_vec();
        let numbers = [site.daemon_port, site.spare_first, site.spare_count, 0];
        value.extend(numbers.iter().flat_map(|n| n.to_ne_bytes()));
        value.extend(site.lobby_if.to_ne_bytes());
        self.site.set(&CONFIG_KEY, &value)
    }

    /// Writes the configuration that the programs read.
    pub fn configure(&self, config: &Config) -> io::Result<()> {
        let mut value = config_bytes(config);
        let flows = !self.flows.keys()?.is_empty();
        value.extend(u16::from(flows).to_ne_bytes());
        self.config.set(&CONFIG_KEY, &value)?;
        self.flows_enabled.store(flows, Ordering::Relaxed);
        Ok(())
    }

    /// Whether the programs have this configuration.
    pub fn is_configured(&self, config: &Config) -> io::Result<bool> {
        let value = self.config.get(&CONFIG_KEY)?;
        Ok(value.is_some_and(|value| value.starts_with(&config_bytes(config))))
    }

    /// Tells the programs to look into the table `flows` from now on.
    fn enable_flows(&self) -> io::Result<()> {
        if !self.flows_enabled.load(Ordering::Relaxed) {
            let mut value = self.config.get(&CONFIG_KEY)?.ok_or(io::ErrorKind::NotFound)?;
            let at = value.len() - 2;
            value[at..].copy_from_slice(&1u16.to_ne_bytes());
            self.config.set(&CONFIG_KEY, &value)?;
            self.flows_enabled.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Sets the way to a hop.
    pub fn set_hop(&self, number: u16, hop: &Hop) -> io::Result<()> {
        let (mac, own_mac, words) = match *hop {
            Hop::Neighbour { mac, own_mac, device } => (mac, own_mac, [device, 0, 0]),
            Hop::Tunnel {
                own,
                address,
                mac,
                device,
            } => (mac, mac, [device, address.into(), own.into()]),
        };
        let value = [&mac[..], &own_mac, words.map(u32::to_ne_bytes).as_flattened()].concat();
        self.hops.set(&u32::from(number).to_ne_bytes(), &value)
    }

    /// Removes the ways to all hops, and takes no packet to be from one.
    pub fn forget_hops(&self) -> io::Result<()> {
        for key in self.hops.keys()? {
            if let Some(way) = self.hops.get(&key)? {
                self.hops.set(&key, &vec![0; way.len()])?;
            }
        }
        self.stations.fill(&Default::default())
    }

    /// Whether the way to a hop is a tunnel.
    pub fn is_tunnelled(&self, number: u16) -> io::Result<bool> {
        let value = self.hops.get(&u32::from(number).to_ne_bytes())?;
        Ok(value.is_some_and(|value| value[16..20] != [0; 4]))
    }

    /// Takes frames from this hardware address, and tunnels from this address, to be from a hop.
    pub fn set_station(&self, number: u16, mac: [u8; 6], address: IpAddr) -> io::Result<()> {
        let hop = u32::from(number).to_ne_bytes();
        if mac != [0; 6] {
            self.stations.set(&[&mac[..], &[0, 0]].concat(), &hop)?;
        }
        let IpAddr::V4(address) = address else { return Ok(()) };
        let key = [&[0xff, 0xff][..], &u32::from(address).to_ne_bytes(), &[0, 0]].concat();
        self.stations.set(&key, &hop)
    }

    /// The entry that was set for an endpoint, if there is one.
    pub fn get(&self, name: &Name) -> io::Result<Option<Entry>> {
        let (table, key) = self.table_and_key(name);
        Ok(table.get(&key)?.as_deref().and_then(Entry::parse))
    }

    /// Sets the entry of an endpoint. If it is a connection, its learned entry is removed.
    pub fn set(&self, name: &Name, entry: &Entry) -> io::Result<()> {
        let (table, key) = self.table_and_key(name);
        if name.peer.is_some() {
            self.enable_flows()?;
        }
        table.set(&key, &entry.bytes())?;
        self.unlearn(name)
    }

    /// Like [`Tables::set`], for a connection that is held. It cannot have a learned one then.
    pub fn change(&self, name: &Name, entry: &Entry) -> io::Result<()> {
        let (table, key) = self.table_and_key(name);
        table.set(&key, &entry.bytes())
    }

    /// Removes the entry of an endpoint. `false` if there was none.
    pub fn remove(&self, name: &Name) -> io::Result<bool> {
        let (table, key) = self.table_and_key(name);
        table.remove(&key)
    }

    /// The learned entry of a connection, if there is one.
    pub fn get_learned(&self, name: &Name) -> io::Result<Option<Entry>> {
        let Some(peer) = name.peer else { return Ok(None) };
        Ok(self
            .learned
            .get(&flow_key(name, peer))?
            .as_deref()
            .and_then(Entry::parse))
    }

    /// Makes the learned entry of a connection, as if its first packet had gone to this hop.
    pub fn learn(&self, name: &Name, hop: u16) -> io::Result<()> {
        let peer = name.peer.ok_or(io::ErrorKind::InvalidInput)?;
        self.learned.set(
            &flow_key(name, peer),
            &Entry {
                hop,
                ..Entry::default()
            }
            .bytes(),
        )
    }

    /// Shows all learned entries, in any order.
    pub fn for_each_learned(&self, mut show: impl FnMut(Name, Entry)) -> io::Result<()> {
        self.learned.for_each(|key, value| {
            if let Some((name, entry)) = parse_flow(key).zip(Entry::parse(value)) {
                show(name, entry);
            }
        })
    }

    /// Removes the learned entry of a connection.
    pub fn unlearn(&self, name: &Name) -> io::Result<()> {
        match name.peer {
            Some(peer) => self.learned.remove(&flow_key(name, peer)).map(drop),
            None => Ok(()),
        }
    }

    /// All entries that were set, of ports and of connections.
    pub fn entries(&self) -> io::Result<Vec<(Name, Entry)>> {
        let mut all = list(&self.ports, parse_port)?;
        all.extend(list(&self.flows, parse_flow)?);
        Ok(all)
    }

    /// All connections that the programs learned from packets.
    pub fn learned(&self) -> io::Result<Vec<(Name, Entry)>> {
        list(&self.learned, parse_flow)
    }

    /// The counters, summed over all CPUs.
    pub fn counters(&self) -> io::Result<Counters> {
        let count = |which: u32| -> io::Result<u64> {
            let values = self.counters.get(&which.to_ne_bytes())?.unwrap_or_default();
            let each = values.as_chunks::<8>().0.iter().map(|c| u64_at(c, 0));
            Ok(each.sum())
        };
        Ok(Counters {
            spoofed: count(0)?,
            closed: count(1)?,
            unreachable: count(2)?,
            fragment: count(3)?,
            looped: count(4)?,
            odd: count(5)?,
            held: count(6)?,
            stranger: count(7)?,
        })
    }

    fn table_and_key(&self, name: &Name) -> (&Map, Vec<u8>) {
        match name.peer {
            Some(peer) => (&self.flows, flow_key(name, peer)),
            None => (&self.ports, port_key(name)),
        }
    }
}

/// `struct config` without its last field.
fn config_bytes(config: &Config) -> Vec<u8> {
    let mut value = Vec::new();
    value.extend(address(config.inside.0.into()));
    value.extend(address(config.inside.1.into()));
    value.extend(config.outside.0.map_or([0; 16], |a| address(a.into())));
    value.extend(config.outside.1.map_or([0; 16], |a| address(a.into())));
    value.extend(address(config.underlay));
    value.extend(config.machine.to_ne_bytes());
    let devices = [
        config.nest_if,
        config.inner_if,
        config.park_if,
        config.outside_if,
        config.tunnel_if,
    ];
    value.extend(devices.iter().flat_map(|d| d.to_ne_bytes()));
    let numbers = [
        config.own,
        config.gateway,
        config.slice_first,
        config.slice_width,
        config.slices,
    ];
    value.extend(numbers.iter().flat_map(|n| n.to_ne_bytes()));
    value
}

fn list(table: &Map, parse: impl Fn(&[u8]) -> Option<Name>) -> io::Result<Vec<(Name, Entry)>> {
    let mut all: Vec<(Name, Entry)> = Vec::new();
    table.for_each(|key, value| all.extend(parse(key).zip(Entry::parse(value))))?;
    all.sort_unstable_by_key(|(name, _)| *name);
    Ok(all)
}
