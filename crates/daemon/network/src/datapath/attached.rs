//! Attaches the programs of the datapath to their devices, and has init keep them with the tables.
//!
//! A new program is attached in front of the old one, which goes when init has the new record. So no packet passes unseen.

use crate::datapath::devices::{self, Names};
use dunlin_nest::store::Store;
use dunlin_nest::{Entry, Record, Shelf};
use dunlin_peers::config::NetworkConfig;
use dunlin_sys::bpf::{self, Map, Side};
use dunlin_sys::namespace;
use dunlin_sys::steer::{self, Program, Programs, Tables};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// The key of the record. There is one datapath.
const KEY: &str = "kernel";
/// How many devices of the machine can have a program. A record holds a limited number of descriptors.
pub const MAX_DEVICES: usize = 200;
const _: () = assert!(MAX_DEVICES + Tables::COUNT + 16 < dunlin_sys::fdpass::MAX_FDS);

/// What a datapath was made of. With this record, init keeps the descriptors of the tables, the park, the lobby, the table of
/// steps, the links on the nest's side, and those on the devices of the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Form {
    /// The version of the tables' layout.
    layout: u32,
    /// Which build's programs are attached.
    fingerprint: u64,
    /// Whether they use the addresses of the machine.
    has_portals: bool,
    /// The number of links on the nest's side.
    fixed: usize,
}

impl Record for Form {
    const KIND: &'static str = "edge";
    const VERSION: u16 = 2;
}

/// The links of this build's programs.
pub struct Attached {
    shelf: Shelf<Form>,
    form: Form,
    park: OwnedFd,
    lobby: OwnedFd,
    /// The links on the nest's side. Init gets no record until they are there.
    fixed: Vec<OwnedFd>,
    /// The links on the machine's devices and the tunnel, by the index of the device.
    devices: BTreeMap<u32, OwnedFd>,
    /// Whether init lacks a change of `devices`.
    is_unkept: bool,
}

impl Attached {
    /// No links yet.
    pub fn nothing(store: Arc<dyn Store>, network: &NetworkConfig, park: OwnedFd, lobby: OwnedFd) -> Attached {
        let form = Form {
            layout: steer::LAYOUT,
            fingerprint: steer::fingerprint(),
            has_portals: network.node_addresses,
            fixed: 0,
        };
        Attached {
            shelf: Shelf::of(store),
            form,
            park,
            lobby,
            fixed: Vec::new(),
            devices: BTreeMap::new(),
            is_unkept: true,
        }
    }

    /// Takes over what an earlier daemon has left. Its links are taken only if they have this build's programs.
    pub fn take_up(store: Arc<dyn Store>, network: &NetworkConfig) -> io::Result<Option<(Tables, Attached)>> {
        let shelf = Shelf::<Form>::of(store.clone());
        let Some(Entry { fds, record, .. }) = shelf.get(KEY)? else {
            // A record that cannot be read may still keep devices open, and they are in the way of new ones.
            shelf.forget_unread()?;
            return Ok(None);
        };
        if record.layout != steer::LAYOUT || fds.len() < Tables::COUNT + 2 {
            tracing::warn!("the nest's datapath was made by another version and is made anew; what it held is lost");
            shelf.forget(KEY)?;
            return Ok(None);
        }
        let mut fds = fds.into_iter();
        let mut tables: Vec<OwnedFd> = fds.by_ref().take(Tables::COUNT).collect();
        let park = fds.next().expect("counted");
        let lobby = fds.next().expect("counted");
        let mut attached = Attached::nothing(store, network, park, lobby);
        if record.has_portals != network.node_addresses {
            tables.truncate(Tables::BEFORE_PORTALS);
        }
        let mut tables = Tables::complete(tables, network.node_addresses)?;

        let has_own_programs =
            record.has_portals == network.node_addresses && record.fingerprint == attached.form.fingerprint;
        if has_own_programs {
            tables.steps = Map::from_fd(fds.next().ok_or(io::ErrorKind::InvalidData)?)?;
            attached.fixed = fds.by_ref().take(record.fixed).collect();
            for link in fds {
                attached.devices.extend(bpf::device_of(link.as_fd())?.zip(Some(link)));
            }
        } else {
            Programs::of(&tables, network.node_addresses).load_steps()?;
        }
        Ok(Some((tables, attached)))
    }

    /// A descriptor of the park.
    pub fn park(&self) -> io::Result<OwnedFd> {
        self.park.try_clone()
    }

    /// A descriptor of the lobby.
    pub fn lobby(&self) -> io::Result<OwnedFd> {
        self.lobby.try_clone()
    }

