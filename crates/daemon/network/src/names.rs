//! Maintains `/etc/hosts` and `/etc/resolv.conf` in the nest.
//!
//! The machine's own files do not have the nest's host name. They often name a resolver on the machine's loopback
//! address, which the nest reaches at [`steer::RESOLVER`]. So the nest sees files of ours in their places: the machine's, with what is
//! missing. The daemon updates them at its start, when nodes join or leave, and when the machine's files change. It
//! writes to the same files, because programs may have them open.
//!
//! If the machines of two nodes have equal files, these files are equal too, also in their modification times. So a
//! program that has one open can move if it could move with the machine's file.

use dunlin_nest::Nest;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::timers::{Next, Timer};
use dunlin_proto::containers::{ContainerId, ContainerOptions};
use dunlin_proto::members::Members;
use dunlin_proto::networks::{HOSTS_MARK, with_private_hosts};
use dunlin_sys::mutex::lock;
use dunlin_sys::{namespace, steer};
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Weak};
use std::time::{Duration, SystemTime};

const HOSTS: &str = "/etc/hosts";
const RESOLVER: &str = "/etc/resolv.conf";
/// The files in which local resolvers list the servers that they ask: systemd-resolved, NetworkManager and resolvconf.
const UPSTREAMS: [&str; 3] = [
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];
/// The domain of the machines' names in the nests, which are `NODE.dunlin.internal`.
const DOMAIN: &str = "dunlin.internal";
/// How often the machine's files are compared with what they were. inotify would miss a change of the links that lead to them.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The content of a file of the machine, or one made from it.
struct Text {
    text: String,
    modified: SystemTime,
}

/// Calls `refresh` whenever one of the machine's files has changed, for as long as `owner` lives.
///
/// When the machine renames another file onto one of them, the kernel unmounts ours (mount_namespaces(7)). That shows
/// as an event of the nest's mountinfo, so it is mended at once.
pub fn watch<T: Send + Sync + 'static>(nest: &Nest, owner: Weak<T>, refresh: fn(&T)) -> io::Result<()> {
    let mounts = File::open(format!("/proc/{}/mountinfo", nest.init_pid()))?;
    let mut known = versions();
    let Some(owner) = owner.upgrade() else { return Ok(()) };
    Timer::new("names")
        .woken_by_change(mounts.into())
        .start(&owner, move |owner| {
            let now = versions();
            if now != known {
                known = now;
                refresh(owner);
            }
            Next::Within(LOOK_EVERY)
        })
}

/// What tells each of the machine's files from its earlier states.
fn versions() -> Vec<Option<(u64, u64, i64, i64)>> {
    let version = |path| fs::metadata(path).map(|meta| (meta.ino(), meta.size(), meta.ctime(), meta.ctime_nsec()));
    let paths = [HOSTS, RESOLVER].into_iter().chain(UPSTREAMS);
    paths.map(|path| version(path).ok()).collect()
}

/// Puts the files into the nest, or updates them.
pub fn furnish(config: &NodeConfig, members: &Members, nest: &Nest) -> io::Result<()> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = lock(&ONE_AT_A_TIME);
    let directory = config.state_dir.join("names");
    fs::create_dir_all(&directory)?;
    let mut files = Vec::new();
    let machine = read(HOSTS).unwrap_or(Text {
        text: "127.0.0.1 localhost\n".into(),
        modified: SystemTime::UNIX_EPOCH,
    });
    let hosts = Text {
        text: own_hosts(config, members) + &with_private_hosts(&machine.text, &private_hosts(config, members)),
        ..machine
    };
    files.push((HOSTS, write(&directory.join("hosts"), &hosts)?));
    let own_resolver = directory.join("resolv.conf");
    match config
        .network
        .as_ref()
        .and_then(|network| resolver(network.node_addresses))
    {
        Some(resolver) => files.push((RESOLVER, write(&own_resolver, &resolver)?)),
        // The machine's file is usable again. The nest may still see ours, so copy the machine's to it.
        None if own_resolver.exists() => drop(read(RESOLVER).map(|machine| write(&own_resolver, &machine))),
        None => {}
    }
    let mounts = File::open(format!("/proc/{}/ns/mnt", nest.init_pid()))?;
    for (place, file) in files {
        let ours = fs::metadata(&file)?;
        let tree = open_tree(
            CWD,
            &file,
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
        )?;
        let put = namespace::in_mounts(mounts.as_fd(), || {
            let mounted = fs::metadata(place)?;
            if (mounted.dev(), mounted.ino()) != (ours.dev(), ours.ino()) {
                let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
                move_mount(&tree, "", CWD, place, flags)?;
            }
            Ok(())
        });
        put.map_err(|e| io::Error::new(e.kind(), format!("{place} in the nest: {e}")))?;
    }
    Ok(())
}

