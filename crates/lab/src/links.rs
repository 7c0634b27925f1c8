//! The network of a lab, built with `ip -batch` (docs/design/tests.md).
//!
//! Each node is a network namespace with a veth(4) pair to a bridge. The bridge has a namespace of its own, so the host
//! sees no interface of the lab. One more namespace is the host outside the cluster, with a veth pair to the gateway,
//! or a bridge to those that may be it. If the nodes have a single device, that host is on their bridge.

use crate::error::LabError;
use crate::layout::{CLIENT, LABS_DIR, LINK, Layout, NETNS_DIR, OUTSIDE_DEVICE};
use crate::lock;
use crate::record::{NodeRecord, Record};
use dunlin_sys::namespace::in_network;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Jumbo frames, as a cluster's own network would use.
const MTU: u32 = 9000;

/// The name of a file that exists if /run/netns became a mount point because of us, so that we may unmount it.
const MARKER: &str = "netns-mounted";

/// The MTU of the link to the outside host, as on the internet.
const OUTSIDE_MTU: u32 = 1500;

/// The shortest queue of a limited link. TCP hands a device several packets of 64 KiB at once.
const LEAST_QUEUE_BYTES: u64 = 256 << 10;

/// Creates the namespaces and the links between them. Returns when packets pass through the links.
pub fn make(layout: &Layout, record: &Record) -> Result<(), LabError> {
    let nodes = &record.nodes;
    let mtu = if record.single_device { OUTSIDE_MTU } else { MTU };
    let mut namespaces = format!("netns add {}\nnetns add {}\n", layout.netns(LINK), layout.netns(CLIENT));
    let mut bridge = format!(
        "link set lo up\nlink add name br0 mtu {mtu} type bridge forward_delay 0 stp_state 0 mcast_snooping 0\n\
         link set br0 up\n"
    );
    for node in nodes {
        let (name, netns) = (&node.name, layout.netns(&node.name));
        writeln!(namespaces, "netns add {netns}").expect("strings grow");
        write!(
            bridge,
            "link add name {name} mtu {mtu} type veth peer name eth0 mtu {mtu} netns {netns}\n\
             link set {name} master br0 up\n"
        )
        .expect("strings grow");
    }
    {
        let _names = lock::names()?;
        mark_netns_mount()?;
        ip(None, &namespaces)?;
    }
    ip(Some(&layout.netns(LINK)), &bridge)?;
    for node in nodes {
        let own = format!(
            "link set lo up\naddr add {}/24 brd + dev eth0\nlink set eth0 up\n",
            node.address
        );
        ip(Some(&layout.netns(&node.name)), &own)?;
        allow_ping(&layout.netns_path(&node.name))?;
    }
    match record.single_device {
        true => share_link(layout, record)?,
        false => make_outside(layout, record)?,
    }
    self::namespaces(layout).iter().try_for_each(|netns| until_ready(netns))
}

/// Limits the link of each node to `bits` per second in each direction, by tc-tbf(8) at both of its ends.
pub fn limit(layout: &Layout, record: &Record, bits: u64) -> Result<(), LabError> {
    // The bucket holds what 1 ms carries, and at least two frames. The queue holds 2 ms more, as a switch's would.
    let burst_bytes = (bits / 8000).max(u64::from(2 * MTU));
    let queue_bytes = (burst_bytes + bits / 4000).clamp(LEAST_QUEUE_BYTES, u64::from(u32::MAX));
    let tbf = |device: &str| {
        format!("qdisc add dev {device} root tbf rate {bits}bit burst {burst_bytes} limit {queue_bytes}\n")
    };
    for node in &record.nodes {
        batch("tc", Some(&layout.netns(&node.name)), &tbf("eth0"))?;
    }
    let ports: String = record.nodes.iter().map(|node| tbf(&node.name)).collect();
    batch("tc", Some(&layout.netns(LINK)), &ports)
}

/// Lets all users make ping sockets, as systemd's default settings do.
fn allow_ping(netns: &Path) -> Result<(), LabError> {
    let write = || std::fs::write("/proc/sys/net/ipv4/ping_group_range", format!("0 {}", i32::MAX));
    let allowed = File::open(netns).and_then(|netns| in_network(netns.as_fd(), write));
    allowed.map_err(LabError::io("allow ping in", netns))
}

