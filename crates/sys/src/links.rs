//! The network devices of the calling thread's network namespace. See getifaddrs(3).

mod announcement;
mod changes;
mod routes;

pub use announcement::announce;
pub use changes::Changes;
pub use routes::{MAX_ROUTES, Route, make_local, routes6};

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

/// How long [`until_ready`] waits. Only a device without a carrier takes longer.
const READY_WITHIN: Duration = Duration::from_secs(20);

/// Whether a device can have IPv6. None can after the boot option `ipv6.disable=1`, or with an MTU below 1280.
pub fn has_ipv6(device: &str) -> bool {
    std::path::Path::new("/proc/sys/net/ipv6/conf").join(device).exists()
}

/// A network device.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Device {
    /// The name of the device, such as `eth0`.
    pub name: String,
    /// The kernel's index of the device.
    pub index: u32,
    /// The hardware address; zeros if the device has no Ethernet address.
    pub mac: [u8; 6],
    /// Whether its packets have an Ethernet header. Those of WireGuard, for example, have none.
    pub is_framed: bool,
    /// The IPv4 and IPv6 addresses of the device.
    pub addresses: Vec<IpAddr>,
    /// The longest packet that the device takes, in bytes.
    pub mtu: u32,
    /// Whether the device was brought up.
    pub is_up: bool,
    /// Whether the device can send packets. One that was just brought up may still drop them for a moment.
    pub is_running: bool,
}

/// All devices, sorted by name.
pub fn devices() -> io::Result<Vec<Device>> {
    let mut first: *mut libc::ifaddrs = std::ptr::null_mut();
    // SAFETY: the call writes the address of a list to `first`. The list is freed below.
    crate::check(unsafe { libc::getifaddrs(&mut first) }.into())?;
    let mut found: BTreeMap<String, Device> = BTreeMap::new();
    let mut next = first;
    while !next.is_null() {
        // SAFETY: the pointer is not null, so it is an element of the list, which is freed after the loop.
        let item = unsafe { &*next };
        // SAFETY: each element has a name that ends in NUL.
        let name = unsafe { CStr::from_ptr(item.ifa_name) }.to_string_lossy().into_owned();
        // An address with a label, such as eth0:1, is listed under that.
        let name = name.split(':').next().unwrap_or_default().to_owned();
        let device = found.entry(name.clone()).or_default();
        device.name = name;
        device.is_up = item.ifa_flags & libc::IFF_UP as u32 != 0;
        device.is_running = item.ifa_flags & libc::IFF_RUNNING as u32 != 0;
        if !item.ifa_addr.is_null() {
            // SAFETY: an address begins with its family, and is as long as its family says.
            unsafe { add_address(device, item.ifa_addr) };
        }
        next = item.ifa_next;
    }
    // SAFETY: getifaddrs has made this list, and it is freed only once.
    unsafe { libc::freeifaddrs(first) };
    let mut devices = Vec::new();
    for mut device in found.into_values() {
        match mtu(&device.name) {
            Ok(mtu) => device.mtu = mtu,
            // It was removed meanwhile.
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => continue,
            Err(error) => return Err(error),
        }
        // A device without a hardware address is listed without its index.
        if device.index == 0 {
            let socket = rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::DGRAM, None)?;
            match rustix::net::netdevice::name_to_index(&socket, &device.name) {
                Ok(index) => device.index = index,
                Err(rustix::io::Errno::NODEV) => continue,
                Err(error) => return Err(error.into()),
            }
        }
        devices.push(device);
    }
    Ok(devices)
}

