//! Reads and sends frames on the link, as any host there can.

use super::{Host, Machine};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SocketFlags, SocketType, eth, sockopt};
use std::os::fd::OwnedFd;

/// The frames wait in the socket until they are read, so it must have room for all.
const ROOM_BYTES: usize = 512 << 20;

/// The frames that pass the devices of the host. A frame between two machines passes two of them.
pub struct Capture(OwnedFd);

impl Capture {
    pub fn start(host: &Host) -> Capture {
        let open = || {
            net::socket_with(
                AddressFamily::PACKET,
                SocketType::RAW,
                SocketFlags::CLOEXEC,
                Some(eth::ALL),
            )
        };
        let socket = host.within(open).expect("a packet socket");
        sockopt::set_socket_recv_buffer_size_force(&socket, ROOM_BYTES).expect("room for the frames");
        Capture(socket)
    }

    /// The frames since the last call.
    pub fn frames(&self) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        let mut buffer = vec![0; 128 << 10];
        loop {
            match net::recv(&self.0, &mut buffer[..], RecvFlags::DONTWAIT) {
                Ok((length, _)) => frames.push(buffer[..length].to_vec()),
                Err(Errno::AGAIN) => return frames,
                Err(error) => panic!("reading the capture: {error}"),
            }
        }
    }
}

impl Host {
    /// Sends an IPv4 packet to a machine, in a frame with the hardware address of another.
    pub fn send_as(&self, sender: &Machine, receiver: &Machine, packet: &[u8]) {
        let [from, to] = [sender, receiver].map(|machine| machine.mac().replace(':', ""));
        let packet: String = packet.iter().map(|byte| format!("{byte:02x}")).collect();
        // Not through the bridge, which would learn the address.
        let device = receiver.name().replace('n', "tap");
        self.must(&format!(
            "python3 -c \"from socket import *; socket(AF_PACKET, SOCK_RAW).sendto(bytes.fromhex('{to}{from}0800{packet}'), ('{device}', 0))\""
        ));
    }
}