/// The lines of `/etc/hosts` that only the nest needs: its host name, and the names of the machines.
fn own_hosts(config: &NodeConfig, members: &Members) -> String {
    let host = &config.cluster;
    let Some(network) = &config.network else {
        return format!("127.0.1.1 {host}\n");
    };
    let mut text = format!("{} {host}\n{} {host}\n", network.inside, network.inside6);
    for node in &members.nodes {
        writeln!(text, "{} {}.{DOMAIN}", steer::machine(node.slot.0), node.name).expect("strings grow");
    }
    text
}

/// The lines for the private networks of containers.
fn private_hosts(config: &NodeConfig, members: &Members) -> String {
    let Some(network) = &config.network else {
        return String::new();
    };
    let address = |number| steer::networks::address(network.inside, number);
    let each = members.register.networks.iter();
    each.map(|(name, it)| format!("{} {name}{HOSTS_MARK}\n", address(it.number)))
        .collect()
}

/// The lines for a container. One with a private network learns only the names of those that it reaches.
pub fn container_hosts(config: &NodeConfig, members: &Members, id: ContainerId, options: &ContainerOptions) -> String {
    let machine = IpAddr::from(steer::machine(config.slot));
    let line = |address: IpAddr, names: &str| format!("{address} {names}{HOSTS_MARK}\n");
    let mut text = String::from_iter(
        options
            .hosts
            .iter()
            .map(|(name, address)| line(address.unwrap_or(machine), name)),
    );
    let all = &members.register.networks;
    let directory = id.directory();
    let own = all.values().find(|network| network.container == directory);
    let Some((own, inside)) = own.zip(config.network.as_ref().map(|network| network.inside)) else {
        return text + &private_hosts(config, members);
    };
    for (name, other) in all.iter().filter(|(_, other)| own.reaches(other)) {
        let host_name = options.host_name.as_deref().filter(|_| other.number == own.number);
        let names = Vec::from_iter(
            host_name
                .into_iter()
                .chain([name.as_str()])
                .chain(other.aliases_for(own)),
        );
        text += &line(steer::networks::address(inside, other.number).into(), &names.join(" "));
    }
    text
}

/// The name server that the machine's processes ask first, of those that have IPv4.
pub(crate) fn machines_server() -> Option<Ipv4Addr> {
    first_server(&read(RESOLVER)?.text)
}

fn first_server(text: &str) -> Option<Ipv4Addr> {
    let first: Ipv4Addr = servers(text).find_map(|server| server.parse().ok())?;
    Some(if first.is_unspecified() {
        Ipv4Addr::LOCALHOST
    } else {
        first
    })
}

/// A resolv.conf(5) with the same options, and with the nests' address for the machine's name server.
fn by_fixed_address(text: &str) -> String {
    let others = text.lines().filter(|line| servers(line).next().is_none());
    others.fold(format!("nameserver {}\n", steer::RESOLVER), |text, line| {
        text + line + "\n"
    })
}

