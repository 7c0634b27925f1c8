//! The private networks of containers.

use crate::endpoint::{Endpoint, Family, Proto};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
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
    /// The shared networks that it is in.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: Links,
}

/// The shared networks of a container, by name. One without any is in [`DEFAULT_NETWORK`].
pub type Links = BTreeMap<String, Link>;

/// The shared network of the containers that name no other.
pub const DEFAULT_NETWORK: &str = "private";

/// The place of a container in a shared network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// Its further names there.
    #[serde(default)]
    pub aliases: BTreeSet<String>,
    /// Whether this network leads only to its other containers.
    #[serde(default)]
    pub is_internal: bool,
}

impl PrivateNetwork {
    fn is_in(&self, network: &str) -> bool {
        self.links.contains_key(network) || self.links.is_empty() && network == DEFAULT_NETWORK
    }

    /// Whether the two are in one shared network.
    pub fn reaches(&self, other: &PrivateNetwork) -> bool {
        let mut names = self.links.keys().map(String::as_str).chain([DEFAULT_NETWORK]);
        names.any(|name| self.is_in(name) && other.is_in(name))
    }

    /// Whether it may call others than containers.
    pub fn may_leave(&self) -> bool {
        self.links.is_empty() || self.links.values().any(|link| !link.is_internal)
    }

    /// The further names by which another container knows it.
    pub fn aliases_for<'a>(&'a self, other: &PrivateNetwork) -> BTreeSet<&'a str> {
        let shared = self.links.iter().filter(|(name, _)| other.is_in(name));
        shared.flat_map(|(_, link)| &link.aliases).map(String::as_str).collect()
    }
}

/// Whether a text can be the name of a host or of a shared network. It then stays one word in `/etc/hosts`.
pub fn is_host_name(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
    (1..=253).contains(&name.len()) && name.chars().all(is_allowed)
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
