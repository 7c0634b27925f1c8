//! A network namespace with only a loopback device, or the private network of a container. It is compared with a new one, and
//! the differences travel.

use dunlin_sys::links;
use dunlin_sys::namespace::{in_network, loopback_up, new_network};
use dunlin_sys::steer::networks::MAC;
use rustix::net::{self, netlink};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::OnceLock;

/// The files of /proc/sys/net, with their content.
type Settings = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Loopback {
    is_up: bool,
    changed: Settings,
    /// That of a private network. The datapath of the destination makes its device.
    #[serde(default)]
    pub(super) address: Option<Ipv4Addr>,
}

/// What no move makes again.
#[derive(PartialEq)]
struct Shape {
    devices: Vec<(String, bool, u32, Vec<IpAddr>)>,
    /// The bytes in the kernel's lists of routes, rules, queueing disciplines and filter tables.
    lists: Vec<usize>,
}

/// A new namespace of this kernel.
struct Fresh {
    settings: Settings,
    /// With its loopback device down, and up.
    shapes: [Shape; 2],
}

impl Loopback {
    /// `None` if the namespace has more. Reading its 600 settings takes about 9 ms, so those of `earlier` are kept.
    pub fn read(file: &File, earlier: Option<&Loopback>) -> io::Result<Option<Loopback>> {
        let fresh = Fresh::get()?;
        in_network(file.as_fd(), || {
            let shape = Shape::here()?;
            let changed = fresh
                .settings
                .iter()
                .filter_map(|(path, usual)| Some((path.clone(), value_of(path).filter(|it| it != usual)?)));
            let address = shape.private_address(&fresh.shapes[1])?;
            Ok((address.is_some() || fresh.shapes.contains(&shape)).then(|| Loopback {
                is_up: shape != fresh.shapes[0],
                changed: earlier.map_or_else(|| changed.collect(), |it| it.changed.clone()),
                address,
            }))
        })
    }

    pub fn fill(&self, file: &File) -> io::Result<()> {
        let fresh = Fresh::get()?;
        in_network(file.as_fd(), || {
            for (path, value) in &self.changed {
                let known = fresh.settings.get(path).ok_or(io::ErrorKind::NotFound.into());
                known
                    .and_then(|_| fs::write(path, value))
                    .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
            }
            if self.is_up { bring_up() } else { Ok(()) }
        })
    }
}

fn bring_up() -> io::Result<()> {
    loopback_up().and_then(|()| links::until_ready())
}

fn value_of(path: &PathBuf) -> Option<Vec<u8>> {
    let mut value = [0; 4096];
    let length = File::open(path).ok()?.read(&mut value).ok()?;
    Some(value[..length].to_vec())
}

impl Fresh {
    fn get() -> io::Result<&'static Fresh> {
        static FRESH: OnceLock<Fresh> = OnceLock::new();
        if let Some(fresh) = FRESH.get() {
            return Ok(fresh);
        }
        let fresh = in_network(new_network()?.as_fd(), || {
            let (mut settings, mut left) = (Settings::new(), vec![PathBuf::from("/proc/sys/net")]);
            while let Some(path) = left.pop() {
                match fs::read_dir(&path) {
                    Ok(entries) => left.extend(entries.flatten().map(|it| it.path())),
                    Err(_) if fs::metadata(&path)?.permissions().readonly() => {}
                    Err(_) => settings.extend(value_of(&path).map(|value| (path, value))),
                }
            }
            Ok(Fresh {
                settings,
                shapes: [Shape::here()?, bring_up().and_then(|()| Shape::here())?],
            })
        })?;
        Ok(FRESH.get_or_init(|| fresh))
    }
}

impl Shape {
    /// The address of the calling thread's namespace, if that has just the device and the two routes of a private network
    /// beyond `plain`. The datapath tells whether it is its own.
    fn private_address(&self, plain: &Shape) -> io::Result<Option<Ipv4Addr>> {
        /// The places in [`Shape::lists`] that the device leaves alone.
        const UNCHANGED: [usize; 4] = [1, 3, 4, 5];
        let [(_, true, _, addresses), others @ ..] = &self.devices[..] else {
            return Ok(None);
        };
        let is_private = *others == plain.devices
            && UNCHANGED.iter().all(|at| self.lists[*at] == plain.lists[*at])
            && links::devices()?.first().is_some_and(|it| it.mac == MAC)
            && fs::read_to_string("/proc/thread-self/net/route")?
                .lines()
                .skip(1)
                .count()
                == 2;
        Ok(match addresses[..] {
            [IpAddr::V4(address)] if is_private => Some(address),
            _ => None,
        })
    }

    fn here() -> io::Result<Shape> {
        /// RTM_GETROUTE, RTM_GETRULE, RTM_GETQDISC and NFT_MSG_GETTABLE.
        const LISTS: [(Option<net::Protocol>, u16); 4] =
            [(None, 26), (None, 34), (None, 38), (Some(netlink::NETFILTER), 0xa01)];
        let legacy = ["ip", "ip6"]
            .map(|it| Ok(fs::read(format!("/proc/thread-self/net/{it}_tables_names")).map_or(0, |it| it.len())));
        Ok(Shape {
            devices: links::devices()?
                .into_iter()
                .map(|it| (it.name, it.is_up, it.mtu, it.addresses))
                .collect(),
            lists: LISTS
                .into_iter()
                .map(list_bytes)
                .chain(legacy)
                .collect::<io::Result<_>>()?,
        })
    }
}

fn list_bytes((protocol, request): (Option<net::Protocol>, u16)) -> io::Result<usize> {
    // The size of `struct nfgenmsg`, or that of `struct tcmsg`.
    let fixed_bytes = if protocol.is_some() { 4 } else { 20 };
    dunlin_sys::netlink::list_bytes(protocol, request, fixed_bytes)
}
