//! Makes the network devices, addresses, rules and routes of a nest, with the command `ip` of iproute2
//! (docs/design/datapath.md).
//!
//! Every nest has the same address, and a socket that is bound to it may have its peer at the same address in another
//! nest. So the table of local addresses must not be looked up first, as usual. It is used only for packets that come
//! in, and for loopback addresses. Packets from programs to the inside address leave through the device like all
//! others, and the programs of [`dunlin_sys::steer`] send back those that are for this nest.

use dunlin_peers::config::{NetworkConfig, NodeConfig, Tunnel};
use dunlin_proto::ids::Slot;
use dunlin_sys::links::{self, Device};
use dunlin_sys::namespace;
use dunlin_sys::steer::networks;
use std::fs::File;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::process::{Command, Stdio};

/// The name of the nest's device, as programs see it.
pub const INNER: &str = "eth0";
/// The number of the routing table with the route to the inside address.
const TABLE: u32 = 99;
/// The number of bytes that VXLAN adds to a packet: headers of Ethernet, IPv4, UDP and VXLAN.
const TUNNEL_BYTES: u32 = 50;
/// The name of the WireGuard device, in its own namespace. It must be free on the machine too, where `wg0` often is not.
pub const WIREGUARD: &str = "dunlin-wg";
/// The UDP port of the tunnel within WireGuard. No other host or program reaches it.
pub const INNER_TUNNEL_PORT: u16 = 4789;
/// The largest MTU of an Ethernet device. That of the loopback device, for a cluster of one node, is larger.
const MAX_MTU: u32 = 65535;
/// How many packets can wait in the park.
const PARKED_PACKETS: u32 = 16384;
/// The MTU of the park. It is larger than that of any device from which packets come.
const PARK_MTU: u32 = 65521;

/// The names and the MAC address of a node's devices. They differ between nodes on the same machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Names {
    /// The machine's end of the nest's device.
    pub nest: String,
    /// The park, where held packets wait.
    pub park: String,
    /// The lobby, where first packets wait for the machine's output rules.
    pub lobby: String,
    /// The device of the tunnels to other nodes, if there are any.
    pub tunnel: String,
    /// The MAC address of both ends of the nest's device. They can be equal, because ARP is off.
    pub mac: String,
}

impl Names {
    /// The names for the node of this configuration.
    pub fn of(config: &NodeConfig) -> Names {
        // FNV-1a, folded to 32 bits. It must never change, because an older daemon may have made the devices.
        let text = format!("{}/{}", config.cluster, config.name);
        let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        let hash = (hash ^ (hash >> 32)) as u32;
        Names {
            nest: format!("dunlin-{hash:08x}"),
            park: format!("dunlip-{hash:08x}"),
            lobby: format!("dunlil-{hash:08x}"),
            tunnel: format!("dunlit-{hash:08x}"),
            mac: mac(hash),
        }
    }
}

/// A locally administered MAC address.
fn mac(hash: u32) -> String {
    let [a, b, c, d] = hash.to_be_bytes();
    format!("02:64:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Finds the device of this machine that has an address.
pub fn underlay(address: IpAddr) -> io::Result<Device> {
    let found = links::devices()?
        .into_iter()
        .find(|d| d.addresses.contains(&address.to_canonical()));
    found.ok_or_else(|| {
        io::Error::other(format!(
            "no device of this machine has the address {address} that `listen` names; hint: nests need one address there, not all"
        ))
    })
}

/// Finds a device by name, in the calling thread's network namespace.
pub fn named(name: &str) -> io::Result<Device> {
    let found = links::devices()?.into_iter().find(|d| d.name == name);
    found.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("there is no network device {name}")))
}

/// The MTU of the nest. A connection keeps its segment size when it moves, so it must fit every path from the start.
pub fn nest_mtu(network: &NetworkConfig, link: &Device, listen: IpAddr) -> u32 {
    match (network.trusted_link, network.tunnel) {
        (false, _) => wireguard_mtu(link, listen).saturating_sub(TUNNEL_BYTES),
        (true, Tunnel::Always | Tunnel::Auto) => link.mtu.min(MAX_MTU).saturating_sub(TUNNEL_BYTES),
        (true, Tunnel::Never) => link.mtu.min(MAX_MTU),
    }
}

/// What a link leaves after the headers of IP, UDP and WireGuard, and the tag of Poly1305.
pub fn wireguard_mtu(link: &Device, listen: IpAddr) -> u32 {
    let ip_bytes = if listen.to_canonical().is_ipv4() { 20 } else { 40 };
    link.mtu.min(MAX_MTU).saturating_sub(ip_bytes + 8 + 16 + 16)
}