/// The nest's `/etc/resolv.conf`. `None` if the machine's can be used, or no usable one is found. Without portals or IPv4,
/// the nest can only bypass a local resolver.
fn resolver(has_portals: bool) -> Option<Text> {
    static WAS_LACKING: AtomicBool = AtomicBool::new(false);
    let was_lacking = WAS_LACKING.swap(false, Ordering::Relaxed);
    let machine = read(RESOLVER)?;
    if servers(&machine.text).any(is_elsewhere) {
        return None;
    }
    if has_portals && first_server(&machine.text).is_some() {
        let text = by_fixed_address(&machine.text);
        return Some(Text { text, ..machine });
    }
    let found = UPSTREAMS
        .into_iter()
        .filter_map(read)
        .find(|upstream| servers(&upstream.text).any(is_elsewhere));
    WAS_LACKING.store(found.is_none(), Ordering::Relaxed);
    if found.is_none() && !was_lacking {
        tracing::warn!(
            "no name server is known to the nest: {RESOLVER} names none but on the machine's loopback; \
             hint: name one there that is elsewhere"
        );
    }
    found
}

/// The name servers in a resolv.conf(5).
fn servers(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        (words.next() == Some("nameserver")).then(|| words.next()).flatten()
    })
}

/// Whether the nest can reach a name server. It cannot if the address is a loopback address, or has a scope of one
/// link.
fn is_elsewhere(server: &str) -> bool {
    let address = server.parse::<IpAddr>();
    address.is_ok_and(|address| !address.is_loopback() && !address.is_unspecified())
}

fn read(path: &str) -> Option<Text> {
    let text = fs::read_to_string(path).ok()?;
    let modified = fs::metadata(path).and_then(|meta| meta.modified()).ok()?;
    Some(Text { text, modified })
}

/// Writes to the existing file and does not replace it, because the nest has mounted the file itself.
fn write(path: &Path, new: &Text) -> io::Result<std::path::PathBuf> {
    if fs::read(path).ok().as_deref() != Some(new.text.as_bytes()) {
        let file = File::options().create(true).truncate(false).write(true).open(path)?;
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
        file.write_all_at(new.text.as_bytes(), 0)?;
        file.set_len(new.text.len() as u64)?;
    }
    File::options().write(true).open(path)?.set_modified(new.modified)?;
    Ok(path.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_peers::members::member;
    use dunlin_proto::ids::Slot;
    use dunlin_proto::members::NodeKey;

    #[test]
    fn a_stub_on_the_loopback_is_no_server_for_the_nest() {
        let usable = |text: &str| servers(text).any(is_elsewhere);
        assert!(!usable("# nameserver 9.9.9.9\nnameserver 127.0.0.53\noptions edns0\n"));
        assert!(!usable("nameserver ::1\nnameserver fe80::1%eth0\nsearch example.org\n"));
        assert!(usable("nameserver 127.0.0.1\nnameserver\t192.0.2.53\n"));
        assert!(!usable(""));
    }

    #[test]
    fn the_host_name_and_the_machines_have_addresses() {
        let text = "cluster = \"birds\"\nname = \"n2\"\nslot = 2\nlisten = \"10.0.0.2:7117\"\nstate_dir = \"/x\"\n\
                    ";
        let alone = NodeConfig::parse(text).unwrap();
        let node = |slot| member(&format!("n{slot}"), Slot(slot), alone.listen, NodeKey([0; 32]));
        let members = Members {
            nodes: vec![node(1), node(2)],
            ..Members::default()
        };
        assert_eq!(own_hosts(&alone, &members), "127.0.1.1 birds\n");
        let network = format!("{text}[network]\ninside = \"10.9.9.9\"\ninside6 = \"fd00::9\"\n");
        let joined = NodeConfig::parse(&network).unwrap();
        let machines = "169.254.68.1 n1.dunlin.internal\n169.254.68.2 n2.dunlin.internal\n";
        assert_eq!(
            own_hosts(&joined, &members),
            format!("10.9.9.9 birds\nfd00::9 birds\n{machines}")
        );
    }
}
