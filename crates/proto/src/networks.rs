//! The private networks of containers.

use crate::endpoint::{Endpoint, Family, Proto};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::Ipv4Addr;

/// The most ports that one container publishes.
pub const MAX_PUBLISHED: usize = 256;

/// A port of the inside address that leads to a port of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The only address of a node, or the outside address, at which clients come in. With 127.0.0.1 there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// The port that clients call.
    pub port: u16,
    /// The port in the container.
    pub target: u16,
    /// The protocol of both.
    pub proto: Proto,
}

impl PublishedPort {
    /// The endpoint that clients call.
    pub fn endpoint(&self) -> Endpoint {
        Endpoint::port(self.proto, Family::V4, self.port)
    }
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.iter().try_for_each(|address| write!(f, "{address}:"))?;
        write!(f, "{}:{}/{}", self.port, self.target, self.proto)
    }
}

/// What the register says of a private network. It outlives its runs, so that the next one gets the same address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateNetwork {
    /// The last byte of its address.
    pub number: u8,
    /// The path of its latest container.
    pub container: String,
    /// They are taken only while it runs.
    pub ports: Vec<PublishedPort>,
}

/// Ends each line of an `/etc/hosts` that names a private network.
pub const HOSTS_MARK: &str = " # dunlin";

/// The text of an `/etc/hosts` with these marked lines in place of the earlier ones. They come last, so its own names count first.
pub fn with_private_hosts(text: &str, lines: &str) -> String {
    let own = String::from_iter(
        text.split_inclusive('\n')
            .filter(|it| !it.trim_end().ends_with(HOSTS_MARK)),
    );
    let is_open = !own.is_empty() && !own.ends_with('\n') && !lines.is_empty();
    format!("{own}{}{lines}", if is_open { "\n" } else { "" })
}