/// The path by which our child process `ip` finds a namespace.
fn path_of(namespace: BorrowedFd<'_>) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd())
}

/// Makes the pair of devices (veth(4)) that joins the nest to its machine. Removes what an older nest has left.
pub fn join(names: &Names, inner: BorrowedFd<'_>, mtu: u32) -> io::Result<()> {
    let Names { nest, mac, .. } = names;
    let namespace = path_of(inner);
    if links::devices()?.iter().any(|d| d.name == *nest) {
        ip(&format!("link del {nest}\n"))?;
    }
    ip(&format!(
        "link add name {nest} address {mac} mtu {mtu} type veth \
         peer name {INNER} address {mac} mtu {mtu} netns {namespace}\n"
    ))?;
    quiet(nest)?;
    ip(&format!("link set {nest} arp off\nlink set {nest} up\n"))
}

/// The name of the machine's end of a private network's device.
pub fn private_name(network: BorrowedFd<'_>) -> io::Result<String> {
    Ok(format!("dunlic-{:08x}", rustix::fs::fstat(network)?.st_ino))
}

/// Joins the new namespace of a container to its machine. The devices end with the namespace.
pub fn join_private(
    network: BorrowedFd<'_>,
    [own, router]: [Ipv4Addr; 2],
    [mtu, outside_mtu]: [u32; 2],
) -> io::Result<()> {
    let (name, mac) = (
        private_name(network)?,
        networks::MAC.map(|it| format!("{it:02x}")).join(":"),
    );
    let namespace = path_of(network);
    ip(&format!(
        "link add name {name} address {mac} mtu {mtu} arp off type veth \
         peer name {INNER} address {mac} mtu {mtu} netns {namespace}\n"
    ))?;
    quiet(&name)?;
    ip(&format!("link set {name} up\n"))?;
    namespace::in_network(network, || {
        quiet(INNER)?;
        // As with Docker, each user of the container may ping, and bind any port.
        std::fs::write("/proc/sys/net/ipv4/ping_group_range", "0 2147483647")?;
        std::fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")?;
        ip(&format!(
            "link set lo up\nlink set {INNER} arp off\naddr add {own}/24 dev {INNER}\nlink set {INNER} up\n\
             route add default via {router} mtu {}\n",
            outside_mtu.min(mtu)
        ))
    })
}

/// Gives the machine an address for the nests, and the route to them. Both vanish with the device.
pub fn join_machine(names: &Names, own: Ipv4Addr, inside: Ipv4Addr) -> io::Result<()> {
    let nest = &names.nest;
    // With scope host, the address is not used as a source address towards others.
    ip(&format!(
        "addr add {own}/32 dev {nest} scope host\nroute replace {inside}/32 dev {nest} src {own}\n"
    ))
}

/// Makes the tunnel device for a trusted link. It serves all peers, because each packet says which one it is for.
pub fn make_tunnel(names: &Names, port: u16, link: &Device) -> io::Result<Device> {
    let (tunnel, mtu) = (&names.tunnel, link.mtu.min(MAX_MTU).saturating_sub(TUNNEL_BYTES));
    remove_tunnel(names)?;
    ip(&format!("link add name {tunnel} type vxlan external dstport {port}\n"))?;
    raise_tunnel(tunnel, mtu)?;
    named(tunnel)
}

fn raise_tunnel(tunnel: &str, mtu: u32) -> io::Result<()> {
    ip(&format!("link set {tunnel} mtu {mtu} arp off\n"))?;
    quiet(tunnel)?;
    ip(&format!("link set {tunnel} up\n"))
}

/// Makes the WireGuard device in its namespace. It has its UDP socket where it was made, which is on the machine.
pub fn make_wireguard(namespace: BorrowedFd<'_>) -> io::Result<()> {
    ip(&format!(
        "link add name {WIREGUARD} netns {} type wireguard\n",
        path_of(namespace)
    ))
}