    /// Attaches the programs on the nest's side, unless they are there.
    pub fn renew(&mut self, tables: &Tables, names: &Names, nest: BorrowedFd<'_>) -> io::Result<()> {
        if !self.fixed.is_empty() {
            return Ok(());
        }
        let programs = Programs::of(tables, self.form.has_portals);
        let (nest_if, park_if) = (devices::named(&names.nest)?.index, devices::named(&names.park)?.index);
        let lobby_if = devices::named(&names.lobby)?.index;
        let attach = |program, device, side| bpf::attach(programs.load(program)?.as_fd(), device, side);
        let mut links = vec![
            attach(Program::ParkIn, park_if, Side::Ingress)?,
            attach(Program::LobbyIn, lobby_if, Side::Ingress)?,
            attach(Program::LobbyOut, lobby_if, Side::Egress)?,
            attach(Program::NestOut, nest_if, Side::Ingress)?,
            attach(Program::MachineOut, nest_if, Side::Egress)?,
            namespace::in_network(nest, || {
                attach(Program::NestEgress, devices::named(devices::INNER)?.index, Side::Egress)
            })?,
        ];
        match localhost(&programs) {
            Ok(connects) => links.extend(connects),
            Err(why) => tracing::warn!("what listens in the nest is not on this machine's localhost: {why}"),
        }
        match firewall(&programs) {
            Ok(hooks) => links.extend(hooks),
            Err(why) => tracing::warn!("no client comes in at this machine, for its firewall cannot be asked: {why}"),
        }
        self.fixed = links;
        self.keep(tables)
    }

    /// Has exactly these devices of the machine run a program, each on the packets that it receives.
    pub fn cover(&mut self, tables: &Tables, wanted: &BTreeMap<u32, Program>) -> io::Result<()> {
        let before = self.devices.len();
        // A link ends with its device, and a new device may have the same index.
        let is_alive = |link: &OwnedFd| bpf::device_of(link.as_fd()).is_ok_and(|device| device.is_some());
        self.devices
            .retain(|device, link| wanted.contains_key(device) && is_alive(link));
        self.is_unkept |= self.devices.len() != before;
        let mut missing: Vec<_> = wanted.iter().filter(|(d, _)| !self.devices.contains_key(d)).collect();
        if !missing.is_empty() {
            let programs = Programs::of(tables, self.form.has_portals);
            missing.sort_by_key(|(_, program)| **program as u8);
            for alike in missing.chunk_by(|a, b| a.1 == b.1) {
                let program = programs.load(*alike[0].1)?;
                for (device, _) in alike {
                    match bpf::attach(program.as_fd(), **device, Side::Ingress) {
                        Ok(link) => drop(self.devices.insert(**device, link)),
                        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error()) => {}
                        Err(error) => return Err(error),
                    }
                    self.is_unkept = true;
                }
            }
        }
        match self.is_unkept && !self.fixed.is_empty() {
            true => self.keep(tables),
            false => Ok(()),
        }
    }

    fn keep(&mut self, tables: &Tables) -> io::Result<()> {
        self.form.fixed = self.fixed.len();
        let mut fds = tables.fds();
        fds.extend([self.park.as_fd(), self.lobby.as_fd(), tables.steps.as_fd()]);
        fds.extend(self.fixed.iter().chain(self.devices.values()).map(AsFd::as_fd));
        self.shelf.keep(KEY, &self.form, &fds)?;
        self.is_unkept = false;
        Ok(())
    }
}

/// Sends connections of the machine's programs to 127.0.0.1 into the nests, if nothing on the machine listens on that
/// port.
fn localhost(programs: &Programs<'_>) -> io::Result<[OwnedFd; 2]> {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo")?;
    let root = dunlin_sys::cgroup::mount_point(&mountinfo)
        .ok_or_else(|| io::Error::other("no cgroup2 file system is mounted"))?;
    let root = std::fs::File::open(root)?;
    let connect = |program, six| bpf::attach_to_connect(programs.load(program)?.as_fd(), root.as_fd(), six);
    Ok([
        connect(Program::MachineConnect4, false)?,
        connect(Program::MachineConnect6, true)?,
    ])
}

/// Lets in the clients whose first packet passes the machine's firewall.
fn firewall(programs: &Programs<'_>) -> io::Result<[OwnedFd; 2]> {
    let admit = programs.load(Program::Admit)?;
    let hook = |six| bpf::attach_to_input(admit.as_fd(), six);
    Ok([hook(false)?, hook(true)?])
}
