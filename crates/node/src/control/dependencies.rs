//! Finds the objects of other nodes that the programs here use, for `dunlin ps`. See docs/design/exports.md.

use crate::node::Node;
use dunlin_process::relaying::Role;
use dunlin_proto::control::ProcessRow;
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::ids::Slot;
use dunlin_sys::namespace::in_network;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::sockdiag::SockDiag;
use rustix::fs::{FileType, Statx, makedev};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// How long descriptors are read. The node that asks for the rows does not wait much longer.
const SCAN_WITHIN: Duration = Duration::from_millis(500);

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

/// Fills in [`ProcessRow::depends_on`] for processes of this node.
pub fn fill_in(node: &Node, rows: &mut [ProcessRow]) {
    let (objects, deadline) = (remote_objects(node), Instant::now() + SCAN_WITHIN);
    for row in rows {
        let mut used = Vec::from_iter(node.ipc.origins_of(row.pid).into_iter().map(|at| (at, "system-v")));
        used.extend(node.roots.node_of(row.pid).map(|at| (at, "files")));
        if !objects.is_empty() && Instant::now() < deadline {
            // A process whose descriptors cannot be read is still listed.
            let open = node.proc.open_files(row.pid).unwrap_or_default();
            used.extend(open.iter().filter_map(|stat| objects.get(&Object::of(stat))));
        }
        for (origin, what) in used.into_iter().filter(|(origin, _)| *origin != node.slot()) {
            row.depends_on
                .entry(node.peers.name(origin))
                .or_default()
                .insert(what.into());
        }
    }
}

/// The objects here that stand for something on another node, each with that node and the word for users.
fn remote_objects(node: &Node) -> BTreeMap<Object, (Slot, &'static str)> {
    let mut all = BTreeMap::new();
    for (inode, original, is_stream) in node.relays.originals() {
        let what = match original.role {
            _ if is_stream => "streams",
            Role::Reader | Role::Writer => "pipes",
            Role::Peer | Role::Listener => "sockets",
        };
        all.insert(Object::Inode(inode), (original.origin, what));
    }
    for ((device, number), run) in node.terminals.devices() {
        all.insert(Object::Terminal(device, number), (run.origin, "streams"));
    }
    for stand_in in node.queues.stand_ins() {
        all.insert(Object::FileOn(stand_in.device), (stand_in.queue.origin, "queues"));
    }
    for (device, origin) in node.roots.devices() {
        all.insert(Object::FileOn(device), (origin, "files"));
    }
    let found = connections(node).inspect_err(|error| tracing::warn!(%error, "`dunlin ps` shows no connections"));
    for (inode, portal) in found.unwrap_or_default() {
        all.insert(Object::Inode(inode.into()), (portal, "connections"));
    }
    all
}

/// The TCP connections whose peers see them at the address of another node: the socket's inode number, and that node.
fn connections(node: &Node) -> io::Result<Vec<(u32, Slot)>> {
    if !node.edge.has_portals() {
        return Ok(Vec::new());
    }
    let network = std::fs::File::open(ProcDir::process(node.nest.init_pid()).path("ns/net"))?;
    let mut inodes = BTreeMap::new();
    for socket in in_network(network.as_fd(), || SockDiag::open()?.connections())? {
        inodes.insert(
            Endpoint::flow(Proto::Tcp, socket.local.port(), socket.remote),
            socket.inode,
        );
    }
    let portals = node.edge.portals(&inodes.keys().copied().collect());
    let portals = portals.map_err(io::Error::other)?.into_values().flatten();
    let remote = portals.filter(|(_, portal)| *portal != node.slot());
    Ok(remote
        .filter_map(|(flow, portal)| Some((*inodes.get(&flow)?, portal)))
        .collect())
}
