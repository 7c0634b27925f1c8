//! The device, the protocol and the memberships of a program's packet socket. See packet(7) and sock_diag(7).

use super::set;
use crate::check;
use crate::netlink::{self, Untyped};
use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_sock_diag::SOCK_DIAG_BY_FAMILY;
use rustix::net::netdevice::{index_to_name, name_to_index};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// `AF_PACKET`, for [`What::family`](super::What::family).
pub const FAMILY: i32 = libc::AF_PACKET;
/// The size of `struct packet_diag_msg`.
const HEADER: usize = 16;
/// The size of `struct packet_diag_mclist`: device, count, and then the end of a `struct packet_mreq`.
const MEMBERSHIP: usize = 44;

/// Which frames a packet socket gets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PacketBinding {
    protocol: u16,
    device: Option<String>,
    /// The device, how often it was added, and the end of its `struct packet_mreq`.
    memberships: Vec<(String, u8, Vec<u8>)>,
}

impl PacketBinding {
    /// `None` if the socket has a ring, or shares its frames with others (PACKET_FANOUT). `diagnosis` is a socket of
    /// [`diagnosis`](super::unix::diagnosis) in its network namespace.
    pub fn of(socket: BorrowedFd<'_>, diagnosis: BorrowedFd<'_>) -> io::Result<Option<PacketBinding>> {
        let report = report(diagnosis, rustix::fs::fstat(socket)?.st_ino as u32)?;
        let mut binding = PacketBinding {
            protocol: (word(&report, 0)? >> 16) as u16,
            ..PacketBinding::default()
        };
        for attribute in netlink::attributes(&report, HEADER) {
            let attribute = attribute.map_err(|_| io::ErrorKind::InvalidData)?;
            let value = attribute.value();
            match attribute.kind() {
                // PACKET_DIAG_INFO
                0 if word(value, 0)? != 0 => binding.device = Some(index_to_name(socket, word(value, 0)?)?),
                // PACKET_DIAG_MCLIST
                1 => {
                    for one in value.as_chunks::<MEMBERSHIP>().0 {
                        let times = u8::try_from(word(one, 4)?).map_err(io::Error::other)?;
                        binding
                            .memberships
                            .push((index_to_name(socket, word(one, 0)?)?, times, one[8..].to_vec()));
                    }
                }
                // PACKET_DIAG_RX_RING, TX_RING and FANOUT
                2..=4 => return Ok(None),
                _ => {}
            }
        }
        Ok(Some(binding))
    }

    /// Binds a new socket in the same way.
    pub fn set(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        for (device, times, rest) in &self.memberships {
            let request = [&name_to_index(socket, device)?.to_ne_bytes()[..], rest].concat();
            (0..*times).try_for_each(|_| set(socket, libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &request))?;
        }
        let device = self.device.as_ref().map(|name| name_to_index(socket, name));
        // struct sockaddr_ll
        let address = [
            FAMILY as u32 | u32::from(self.protocol.to_be()) << 16,
            device.unwrap_or(Ok(0))?,
            0,
            0,
            0,
        ];
        let length = size_of_val(&address) as u32;
        // SAFETY: the kernel reads as many bytes as the address has.
        check(unsafe { libc::bind(socket.as_raw_fd(), address.as_ptr().cast(), length) }.into())?;
        Ok(())
    }
}

/// The `struct packet_diag_msg` of a socket, with its attributes. The kernel can only list all sockets.
fn report(diagnosis: BorrowedFd<'_>, inode: u32) -> io::Result<Vec<u8>> {
    /// PACKET_SHOW_INFO | MCLIST | RING_CFG | FANOUT.
    const SHOW: u32 = 0xf;
    // struct packet_diag_req: family, inode, what to show, and a cookie.
    let request = Untyped {
        kind: SOCK_DIAG_BY_FAMILY,
        body: &[FAMILY as u32, 0, SHOW, 0, 0].map(u32::to_ne_bytes).concat(),
    };
    let mut found = None;
    let listed = netlink::ask(diagnosis, request, NLM_F_DUMP, |body| {
        if word(body, 4).is_ok_and(|listed| listed == inode) {
            found = Some(body.to_vec());
        }
        Ok(())
    });
    found
        .filter(|_| listed.is_ok())
        .ok_or_else(|| io::Error::other("the kernel does not list it (packet_diag)"))
}

fn word(bytes: &[u8], at: usize) -> io::Result<u32> {
    let word = bytes.get(at..).and_then(<[u8]>::first_chunk);
    Ok(u32::from_ne_bytes(*word.ok_or(io::ErrorKind::InvalidData)?))
}
