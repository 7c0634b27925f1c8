//! UDP sockets: reading the datagrams that wait in them, without removing any.
//!
//! The queue and the socket's peek offset stay as they were.

mod empty;

use super::{get_word, ioctl_number, set_word};
use crate::check;
use rustix::net::{SendFlags, sendto};
use std::io;
use std::mem::size_of;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::{AsRawFd, BorrowedFd};

const SOL: i32 = libc::SOL_SOCKET;
const SO_PEEK_OFF: i32 = 42;
const MAX_DATAGRAM_BYTES: usize = 65536;
/// More datagrams than the queue of a socket can hold.
const MAX_DATAGRAMS: usize = 1 << 16;

/// A datagram in the queue of a socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// The sender's address.
    pub from: SocketAddr,
    /// The address of this machine that it was sent to, if the kernel tells it.
    pub to: Option<std::net::IpAddr>,
    /// The payload.
    pub bytes: Vec<u8>,
}

/// Whether the program has written a part of a datagram (`MSG_MORE`, `UDP_CORK`). The kernel keeps it until the rest
/// comes.
pub fn is_begun(socket: BorrowedFd<'_>) -> io::Result<bool> {
    if ioctl_number(socket, libc::TIOCOUTQ)? == 0 {
        return Ok(false);
    }
    // A whole datagram counts too, as while it waits for ARP. Only with a begun one does the kernel ignore an invalid port.
    let nobody = match super::what(socket)?.family {
        super::FAMILY_V6 => SocketAddr::from((Ipv6Addr::LOCALHOST, 0)),
        _ => SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
    };
    let added = sendto(
        socket,
        &[],
        SendFlags::MORE | SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
        &nobody,
    );
    Ok(added != Err(rustix::io::Errno::INVAL))
}

/// The memory that the waiting datagrams take, in bytes. It changes when one comes.
pub fn queued_bytes(socket: BorrowedFd<'_>) -> io::Result<u32> {
    const SO_MEMINFO: i32 = 55;
    let mut info = [0; 36];
    super::get(socket, SOL, SO_MEMINFO, &mut info)?;
    Ok(u32::from_ne_bytes([info[0], info[1], info[2], info[3]]))
}

