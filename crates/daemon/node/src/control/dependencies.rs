//! Finds the objects of other nodes that the programs here use, for `dunlin ps` and `dunlin drain`. See docs/design/exports.md.

use crate::node::Node;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{PeerError, RequestHandlers, request};
use dunlin_process::memory::shared;
use dunlin_process::relaying::{Inode, Role};
use dunlin_process::terminal::proxy::proxy_device;
use dunlin_proto::control::ProcessRow;
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::namespace::in_network;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::sockdiag::SockDiag;
use dunlin_tasks::processes::programs;
use rustix::fs::{FileType, Statx, makedev};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long descriptors are read. The node that asks for the rows does not wait much longer.
const SCAN_WITHIN: Duration = Duration::from_millis(500);

/// How long a node may take to read all descriptors for a drain.
const SEARCH_WITHIN: Duration = Duration::from_secs(30);

/// Asks a node which of its processes use something of the caller.
#[derive(Debug, Serialize, Deserialize)]
struct GetDependents;

request!(GetDependents, "dependents", Vec<Dependent>);

/// A process that uses something of another node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Dependent {
    /// The process.
    pub pid: Pid,
    /// A word of [`ProcessRow::depends_on`], `gateway`, or `segments` for shared memory that the node manages.
    pub what: String,
}

type Objects = BTreeMap<Object, (Slot, &'static str)>;

/// What a descriptor refers to.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Object {
    /// A pipe or a socket, by its inode number.
    Inode(u64),
    /// The device numbers of a file system, and of a terminal in it.
    Terminal(u64, u64),
    /// Any file of the file system with this device number.
    FileOn(u64),
}

impl Object {
    fn of(stat: &Statx) -> Object {
        let device = makedev(stat.stx_dev_major, stat.stx_dev_minor);
        match FileType::from_raw_mode(stat.stx_mode.into()) {
            FileType::Fifo | FileType::Socket => Object::Inode(stat.stx_ino),
            FileType::CharacterDevice => Object::Terminal(device, makedev(stat.stx_rdev_major, stat.stx_rdev_minor)),
            _ => Object::FileOn(device),
        }
    }
}

/// Registers the requests of other nodes.
pub fn serve_peers(node: &Arc<Node>, handlers: &mut RequestHandlers) {
    handlers.add(node, |node, from, GetDependents| {
        let (objects, mut found) = (remote_objects(node, node.datapath.gateway()), Vec::new());
        for pid in programs(&node.proc, &node.hidden).map_err(nest_failure)? {
            let of_caller = used_by(node, pid, &objects)
                .into_iter()
                .filter(|(origin, _)| *origin == from);
            found.extend(of_caller.map(|(_, what)| Dependent { pid, what: what.into() }));
            let host = node.nest.host_pid(pid).map_err(nest_failure)?;
            let mut segments = host
                .into_iter()
                .flat_map(shared::places)
                .filter_map(|place| node.segments.segment_of(place.memory));
            if segments.any(|(_, manager, _)| manager == from) {
                found.push(Dependent {
                    pid,
                    what: "segments".into(),
                });
            }
        }
        Ok(found)
    });
}

/// The processes that use something of this node, each with its own node.
pub fn on_this_node(node: &Node) -> Result<Vec<(Slot, Dependent)>, PeerError> {
    let mut all = Vec::new();
    for (other, answer) in node.peers.ask_others(&GetDependents, SEARCH_WITHIN) {
        all.extend(answer?.into_iter().map(|dependent| (other, dependent)));
    }
    Ok(all)
}

/// Fills in [`ProcessRow::depends_on`] for processes of this node.
pub fn fill_in(node: &Node, rows: &mut [ProcessRow]) {
    let (mut objects, deadline) = (remote_objects(node, None), Instant::now() + SCAN_WITHIN);
    for row in rows {
        if Instant::now() > deadline {
            objects.clear();
        }
        for (origin, what) in used_by(node, row.pid, &objects) {
            row.depends_on
                .entry(node.peers.name(origin))
                .or_default()
                .insert(what.into());
        }
    }
}

