//! The members of a cluster, as every node knows them.

use crate::ids::Slot;
use crate::register::Register;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;

/// The public key by which a node proves who it is (Ed25519, RFC 8032).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct NodeKey(pub [u8; 32]);

impl fmt::Display for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<NodeKey> for String {
    fn from(key: NodeKey) -> String {
        key.to_string()
    }
}

impl TryFrom<String> for NodeKey {
    type Error = String;

    fn try_from(text: String) -> Result<NodeKey, String> {
        from_hex(&text)
            .map(NodeKey)
            .ok_or_else(|| format!("{text:?} is no key: it has 64 hexadecimal digits"))
    }
}

/// Reads a fixed number of bytes that were written as hexadecimal digits.
pub fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    if text.len() != 2 * N || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    let byte = |at: usize| u8::from_str_radix(&text[2 * at..2 * at + 2], 16).ok();
    let mut bytes = [0; N];
    for (at, into) in bytes.iter_mut().enumerate() {
        *into = byte(at)?;
    }
    Some(bytes)
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    /// The node's name, unique in the cluster.
    pub name: String,
    /// The node's slot, unique in the cluster.
    pub slot: Slot,
    /// The address on which its daemon listens for the others.
    pub address: SocketAddr,
    /// The key by which it proves who it is.
    pub key: NodeKey,
    /// The key that will replace `key`. Both are valid until then.
    #[serde(default)]
    pub next_key: Option<NodeKey>,
    /// Whether the others count on nothing that is on it, because it has not started yet, or was voted dead. Its daemon has it
    /// let in.
    #[serde(default)]
    pub is_away: bool,
    /// The number of the table with which it was let in, if it has obeyed leases since then. Otherwise 0.
    #[serde(default)]
    pub entered: u64,
    /// The protocol with which it has joined, or 0 if a stored table lacks that.
    #[serde(default)]
    pub protocol: u32,
}

/// All nodes of a cluster. A table with a higher number replaces the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// Raised with each change.
    pub number: u64,
    /// The number of the first table since which nodes need a lease, see `dunlin_cluster::views`. 0 if they need none.
    #[serde(default)]
    pub leased_since: u64,
    /// What the members sign their datagrams with.
    pub secret: Secret,
    /// The nodes, ordered by slot.
    pub nodes: Vec<ClusterNode>,
    /// The members that only vote, ordered by slot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub witnesses: Vec<ClusterNode>,
    /// What else the voters keep.
    #[serde(default, skip_serializing_if = "Register::is_empty")]
    pub register: Register,
}

impl Members {
    /// The nodes and the witnesses, ordered by slot.
    pub fn all(&self) -> impl Iterator<Item = &ClusterNode> + Clone {
        self.nodes.iter().chain(&self.witnesses)
    }

    /// Whether a node is a member that the others count on.
    pub fn is_living(&self, slot: Slot) -> bool {
        self.nodes.iter().any(|node| node.slot == slot && !node.is_away)
    }
}

/// The first frame of a node that is no member yet, on a connection that only lets it join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The caller's [`crate::PROTOCOL`].
    pub protocol: u32,
    /// The caller's [`crate::OLDEST_PROTOCOL`].
    pub oldest: u32,
    /// The secret part of a [`Token`].
    pub secret: Secret,
    /// The name that the node wants to have.
    pub name: String,
    /// The slot that it wants to have. `None`: any.
    pub slot: Option<Slot>,
    /// Whether it will only vote.
    #[serde(default)]
    pub is_witness: bool,
    /// The address on which its daemon will listen.
    pub address: SocketAddr,
    /// The cluster's name in its configuration, if it has one.
    pub cluster: Option<String>,
    /// The modulus in its configuration, if it has one.
    pub modulus: Option<u16>,
}

/// The answer to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a node gets one in its life")]
pub enum JoinReply {
    /// The node is a member.
    Joined {
        /// The node's slot.
        slot: Slot,
        /// All nodes, the new one included.
        members: Members,
        /// A configuration for the new node, with the settings that are the same on all nodes (TOML).
        configuration: String,
    },
    /// The node is no member, and the token can be used again.
    Refused {
        /// For people. In lower case; it names the object.
        reason: String,
    },
}

/// Random bytes that only the cluster knows, or that prove that somebody with rights on a member lets a node join.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Secret(pub [u8; 16]);

impl From<Secret> for String {
    fn from(secret: Secret) -> String {
        secret.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl TryFrom<String> for Secret {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Secret, &'static str> {
        from_hex(&text).map(Secret).ok_or("a secret has 32 hexadecimal digits")
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a secret")
    }
}

/// What `dunlin cluster token` prints: the key of the member that has made it, by which a newcomer knows that it talks to the
/// right cluster, and the secret, by which the member knows the newcomer. Both as hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    /// The member's key.
    pub key: NodeKey,
    /// The secret.
    pub secret: Secret,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.key)?;
        self.secret.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl std::str::FromStr for Token {
    type Err = String;

    fn from_str(text: &str) -> Result<Token, String> {
        let parts = text.split_at_checked(64);
        let token = parts.and_then(|(key, secret)| {
            Some(Token {
                key: NodeKey(from_hex(key)?),
                secret: Secret(from_hex(secret)?),
            })
        });
        token.ok_or_else(|| "a token has 96 hexadecimal digits; `dunlin cluster token` on a member prints one".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_written_as_text_and_read_back() {
        let key = NodeKey(std::array::from_fn(|at| at as u8 * 8));
        let text = key.to_string();
        assert!(text.starts_with("0008101820"), "{text}");
        assert_eq!(NodeKey::try_from(text.clone()), Ok(key));
        assert!(NodeKey::try_from(text[2..].to_owned()).is_err());
        assert!(NodeKey::try_from(text.replace("00", "+0")).is_err());
        assert!(NodeKey::try_from("é".repeat(32)).is_err());
    }

    #[test]
    fn a_token_is_written_as_text_and_read_back() {
        let token = Token {
            key: NodeKey([9; 32]),
            secret: Secret([7; 16]),
        };
        assert_eq!(token.to_string().parse(), Ok(token));
        assert!(token.to_string()[1..].parse::<Token>().is_err());
        assert!(!format!("{token:?}").contains('7'));
    }
}