/// Brings the WireGuard device up, and the tunnel device that sends through it. That one is the other way round: it is on the
/// machine, and has its socket in the namespace. Each step may have been done before.
pub fn ready_wireguard(names: &Names, namespace: BorrowedFd<'_>, own: Ipv4Addr, mtu: u32) -> io::Result<()> {
    let tunnel = &names.tunnel;
    let machine = File::open("/proc/thread-self/ns/net")?;
    let mut commands = format!(
        "link set {WIREGUARD} mtu {mtu} up\naddr replace {own}/32 dev {WIREGUARD}\nroute replace default dev {WIREGUARD}\n"
    );
    if named(tunnel).is_err() {
        let machine = path_of(machine.as_fd());
        commands +=
            &format!("link add name {tunnel} netns {machine} type vxlan external dstport {INNER_TUNNEL_PORT}\n");
    }
    namespace::in_network(namespace, || ip(&commands))?;
    raise_tunnel(tunnel, mtu.saturating_sub(TUNNEL_BYTES))
}

/// Deletes the WireGuard device, if there is one. The end of its namespace would free the port only some time later.
pub fn remove_wireguard(namespace: BorrowedFd<'_>) -> io::Result<()> {
    namespace::in_network(namespace, || match named(WIREGUARD) {
        Ok(_) => ip(&format!("link del {WIREGUARD}\n")),
        Err(_) => Ok(()),
    })
}

/// Deletes the tunnel device, if there is one.
pub fn remove_tunnel(names: &Names) -> io::Result<()> {
    match named(&names.tunnel) {
        Ok(_) => ip(&format!("link del {}\n", names.tunnel)),
        Err(_) => Ok(()),
    }
}

/// Gives the nest's device and its default routes another MTU.
pub fn resize(names: &Names, nest: BorrowedFd<'_>, network: &NetworkConfig, mtu: u32) -> io::Result<()> {
    ip(&format!("link set {} mtu {mtu}\n", names.nest))?;
    let (a4, a6, outside) = (network.inside, network.inside6, network.outside_mtu.min(mtu));
    let commands = format!(
        "link set {INNER} mtu {mtu}\n-4 route replace default dev {INNER} src {a4} mtu {outside}\n\
         -6 route replace default dev {INNER} src {a6} mtu {outside}\n"
    );
    namespace::in_network(nest, || ip_in_nest(&commands))
}

/// Lets the programs ask the machine's IPv4 routes in the name of the park. No packet is forwarded by that: the program
/// on the park takes them all.
pub fn let_route(names: &Names) -> io::Result<()> {
    let path = format!("/proc/sys/net/ipv4/conf/{}/forwarding", names.park);
    match std::fs::read_to_string(&path)?.trim() {
        "1" => Ok(()),
        _ => std::fs::write(&path, "1"),
    }
}