/// Waits until packets pass through the devices of a namespace.
fn until_ready(netns: &Path) -> Result<(), LabError> {
    let wait = || in_network(File::open(netns)?.as_fd(), dunlin_sys::links::until_ready);
    wait().map_err(LabError::io("wait for the links of", netns))
}

/// Cuts or restores the link of a node at the bridge. The node's device keeps its addresses, as with a cable that is
/// pulled. When the link is restored, returns when packets pass.
pub fn set_carrier(layout: &Layout, node: &str, has_carrier: bool) -> Result<(), LabError> {
    let state = if has_carrier { "up" } else { "down" };
    ip(Some(&layout.netns(LINK)), &format!("link set {node} {state}\n"))?;
    match has_carrier {
        true => until_ready(&layout.netns_path(node)),
        false => Ok(()),
    }
}

/// Switches a gateway's device to the outside host on or off.
pub fn set_outside(layout: &Layout, record: &Record, node: &NodeRecord, is_on: bool) -> Result<(), LabError> {
    match is_on {
        true if record.single_device => Ok(()),
        // A machine without power forgets the addresses that dunlin has given it.
        false if record.single_device => {
            let (o4, o6) = layout.outside();
            let flush = format!("addr flush dev eth0 to {o4}\naddr flush dev eth0 to {o6}\n");
            ip(Some(&layout.netns(&node.name)), &flush)
        }
        true => open_outside(layout, record, node),
        false => ip(
            Some(&layout.netns(&node.name)),
            &format!("addr flush dev {OUTSIDE_DEVICE}\nlink set {OUTSIDE_DEVICE} down\n"),
        ),
    }
}

/// Puts the outside host on the nodes' bridge. All of them get addresses in both networks.
fn share_link(layout: &Layout, record: &Record) -> Result<(), LabError> {
    let netns = layout.netns(CLIENT);
    let port =
        format!("link add name {CLIENT} type veth peer name eth0 netns {netns}\nlink set {CLIENT} master br0 up\n");
    ip(Some(&layout.netns(LINK)), &port)?;
    let add = |(four, six)| format!("addr add {four}/24 brd + dev eth0\naddr add {six}/64 dev eth0 nodad\n");
    let own = format!(
        "link set lo up\naddr add {}/24 brd + dev eth0\n{}link set eth0 up\n",
        layout.client_on_link(),
        add(layout.client())
    );
    ip(Some(&netns), &own)?;
    let mut nodes = record.nodes.iter();
    nodes.try_for_each(|node| ip(Some(&layout.netns(&node.name)), &add(layout.on_outside(node.slot))))
}

/// Links the outside host to the gateway, or by a bridge to several.
fn make_outside(layout: &Layout, record: &Record) -> Result<(), LabError> {
    let gateways = record.gateways();
    let (c4, c6) = layout.client();
    let mut own = "link set lo up\n".to_owned();
    if gateways.len() > 1 {
        writeln!(
            own,
            "link add name eth0 mtu {OUTSIDE_MTU} type bridge forward_delay 0 stp_state 0 mcast_snooping 0"
        )
        .expect("strings grow");
    }
    for gateway in &gateways {
        let netns = layout.netns(&gateway.name);
        let (near, master) = match gateways.len() {
            1 => ("eth0", String::new()),
            _ => (&*gateway.name, format!("link set {} master eth0 up\n", gateway.name)),
        };
        write!(
            own,
            "link add name {near} mtu {OUTSIDE_MTU} type veth peer name {OUTSIDE_DEVICE} mtu {OUTSIDE_MTU} netns {netns}\n\
             {master}"
        )
        .expect("strings grow");
    }
    write!(
        own,
        "addr add {c4}/24 brd + dev eth0\naddr add {c6}/64 dev eth0 nodad\nlink set eth0 up\n"
    )
    .expect("strings grow");
    ip(Some(&layout.netns(CLIENT)), &own)?;
    gateways
        .into_iter()
        .try_for_each(|gateway| open_outside(layout, record, gateway))
}