fn used_by(node: &Node, pid: Pid, objects: &Objects) -> BTreeSet<(Slot, &'static str)> {
    let mut used = BTreeSet::from_iter(node.ipc.origins_of(pid).into_iter().map(|at| (at, "system-v")));
    used.extend(node.roots.node_of(pid).map(|at| (at, "files")));
    let volumes = node.catalog.bound(pid).into_iter().flat_map(|row| row.volumes);
    used.extend(volumes.filter_map(|id| Some((node.volumes.owner(id)?, "volumes"))));
    if !objects.is_empty() {
        // A process whose descriptors cannot be read is still listed.
        let open = node.proc.open_files(pid).unwrap_or_default();
        used.extend(open.iter().filter_map(|stat| objects.get(&Object::of(stat))));
    }
    used.retain(|(origin, _)| *origin != node.slot());
    used
}

/// The objects here that stand for something on another node, each with that node and the word for users. With `gateway`,
/// the connections through that node count too.
fn remote_objects(node: &Node, gateway: Option<Slot>) -> Objects {
    let mut all = BTreeMap::new();
    for (inode, original, is_stream) in node.relays.originals() {
        let what = match original.role {
            _ if is_stream => "streams",
            Role::Reader | Role::Writer | Role::Terminal => "pipes",
            Role::Peer | Role::Datagrams | Role::Packets | Role::Loopback | Role::Listener | Role::Acceptor => {
                "sockets"
            }
            Role::Watcher | Role::Door | Role::FifoReader | Role::FifoWriter => "files",
        };
        let terminal = Inode::terminal(inode).map(|(device, _)| Object::Terminal(device, proxy_device()));
        all.insert(terminal.unwrap_or(Object::Inode(inode)), (original.origin, what));
    }
    for ((device, number), run) in node.terminals.devices() {
        if !node.catalog.get(run).is_some_and(|row| row.is_spread) {
            all.insert(Object::Terminal(device, number), (run.origin, "streams"));
        }
    }
    for stand_in in node.queues.stand_ins() {
        let custodian = node.custody.custodian(stand_in.queue.origin);
        all.insert(Object::FileOn(stand_in.device), (custodian.node, "queues"));
    }
    for (device, origin) in node.roots.devices() {
        all.insert(Object::FileOn(device), (origin, "files"));
    }
    for (id, device) in node.roots.mounted_volumes() {
        all.extend(
            node.volumes
                .owner(id)
                .map(|owner| (Object::FileOn(device), (owner, "volumes"))),
        );
    }
    let found = connections(node, gateway).inspect_err(|error| tracing::warn!(%error, "connections are not listed"));
    all.extend(
        found
            .unwrap_or_default()
            .into_iter()
            .map(|(inode, way)| (Object::Inode(inode.into()), way)),
    );
    all
}

/// The TCP connections with the world, by the inode numbers of their sockets, each with the node through which it goes.
fn connections(node: &Node, gateway: Option<Slot>) -> io::Result<BTreeMap<u32, (Slot, &'static str)>> {
    let mut ways = BTreeMap::new();
    if !node.datapath.has_portals() && gateway.is_none() {
        return Ok(ways);
    }
    let network = std::fs::File::open(ProcDir::process(node.nest.init_pid()).path("ns/net"))?;
    let mut inodes = BTreeMap::new();
    for socket in in_network(network.as_fd(), || SockDiag::open()?.connections())? {
        inodes.insert(
            Endpoint::flow(Proto::Tcp, socket.local.port(), socket.remote),
            socket.inode,
        );
    }
    if let Some(gateway) = gateway {
        let flows = dunlin_network::datapath::gateway::flows(&node.datapath)?;
        ways.extend(
            flows
                .iter()
                .filter_map(|flow| Some((*inodes.get(flow)?, (gateway, "gateway")))),
        );
    }
    if node.datapath.has_portals() {
        let portals = node.datapath.portals(&inodes.keys().copied().collect());
        let portals = portals.map_err(io::Error::other)?.into_values().flatten();
        ways.extend(portals.filter_map(|(flow, portal)| Some((*inodes.get(&flow)?, (portal, "connections")))));
    }
    Ok(ways)
}