/// The address from which this network namespace would send to `to`. `None` if it has no route there.
pub fn source_towards(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Connecting a datagram socket sends nothing.
    let socket = std::net::UdpSocket::bind((any, 0)).ok()?;
    socket.connect((to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Waits until packets pass through all devices that are up, to and from their addresses.
///
/// The kernel completes `ip link set up` and `ip address add` in work items, after `ip` has returned. Until then it drops
/// packets, because the device has no queue or an IPv6 address has no local route. Link-local addresses are not waited
/// for: the kernel first looks for duplicates of them, for a second or more.
///
/// Fails with [`io::ErrorKind::TimedOut`] after 20 s, for example if a device has no carrier.
pub fn until_ready() -> io::Result<()> {
    let deadline = Instant::now() + READY_WITHIN;
    loop {
        let routed = local_addresses()?;
        let has_route = |address: &IpAddr| match address {
            IpAddr::V6(v6) => v6.is_unicast_link_local() || routed.contains(v6),
            IpAddr::V4(_) => true,
        };
        let mut up = devices()?.into_iter().filter(|device| device.is_up);
        let Some(waiting) = up.find(|d| !d.is_running || !d.addresses.iter().all(has_route)) else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            let why = format!("the network device {} does not become ready", waiting.name);
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The IPv6 addresses with a local route: packets to them are for this network namespace.
fn local_addresses() -> io::Result<BTreeSet<Ipv6Addr>> {
    const RTF_LOCAL: u32 = 0x8000_0000;
    let text = match std::fs::read_to_string("/proc/thread-self/net/ipv6_route") {
        // A kernel without IPv6 does not have this file.
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        text => text?,
    };
    let address = |line: &str| {
        // The fields are destination, its prefix length, source, its prefix length, next hop, metric, two counters,
        // flags and device.
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let flags = u32::from_str_radix(fields.get(8)?, 16).ok()?;
        let destination = u128::from_str_radix(fields[0], 16).ok()?;
        (flags & RTF_LOCAL != 0).then(|| Ipv6Addr::from(destination))
    };
    Ok(text.lines().filter_map(address).collect())
}

/// Adds an address to its device.
///
/// # Safety
/// `address` must point to a whole socket address of its family.
unsafe fn add_address(device: &mut Device, address: *const libc::sockaddr) {
    // SAFETY: the caller promises that the address is whole, and each family has the structure that is read here.
    unsafe {
        match i32::from((*address).sa_family) {
            libc::AF_PACKET => {
                let link = &*address.cast::<libc::sockaddr_ll>();
                device.index = link.sll_ifindex as u32;
                device.is_framed = [libc::ARPHRD_ETHER, libc::ARPHRD_LOOPBACK].contains(&link.sll_hatype);
                if link.sll_halen == 6 {
                    device.mac.copy_from_slice(&link.sll_addr[..6]);
                }
            }
            libc::AF_INET => {
                let v4 = &*address.cast::<libc::sockaddr_in>();
                let bytes = v4.sin_addr.s_addr.to_ne_bytes();
                device.addresses.push(IpAddr::V4(Ipv4Addr::from(bytes)));
            }
            libc::AF_INET6 => {
                let v6 = &*address.cast::<libc::sockaddr_in6>();
                device.addresses.push(IpAddr::V6(Ipv6Addr::from(v6.sin6_addr.s6_addr)));
            }
            _ => {}
        }
    }
}

fn mtu(name: &str) -> io::Result<u32> {
    use std::os::fd::AsRawFd;
    let socket = rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::DGRAM, None)?;
    // SAFETY: all-zero is a valid ifreq, and the ioctl reads the name in it and writes the number.
    unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        for (to, from) in request.ifr_name.iter_mut().take(libc::IFNAMSIZ - 1).zip(name.bytes()) {
            *to = from as libc::c_char;
        }
        crate::check(libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFMTU, &mut request).into())?;
        Ok(request.ifr_ifru.ifru_mtu as u32)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::process::{Command, Stdio};

    #[test]
    fn the_loopback_device_is_listed() {
        let devices = super::devices().unwrap();
        let lo = devices.iter().find(|d| d.name == "lo").unwrap();
        assert_eq!(lo.index, 1);
        assert!(lo.mtu > 0);
    }

    #[test]
    fn a_device_that_is_removed_meanwhile_is_not_listed() {
        let network = crate::namespace::new_network().unwrap();
        let change = || {
            let batch = "link add name v0 type veth peer name v1\nlink del dev v0\n".repeat(100);
            let mut ip = Command::new("ip").args(["-batch", "-"]).stdin(Stdio::piped()).spawn()?;
            ip.stdin.take().unwrap().write_all(batch.as_bytes())?;
            assert!(ip.wait()?.success());
            Ok(())
        };
        std::thread::scope(|scope| {
            let changing = scope.spawn(|| crate::namespace::in_network(network.as_fd(), change));
            crate::namespace::in_network(network.as_fd(), || {
                while !changing.is_finished() {
                    assert!(super::devices()?.iter().any(|device| device.name == "lo"));
                }
                Ok(())
            })
            .unwrap();
            changing.join().unwrap().unwrap();
        });
    }

    #[test]
    fn a_device_is_ready_when_its_address_has_a_route() {
        let network = crate::namespace::new_network().unwrap();
        let address = "fd00::5".parse().unwrap();
        crate::namespace::in_network(network.as_fd(), || {
            for words in ["link set lo up", "addr add fd00::5/128 dev lo"] {
                assert!(Command::new("ip").args(words.split(' ')).status()?.success());
            }
            super::until_ready()?;
            assert!(super::local_addresses()?.contains(&address));
            Ok(())
        })
        .unwrap();
    }
}