/// Deletes the devices of a node whose nest is gone.
pub fn remove(config: &NodeConfig) -> io::Result<()> {
    let Names {
        nest,
        park,
        lobby,
        tunnel,
        ..
    } = Names::of(config);
    let left = || -> io::Result<Vec<String>> {
        let names = links::devices()?.into_iter().map(|device| device.name);
        Ok(names
            .filter(|name| [&nest, &park, &lobby, &tunnel].contains(&name))
            .collect())
    };
    for name in left()? {
        // The kernel may delete it at the same time, with the nest.
        if let Err(error) = ip(&format!("link del {name}\n"))
            && left()?.contains(&name)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Gives an outside address to a device.
pub fn take(device: &str, address: IpAddr) -> io::Result<()> {
    ip(&match address {
        IpAddr::V4(address) => format!("addr replace {address}/32 dev {device}\n"),
        // The machine does not choose a deprecated address for connections of its own.
        IpAddr::V6(address) => format!("addr replace {address}/128 dev {device} nodad preferred_lft 0\n"),
    })
}

/// Takes the outside addresses that [`take`] has given from all devices. One that the machine's owner has given stays.
pub fn take_back(addresses: &[IpAddr]) -> io::Result<()> {
    for device in links::devices()? {
        for address in addresses.iter().filter(|address| device.addresses.contains(address)) {
            let length = if address.is_ipv4() { 32 } else { 128 };
            if let Err(error) = ip(&format!("addr del {address}/{length} dev {}\n", device.name)) {
                tracing::info!(%error, %address, device = device.name, "the address stays with the machine");
            }
        }
    }
    Ok(())
}

/// Takes an outside address from a device, whatever the length of its prefix is.
pub fn give_up(device: &str, address: IpAddr) -> io::Result<()> {
    ip(&format!("addr flush dev {device} to {address}\n"))
}

/// Configures the park's device.
pub fn ready_park(names: &Names) -> io::Result<()> {
    ready_tap(&names.park, PARKED_PACKETS)
}

/// Configures a TAP device in which so many packets can wait.
pub fn ready_tap(tap: &str, packets: u32) -> io::Result<()> {
    quiet(tap)?;
    ip(&format!(
        "link set {tap} mtu {PARK_MTU} txqueuelen {packets}\nlink set {tap} arp off\nlink set {tap} up\n"
    ))
}

/// Disables IPv6 on a device, so that the kernel sends no packets of its own through it.
fn quiet(device: &str) -> io::Result<()> {
    let path = format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6");
    match std::fs::write(&path, "1") {
        // A machine without IPv6 does not have this file.
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(io::Error::new(e.kind(), format!("{path}: {e}"))),
        _ => Ok(()),
    }
}

/// Sets up the nest's addresses, rules, routes and port range.
pub fn configure_nest(
    nest: BorrowedFd<'_>,
    network: &NetworkConfig,
    slot: Slot,
    modulus: u16,
    inner_mtu: u32,
) -> io::Result<()> {
    let (a4, a6, mtu) = (network.inside, network.inside6, network.outside_mtu.min(inner_mtu));
    let slices = dunlin_cluster::slices::Slices::new(network.first_port, modulus).expect("checked when it was read");
    let (first, last) = slices.of(slot);
    // Ports of the nest are also reached on the machine's localhost. So the same ports must need the same privilege.
    const UNPRIVILEGED: &str = "ipv4/ip_unprivileged_port_start";
    const MAY_PING: &str = "ipv4/ping_group_range";
    let of_machine = |name| std::fs::read_to_string(format!("/proc/sys/net/{name}"));
    let settings = [
        (UNPRIVILEGED, of_machine(UNPRIVILEGED)?),
        (MAY_PING, of_machine(MAY_PING)?),
        // Packets from other nests also have the inside address as their source.
        ("ipv4/conf/all/accept_local", "1".to_owned()),
        ("ipv4/conf/eth0/accept_local", "1".to_owned()),
        ("ipv4/conf/all/rp_filter", "0".to_owned()),
        ("ipv4/conf/eth0/rp_filter", "0".to_owned()),
        // The boot option `ipv6.disable_ipv6=1` sets this in each new namespace.
        ("ipv6/conf/all/disable_ipv6", "0".to_owned()),
        // No link-local address.
        ("ipv6/conf/eth0/addr_gen_mode", "1".to_owned()),
        ("ipv6/conf/eth0/accept_dad", "0".to_owned()),
        ("ipv6/conf/eth0/accept_ra", "0".to_owned()),
        ("ipv6/conf/eth0/autoconf", "0".to_owned()),
        ("ipv6/conf/eth0/router_solicitations", "0".to_owned()),
        ("ipv4/ip_local_port_range", format!("{first} {last}")),
    ];
    let rules = |family: &str, loopback: &str, inside: IpAddr, length: u8| {
        format!(
            "{family} rule add pref 5 from {loopback} iif lo lookup local\n\
             {family} rule add pref 10 to {inside}/{length} iif lo lookup {TABLE}\n\
             {family} rule add pref 100 lookup local\n\
             {family} rule del pref 0\n\
             {family} route add {inside}/{length} dev {INNER} src {inside} table {TABLE}\n\
             {family} route add default dev {INNER} src {inside} mtu {mtu}\n"
        )
    };
    let steps = [
        format!(
            "link set lo up\nlink set {INNER} arp off\n\
             addr add {a4}/32 dev {INNER}\n-6 addr add {a6}/128 dev {INNER} nodad\nlink set {INNER} up\n"
        ),
        rules("-4", "127.0.0.0/8", a4.into(), 32),
        rules("-6", "::1/128", a6.into(), 128),
        // The kernel adds this route only some time after `ip` has returned, from the work item of duplicate address
        // detection, even with `nodad`. Until then, packets for the nest would be dropped.
        format!("-6 route add local {a6}/128 dev {INNER} table local\n"),
    ];
    namespace::in_network(nest, || {
        let has_ipv6 = links::has_ipv6(INNER);
        for (name, value) in settings
            .into_iter()
            .filter(|(name, _)| has_ipv6 || !name.starts_with("ipv6"))
        {
            let path = format!("/proc/sys/net/{name}");
            std::fs::write(&path, value).map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}")))?;
        }
        ip_in_nest(&steps.concat())
    })
}

/// Like [`ip`], without the commands for IPv6 if the nest cannot have that.
fn ip_in_nest(commands: &str) -> io::Result<()> {
    if links::has_ipv6(INNER) {
        return ip(commands);
    }
    tracing::info!("the nest has only IPv4: this kernel has no IPv6, or the nest's MTU is below 1280");
    ip(&Vec::from_iter(commands.lines().filter(|line| !line.starts_with("-6"))).join("\n"))
}

/// Runs `ip` with a batch of commands, in the calling thread's network namespace.
fn ip(commands: &str) -> io::Result<()> {
    // A line of a batch cannot have the options `-4` and `-6`, so there is one `ip` for each.
    for family in ["", "-4", "-6"] {
        let of = |line: &&str| match family {
            "" => !line.starts_with('-'),
            _ => line.starts_with(family),
        };
        let batch: String = commands
            .lines()
            .filter(of)
            .map(|line| format!("{}\n", line.trim_start_matches(family).trim_start()))
            .collect();
        if !batch.is_empty() {
            dunlin_sys::stall::apart([], |[]| run(family, &batch))?;
        }
    }
    Ok(())
}

fn run(family: &str, batch: &str) -> io::Result<()> {
    let mut command = Command::new("ip");
    if !family.is_empty() {
        command.arg(family);
    }
    command
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .map_err(|e| io::Error::new(e.kind(), format!("`ip`: {e}; hint: apt-get install iproute2")))?;
    let fed = child
        .stdin
        .take()
        .map_or(Ok(()), |mut input| input.write_all(batch.as_bytes()));
    let output = child.wait_with_output()?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("`ip`: {}", why.trim())));
    }
    fed
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_sys::namespace::{in_network, new_network};

    const CONFIG: &str = "cluster='devices'\nname='n2'\nslot=2\nmodulus=4\nlisten='10.1.0.2:7117'\nstate_dir='/nowhere'\n\
         [network]\ninside='10.9.9.9'\ninside6='fd09::9'\ngateway='n1'\noutside='192.0.2.1'\noutside6='2001:db8::1'\n\
         outside_device='out0'\n";

    #[test]
    fn a_full_packet_of_a_nest_fills_the_link_exactly() {
        let mut network = NetworkConfig::founding();
        let link = Device {
            mtu: 1500,
            ..Device::default()
        };
        let mtu = |network: &NetworkConfig, listen: &str| nest_mtu(network, &link, listen.parse().unwrap());
        assert_eq!(mtu(&network, "10.1.0.2"), 1390);
        assert_eq!(mtu(&network, "fd01::2"), 1370);
        network.trusted_link = true;
        assert_eq!(mtu(&network, "10.1.0.2"), 1450);
        network.tunnel = Tunnel::Never;
        assert_eq!(mtu(&network, "10.1.0.2"), 1500);
    }

    /// With this MTU, the device lacks the same settings as in a kernel without IPv6.
    #[test]
    fn a_nest_that_cannot_have_ipv6_gets_ipv4() {
        let config = NodeConfig::parse(CONFIG).unwrap();
        let (names, network) = (Names::of(&config), config.network.as_ref().unwrap());
        let (host, nest) = (new_network().unwrap(), new_network().unwrap());
        in_network(host.as_fd(), || join(&names, nest.as_fd(), 1200)).unwrap();
        configure_nest(nest.as_fd(), network, Slot(2), 4, 1200).unwrap();
        in_network(host.as_fd(), || resize(&names, nest.as_fd(), network, 1250)).unwrap();
        let device = in_network(nest.as_fd(), || named(INNER)).unwrap();
        assert_eq!(device.addresses, [IpAddr::V4(network.inside)]);
    }

    #[test]
    fn a_nest_does_not_wait_for_the_kernels_route_to_its_address() {
        let config = NodeConfig::parse(CONFIG).unwrap();
        let (host, nest) = (new_network().unwrap(), new_network().unwrap());
        in_network(host.as_fd(), || join(&Names::of(&config), nest.as_fd(), 1500)).unwrap();
        configure_nest(nest.as_fd(), config.network.as_ref().unwrap(), Slot(2), 4, 1500).unwrap();
        let routes = in_network(nest.as_fd(), || {
            std::fs::read_to_string("/proc/thread-self/net/ipv6_route")
        })
        .unwrap();
        // The fields are destination, metric and flags. The kernel's own route has metric 0, and may or may not exist
        // yet.
        let is_ours = |line: &str| {
            let fields: Vec<_> = line.split_ascii_whitespace().collect();
            let number = |field: usize| u32::from_str_radix(fields[field], 16).unwrap();
            const RTF_LOCAL: u32 = 0x8000_0000;
            fields[0] == "fd090000000000000000000000000009" && number(5) != 0 && number(8) & RTF_LOCAL != 0
        };
        assert!(routes.lines().any(is_ours), "{routes}");
    }
}
