//! Sets the key and the peers of a device of the kernel's WireGuard, as wg(8) does.

use crate::netlink;
use netlink_packet_core::{DecodeError, NLM_F_DUMP, ParseableParametrized};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use rustix::rand::{GetRandomFlags, getrandom};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

/// The public half of a device's key.
pub type PublicKey = [u8; WireguardAttribute::WG_KEY_LEN];

/// Whether the kernel has WireGuard. The question loads its module.
pub fn is_available() -> bool {
    connect().is_ok()
}

/// Controls one device, from any thread.
#[derive(Debug)]
pub struct Control {
    socket: OwnedFd,
    /// The number that generic netlink has given to WireGuard.
    family: u16,
    device: String,
}

/// The keys that a device knows.
#[derive(Debug, Default)]
pub struct Keys {
    /// Its own; zeros if it has none.
    pub own: PublicKey,
    /// Those of its peers, each with the address that the peer has within the tunnel.
    pub peers: BTreeMap<PublicKey, Option<Ipv4Addr>>,
}

impl Control {
    /// For a device of the calling thread's network namespace.
    pub fn open(device: &str) -> io::Result<Control> {
        let (socket, family) = connect()?;
        Ok(Control {
            socket,
            family,
            device: device.into(),
        })
    }

    /// Sets the UDP port. The kernel binds it on all addresses when the device is up.
    pub fn listen(&self, port: u16) -> io::Result<()> {
        self.set(WireguardAttribute::ListenPort(port))
    }

    /// Gives the device a random key, which only the kernel keeps. That ends the sessions with all peers.
    pub fn renew_key(&self) -> io::Result<()> {
        let mut private = [0; WireguardAttribute::WG_KEY_LEN];
        // Up to 256 bytes are never cut short. The kernel clamps the number, as X25519 demands.
        rustix::io::retry_on_intr(|| getrandom(&mut private, GetRandomFlags::empty()))?;
        self.set(WireguardAttribute::PrivateKey(private))
    }

    /// Adds a peer that listens at `endpoint`, and that alone has `address` within the tunnel. A known peer keeps its session.
    pub fn add_peer(&self, key: PublicKey, endpoint: SocketAddr, address: Ipv4Addr) -> io::Result<()> {
        let allowed = WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv4),
            WireguardAllowedIpAttr::IpAddr(address.into()),
            WireguardAllowedIpAttr::Cidr(32),
        ]);
        self.set(WireguardAttribute::Peers(vec![WireguardPeer(vec![
            WireguardPeerAttribute::PublicKey(key),
            WireguardPeerAttribute::Endpoint(endpoint),
            WireguardPeerAttribute::AllowedIps(vec![allowed]),
        ])]))
    }

    /// Removes a peer with its session, if the device has it.
    pub fn remove_peer(&self, key: PublicKey) -> io::Result<()> {
        self.set(WireguardAttribute::Peers(vec![WireguardPeer(vec![
            WireguardPeerAttribute::PublicKey(key),
            WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
        ])]))
    }

    /// Reads the public keys.
    pub fn keys(&self) -> io::Result<Keys> {
        let mut keys = Keys::default();
        let request = self.request(WireguardCmd::GetDevice, None);
        netlink::ask(self.socket.as_fd(), request, NLM_F_DUMP, |body| {
            let message = GenlMessage::<WireguardMessage>::parse_with_param(body, self.family)?;
            for attribute in message.payload.attributes {
                match attribute {
                    WireguardAttribute::PublicKey(key) => keys.own = key,
                    WireguardAttribute::Peers(peers) => peers.iter().try_for_each(|peer| keys.note(peer))?,
                    _ => {}
                }
            }
            Ok(())
        })?;
        Ok(keys)
    }

    fn set(&self, attribute: WireguardAttribute) -> io::Result<()> {
        let request = self.request(WireguardCmd::SetDevice, Some(attribute));
        netlink::order(self.socket.as_fd(), request, 0)
    }

    fn request(&self, cmd: WireguardCmd, attribute: Option<WireguardAttribute>) -> GenlMessage<WireguardMessage> {
        let mut attributes = vec![WireguardAttribute::IfName(self.device.clone())];
        attributes.extend(attribute);
        let mut request = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
        request.set_resolved_family_id(self.family);
        request
    }
}

impl Keys {
    /// A peer at the end of one message may go on in the next.
    fn note(&mut self, peer: &WireguardPeer) -> Result<(), DecodeError> {
        let mut key = None;
        let mut address = None;
        for attribute in peer.iter() {
            match attribute {
                WireguardPeerAttribute::PublicKey(public) => key = Some(*public),
                WireguardPeerAttribute::AllowedIps(allowed) => {
                    address = allowed
                        .iter()
                        .flat_map(|range| range.iter())
                        .find_map(|part| match part {
                            WireguardAllowedIpAttr::IpAddr(IpAddr::V4(address)) => Some(*address),
                            _ => None,
                        });
                }
                _ => {}
            }
        }
        let known = self.peers.entry(key.ok_or("a peer has no key")?).or_default();
        *known = known.or(address);
        Ok(())
    }
}

/// Opens a socket of generic netlink, and finds WireGuard's number.
fn connect() -> io::Result<(OwnedFd, u16)> {
    let socket = netlink::open(Some(rustix::net::netlink::GENERIC))?;
    let request = GenlMessage::from_payload(GenlCtrl {
        cmd: GenlCtrlCmd::GetFamily,
        nlas: vec![GenlCtrlAttrs::FamilyName(WireguardMessage::family_name().into())],
    });
    let mut family = None;
    netlink::ask(socket.as_fd(), request, 0, |body| {
        let answer = GenlMessage::<GenlCtrl>::parse_with_param(body, libc::GENL_ID_CTRL as u16)?;
        family = answer.payload.nlas.iter().find_map(|attribute| match attribute {
            GenlCtrlAttrs::FamilyId(number) => Some(*number),
            _ => None,
        });
        Ok(())
    })?;
    Ok((socket, family.ok_or(io::ErrorKind::InvalidData)?))
}