/// Reads the datagrams that wait in a socket, oldest first. Nobody else may read from it meanwhile.
///
/// Errors: WouldBlock if an earlier call has seen an empty datagram that may still wait, and the queue has changed since or is
/// forgotten. The same if the program may have seen one at its peek offset.
pub fn queue(socket: BorrowedFd<'_>, v6: bool) -> io::Result<Vec<Waiting>> {
    let before = get_word(socket, SOL, SO_PEEK_OFF)?;
    if before as i32 >= 0 && super::readiness(socket)? & libc::POLLIN != 0 {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    set_word(socket, SOL, SO_PEEK_OFF, -1i32 as u32)?;
    let (level, name) = match v6 {
        true => (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
        false => (libc::IPPROTO_IP, libc::IP_PKTINFO),
    };
    let packet_info = get_word(socket, level, name)?;
    set_word(socket, level, name, 1)?;
    let read = read_all(socket);
    set_word(socket, level, name, packet_info)?;
    set_word(socket, SOL, SO_PEEK_OFF, before)?;
    read
}

fn read_all(socket: BorrowedFd<'_>) -> io::Result<Vec<Waiting>> {
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    // Only a peek without an offset shows an empty datagram again. The scan skips it afterwards.
    let head = peek_one(socket, &mut buffer)?;
    let mut all = Vec::from_iter(head.clone().filter(|it| it.bytes.is_empty()));
    // With a peek offset, each read goes on where the last one ended.
    set_word(socket, SOL, SO_PEEK_OFF, 0)?;
    while let Some(datagram) = peek_one(socket, &mut buffer)? {
        all.push(datagram);
        if all.len() > MAX_DATAGRAMS {
            return Err(io::Error::other("a queue of datagrams has no end"));
        }
    }
    empty::complete(socket, head.as_ref(), all)
}

fn peek_one(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<Option<Waiting>> {
    // SAFETY: all-zero is valid for these.
    let (mut from, mut header): (libc::sockaddr_storage, libc::msghdr) = unsafe { std::mem::zeroed() };
    let mut control = [0u64; 32];
    let mut part = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    header.msg_name = (&raw mut from).cast();
    header.msg_namelen = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
    header.msg_iov = &raw mut part;
    header.msg_iovlen = 1;
    header.msg_control = control.as_mut_ptr().cast();
    header.msg_controllen = size_of_val(&control);
    // SAFETY: everything that the header points at outlives the call and is as long as it says.
    let got = check(unsafe {
        libc::recvmsg(socket.as_raw_fd(), &raw mut header, libc::MSG_PEEK | libc::MSG_DONTWAIT) as i64
    });
    let got = match got {
        Ok(got) => got as usize,
        Err(error) if error.0 == libc::EAGAIN => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    Ok(Some(Waiting {
        from: address(&from).ok_or(io::ErrorKind::InvalidData)?,
        to: destination(&header),
        bytes: buffer[..got].to_vec(),
    }))
}

fn address(storage: &libc::sockaddr_storage) -> Option<SocketAddr> {
    match i32::from(storage.ss_family) {
        libc::AF_INET => {
            // SAFETY: sockaddr_storage is as large and as aligned as any address, and this is one of IPv4.
            let v4 = unsafe { &*std::ptr::from_ref(storage).cast::<libc::sockaddr_in>() };
            let ip = Ipv4Addr::from(v4.sin_addr.s_addr.to_ne_bytes());
            Some(SocketAddrV4::new(ip, u16::from_be(v4.sin_port)).into())
        }
        libc::AF_INET6 => {
            // SAFETY: as above, of IPv6.
            let v6 = unsafe { &*std::ptr::from_ref(storage).cast::<libc::sockaddr_in6>() };
            let ip = Ipv6Addr::from(v6.sin6_addr.s6_addr);
            Some(SocketAddrV6::new(ip, u16::from_be(v6.sin6_port), v6.sin6_flowinfo, v6.sin6_scope_id).into())
        }
        _ => None,
    }
}

/// The address that a datagram was sent to, from its control messages.
fn destination(header: &libc::msghdr) -> Option<std::net::IpAddr> {
    // SAFETY: the header is as recvmsg left it: the macros walk over messages that lie within its control buffer.
    unsafe {
        let mut message = libc::CMSG_FIRSTHDR(header);
        while !message.is_null() {
            let data = libc::CMSG_DATA(message);
            match ((*message).cmsg_level, (*message).cmsg_type) {
                (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                    let info = data.cast::<libc::in_pktinfo>().read_unaligned();
                    return Some(Ipv4Addr::from(info.ipi_addr.s_addr.to_ne_bytes()).into());
                }
                (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                    let info = data.cast::<libc::in6_pktinfo>().read_unaligned();
                    return Some(Ipv6Addr::from(info.ipi6_addr.s6_addr).into());
                }
                _ => message = libc::CMSG_NXTHDR(header, message),
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::UdpSocket;
    use std::os::fd::AsFd;

    #[test]
    fn a_begun_datagram_is_found_and_stays_as_it_is() {
        for address in ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
            let socket = UdpSocket::bind(address).unwrap();
            socket.connect(socket.local_addr().unwrap()).unwrap();
            rustix::net::send(&socket, b"a", SendFlags::MORE).unwrap();
            assert!(is_begun(socket.as_fd()).unwrap(), "{address}");
            socket.send(b"b").unwrap();
            assert_eq!(socket.recv(&mut [0; 9]).unwrap(), 2);
        }
    }

    #[test]
    fn a_datagram_that_waits_for_its_neighbour_is_not_begun() {
        crate::socket::leave_network().unwrap();
        let link = "ip link add v0 up type veth peer name v1 && ip link set v1 up && ip addr add 192.0.2.1/24 dev v0";
        assert!(
            std::process::Command::new("sh")
                .args(["-c", link])
                .status()
                .unwrap()
                .success()
        );
        for address in ["0.0.0.0:0", "[::]:0"] {
            let socket = UdpSocket::bind(address).unwrap();
            socket.send_to(b"x", "192.0.2.2:53").unwrap();
            assert!(!is_begun(socket.as_fd()).unwrap(), "{address}");
        }
    }
}
