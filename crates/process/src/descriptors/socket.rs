//! The form in which TCP and UDP sockets travel. All numbers are those of Linux.
//!
//! A [`Socket`] travels before the freeze, and a [`FrozenSocket`] during it.

use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::Slot;
use dunlin_sys::socket::filter::Filter;
use dunlin_sys::socket::multicast::Multicast;
use dunlin_sys::socket::options;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// The properties of a socket that change only if the program changes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Socket {
    /// AF_INET or AF_INET6.
    pub family: i32,
    /// SOCK_STREAM or SOCK_DGRAM.
    pub kind: i32,
    /// IPPROTO_TCP or IPPROTO_UDP.
    pub protocol: i32,
    /// The user and group ids of its creator.
    pub owner: (u32, u32),
    /// The socket's own address, if it has one.
    pub local: Option<SocketAddr>,
    /// The peer's address, if it has one.
    pub remote: Option<SocketAddr>,
    /// Whether it accepts connections.
    pub listening: bool,
    /// The options, in the order in which they must be set.
    pub options: Vec<SocketOption>,
    /// The options that it adds to its IPv4 packets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ip_options: Vec<u8>,
    /// Its packet filter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<Filter>,
    /// Its multicast groups.
    #[serde(default, skip_serializing_if = "Multicast::is_unused")]
    pub multicast: Multicast,
    /// Of a connected UDP socket: the sum of 1 if receiving was shut down, and 2 if sending was.
    #[serde(default)]
    pub shutdown: u8,
    /// The id of its network namespace, which is that of the nest or of its process.
    #[serde(default)]
    pub network: u64,
}

/// A socket option and its value, see getsockopt(2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketOption {
    /// The protocol level, such as SOL_SOCKET or IPPROTO_TCP.
    pub level: i32,
    /// The option's number within its level.
    pub name: i32,
    /// The value as bytes.
    pub value: OptionValue,
}

/// Converts socket options to the form in which they travel.
pub fn portable(options: &[options::SocketOption]) -> Vec<SocketOption> {
    let one = |option: &options::SocketOption| SocketOption {
        level: option.level,
        name: option.name,
        value: OptionValue::new(&option.value).expect("no option that is read is longer"),
    };
    options.iter().map(one).collect()
}

/// The value of an option. It is stored in place, because each socket has dozens of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct OptionValue {
    length: u8,
    bytes: [u8; OptionValue::MAX],
}

impl OptionValue {
    /// The longest value in bytes.
    pub const MAX: usize = 16;

    /// Returns `None` if the value is too long.
    pub fn new(value: &[u8]) -> Option<OptionValue> {
        let mut bytes = [0; OptionValue::MAX];
        bytes.get_mut(..value.len())?.copy_from_slice(value);
        let length = value.len() as u8;
        Some(OptionValue { length, bytes })
    }
}

impl std::ops::Deref for OptionValue {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

impl AsRef<[u8]> for OptionValue {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for OptionValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl Serialize for OptionValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for OptionValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<OptionValue, D::Error> {
        struct Value;
        impl Visitor<'_> for Value {
            type Value = OptionValue;

            fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
                to.write_str("a few bytes")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<OptionValue, E> {
                OptionValue::new(bytes).ok_or_else(|| E::invalid_length(bytes.len(), &self))
            }
        }
        deserializer.deserialize_bytes(Value)
    }
}

/// The state of a socket during the freeze.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrozenSocket {
    /// The key of the socket's description.
    pub key: u64,
    /// The present properties, if they differ from the plan.
    pub changed: Option<Socket>,
    /// The open flags of the description.
    pub flags: u32,
    /// The values of SO_SNDBUF, SO_RCVBUF and SO_BUF_LOCK.
    pub buffers: [u32; 3],
    /// The state of the connection and the data in its buffers.
    pub state: SocketState,
    /// Its connections with the world, each with the node at whose address the peer sees it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub portals: Vec<(Endpoint, Slot)>,
    /// The other ends of its connections within the cluster, each with the node to which the source has sent its packets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hints: Vec<(Endpoint, Slot)>,
}

/// The state of a socket's connection, with the data in its buffers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SocketState {
    /// A TCP socket that was never connected.
    Idle,
    /// A TCP socket whose connection has ended.
    Over {
        /// Received bytes that the program has not read.
        #[serde(with = "dunlin_proto::bytes")]
        received: Vec<u8>,
        /// The peer that SO_PEERNAME still tells.
        #[serde(default)]
        peer: Option<SocketAddr>,
        /// Whether its next call is to fail with ECONNRESET.
        #[serde(default)]
        is_reset: bool,
    },
    /// A listening TCP socket.
    Listening {
        /// The maximum number of waiting connections.
        backlog: u32,
        /// The connections that wait to be accepted, the oldest first.
        callers: Vec<Caller>,
    },
    /// A TCP socket that has sent its SYN and waits for the answer.
    Opening {
        /// The initial sequence number.
        first: u32,
    },
    /// An established TCP connection, or one that is being closed.
    Connected(Box<Connection>),
    /// A UDP socket with its waiting datagrams.
    Datagrams(Vec<Datagram>),
}

/// A TCP connection. Sequence numbers and lengths count bytes only. A FIN shows in `state`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The state, as the kernel numbers it.
    pub state: u8,
    /// The sequence number of the first byte of `received`.
    pub receive_from: u32,
    /// Received bytes that the program has not read.
    #[serde(with = "dunlin_proto::bytes")]
    pub received: Vec<u8>,
    /// The sequence number of the first byte of `sending`.
    pub send_from: u32,
    /// Written bytes that the peer has not acknowledged.
    #[serde(with = "dunlin_proto::bytes")]
    pub sending: Vec<u8>,
    /// How many bytes at the end of `sending` were never sent.
    pub unsent: u32,
    /// Whether our FIN was not sent yet.
    pub fin_unsent: bool,
    /// The kernel's snd_wl1, snd_wnd, max_window, rcv_wnd and rcv_wup. See TCP_REPAIR_WINDOW.
    pub window: [u32; 5],
    /// The largest segment that the peer accepts, in bytes.
    pub mss: u32,
    /// Whether selective acknowledgements are used.
    pub sack: bool,
    /// The window scales of the peer and of this side, if they are used.
    pub scales: Option<(u8, u8)>,
    /// The value of the timestamp clock, if timestamps are used.
    pub timestamp: Option<u32>,
    /// Whether shutdown(SHUT_RD) was called. The peer does not notice it.
    pub deaf: bool,
}

/// A connection that no program has accepted yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The address of the client.
    pub from: SocketAddr,
    /// The address that the client has connected to.
    pub to: SocketAddr,
    /// The state of the connection.
    pub connection: Connection,
    /// Whether the client has reset the connection.
    pub reset: bool,
}

/// A received datagram that the program has not read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Datagram {
    /// The address of the sender.
    pub from: SocketAddr,
    /// The address that it was sent to, if that is known.
    pub to: Option<IpAddr>,
    /// The content.
    #[serde(with = "dunlin_proto::bytes")]
    pub bytes: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_values_are_decoded_unless_they_are_too_long() {
        let value = OptionValue::new(&[1, 2, 3]).unwrap();
        let written = dunlin_proto::form::encode(&value).unwrap();
        assert_eq!(dunlin_proto::form::decode::<OptionValue>(&written).unwrap(), value);
        let long = dunlin_proto::form::encode(&vec![7u8; OptionValue::MAX + 1]).unwrap();
        assert!(dunlin_proto::form::decode::<OptionValue>(&long).is_err());
        assert_eq!(OptionValue::new(&[0; OptionValue::MAX + 1]), None);
    }
}