/// Switches the device on. With several gateways, it gets an address of its own, and dunlin adds the outside address.
fn open_outside(layout: &Layout, record: &Record, node: &NodeRecord) -> Result<(), LabError> {
    let (o4, o6) = match record.gateways().len() {
        1 => layout.outside(),
        _ => layout.on_outside(node.slot),
    };
    let other = format!(
        "addr replace {o4}/24 brd + dev {OUTSIDE_DEVICE}\naddr replace {o6}/64 dev {OUTSIDE_DEVICE} nodad\n\
         link set {OUTSIDE_DEVICE} up\n"
    );
    ip(Some(&layout.netns(&node.name)), &other)
}

/// The files of the lab's namespaces that exist.
pub fn namespaces(layout: &Layout) -> Vec<PathBuf> {
    let entries = fs::read_dir(NETNS_DIR).into_iter().flatten().flatten();
    entries
        .filter(|e| e.file_name().to_str().is_some_and(|n| layout.netns_node(n).is_some()))
        .map(|e| e.path())
        .collect()
}

/// Removes the lab's namespaces and thereby the links in them.
pub fn remove(layout: &Layout) -> Result<(), LabError> {
    for path in namespaces(layout) {
        // Do not use `ip` here. It fails on a file on which an interrupted `ip netns add` has mounted nothing.
        unmount(&path)?;
        match fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                return Err(LabError::io("remove namespace", &path)(e));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Removes all mounts at a path, if there are any.
pub fn unmount(path: &Path) -> Result<(), LabError> {
    use rustix::io::Errno;
    loop {
        match rustix::mount::unmount(path, rustix::mount::UnmountFlags::DETACH) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(e) => return Err(LabError::io("unmount", path)(e.into())),
        }
    }
}

/// Notes whether /run/netns will become a mount point because of us. `ip netns add` makes it one and never undoes that.
fn mark_netns_mount() -> Result<(), LabError> {
    if is_mount_point(NETNS_DIR)? {
        return Ok(());
    }
    let marker = Path::new(LABS_DIR).with_file_name(MARKER);
    fs::write(&marker, "").map_err(LabError::io("write", &marker))
}

/// Unmounts /run/netns if `mark_netns_mount` noted it and no named namespace is left.
pub fn unmark_netns_mount() -> Result<(), LabError> {
    let _names = lock::names()?;
    let marker = Path::new(LABS_DIR).with_file_name(MARKER);
    let empty = fs::read_dir(NETNS_DIR).is_ok_and(|mut entries| entries.next().is_none());
    if empty && marker.exists() {
        // Do not use DETACH. If somebody has created a namespace meanwhile, the mount is busy and must stay.
        let plain = rustix::mount::UnmountFlags::empty();
        if rustix::mount::unmount(NETNS_DIR, plain).is_ok() {
            let _ = fs::remove_dir(NETNS_DIR);
            let _ = fs::remove_file(&marker);
        }
    }
    Ok(())
}

fn is_mount_point(path: &str) -> Result<bool, LabError> {
    let info = "/proc/self/mountinfo";
    let text = fs::read_to_string(info).map_err(LabError::io("read", info))?;
    Ok(text.lines().any(|line| line.split(' ').nth(4) == Some(path)))
}

/// Runs `ip` with a batch of commands.
fn ip(netns: Option<&str>, commands: &str) -> Result<(), LabError> {
    batch("ip", netns, commands)
}

/// Runs a program of iproute2 with a batch of commands.
fn batch(program: &str, netns: Option<&str>, batch: &str) -> Result<(), LabError> {
    let mut command = Command::new(program);
    if let Some(netns) = netns {
        command.args(["-n", netns]);
    }
    command.args(["-batch", "-"]);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let failed = |why: String| LabError::Tool {
        command: format!(
            "{program} {}-batch -",
            netns.map_or(String::new(), |n| format!("-n {n} "))
        ),
        why,
    };
    let mut child = command.spawn().map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => LabError::NoIp,
        _ => failed(e.to_string()),
    })?;
    let fed = child
        .stdin
        .take()
        .map_or(Ok(()), |mut stdin| stdin.write_all(batch.as_bytes()));
    let output = child.wait_with_output().map_err(|e| failed(e.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    fed.map_err(|e| failed(e.to_string()))
}
